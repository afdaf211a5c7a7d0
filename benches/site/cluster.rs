//! The machines of the site: four nodes with their disks and links, the registry, and the user's machine.
//!
//! Each machine that is on has a file `NAME.pid` in the directory of the run, with which `control` enters it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::census::{Census, RunningContainer};
use crate::machine::{Machine, Namespaces, address, cgroup, hostname, output};
use crate::sys::Signal;
use crate::{Result, in_parallel, lock, time_of_day, wait_for};

pub(crate) const NODES: usize = 4;

/// The machines with the lowest indexes are managers.
const MANAGERS: usize = 3;

/// The host and the port of the registry.
pub(crate) const REGISTRY: &str = "10.99.0.2:5000";

const REGISTRY_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 2);
const USER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 3);
const API_PORT: u16 = 2378;

/// The links, as arguments of `tc-tbf(8)`.
const NODE_LINK: &str = "rate 500mbit burst 512k latency 50ms";
const SLOW_LINK: &str = "rate 16mbit burst 64k latency 200ms";
const UNLIMITED_LINK: &str = "rate 20gbit burst 16m latency 50ms";

/// The named pipe in the directory of a machine, through which `ssh/systemctl` asks for a reboot.
const REBOOT_PIPE: &str = "reboot";

/// Time limit for a command of the user, as an argument of `timeout`.
const COMMAND_TIME_MAX: &str = "15m";

/// A command of the user that has ended.
#[derive(Debug)]
pub(crate) struct Ended {
    line: String,
    pub(crate) code: i32,
    pub(crate) time: Duration,
    pub(crate) stdout: String,
    stderr: String,
}

impl Ended {
    /// Returns an error with the last words of the command, unless it has succeeded.
    pub(crate) fn success(self) -> Result<Self> {
        if self.code == 0 {
            return Ok(self);
        }
        let reason = self.stderr.lines().last().or(self.stdout.lines().last()).unwrap_or_default();
        Err(format!("`skep {}` has exited with {}: {reason}", self.line, self.code).into())
    }
}

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) dir: PathBuf,
    pub(crate) switch: Namespaces,
    registry: Namespaces,
    /// The server ends with the PID namespace of the run.
    _registry_server: Child,
    user: Namespaces,
    /// The variables with which the user's `skep` reaches the managers.
    login: Vec<String>,
    machines: Vec<Mutex<Machine>>,
    census: Census,
}

impl Cluster {
    /// Starts all machines, and creates the swarm. The link of the registry has no limit yet.
    pub(crate) fn start(dir: &Path) -> Result<Self> {
        let switch = Namespaces::switch()?;
        let registry = switch.plug("registry", REGISTRY_ADDRESS, "true")?;
        let user = switch.plug("user", USER_ADDRESS, &format!("{}/ssh/set-up-user", dir.display()))?;
        fs::write(dir.join("registry.pid"), registry.pid().to_string())?;
        fs::write(dir.join("user.pid"), user.pid().to_string())?;
        let mut cluster = Self {
            dir: dir.to_owned(),
            _registry_server: start_registry(dir, &registry)?,
            switch,
            registry,
            user,
            login: Vec::new(),
            machines: in_parallel(0..NODES, |node| new_machine(dir, node).map(Mutex::new))?,
            census: Census::new(dir),
        };
        cluster.shape("user", &cluster.user, SLOW_LINK)?;
        in_parallel(0..NODES, |node| cluster.boot(node))?;
        cluster.create_swarm()?;
        Ok(cluster)
    }

    fn create_swarm(&mut self) -> Result<()> {
        self.on_node(0, &format!("swarm init --advertise-addr {}", address(0)))?;
        for node in 1..NODES {
            let role = if node < MANAGERS { "manager" } else { "worker" };
            let token = wait_for("a token", || self.on_node(0, &format!("swarm join-token -q {role}")))?;
            self.on_node(node, &format!("swarm join --token {} {}:2377", token.trim(), address(0)))?;
        }
        let token = self.on_node(0, "token create -q --role admin operator")?;
        let hosts = Vec::from_iter((0..MANAGERS).map(|node| format!("tcp://{}:{API_PORT}", address(node))));
        self.login = vec![format!("SKEP_HOST={}", hosts.join(",")), format!("SKEP_TOKEN={}", token.trim())];
        fs::write(self.dir.join("user.env"), self.login.join("\n"))?;
        (0..NODES).try_for_each(|node| self.wait_for_status(node, "Ready"))
    }

    pub(crate) fn machine(&self, node: usize) -> MutexGuard<'_, Machine> {
        lock(&self.machines[node])
    }

    /// Returns the data directory of a node, which is the root of its disk.
    pub(crate) fn disk(&self, node: usize) -> PathBuf {
        self.dir.join(hostname(node)).join("data")
    }

    pub(crate) fn reboot_pipe(&self, node: usize) -> PathBuf {
        self.dir.join(hostname(node)).join(REBOOT_PIPE)
    }

    /// Limits both directions of the link between a machine and its port on the switch.
    fn shape(&self, port: &str, machine: &Namespaces, link: &str) -> Result<()> {
        self.switch.shell(&format!("tc qdisc replace dev {port} root tbf {link}"))?;
        machine.shell(&format!("tc qdisc replace dev eth0 root tbf {link}"))
    }

    /// Runs `work` while the link of the registry has no limit.
    pub(crate) fn with_fast_registry<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.shape("registry", &self.registry, UNLIMITED_LINK)?;
        let result = work();
        self.shape("registry", &self.registry, SLOW_LINK)?;
        result
    }

    pub(crate) fn is_on(&self, node: usize) -> bool {
        self.machine(node).namespaces().is_ok()
    }

    /// Switches a machine on, unless it is on.
    pub(crate) fn boot(&self, node: usize) -> Result<()> {
        let mut machine = self.machine(node);
        if machine.namespaces().is_ok() {
            return Ok(());
        }
        self.log(&format!("{} {} boots", time_of_day(), hostname(node)));
        machine.power_on(&self.switch)?;
        // As on a real machine, sshd is up before the node is ready.
        machine.namespaces()?.shell(&format!("{0}/ssh/boot {0}/{1}", self.dir.display(), hostname(node)))?;
        machine.start_daemon()?;
        fs::write(self.pid_file(node), machine.namespaces()?.pid().to_string())?;
        self.shape(&hostname(node), machine.namespaces()?, NODE_LINK)
    }

    /// Stops a machine in the order of the units in `deploy/systemd`. Like systemd, it goes on if a step fails.
    pub(crate) fn shut_down(&self, node: usize) -> Result<()> {
        let log = |text: &str| self.log(&format!("{} {} {}", time_of_day(), hostname(node), text.trim()));
        let mut machine = self.machine(node);
        log("shuts down");
        if let Err(error) = machine.end_daemon(Signal::Term) {
            log(&format!("has failed to stop its daemon: {error}"));
        }
        match machine.skep(&["halt", "--data-dir", &self.disk(node).to_string_lossy()]) {
            Ok(text) => log(&format!("has halted: {text}")),
            Err(error) => log(&format!("has failed to halt: {error}")),
        }
        machine.end_processes()?;
        machine.cut_power(&self.switch)?;
        Ok(fs::remove_file(self.pid_file(node))?)
    }

    /// Cuts the power of a machine, unless it is off.
    pub(crate) fn cut_power(&self, node: usize) -> Result<()> {
        if self.is_on(node) {
            self.machine(node).cut_power(&self.switch)?;
            fs::remove_file(self.pid_file(node))?;
        }
        Ok(())
    }

    fn pid_file(&self, node: usize) -> PathBuf {
        self.dir.join(format!("{}.pid", hostname(node)))
    }

    /// Waits until `node ls` shows this status for a node.
    pub(crate) fn wait_for_status(&self, node: usize, status: &str) -> Result<()> {
        let wanted = format!("{},{status}", hostname(node));
        wait_for(&format!("{} to be {status}", hostname(node)), || {
            let nodes = self.ask("node ls --format {{.Hostname}},{{.Status}}")?;
            if nodes.lines().any(|line| line == wanted) { Ok(()) } else { Err(nodes.replace('\n', " ").into()) }
        })
    }

    /// Pushes an image to the registry.
    pub(crate) fn publish(&self, name: &str, tag: u32) -> Result<()> {
        self.registry.shell(&format!("{}/publish {name} {tag}", self.dir.display()))
    }

    /// Runs a command on a node, and returns its output. Its words are separated by spaces.
    pub(crate) fn on_node(&self, node: usize, line: &str) -> Result<String> {
        let mut command = self.machine(node).skep_command(&Vec::from_iter(line.split(' ')))?;
        output(&mut command).map_err(|error| format!("`skep {line}` on {}: {error}", hostname(node)).into())
    }

    /// Runs a command on the user's machine, with variables of the form `NAME=VALUE`.
    fn run(&self, variables: &[String], line: &str) -> Result<Ended> {
        let mut command = self.user.command();
        command.env("HOME", self.dir.join("home")).env("TZ", "UTC");
        command.args(["env", "-C"]).arg(self.dir.join("stacks")).args(&self.login).args(variables);
        command.args(["timeout", COMMAND_TIME_MAX]).arg(self.dir.join("bin/skep")).args(line.split(' '));
        let begun = Instant::now();
        let result = command.stdin(Stdio::null()).output()?;
        Ok(Ended {
            line: line.to_owned(),
            code: result.status.code().ok_or_else(|| format!("`skep {line}` has ended with {}", result.status))?,
            time: begun.elapsed(),
            stdout: String::from_utf8_lossy(&result.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&result.stderr).into_owned(),
        })
    }

    /// Runs a command of the user that changes nothing and must succeed. Returns its output.
    pub(crate) fn ask(&self, line: &str) -> Result<String> {
        Ok(self.run(&[], line)?.success()?.stdout)
    }

    /// Runs a command of the user, and writes it with its output into `commands.log`.
    pub(crate) fn command(&self, variables: &[String], line: &str) -> Result<Ended> {
        let begun = time_of_day();
        let ended = self.run(variables, line)?;
        let Ended { code, time, stdout, stderr, .. } = &ended;
        let variables = variables.join(" ");
        self.log(&format!("{begun} $ {variables} skep {line}\n{stdout}{stderr}exit {code} after {time:.1?}\n"));
        Ok(ended)
    }

    /// Appends a line to `commands.log`.
    pub(crate) fn log(&self, text: &str) {
        let file = File::options().create(true).append(true).open(self.dir.join("commands.log"));
        if let Err(error) = file.and_then(|mut file| file.write_all(format!("{text}\n").as_bytes())) {
            eprintln!("failed to write commands.log: {error}");
        }
    }

    /// Returns the containers of an image that run at this moment.
    pub(crate) fn containers(&self, image: &str) -> Vec<RunningContainer> {
        self.census.scan(&mut BTreeSet::new());
        self.census.running(|container| container.service == image)
    }
}

/// Returns a machine without power, with an empty disk.
fn new_machine(dir: &Path, node: usize) -> Result<Machine> {
    // With direct I/O, this machine's page cache holds no second copy of the disk. The loop device goes
    // with its last mount.
    let format = "mkdir -p $0/data; truncate -s 40G $0/disk; mkfs.ext4 -q -E lazy_journal_init=1 $0/disk
        mount -o loop,discard $0/disk $0/data; losetup --direct-io=on $(findmnt -n -o SOURCE $0/data)";
    output(Command::new("sh").args(["-ec", format]).arg(dir.join(hostname(node))))
        .map_err(|error| format!("make the disk of {}: {error}", hostname(node)))?;
    output(Command::new("mkfifo").arg(dir.join(hostname(node)).join(REBOOT_PIPE)))?;
    let mut machine = Machine::new(dir, node, dir.join("bin/skep"));
    machine.launcher = vec![format!("{}/limit-memory", dir.display()), cgroup(dir, node)];
    machine.options = vec![format!("--insecure-registry={REGISTRY}"), format!("--api-addr=0.0.0.0:{API_PORT}")];
    Ok(machine)
}

fn start_registry(dir: &Path, machine: &Namespaces) -> Result<Child> {
    let (settings, log) = (dir.join("registry.yaml"), File::create(dir.join("registry.log"))?);
    let storage = format!("storage: {{filesystem: {{rootdirectory: {}/registry}}}}", dir.display());
    fs::write(&settings, format!("version: 0.1\nlog: {{level: warn}}\nhttp: {{addr: ':5000'}}\n{storage}\n"))?;
    let mut command = machine.command();
    command.args(["docker-registry", "serve"]).arg(settings);
    let server = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    wait_for("the registry", || machine.shell("curl -fsS http://localhost:5000/v2/"))?;
    Ok(server)
}
