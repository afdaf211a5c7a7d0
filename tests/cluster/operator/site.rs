//! The machines of the operator, and what the operator knows about them.
//!
//! Each boot creates a mount namespace. In it, [`Site::srv`] is a folder of this machine alone. A
//! separate disk has the folder `disk` in there, and the volumes. Without the disk, both are bare
//! directories.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use super::servers::Engine;
use crate::support::disk::Disk;
use crate::support::{CommandResult, ELECTION, Machine, SKEP, SOON, TestNetwork, wait_for, write_script};

/// Index of the only manager. It runs tasks too.
pub(super) const MANAGER: usize = 0;

pub(super) const MACHINES: usize = 4;

const DISK_MEGABYTES: u32 = 2_048;

/// A machine, with the facts against which the test checks Skep's reasons.
pub(super) struct Host {
    pub(super) machine: Machine,
    /// The id of its node, or `None` if the swarm does not have it.
    pub(super) id: Option<String>,
    pub(super) is_drained: bool,
    pub(super) has_disk: bool,
}

impl Host {
    /// Returns whether it is a running member of the swarm that accepts tasks.
    pub(super) fn is_available(&self) -> bool {
        self.machine.runs() && self.id.is_some() && !self.is_drained
    }
}

/// All machines. They must be dropped before their network.
pub(super) struct Site {
    pub(super) hosts: Vec<Host>,
    pub(super) engine: Engine,
    binary: PathBuf,
    srv: tempfile::TempDir,
    _network: TestNetwork,
}

impl Site {
    /// Creates the machines and their swarm.
    pub(super) fn new(engine: Engine) -> Self {
        let binary = env::var_os("SKEP_OPERATOR_BINARY").map_or(SKEP.into(), |path| fs::canonicalize(path).unwrap());
        let (network, srv) = (TestNetwork::new(), tempfile::tempdir().unwrap());
        let host = |_| {
            let machine = network.machine_with(|machine| {
                machine.disk = Some(Disk::small(&machine.scratch("disk"), DISK_MEGABYTES));
                for folder in ["disk/files", "disk/volumes", "srv/disk", "data/volumes"] {
                    fs::create_dir_all(machine.scratch(folder)).unwrap();
                }
                install(machine, &binary, srv.path(), true);
            });
            engine.import(&machine);
            Host { machine, id: None, is_drained: false, has_disk: true }
        };
        let hosts = (0..MACHINES).map(host).collect();
        let mut site = Self { hosts, engine, binary, srv, _network: network };
        site.ask(&format!("swarm init --advertise-addr {}", site.hosts[MANAGER].machine.address));
        site.record_id(MANAGER);
        (1..MACHINES).for_each(|node| site.join(node));
        site
    }

    /// Returns a path that has other files on each machine.
    pub(super) fn srv(&self) -> &Path {
        self.srv.path()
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
        let machine = &self.hosts[node].machine;
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &machine.pid().to_string(), "timeout", "5m"]).arg(&self.binary);
        command.arg("-H").arg(format!("unix://{}/skep.sock", machine.run_dir().display()));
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
            for line in ["node ls", "service ls", "volume ls --cluster", &tasks] {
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
