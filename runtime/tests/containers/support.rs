//! Provides the test environment: a runtime in temporary directories, with an image that contains
//! busybox.

use std::future::Future;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use skep_image::{Image, ImageConfig};
use skep_runtime::cgroup::{self, Hierarchy, Version};
use skep_runtime::logs::{LogLine, LogQuery, Stream};
use skep_runtime::{ContainerExit, ContainerId, ContainerSpec, Runtime, RuntimeConfig};

pub(crate) const BUSYBOX: &str = "/usr/bin/busybox";

const APPLETS: [&str; 27] = [
    "sh", "cat", "echo", "sleep", "id", "true", "false", "grep", "touch", "ls", "mount", "hostname", "dd", "tail",
    "head", "kill", "readlink", "stat", "mkdir", "unshare", "env", "seq", "mknod", "stty", "ln", "rm", "sort",
];

/// Timeout for events that a test expects. It is long, because the machine may be busy or emulated.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

static COUNTER: AtomicU32 = AtomicU32::new(0);

/// Returns the number of repetitions for a test: `count`, or a tenth of `count` if
/// `SKEP_TEST_EMULATED` is set. This variable is set in the virtual machine. Fewer repetitions are
/// enough there, because the only goal is to check that each operation works with cgroup v2.
pub(crate) fn scaled(count: usize) -> usize {
    if std::env::var_os("SKEP_TEST_EMULATED").is_some() { count / 10 } else { count }
}

/// The environment of one test.
pub(crate) struct TestEnv {
    pub(crate) config: RuntimeConfig,
    pub(crate) image: Image,
    root: tempfile::TempDir,
}

impl TestEnv {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        let executable = std::env::current_exe().unwrap();
        let config = RuntimeConfig {
            data_dir: root.path().join("data"),
            run_dir: root.path().join("run"),
            cgroup_parent: format!("skep-shimtest-{}-{number}", std::process::id()),
            shim_command: vec![executable.clone().into(), "shim".into()],
            builtin_executable: executable,
            bridge_name: "unused".to_owned(),
            bridge_address: Ipv4Addr::LOCALHOST.into(),
            nft_table: "unused".to_owned(),
        };
        let image = image(vec![layer(root.path(), "base")]);
        Self { config, image, root }
    }

    pub(crate) async fn open(&self) -> Arc<Runtime> {
        Runtime::open_bare(self.config.clone(), self.image.clone()).await.unwrap()
    }

    pub(crate) fn path(&self) -> &Path {
        self.root.path()
    }

    /// Fails if the runtime has left anything on the machine.
    pub(crate) fn assert_clean(&self) {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(self.path().to_str().unwrap()), "mounts are left");
        for tree in std::fs::read_dir("/sys/fs/cgroup").unwrap().flatten() {
            for parent in [self.config.cgroup_parent.clone(), format!("{}.devices", self.config.cgroup_parent)] {
                assert!(!tree.path().join(parent).exists(), "a cgroup is left in {:?}", tree.path());
            }
        }
        wait_for("the end of all shims", || shims(self.path()).is_empty());
        assert!(!self.config.run_dir.exists(), "the run directory is left");
        assert!(std::fs::read_dir(&self.config.data_dir).unwrap().next().is_none(), "data is left");
    }
}

/// Returns the process ids of the shims whose run directory is below `root`.
pub(crate) fn shims(root: &Path) -> Vec<u32> {
    let pids = std::fs::read_dir("/proc").unwrap().flatten().filter_map(|e| e.file_name().to_str()?.parse().ok());
    let ours = |pid: &u32| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        // For a removed directory, the kernel appends " (deleted)" to the path.
        name == "skep:shim\n" && std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|dir| dir.starts_with(root))
    };
    pids.filter(ours).collect()
}

fn layer(root: &Path, name: &str) -> PathBuf {
    let layer = root.join("layers").join(name);
    for dir in ["bin", "etc", "tmp"] {
        std::fs::create_dir_all(layer.join(dir)).unwrap();
    }
    std::fs::copy(BUSYBOX, layer.join("bin/busybox")).unwrap();
    for applet in APPLETS {
        std::os::unix::fs::symlink("busybox", layer.join("bin").join(applet)).unwrap();
    }
    std::fs::write(layer.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\napp:x:1000:100::/home/app:/bin/sh\n")
        .unwrap();
    std::fs::write(layer.join("etc/group"), "root:x:0:\nusers:x:100:\naudio:x:29:app\n").unwrap();
    std::fs::write(layer.join("etc/noexec"), "text").unwrap();
    layer
}

fn image(layers: Vec<PathBuf>) -> Image {
    Image {
        id: "sha256:test".to_owned(),
        references: Vec::new(),
        layers,
        config: ImageConfig::default(),
        size_bytes: 0,
        created: String::new(),
        architecture: String::new(),
        os: String::new(),
        repo_digests: Vec::new(),
        parent: String::new(),
    }
}

/// Runs a test in a new environment. Then removes all containers and checks that nothing is left on
/// the machine.
pub(crate) fn with_env<F: Future<Output = ()>>(test: impl FnOnce(Arc<TestEnv>) -> F) {
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let env = Arc::new(TestEnv::new());
    tokio.block_on(async {
        test(Arc::clone(&env)).await;
        env.open().await.purge().await.unwrap();
    });
    drop(tokio);
    env.assert_clean();
}

/// Returns the cgroup v2 hierarchy. It has no controllers if they all use cgroup v1.
pub(crate) fn cgroup_v2() -> Option<Hierarchy> {
    cgroup::mounted().unwrap().into_iter().find(|tree| tree.version == Version::V2)
}

/// Reports that a test cannot run on this machine. Panics if `SKEP_REQUIRE_ALL` is set.
pub(crate) fn skip(reason: &str) {
    assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "{reason}");
    println!("SKIP: {reason}");
}

pub(crate) fn id(name: &str) -> ContainerId {
    ContainerId::new(name).unwrap()
}

pub(crate) fn spec(command: &[&str]) -> ContainerSpec {
    ContainerSpec { args: command.iter().map(|a| (*a).to_owned()).collect(), ..ContainerSpec::default() }
}

pub(crate) fn shell(script: &str) -> ContainerSpec {
    spec(&["sh", "-c", script])
}

/// Creates and starts a container and waits for its end. Returns the exit information and the
/// output.
pub(crate) async fn run(runtime: &Arc<Runtime>, name: &str, spec: ContainerSpec) -> (ContainerExit, String) {
    runtime.create(id(name), spec).await.unwrap();
    runtime.start(&id(name)).await.unwrap();
    let exit = tokio::time::timeout(TIMEOUT, runtime.wait(&id(name))).await.unwrap().unwrap();
    (exit, output(runtime, name).await)
}

pub(crate) async fn output(runtime: &Arc<Runtime>, name: &str) -> String {
    let lines = lines(runtime, name, LogQuery::default()).await;
    lines.iter().map(|l| format!("{}\n", String::from_utf8_lossy(&l.bytes))).collect()
}

pub(crate) async fn lines(runtime: &Arc<Runtime>, name: &str, query: LogQuery) -> Vec<LogLine> {
    let mut stream = runtime.logs(&id(name), query).unwrap();
    let mut lines = Vec::new();
    while let Some(item) = stream.recv().await {
        lines.push(item);
    }
    lines
}

/// Waits until the container has printed this line to standard output.
pub(crate) async fn printed(runtime: &Arc<Runtime>, name: &str, wanted: &str) {
    let mut stream = runtime.logs(&id(name), LogQuery { follow: true, ..LogQuery::default() }).unwrap();
    let found = async {
        while let Some(item) = stream.recv().await {
            if item.stream == Stream::Stdout && item.bytes == wanted.as_bytes() {
                return true;
            }
        }
        false
    };
    assert!(tokio::time::timeout(TIMEOUT, found).await.unwrap(), "{name} never printed {wanted}");
}

/// Waits until the condition is true. Panics after [`TIMEOUT`].
pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < TIMEOUT, "timeout while waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
