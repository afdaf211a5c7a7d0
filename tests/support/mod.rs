//! Shared code of the tests that start real processes. It simulates machines with network
//! namespaces and runs real daemons on them.
//!
//! No test waits for a fixed time. [`wait_for`] repeats a check until it succeeds or its time limit
//! has passed.
//!
//! Several tests share the processors and the disk, so any process can pause for seconds. Three
//! measures keep such a pause from changing the result of a test:
//! - A swarm has longer timeouts than by default ([`TEST_DEFAULTS`]). So a pause of three seconds
//!   causes no election, and no node counts as down.
//! - The files of a machine are in memory. So a test does not wait for the writes of other tests.
//! - A test that measures time or memory runs alone ([`TestNetwork::alone`]).

pub(crate) mod disk;
mod keeper;
mod network;
pub(crate) mod swarm;

use std::fmt::Debug;
use std::io::{Seek, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

pub(crate) use network::TestNetwork;

/// Time limit for steps that normally take milliseconds. It is long, because the machine may be
/// busy.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// Minimum and maximum delay between two checks of a condition. Most checks start a process, so
/// frequent checks during a long wait would take CPU time from the daemons.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// Default options for commands in tests. Each entry contains a command, an option and a value.
/// With these values, a node counts as down after 5.8 seconds without a heartbeat.
const TEST_DEFAULTS: [([&str; 2], &str, &str); 3] = [
    (["service", "create"], "--update-monitor", "1ms"),
    (["swarm", "init"], "--raft-election", "4s"),
    (["swarm", "init"], "--dispatcher-heartbeat", "2s"),
];

/// Size limit for the files of a machine. Only the used part needs memory.
const MEMORY_DISK_MEGABYTES: u32 = 4_096;

/// Address of the metrics on a machine that has called [`Machine::serve_metrics`].
const METRICS: &str = "127.0.0.1:9100";

/// The binary under test.
pub(crate) const SKEP: &str = env!("CARGO_BIN_EXE_skep");

/// File whose lock lets a test run alone, also if each test is a process. Such a test holds an
/// exclusive lock. Every other test network holds a shared one.
const PROCESSORS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/processors.lock");

/// Returns the program that has only the client, as the `skep` of macOS. `tests/run` builds it.
pub(crate) fn client_only_program() -> PathBuf {
    let program = Path::new(SKEP).with_file_name("examples").join("client");
    assert!(program.exists(), "{} is missing; run `cargo build --example client`", program.display());
    program
}

/// Returns whether a test that needs root can run. If it cannot, prints SKIP with the reason, or
/// panics if `SKEP_REQUIRE_ALL` is set.
pub(crate) fn can_run() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
        eprintln!("SKIP: this test makes containers and needs root");
    }
    root
}

/// Returns the number of rounds for a soak test: `long` in `tests/run --all`, and else a tenth.
pub(crate) fn soak_rounds(long: usize) -> usize {
    if std::env::var_os("SKEP_TEST_SOAK").is_some() { long } else { long.div_ceil(10) }
}

/// Repeats `condition` until it returns a value, and returns that value.
///
/// # Panics
/// If the time limit has passed. The message contains `what`.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, bound: Duration, condition: impl FnMut() -> Option<T>) -> T {
    poll(what, bound, PAUSE_MAX, condition)
}

/// Like [`wait_for`], but without backoff between the attempts. Use it if each attempt makes
/// progress, or if the condition is true only for a short time.
#[track_caller]
pub(crate) fn repeat_until<T>(what: &str, bound: Duration, step: impl FnMut() -> Option<T>) -> T {
    poll(what, bound, PAUSE_MIN, step)
}

#[track_caller]
fn poll<T>(what: &str, bound: Duration, pause_max: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(begun.elapsed() < bound, "waited {bound:?} without success for: {what}");
        thread::sleep((begun.elapsed() / 4).clamp(PAUSE_MIN, pause_max));
    }
}

/// Waits until `read` returns the expected value. A failure message shows the last value.
#[track_caller]
pub(crate) fn wait_for_value<T: PartialEq<E> + Debug, E: Debug>(what: &str, expected: E, mut read: impl FnMut() -> T) {
    let begun = Instant::now();
    wait_for(what, SOON * 2, || {
        let value = read();
        assert!(value == expected || begun.elapsed() < SOON, "{what}: {value:?} is not {expected:?}");
        (value == expected).then_some(())
    });
}

/// Writes an executable script through `sh`, so that the test process never opens the file.
/// Otherwise a child process of another test could inherit the file descriptor. The kernel refuses
/// to execute a file that is still open for writing.
pub(crate) fn write_script(path: &Path, text: &str) {
    let status =
        Command::new("sh").args(["-c", r#"printf %s "$1" >"$0" && chmod 755 "$0""#]).arg(path).arg(text).status();
    assert!(status.expect("run sh").success());
}

/// A test machine: a network namespace, directories, and a daemon that can be killed and restarted.
#[derive(Debug)]
pub(crate) struct Machine {
    /// Name of its network namespace and of its cgroup parent.
    pub name: String,
    /// IP address of the machine.
    pub address: String,
    /// Hostname of the machine.
    pub hostname: String,
    /// Binary of its daemon.
    pub binary: PathBuf,
    /// Additional options of its daemon.
    pub options: Vec<String>,
    /// File system for the data directory, if it is not the machine's normal disk.
    pub disk: Option<disk::Disk>,
    /// Whether the daemon tracks the writes to each volume, or else to none.
    tracks_writes: bool,
    /// In-memory file system that is mounted at `dir`.
    memory: Option<disk::Disk>,
    dir: tempfile::TempDir,
    daemon: Option<Child>,
}

/// Texts in the error of a command that has failed because the swarm had no leader, or because the
/// leader changed.
pub(crate) const ELECTION: &[&str] =
    &["the leader of the swarm", "try again in a moment", "contact with it was lost", "does not lead"];

/// Result of a command.
#[derive(Debug)]
pub(crate) struct CommandResult {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl CommandResult {
    pub(crate) fn of(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    fn failed_for(&self, causes: &[&str]) -> bool {
        self.code != 0 && causes.iter().any(|cause| self.err.contains(cause))
    }

    /// Returns `None` if the command has failed with one of these texts in its error, so that the
    /// caller can retry. Otherwise does the same as [`Self::ok`].
    #[track_caller]
    pub(crate) fn ok_unless(self, causes: &[&str]) -> Option<String> {
        if self.failed_for(causes) { None } else { Some(self.ok()) }
    }

    /// Returns the output of a command that must have succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.out
    }

    /// Returns the error message of a command that must have failed with `code`.
    #[track_caller]
    pub(crate) fn refused(self, code: i32) -> String {
        assert_eq!(self.code, code, "{self:?}");
        let sentence = self.err.trim().to_owned();
        assert!(!sentence.is_empty() && !sentence.contains("panicked"), "{sentence}");
        sentence
    }
}

impl Machine {
    /// Returns the data directory, which survives a loss of power.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the run directory, which does not survive a loss of power.
    pub(crate) fn run_dir(&self) -> PathBuf {
        self.dir.path().join("run")
    }

    /// Returns the path of a temporary file.
    pub(crate) fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Keeps the machine's files on the real disk instead of in memory. Call it before the first
    /// start.
    pub(crate) fn use_real_disk(&mut self) {
        self.memory = None;
    }

    /// Puts the data directory on a disk of its own, and makes the daemon track the writes to each volume there.
    /// Call it before the first start.
    pub(crate) fn use_tracked_disk(&mut self, megabytes: u64) {
        self.disk = disk::Disk::freezable(&self.data_dir(), megabytes);
        self.tracks_writes = self.disk.is_some();
    }

    /// Returns whether the machine has got its tracked disk. Otherwise the test must be skipped.
    pub(crate) fn can_track_writes(&self) -> bool {
        let can = self.tracks_writes && fs::read_to_string("/proc/filesystems").is_ok_and(|it| it.contains("tracefs"));
        if !can {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "tracking needs a loop device and tracefs");
            eprintln!("SKIP: there is no loop device, or no tracefs");
        }
        can
    }

    /// Makes the daemon serve its metrics after its next start.
    pub(crate) fn serve_metrics(&mut self) {
        self.options.push(format!("--metrics-addr={METRICS}"));
    }

    /// Returns the index of the last log entry that this manager has applied. The daemon must serve
    /// its metrics.
    pub(crate) fn applied_index(&self) -> u64 {
        self.metric("skep_raft_applied_index")
    }

    /// Returns the value of a metric without labels. The daemon must serve its metrics.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        wait_for(name, SOON, || {
            let page = self.run(&["busybox", "wget", "-qO-", &format!("http://{METRICS}/metrics")]).stdout;
            let page = String::from_utf8_lossy(&page);
            page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?.parse().ok()
        })
    }

    /// Starts the daemon and waits until it answers.
    pub(crate) fn start(&mut self) {
        assert!(self.daemon.is_none(), "the daemon runs already");
        let log = fs::OpenOptions::new().create(true).append(true).open(self.scratch("log")).expect("open the log");
        let binary = self.binary.display().to_string();
        let mut command = in_namespace(&self.name, &[&binary, "daemon", "--hostname", &self.hostname]);
        command.args(&self.options).arg("--data-dir").arg(self.data_dir()).arg("--run-dir").arg(self.run_dir());
        command.arg("--cgroup-parent").arg(&self.name);
        command.env("SKEP_TEST_TRACKING", if self.tracks_writes { "eager" } else { "off" });
        self.daemon = Some(command.stdin(Stdio::null()).stderr(log).spawn().expect("start the daemon"));
        wait_for("the daemon to answer", SOON, || {
            let ended = self.daemon.as_mut().and_then(|child| child.try_wait().ok().flatten());
            assert!(ended.is_none(), "the daemon ended: {}", self.log());
            UnixStream::connect(self.run_dir().join("skep.sock")).ok()?;
            (self.skep(&["version"]).code == 0).then_some(())
        });
    }

    /// Returns the log of the daemon.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.scratch("log")).unwrap_or_default()
    }

    /// Returns whether the daemon is running.
    pub(crate) fn runs(&self) -> bool {
        self.daemon.is_some()
    }

    /// Returns the process id of the daemon.
    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.daemon.as_ref().expect("the daemon runs").id()).expect("process ids fit")
    }

    /// Sends a signal to the daemon.
    pub(crate) fn signal(&self, signal: nix::sys::signal::Signal) {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.pid()), signal).expect("signal the daemon");
    }

    /// Replaces the IP address of the machine.
    pub(crate) fn move_to(&mut self, address: &str) {
        ip(&format!("-n {} addr del {}/24 dev eth0", self.name, self.address));
        ip(&format!("-n {} addr add {address}/24 dev eth0", self.name));
        ip(&format!("-n {} route replace default via 10.99.0.1", self.name));
        self.address = address.to_owned();
    }

    /// Kills only the daemon, like a crash.
    pub(crate) fn kill_daemon(&mut self) {
        let mut child = self.daemon.take().expect("the daemon runs");
        child.kill().expect("kill the daemon");
        child.wait().expect("wait for the daemon");
    }

    /// Simulates a power loss: kills the daemon and the containers, and deletes the run directory.
    pub(crate) fn lose_power(&mut self) {
        self.kill();
        let home = self.run_dir();
        skep_edge::kill(&home);
        let shims = || -> Vec<String> {
            let all = fs::read_dir("/proc").expect("list processes").flatten().map(|entry| entry.path());
            let lives_here = |path: &PathBuf| fs::read_link(path.join("cwd")).is_ok_and(|cwd| cwd.starts_with(&home));
            all.filter(lives_here).filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
        };
        wait_for("the shims to end", SOON, || {
            let left = shims();
            for pid in &left {
                let programs = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
                for pid in programs.split_whitespace().chain([pid.as_str()]) {
                    let _ = Command::new("kill").args(["-9", pid]).output();
                }
            }
            left.is_empty().then_some(())
        });
        fs::remove_dir_all(&home).expect("delete the files in memory");
    }

    /// Stops the daemon as an operator would. The daemon must exit with code 0.
    pub(crate) fn stop(&mut self) {
        self.signal(nix::sys::signal::Signal::SIGTERM);
        let status = self.daemon.take().expect("the daemon runs").wait().expect("wait for the daemon");
        assert!(status.success(), "the daemon ended with {status}: {}", self.log());
    }

    /// Runs `skep` with this machine's daemon.
    pub(crate) fn skep(&self, arguments: &[&str]) -> CommandResult {
        self.skep_with(arguments, b"")
    }

    /// Runs `skep` with this machine's daemon, and retries if the command fails because of an
    /// election. The command must be idempotent.
    #[track_caller]
    pub(crate) fn skep_during_election(&self, arguments: &[&str]) -> CommandResult {
        let begun = Instant::now();
        wait_for("a leader", SOON * 2, || {
            Some(self.skep(arguments)).filter(|result| !result.failed_for(ELECTION) || begun.elapsed() > SOON)
        })
    }

    /// Returns a `skep` command for this machine's daemon, with the options of [`TEST_DEFAULTS`].
    pub(crate) fn skep_command(&self, arguments: &[&str]) -> Command {
        let (verb, rest) = arguments.split_at(arguments.len().min(2));
        let mut command = Command::new(SKEP);
        command.arg("-H").arg(format!("unix://{}", self.run_dir().join("skep.sock").display())).args(verb);
        for (applies_to, option, value) in TEST_DEFAULTS {
            // `--force-new-cluster` keeps the settings of the old cluster, so it needs no defaults.
            let is_set = rest.iter().any(|word| word.starts_with(option) || *word == "--force-new-cluster");
            // Jobs do not accept update options.
            let is_job = rest.iter().any(|word| ["replicated-job", "global-job"].contains(word));
            if verb == applies_to && !is_set && !is_job {
                command.args([option, value]);
            }
        }
        command.args(rest);
        command
    }

    /// Runs `skep` with this machine's daemon and this standard input.
    pub(crate) fn skep_with(&self, arguments: &[&str], input: &[u8]) -> CommandResult {
        let mut file = tempfile::tempfile().expect("make a file for the input");
        file.write_all(input).and_then(|()| file.rewind()).expect("write the input");
        CommandResult::of(self.skep_command(arguments).stdin(file).output().expect("run skep"))
    }

    /// Runs a command on this machine.
    pub(crate) fn run(&self, command: &[&str]) -> Output {
        in_namespace(&self.name, command).output().expect("run a command")
    }

    /// Creates a swarm with this machine as its manager.
    pub(crate) fn init(&self) {
        self.skep(&["swarm", "init", "--advertise-addr", &self.address]).ok();
    }

    /// Lets this machine join the swarm of `manager` as a worker. Waits until the node is ready.
    pub(crate) fn join(&self, manager: &Self) {
        let token = manager.skep(&["swarm", "join-token", "-q", "worker"]).ok();
        let remote = format!("{}:2377", manager.address);
        self.skep(&["swarm", "join", "--token", token.trim(), &remote]).ok();
        self.wait_until_ready(manager);
    }

    /// Waits until `manager` shows this machine as ready. This wait is needed because `swarm join`
    /// returns shortly before the node can get tasks.
    pub(crate) fn wait_until_ready(&self, manager: &Self) {
        let line = format!("{} Ready", self.hostname);
        wait_for(&line, SOON, || swarm::statuses(manager).iter().any(|node| node.starts_with(&line)).then_some(()));
    }

    /// Imports an image with a static busybox under the name `reference`.
    pub(crate) fn import_busybox(&self, reference: &str) {
        let tar = self.scratch("busybox.tar");
        busybox_tar(&tar);
        self.skep(&["image", "import", &tar.display().to_string(), reference]).ok();
    }

    /// Runs a listing command such as `service ls` with `template` as its `--format`. Returns the
    /// printed lines.
    #[track_caller]
    pub(crate) fn column(&self, listing: &[&str], template: &str) -> Vec<String> {
        let mut arguments = listing.to_vec();
        arguments.extend(["--format", template]);
        self.skep_during_election(&arguments).ok().lines().map(str::to_owned).collect()
    }

    /// Returns the name and the process id of each running container on this machine, sorted by
    /// name.
    pub(crate) fn container_pids(&self) -> Vec<(String, String)> {
        let ids = self.skep(&["ps", "-q", "--no-trunc"]).ok();
        if ids.is_empty() {
            return Vec::new();
        }
        let mut arguments = vec!["inspect", "--format", "{{.Name}} {{.State.Pid}}"];
        arguments.extend(ids.lines());
        // A container may end after it was listed. `inspect` then shows the process id 0. If the
        // container was also removed, `inspect` prints an error, but still shows the other
        // containers.
        let text = self.skep(&arguments).out;
        let pair = |line: &str| {
            let (name, pid) = line.trim().split_once(' ').expect("a name and a process id");
            (name.to_owned(), pid.to_owned())
        };
        let mut found: Vec<_> = text.lines().map(pair).filter(|(_, pid)| pid != "0").collect();
        found.sort();
        found
    }
}

impl Drop for Machine {
    /// Removes everything that the machine has created, even if the test has failed in the middle.
    fn drop(&mut self) {
        self.disk.iter().for_each(disk::Disk::thaw_if_frozen);
        if let Some(mut child) = self.daemon.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            let log = self.log();
            let last: Vec<&str> = log.lines().skip(log.lines().count().saturating_sub(20)).collect();
            println!("The end of the log of {}:\n{}", self.hostname, last.join("\n"));
        }
        let mut down = in_namespace(&self.name, &[SKEP, "down", "--force", "--volumes"]);
        down.arg("--data-dir").arg(self.data_dir()).arg("--run-dir").arg(self.run_dir());
        let _ = down.arg("--cgroup-parent").arg(&self.name).output();
        self.signal_keepers(nix::sys::signal::Signal::SIGKILL);
        skep_edge::kill(&self.run_dir());
        remove_cgroups(&self.name);
        let _ = Command::new("ip").args(["netns", "del", &self.name]).output();
    }
}

/// Kills all processes below this parent cgroup and removes the cgroups, in every hierarchy. `skep
/// down` cannot do this if the test has damaged or replaced the daemon's directories.
pub(crate) fn remove_cgroups(parent: &str) {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let parents: Vec<PathBuf> = hierarchies.chain([root.to_owned()]).map(|dir| dir.join(parent)).collect();
    let begun = Instant::now();
    // Killed processes need a moment to end. This function must not panic, because it also runs
    // after a failed test.
    while parents.iter().filter(|dir| !remove_cgroup(dir)).count() > 0 && begun.elapsed() < SOON {
        thread::sleep(PAUSE_MIN);
    }
}

/// Tries once to remove a cgroup with its children and processes. Returns whether it is gone.
fn remove_cgroup(dir: &Path) -> bool {
    let Ok(entries) = fs::read_dir(dir) else { return true };
    for child in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        remove_cgroup(&child);
    }
    // Thaw the cgroup, because with cgroup v1 a frozen process cannot be killed.
    let _ = fs::write(dir.join("freezer.state"), "THAWED");
    let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for pid in pids.lines().filter_map(|line| line.parse().ok()).filter(|pid: &i32| *pid > 0) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
    }
    fs::remove_dir(dir).is_ok()
}

/// Returns a command that runs in a network namespace. The command does not use `ip netns exec`,
/// because that would replace `/sys` and hide the cgroups.
fn in_namespace(name: &str, command: &[&str]) -> Command {
    let mut nsenter = Command::new("nsenter");
    nsenter.arg(format!("--net=/run/netns/{name}")).arg("--").args(command);
    // No daemon of a test may turn to a public CA.
    nsenter.env("SKEP_ACME_DIRECTORY", "off").env("SKEP_TEST_TRACKING", "off");
    nsenter
}

/// Returns the addresses of this computer's name servers, except for loopback addresses.
fn name_servers() -> Vec<std::net::Ipv4Addr> {
    let settings = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let addresses = settings.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok());
    addresses.filter(|address: &std::net::Ipv4Addr| !address.is_loopback()).collect()
}

fn ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split(' ')).output().expect("run ip");
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Writes an archive of a root filesystem with a static busybox.
pub(crate) fn busybox_tar(path: &Path) {
    let dir = tempfile::tempdir().expect("make a directory");
    for part in ["bin", "tmp", "etc"] {
        fs::create_dir(dir.path().join(part)).expect("make a directory");
    }
    let busybox = ["/bin/busybox", "/usr/bin/busybox"].into_iter().find(|path| Path::new(path).exists());
    fs::copy(busybox.expect("busybox is installed"), dir.path().join("bin/busybox")).expect("copy busybox");
    for word in
        ["sh", "sleep", "true", "false", "cat", "echo", "id", "hostname", "kill", "seq", "nc", "wget", "httpd", "head"]
    {
        std::os::unix::fs::symlink("busybox", dir.path().join("bin").join(word)).expect("make a link");
    }
    fs::write(dir.path().join("etc/passwd"), "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n")
        .expect("write");
    fs::write(dir.path().join("etc/group"), "root:x:0:\nnogroup:x:65534:\n").expect("write");
    let status = Command::new("tar").arg("-C").arg(dir.path()).arg("-cf").arg(path).arg(".").status();
    assert!(status.expect("run tar").success());
}
