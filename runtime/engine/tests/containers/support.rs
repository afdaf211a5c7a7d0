//! Provides the test environment. It consists of the components of a daemon, temporary directories,
//! a separate network namespace, and an image that contains busybox.

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use skep_engine::container::{ContainerConfig, ContainerState, Containers, ContainersConfig, NewContainer};
use skep_engine::event::Events;
use skep_engine::volume::Volumes;
use skep_image::ImageConfig;
use skep_runtime::{ContainerSpec, Runtime, RuntimeConfig};

pub(crate) const BUSYBOX: &str = "/usr/bin/busybox";

const APPLETS: [&str; 6] = ["sh", "sleep", "true", "cat", "echo", "test"];

/// Moves this process into a new network namespace. Returns whether the tests can run.
pub(crate) fn can_run() -> bool {
    nix::unistd::geteuid().is_root() && Path::new(BUSYBOX).exists() && unshare(CloneFlags::CLONE_NEWNET).is_ok()
}

/// The environment of one test.
pub(crate) struct TestEnv {
    root: tempfile::TempDir,
    pub(crate) events: Events,
}

/// The components of one daemon.
pub(crate) struct Daemon {
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) containers: Containers,
}

impl TestEnv {
    fn runtime_config(&self) -> RuntimeConfig {
        let executable = std::env::current_exe().unwrap();
        RuntimeConfig {
            data_dir: self.root.path().join("data"),
            run_dir: self.root.path().join("run"),
            cgroup_parent: format!("skep-enginetest-{}", std::process::id()),
            shim_command: vec![executable.clone().into(), "shim".into()],
            builtin_executable: executable,
            bridge_name: "sketest0".to_owned(),
            bridge_address: "10.98.0.1/24".parse().unwrap(),
            nft_table: "sketest".to_owned(),
        }
    }

    /// Starts the components of a daemon. The previous daemon must have ended.
    pub(crate) async fn open(&self) -> Daemon {
        let config = self.runtime_config();
        let (data_dir, run_dir) = (config.data_dir.clone(), config.run_dir.clone());
        let runtime = Runtime::open(config).await.unwrap();
        if !runtime.images().contains("busybox") {
            runtime.images().import(&mut rootfs().as_slice(), "busybox", ImageConfig::default()).unwrap();
        }
        let volumes = Volumes::open(&data_dir, self.events.clone()).unwrap();
        let config =
            ContainersConfig { data_dir, run_dir, runtime: Arc::clone(&runtime), volumes, events: self.events.clone() };
        Daemon { runtime, containers: Containers::open(config).await.unwrap() }
    }
}

/// Returns a tar archive of a small root filesystem.
fn rootfs() -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_path_with_name(BUSYBOX, "bin/busybox").unwrap();
    for applet in APPLETS {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        tar.append_link(&mut header, format!("bin/{applet}"), "busybox").unwrap();
    }
    tar.into_inner().unwrap()
}

/// Runs a test in a new environment. Then removes everything and checks that no container is left.
pub(crate) fn with_env<F: Future<Output = ()>>(test: impl FnOnce(Arc<TestEnv>) -> F) {
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let env = Arc::new(TestEnv { root: tempfile::tempdir().unwrap(), events: Events::default() });
    tokio.block_on(async {
        test(Arc::clone(&env)).await;
        let runtime = Runtime::open(env.runtime_config()).await.unwrap();
        let left = runtime.list();
        runtime.purge().await.unwrap();
        assert!(left.is_empty(), "the test has left containers: {left:?}");
    });
}

pub(crate) fn shell(script: &str) -> ContainerConfig {
    let args = ["sh", "-c", script].map(str::to_owned).to_vec();
    ContainerConfig {
        spec: ContainerSpec { image: "busybox".to_owned(), args, ..ContainerSpec::default() },
        ..ContainerConfig::default()
    }
}

/// Creates and starts a container.
pub(crate) async fn run(containers: &Containers, name: &str, config: ContainerConfig) {
    let request = NewContainer { name: name.to_owned(), config, ..NewContainer::default() };
    containers.create(request).await.unwrap();
    assert!(containers.start(name).await.unwrap());
}

/// Waits until the container reaches `state`. If `state` is `None`, waits until it is removed.
pub(crate) async fn until(containers: &Containers, name: &str, state: Option<ContainerState>) {
    let what = format!("{name} to be {state:?}");
    wait_for(&what, async || containers.get(name).ok().map(|details| details.state) == state).await;
}

/// Waits until the condition is true.
pub(crate) async fn wait_for(what: &str, condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(30), wait).await.is_ok(), "timeout while waiting for {what}");
}
