//! The machines of the operator, and what the operator knows about them.
//!
//! Each boot creates a mount namespace. In it, [`Site::srv`] is a folder of this machine alone. A
//! separate disk has the folder `disk` in there, and the volumes. Without the disk, both are bare
//! directories.

use std::fs::File;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, io, thread};

use nix::sched::{CloneFlags, setns};

use super::servers::Engine;
use crate::docker_swarm::docker_program;
use crate::support::disk::Disk;
use crate::support::{CommandResult, ELECTION, Machine, SKEP, SOON, TestNetwork, wait_for, write_script};

/// Index of the only manager. It runs tasks too.
pub(super) const MANAGER: usize = 0;

pub(super) const MACHINES: usize = 4;

const DISK_MEGABYTES: u32 = 2_048;

/// A program that sends commands to a daemon.
#[derive(Clone, Copy, Debug)]
pub(super) enum Client {
    Skep,
    Docker,
}

/// A machine, with the facts against which the test checks Skep's reasons.
pub(super) struct Host {
    pub(super) machine: Machine,
    /// The id of its node, or `None` if the swarm does not have it.
    pub(super) id: Option<String>,
    pub(super) is_drained: bool,
    pub(super) has_disk: bool,
}

impl Host {
    /// Returns whether it is a running member of the swarm.
    pub(super) fn is_connected(&self) -> bool {
        self.machine.runs() && self.id.is_some()
    }

    /// Returns whether it is a running member of the swarm that accepts tasks.
    pub(super) fn is_available(&self) -> bool {
        self.is_connected() && !self.is_drained
    }
}

/// All machines. They must be dropped before their network.
pub(super) struct Site {
    pub(super) hosts: Vec<Host>,
    pub(super) engine: Engine,
    binary: PathBuf,
    srv: tempfile::TempDir,
    share: tempfile::TempDir,
    network: TestNetwork,
}

impl Site {
    /// Creates the machines and their swarm.
    pub(super) fn new(engine: Engine) -> Self {
        let binary = env::var_os("SKEP_OPERATOR_BINARY").map_or(SKEP.into(), |path| fs::canonicalize(path).unwrap());
        let (network, srv) = (TestNetwork::new(), tempfile::tempdir().unwrap());
        let image = srv.path().join("image.tar").display().to_string();
        let host = |node| {
            let machine = network.machine_with(|machine| {
                machine.disk = Some(Disk::small(&machine.scratch("disk"), DISK_MEGABYTES));
                for folder in ["disk/files", "disk/volumes", "srv/disk", "data/volumes"] {
                    fs::create_dir_all(machine.scratch(folder)).unwrap();
                }
                install(machine, &binary, srv.path(), true);
            });
            // Two imports of one archive would be two images.
            if node == MANAGER {
                engine.import(&machine);
                machine.skep(&["image", "save", "-o", &image, "database"]).ok();
            } else {
                machine.skep(&["image", "load", "-i", &image]).ok();
            }
            Host { machine, id: None, is_drained: false, has_disk: true }
        };
        let hosts = (0..MACHINES).map(host).collect();
        let mut site = Self { hosts, engine, binary, srv, share: tempfile::tempdir().unwrap(), network };
        site.ask(&format!("swarm init --advertise-addr {}", site.hosts[MANAGER].machine.address));
        site.record_id(MANAGER);
        (1..MACHINES).for_each(|node| site.join(node));
        site
    }

    /// Returns a path that has other files on each machine.
    pub(super) fn srv(&self) -> &Path {
        self.srv.path()
    }

    /// Returns a folder that all machines share.
    pub(super) fn share(&self) -> &Path {
        self.share.path()
    }

    pub(super) fn network(&self) -> &TestNetwork {
        &self.network
    }

    pub(super) fn has_available_node(&self) -> bool {
        self.hosts.iter().any(Host::is_available)
    }

    /// Connects to a machine from outside the swarm.
    pub(super) fn connect(&self, node: usize, port: u16, timeout: Duration) -> io::Result<TcpStream> {
        connect_from(&self.network.namespace(), &format!("{}:{port}", self.hosts[node].machine.address), timeout)
    }

    pub(super) fn hostname(&self, node: usize) -> &str {
        &self.hosts[node].machine.hostname
    }

    /// Returns the parent cgroup of the containers of each machine.
    pub(super) fn cgroups(&self) -> Vec<PathBuf> {
        let version_1 = Path::new("/sys/fs/cgroup/pids");
        let root = if version_1.exists() { version_1 } else { Path::new("/sys/fs/cgroup") };
        self.hosts.iter().map(|host| root.join(&host.machine.name)).collect()
    }

    /// Runs `skep` on a machine. The words of the command are separated by spaces.
    pub(super) fn run(&self, node: usize, line: &str) -> CommandResult {
        self.run_with(Client::Skep, node, line)
    }

    pub(super) fn run_with(&self, client: Client, node: usize, line: &str) -> CommandResult {
        let machine = &self.hosts[node].machine;
        let (program, socket) = match client {
            Client::Skep => (self.binary.clone(), "skep.sock"),
            Client::Docker => (docker_program(), "docker.sock"),
        };
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &machine.pid().to_string(), "timeout", "5m"]).arg(program);
        command.arg("-H").arg(format!("unix://{}/{socket}", machine.run_dir().display()));
        command.env("DOCKER_CONFIG", machine.scratch("docker"));
        CommandResult::of(command.args(line.split_whitespace()).stdin(Stdio::null()).output().unwrap())
    }

    /// Runs a command on the manager that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn ask(&self, line: &str) -> String {
        wait_for(line, SOON, || self.run(MANAGER, line).ok_unless(ELECTION))
    }

    /// Switches a machine on, or resets it.
    pub(super) fn boot(&mut self, node: usize, has_disk: bool) {
        let host = &mut self.hosts[node];
        if host.machine.runs() {
            host.machine.lose_power();
        }
        host.has_disk = has_disk;
        install(&mut host.machine, &self.binary, self.srv.path(), has_disk);
        host.machine.start();
        if host.id.is_some() { self.wait_until_ready(node) } else { self.leave(node) }
    }

    /// Boots a machine that is off as a new one: Skep has stored nothing on it. Its other files stay.
    pub(super) fn reinstall(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        for folder in ["data", "disk/volumes"] {
            fs::remove_dir_all(host.machine.scratch(folder)).unwrap();
        }
        for folder in ["data/volumes", "disk/volumes"] {
            fs::create_dir_all(host.machine.scratch(folder)).unwrap();
        }
        host.id = None;
        self.boot(node, true);
        let image = self.srv().join("image.tar").display().to_string();
        self.hosts[node].machine.skep(&["image", "load", "-i", &image]).ok();
    }

    /// Takes a running machine out of the swarm, unless it has left by itself.
    pub(super) fn leave(&self, node: usize) {
        wait_for("the machine to leave", SOON, || {
            self.run(node, "swarm leave --force");
            self.run(node, "info").out.contains("Swarm: inactive").then_some(())
        });
    }

    pub(super) fn join(&mut self, node: usize) {
        let (token, manager) = (self.ask("swarm join-token -q worker"), &self.hosts[MANAGER].machine.address);
        self.run(node, &format!("swarm join --token {token} {manager}:2377")).ok();
        self.record_id(node);
    }

    /// Notes that a machine has become a new node, and waits until this node is ready.
    pub(super) fn record_id(&mut self, node: usize) {
        let info = self.run(node, "info").ok();
        let id = info.split_once("NodeID: ").and_then(|(_, rest)| rest.lines().next()).expect(&info);
        self.hosts[node].id = Some(id.to_owned());
        self.hosts[node].is_drained = false;
        self.wait_until_ready(node);
    }

    pub(super) fn wait_until_ready(&self, node: usize) {
        let line = format!("{}=Ready", self.hosts[node].id.as_ref().unwrap());
        wait_for(&line, SOON, || self.ask("node ls --format {{.ID}}={{.Status}}").contains(&line).then_some(()));
    }
}

impl Drop for Site {
    /// After a failure, prints the state of the swarm, and keeps the logs of the daemons.
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        let mut state = String::new();
        if self.hosts[MANAGER].machine.runs() {
            let tasks = format!("service ps --no-trunc {}", self.run(MANAGER, "service ls -q").out);
            for line in ["node ls", "service ls", "volume ls --cluster", "problems", &tasks] {
                state += &self.run(MANAGER, line).out;
            }
        }
        let logs = tempfile::Builder::new().prefix("skep-operator-").tempdir().unwrap().keep();
        for Host { machine, .. } in &self.hosts {
            fs::write(logs.join(&machine.hostname), machine.log()).unwrap();
        }
        eprintln!("{state}The logs of the daemons are in {}.", logs.display());
    }
}

/// Opens a connection from a network namespace. The timeout also applies to each read.
pub(super) fn connect_from(namespace: &Path, address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let namespace = File::open(namespace)?;
    let connect = || {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        TcpStream::connect_timeout(&address.parse().unwrap(), timeout)
    };
    let stream = thread::scope(|scope| scope.spawn(connect).join().unwrap())?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

/// Makes the next daemon of a machine start in a new mount namespace, with or without the disk.
fn install(machine: &mut Machine, binary: &Path, srv: &Path, has_disk: bool) {
    let (own, srv) = (machine.scratch(""), srv.display());
    let mut boot = format!("cd {}; mount --bind srv {srv}", own.display());
    if has_disk {
        boot += &format!("; mount --bind disk/files {srv}/disk; mount --bind disk/volumes data/volumes");
    }
    machine.binary = machine.scratch("boot");
    let script = format!("exec unshare --mount sh -ec '{boot}; cd /; exec \"$@\"' sh '{}' \"$@\"", binary.display());
    write_script(&machine.binary, &format!("#!/bin/sh\n{script}\n"));
}
