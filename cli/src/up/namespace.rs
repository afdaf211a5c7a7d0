//! Named network namespaces. They are compatible with `ip netns`, so that users can run commands
//! inside.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, anyhow};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use skep_common::disk::if_exists;

/// Directory in which `ip netns` keeps its namespaces.
const NETNS_DIR: &str = "/run/netns";

/// Returns the path of the file that keeps a namespace alive.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name)
}

/// Creates the namespace if it does not exist.
///
/// # Errors
/// If a system call fails.
pub(crate) fn ensure(name: &str) -> anyhow::Result<()> {
    if open(name).is_ok() {
        return Ok(());
    }
    fs::create_dir_all(NETNS_DIR).with_context(|| format!("create {NETNS_DIR}"))?;
    let target = path(name);
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(&target)
        .with_context(|| format!("create {}", target.display()))?;
    let made = thread::spawn(move || {
        // Use a new thread, because `unshare` moves the calling thread. The mount keeps the
        // namespace alive after the thread has ended.
        unshare(CloneFlags::CLONE_NEWNET)?;
        mount(Some("/proc/thread-self/ns/net"), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
    });
    let made = made.join().map_err(|_| anyhow!("create network namespace {name}: its thread panicked"))?;
    made.with_context(|| format!("create network namespace {name}"))
}

/// Opens the file of the namespace.
///
/// # Errors
/// If there is no namespace with this name.
pub(crate) fn open(name: &str) -> anyhow::Result<File> {
    let path = path(name);
    let file = File::open(&path).with_context(|| format!("open network namespace {name}"))?;
    let kind = nix::sys::statfs::fstatfs(&file).with_context(|| format!("examine {}", path.display()))?;
    if kind.filesystem_type() == nix::sys::statfs::NSFS_MAGIC {
        Ok(file)
    } else {
        Err(anyhow!("open network namespace {name}: {} is not a namespace", path.display()))
    }
}

/// Runs a function inside the namespace, on a separate thread. Processes that the function starts
/// stay in the namespace.
///
/// # Errors
/// If there is no such namespace, or if the function fails.
pub(crate) fn run_inside<T: Send + 'static>(
    name: &str,
    call: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let file = open(name)?;
    let done = thread::spawn(move || {
        setns(&file, CloneFlags::CLONE_NEWNET).context("enter the network namespace")?;
        call()
    });
    done.join().map_err(|_| anyhow!("run in network namespace {name}: its thread panicked"))?
}

/// Removes the name of the namespace. The kernel removes the namespace when its last process ends.
///
/// # Errors
/// If a system call fails.
pub(crate) fn remove(name: &str) -> anyhow::Result<()> {
    let path = path(name);
    // Ignore errors: if `up` was killed early, the namespace may not be mounted.
    let _ = umount2(&path, MntFlags::MNT_DETACH);
    if_exists(fs::remove_file(&path)).map(drop).with_context(|| format!("remove {}", path.display()))
}
