//! Provides the test environment: the API with an empty engine on a unix socket, and the `docker`
//! command as its client.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sched::{CloneFlags, unshare};
use skep_docker::{ApiConfig, DaemonSettings, DockerApi, NodeInfo, SwarmStatus};
use skep_engine::container::{Containers, ContainersConfig};
use skep_engine::event::Events;
use skep_engine::image::Images;
use skep_engine::volume::Volumes;
use skep_image::registry::{Registries, RegistrySettings};
use skep_runtime::{Runtime, RuntimeConfig};
use tokio::net::UnixListener;

use crate::dockerd::{self, Dockerd};

const BUSYBOX: &str = "/usr/bin/busybox";
const APPLETS: [&str; 13] =
    ["sh", "sleep", "true", "cat", "echo", "test", "id", "ls", "stty", "nc", "env", "hostname", "kill"];

static COUNTER: AtomicU32 = AtomicU32::new(0);

/// Returns the `docker` command that `tests/docker/prepare` has unpacked, or else the one in the
/// `PATH`.
fn docker() -> PathBuf {
    let prepared = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/docker/usr/bin/docker");
    if prepared.exists() { prepared } else { PathBuf::from("docker") }
}

/// Moves this process into its own network namespace, and checks the requirements of the tests.
/// Returns an error that describes a missing requirement.
pub(crate) fn prepare() -> Result<(), &'static str> {
    if !nix::unistd::geteuid().is_root() || unshare(CloneFlags::CLONE_NEWNET).is_err() {
        return Err("root and a network namespace");
    }
    if !Path::new(BUSYBOX).exists() {
        return Err(BUSYBOX);
    }
    let up = Command::new("ip").args(["link", "set", "lo", "up"]).status();
    if !up.is_ok_and(|status| status.success()) {
        return Err("the command ip");
    }
    let version = Command::new(docker()).arg("--version").stdout(Stdio::null()).status();
    if version.is_ok_and(|status| status.success()) { Ok(()) } else { Err("the command docker") }
}

#[derive(Debug)]
struct NoSwarm;

impl NodeInfo for NoSwarm {
    fn swarm(&self) -> SwarmStatus {
        SwarmStatus::default()
    }

    fn control_socket(&self) -> PathBuf {
        "/dev/null".into()
    }
}

/// The environment of one test.
pub(crate) struct TestEnv {
    daemon: TestDaemon,
    socket: PathBuf,
    root: tempfile::TempDir,
    tokio: tokio::runtime::Runtime,
}

/// The server behind the socket.
enum TestDaemon {
    Skep { api: DockerApi, runtime: Arc<Runtime> },
    Docker { _process: Dockerd },
}

impl TestEnv {
    pub(crate) fn new() -> Self {
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        Self::listen(&std::env::temp_dir().join(format!("skep-docker-{}-{number}.sock", std::process::id())))
    }

    /// Starts an engine without containers, and serves its API on a socket.
    pub(crate) fn listen(socket: &Path) -> Self {
        let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let root = tempfile::tempdir().unwrap();
        if dockerd::is_wanted() {
            let daemon = TestDaemon::Docker { _process: Dockerd::start(root.path(), socket) };
            return Self { daemon, socket: socket.to_owned(), root, tokio };
        }
        let (runtime, config) = tokio.block_on(open(root.path()));
        let api = DockerApi::new(config);
        let _ = std::fs::remove_file(socket);
        let guard = tokio.enter();
        let listener = UnixListener::bind(socket).unwrap();
        drop(guard);
        let served = api.clone();
        tokio.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let api = served.clone();
                tokio::spawn(async move { api.serve(stream).await });
            }
        });
        Self { daemon: TestDaemon::Skep { api, runtime }, socket: socket.to_owned(), root, tokio }
    }

    /// Returns `false` if the test runs against Docker's own daemon.
    pub(crate) fn is_skep(&self) -> bool {
        matches!(self.daemon, TestDaemon::Skep { .. })
    }

    /// Passes the API to the callback `start`, and returns its result. A test can use this to serve
    /// the API in another way, for example over TLS.
    pub(crate) fn serve<T>(&self, start: impl AsyncFnOnce(DockerApi) -> T) -> T {
        let TestDaemon::Skep { api, .. } = &self.daemon else { panic!("only Skep has an API in this process") };
        self.tokio.block_on(start(api.clone()))
    }

    pub(crate) fn path(&self) -> &Path {
        self.root.path()
    }

    /// Returns a `docker` command for this API.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(docker());
        command.args(args).env("DOCKER_HOST", format!("unix://{}", self.socket.display()));
        command.env("DOCKER_CONFIG", self.root.path().join("config")).current_dir(self.root.path());
        command
    }

    fn output(&self, args: &[&str]) -> Output {
        self.command(args).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a `docker` command that must succeed. Returns its output.
    pub(crate) fn run(&self, args: &[&str]) -> String {
        let output = self.output(args);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "docker {args:?}: {errors}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Runs a `docker` command that must fail. Returns its error message.
    pub(crate) fn fail(&self, args: &[&str]) -> String {
        let output = self.output(args);
        assert!(!output.status.success(), "docker {args:?} has succeeded");
        String::from_utf8_lossy(&output.stderr).trim().to_owned()
    }

    /// Sends a GET request without the `docker` command. Returns the whole answer.
    pub(crate) fn get(&self, path: &str) -> String {
        self.request("GET", path, "")
    }

    /// Sends a POST request with a JSON body without the `docker` command. Returns the whole
    /// answer.
    pub(crate) fn post(&self, path: &str, body: &str) -> String {
        self.request("POST", path, body)
    }

    fn request(&self, method: &str, path: &str, body: &str) -> String {
        let mut stream = std::os::unix::net::UnixStream::connect(&self.socket).unwrap();
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    /// Runs a `docker` command with this input. Returns its exit code and its output.
    pub(crate) fn run_with_input(&self, args: &[&str], input: &str) -> (i32, String) {
        let mut command = self.command(args);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        // The command may block until its output is read, so write the input in a separate thread.
        let output = std::thread::scope(|scope| {
            scope.spawn(move || stdin.write_all(input.as_bytes()).unwrap());
            child.wait_with_output().unwrap()
        });
        let text = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap(), String::from_utf8_lossy(&text).trim().to_owned())
    }

    /// Runs a `docker` command in a terminal. Each step is a pair `(prompt, input)`: the function
    /// waits until the terminal shows `prompt`, and then types `input`. Returns the exit code and
    /// the whole terminal output.
    pub(crate) fn run_in_terminal(&self, args: &[&str], steps: &[(&str, &str)]) -> (i32, String) {
        let command = self.command(args);
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let line: Vec<String> = words.map(|word| format!("'{}'", word.to_string_lossy())).collect();
        let mut script = Command::new("timeout");
        script.args(["60", "script", "--quiet", "--return", "--command", &line.join(" "), "/dev/null"]);
        script.envs(command.get_envs().filter_map(|(key, value)| Some((key, value?))));
        let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut stdin, mut stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (mut shown, mut buffer, mut steps) = (String::new(), [0; 4096], steps.iter().peekable());
        loop {
            while let Some((_, input)) = steps.next_if(|(expected, _)| shown.contains(expected)) {
                stdin.write_all(input.as_bytes()).unwrap();
            }
            match stdout.read(&mut buffer).unwrap() {
                0 => break,
                count => shown.push_str(&String::from_utf8_lossy(&buffer[..count])),
            }
        }
        (child.wait().unwrap().code().unwrap(), shown.trim().to_owned())
    }

    /// Imports an image that contains busybox. Returns the id of the image.
    pub(crate) fn import(&self, name: &str) -> String {
        let path = self.root.path().join("rootfs.tar");
        std::fs::write(&path, rootfs()).unwrap();
        self.run(&["import", "--change", "CMD [\"sh\"]", "--change", "LABEL a=b", path.to_str().unwrap(), name])
    }
}

impl Drop for TestEnv {
    fn drop(&mut self) {
        match &self.daemon {
            TestDaemon::Skep { api, runtime } => self.tokio.block_on(async {
                api.close().await;
                api.containers().close().await;
                runtime.purge().await.unwrap();
            }),
            // Clean up, or the bridges of Docker's networks would leak into the next test.
            TestDaemon::Docker { .. } => {
                let ids = String::from_utf8(self.output(&["ps", "--all", "--quiet"]).stdout).unwrap();
                self.output(&["rm", "--force"].into_iter().chain(ids.lines()).collect::<Vec<_>>());
                self.output(&["network", "prune", "--force"]);
            }
        }
        let _ = std::fs::remove_file(&self.socket);
    }
}

async fn open(root: &Path) -> (Arc<Runtime>, ApiConfig) {
    let executable = std::env::current_exe().unwrap();
    let (data_dir, run_dir) = (root.join("data"), root.join("run"));
    let bridge_address = "10.97.0.1/24".parse().unwrap();
    let config = RuntimeConfig {
        data_dir: data_dir.clone(),
        run_dir: run_dir.clone(),
        cgroup_parent: format!("skep-clienttest-{}", std::process::id()),
        shim_command: vec![executable.clone().into(), "shim".into()],
        builtin_executable: executable,
        bridge_name: "skdocker0".to_owned(),
        bridge_address,
        nft_table: "skdocker".to_owned(),
    };
    let runtime = Runtime::open(config).await.unwrap();
    let events = Events::default();
    let volumes = Volumes::open(&data_dir, events.clone()).unwrap();
    let registries = Registries::new(runtime.images().clone(), RegistrySettings::default());
    let images = Images::new(runtime.images().clone(), registries, events.clone());
    let containers = ContainersConfig {
        data_dir: data_dir.clone(),
        run_dir,
        runtime: Arc::clone(&runtime),
        volumes: volumes.clone(),
        events: events.clone(),
    };
    let containers = Containers::open(containers).await.unwrap();
    let settings = DaemonSettings {
        id: "test".to_owned(),
        hostname: "test-machine".to_owned(),
        data_dir,
        labels: vec!["zone=a".to_owned()],
        cgroup_version: runtime.cgroup_version().to_owned(),
        bridge_name: "skdocker0".to_owned(),
        bridge_address,
        registry_mirrors: Vec::new(),
        insecure_registries: Vec::new(),
    };
    (runtime, ApiConfig { containers, images, volumes, events, node: Arc::new(NoSwarm), settings })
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
        tar.append_link(&mut header, format!("bin/{applet}"), "busybox").unwrap();
    }
    let mut archive = tar.into_inner().unwrap();
    archive.flush().unwrap();
    archive
}
