//! The networks in which the machines of a test run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};

use super::{MEMORY_DISK_MEGABYTES, Machine, PROCESSORS, SKEP, disk, in_namespace, ip, name_servers};

static NEXT: AtomicU32 = AtomicU32::new(0);

/// A network of test machines. Each machine is a network namespace. A bridge in another namespace
/// connects the machines.
#[derive(Debug)]
pub(crate) struct TestNetwork {
    name: String,
    machines: AtomicU32,
    _processors: fs::File,
}

impl TestNetwork {
    /// Creates a network without machines. A test must have only one network at a time. Creating a
    /// second network could cause a deadlock with a test that calls [`Self::alone`].
    pub(crate) fn new() -> Self {
        Self::holding(fs::File::lock_shared)
    }

    /// Creates a network for a test that must run alone. The call blocks while another test has a
    /// network. Other tests then block until this network is dropped. `tests/runner/order` puts such
    /// tests last, so that they delay no others.
    pub(crate) fn alone() -> Self {
        Self::holding(fs::File::lock)
    }

    fn holding(lock: fn(&fs::File) -> std::io::Result<()>) -> Self {
        let processors = fs::File::create(PROCESSORS).expect("open the lock of the processors");
        lock(&processors).expect("lock the processors");
        let name = unused_network_name();
        ip(&format!("netns add {name}"));
        ip(&format!("-n {name} link add br0 type bridge"));
        ip(&format!("-n {name} addr add 10.99.0.1/24 dev br0"));
        ip(&format!("-n {name} link set br0 up"));
        ip(&format!("-n {name} link set lo up"));
        Self { name, machines: AtomicU32::new(0), _processors: processors }
    }

    /// Adds a machine with a running daemon.
    pub(crate) fn machine(&self) -> Machine {
        self.machine_with(|_| {})
    }

    /// Adds a machine with a running daemon. Calls `prepare` before the daemon starts.
    pub(crate) fn machine_with(&self, prepare: impl FnOnce(&mut Machine)) -> Machine {
        let mut machine = self.bare_machine();
        prepare(&mut machine);
        machine.start();
        machine
    }

    /// Adds a machine without a daemon.
    pub(crate) fn bare_machine(&self) -> Machine {
        let number = self.machines.fetch_add(1, Ordering::Relaxed) + 1;
        let name = format!("{}-{number}", self.name);
        let address = format!("10.99.0.{}", 10 + number);
        ip(&format!("netns add {name}"));
        // A new namespace inherits the forwarding settings of the real machine.
        let reset = "echo 0 | tee /proc/sys/net/ipv?/conf/*/forwarding >/dev/null";
        let entered = in_namespace(&name, &["sh", "-c", reset]).status();
        assert!(entered.is_ok_and(|status| status.success()), "failed to switch forwarding off in {name}");
        ip(&format!("-n {} link add p{number} type veth peer name eth0 netns {name}", self.name));
        ip(&format!("-n {} link set p{number} master br0 up", self.name));
        ip(&format!("-n {name} addr add {address}/24 dev eth0"));
        for device in ["lo", "eth0"] {
            ip(&format!("-n {name} link set {device} up"));
        }
        ip(&format!("-n {name} route add default via 10.99.0.1"));
        // Make the name servers unreachable. Otherwise, each lookup of a missing image would wait
        // for a DNS response.
        for server in name_servers() {
            ip(&format!("-n {name} route replace unreachable {server}"));
        }
        let dir = tempfile::tempdir().expect("make a directory for the machine");
        let memory = Some(disk::Disk::small(dir.path(), MEMORY_DISK_MEGABYTES));
        let hostname = format!("m{number}");
        // `tests/run --all` gives the release build to the daemons of the long tests.
        let binary = std::env::var_os("SKEP_TEST_BINARY").unwrap_or(SKEP.into()).into();
        Machine {
            name,
            address,
            hostname,
            binary,
            options: Vec::new(),
            disk: None,
            tracks_writes: false,
            memory,
            dir,
            daemon: None,
        }
    }

    /// Runs a command in the network that connects the machines, like an external client.
    pub(crate) fn run(&self, command: &[&str]) -> Output {
        in_namespace(&self.name, command).output().expect("run a command")
    }

    /// Returns a command that runs in the network between the machines.
    pub(crate) fn command(&self, command: &[&str]) -> Command {
        in_namespace(&self.name, command)
    }

    /// Returns the path of the network namespace that connects the machines. A thread can use it to
    /// enter the namespace.
    pub(crate) fn namespace(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.name)
    }

    /// Connects a machine to the network, or disconnects it.
    pub(crate) fn cable(&self, machine: &Machine, up: bool) {
        let number = machine.name.rsplit('-').next().expect("names end with a number");
        ip(&format!("-n {} link set p{number} {}", self.name, if up { "up" } else { "down" }));
    }
}

/// A test that was killed leaves its namespaces, and a later one can get the same process id.
fn unused_network_name() -> String {
    let left = Vec::from_iter(fs::read_dir("/run/netns").into_iter().flatten().flatten().map(|it| it.file_name()));
    loop {
        let name = format!("sktest-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        if !left.iter().any(|it| it.to_string_lossy().starts_with(&name)) {
            return name;
        }
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", &self.name]).output();
    }
}
