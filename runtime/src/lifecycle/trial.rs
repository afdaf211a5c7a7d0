//! Starts one container to find out whether this machine can run containers.
//!
//! The trial needs no daemon and no image, and does not disturb a running node. Its files are in a tmpfs of its own
//! mount namespace. It has its own cgroup and its own AppArmor profiles, and removes them at the end.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io, thread};

use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountFlags, mount};
use skep_image::{Image, ImageConfig};

use super::RuntimeError;
use super::backend::Backend;
use super::runtime::Runtime;
use crate::cgroup::{self, Version};
use crate::container::{ContainerId, ContainerSpec, Mount, MountAccess, MountSource, Propagation, RuntimeConfig};
use crate::rootfs::sys::make_private;
use crate::security::modules::SecurityModules;
use crate::shim::signal_test::{self, NO_PROC, NO_SIGNAL};

/// The tmpfs covers the first of these directories that does not hold the program.
const SCRATCH_DIRS: [&str; 2] = ["/tmp", "/run"];

/// The path of the program in the container.
const PROGRAM: &str = "/skep";

/// After this time, the container is killed.
const RUN_TIME_MAX: Duration = Duration::from_secs(60);

/// The reason why a trial has not succeeded.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    /// The trial could not begin, so it says nothing about the machine.
    #[error("prepare a test container")]
    Prepare(#[from] io::Error),
    /// The runtime could not create or start the container.
    #[error("start a test container")]
    Start(#[from] RuntimeError),
    /// The program has ended in an unexpected way.
    #[error("run a test container: its program has ended with the code {code}")]
    Exit {
        /// The exit code.
        code: i32,
    },
    /// The program has not ended.
    #[error("run a test container: its program has not ended within a minute")]
    Timeout,
    /// A process of the container could not signal its child.
    #[error("send a signal from one process of a test container to another")]
    Signal,
    /// A process of the container could not read its child's entry in `/proc`.
    #[error("read /proc/PID/exe of one process of a test container from another")]
    Proc,
    /// The container has worked, but a part of it is left.
    #[error("remove a test container")]
    Remove(#[source] RuntimeError),
}

/// Starts a container in which one process examines and signals another. The program of this process must call
/// [`crate::shim::main`] if its first argument is `shim_word`.
///
/// # Errors
/// If the container does not start, or if its processes cannot reach each other.
pub fn run_trial(shim_word: &str) -> Result<(), TrialError> {
    let program = fs::canonicalize(env::current_exe()?)?;
    // The mount namespace ends with this thread, and with the threads and processes that it starts.
    let trial = || {
        let scratch = enter_scratch(&program)?;
        let tokio = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        tokio.block_on(async {
            let runtime = open(scratch, &program, shim_word)?;
            let result = run(&runtime, &program, shim_word).await;
            let purged = runtime.purge().await;
            runtime.security.unload_profiles();
            result.and(purged.map_err(TrialError::Remove))
        })
    };
    thread::scope(|scope| scope.spawn(trial).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// Gives this thread its own mounts, and returns an empty directory that only it sees.
fn enter_scratch(program: &Path) -> io::Result<&'static Path> {
    let mut dirs = SCRATCH_DIRS.into_iter().map(Path::new);
    let is_free = |dir: &&Path| fs::canonicalize(dir).is_ok_and(|real| !program.starts_with(real));
    let scratch = dirs.find(is_free).ok_or_else(|| io::Error::other("this machine has neither /tmp nor /run"))?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    make_private()?;
    mount("tmpfs", scratch, "tmpfs", MountFlags::empty(), Some(c"mode=700"))?;
    Ok(scratch)
}

fn open(scratch: &Path, program: &Path, shim_word: &str) -> Result<Arc<Runtime>, TrialError> {
    // Nodes in containers share the cgroups of their machine, but not the numbers of their processes.
    let namespace = fs::metadata("/proc/self/ns/pid")?.ino();
    let name = format!("skep-check-{namespace}-{}", std::process::id());
    let layer = scratch.join("layer");
    fs::create_dir(&layer)?;
    let image = Image {
        id: name.clone(),
        references: Vec::new(),
        layers: vec![layer],
        config: ImageConfig::default(),
        size_bytes: 0,
        created: String::new(),
        architecture: String::new(),
        os: String::new(),
        repo_digests: Vec::new(),
        parent: String::new(),
    };
    let mut hierarchies = cgroup::mounted().map_err(io::Error::other)?;
    // A controller of version 2 would stay enabled in the machine's root group.
    hierarchies.iter_mut().filter(|it| it.version == Version::V2).for_each(|it| it.controllers.clear());
    let security = SecurityModules::with_prefix(Path::new("/"), &name);
    let config = RuntimeConfig {
        data_dir: scratch.join("data"),
        run_dir: scratch.join("run"),
        cgroup_parent: name,
        shim_command: vec![program.into(), shim_word.into()],
        builtin_executable: program.to_owned(),
        bridge_name: String::new(),
        bridge_address: Ipv4Addr::LOCALHOST.into(),
        nft_table: String::new(),
    };
    Ok(Runtime::open_on(Backend::Bare(Box::new(image)), config, None, hierarchies, security)?)
}

async fn run(runtime: &Arc<Runtime>, program: &Path, shim_word: &str) -> Result<(), TrialError> {
    let id = ContainerId::new("check").expect("the id has only letters");
    let source = MountSource::Path { path: program.to_owned(), subpath: String::new(), recursive: false };
    let (access, propagation) = (MountAccess::ReadOnly, Propagation::default());
    let spec = ContainerSpec {
        args: [PROGRAM, shim_word, signal_test::WORD].map(str::to_owned).into(),
        mounts: vec![Mount { target: PROGRAM.to_owned(), source, access, propagation }],
        ..ContainerSpec::default()
    };
    runtime.create(id.clone(), spec).await?;
    runtime.start(&id).await?;
    let exit = tokio::time::timeout(RUN_TIME_MAX, runtime.wait(&id)).await.map_err(|_| TrialError::Timeout)??;
    match u8::try_from(exit.code) {
        Ok(0) => Ok(()),
        Ok(NO_SIGNAL) => Err(TrialError::Signal),
        Ok(NO_PROC) => Err(TrialError::Proc),
        _ => Err(TrialError::Exit { code: exit.code }),
    }
}
