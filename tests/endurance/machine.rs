//! Simulated machines, and the switch that connects them.
//!
//! A machine has its own network, its own mounts, its own `/run` and its own name server. So its
//! daemon needs no options except a data directory, a hostname and a cgroup, and it cannot meet a
//! daemon of the real machine. The namespaces have no names: they end with their last process.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::census::{is_in_cgroup, processes};
use crate::sys::{Signal, signal};
use crate::{Result, time_of_day, wait_for};

/// The address of the switch, where the outside clients and the name server are.
pub(crate) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);

/// Time limit for a command, as an argument of `timeout`.
const COMMAND_TIME_MAX: &str = "5m";

/// The parent cgroup of the containers, below the cgroup of their machine.
const CONTAINERS: &str = "containers";

/// Returns the address of the machine with this index.
pub(crate) fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, 0, 11 + u8::try_from(node).expect("there are few machines"))
}

/// Returns the hostname of the machine with this index. Its port on the switch has the same name.
pub(crate) fn hostname(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Returns the name of the cgroup of a machine, which is unique like the test's directory.
pub(crate) fn cgroup(dir: &Path, node: usize) -> String {
    format!("{}-{}", dir.file_name().unwrap_or_default().display(), hostname(node))
}

/// Runs a command that must succeed, and returns its output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let result = command.stdin(Stdio::null()).output()?;
    let (out, err) = (String::from_utf8_lossy(&result.stdout), String::from_utf8_lossy(&result.stderr));
    if !result.status.success() {
        return Err(format!("{}: {} {}", result.status, out.trim(), err.trim()).into());
    }
    Ok(out.into_owned())
}

/// A network namespace and a mount namespace, with an idle process that keeps them.
#[derive(Debug)]
pub(crate) struct Namespaces(Child);

impl Namespaces {
    /// Creates the namespaces, and runs `script` in them.
    fn new(script: &str) -> Result<Self> {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--mount", "--propagation", "slave", "sh", "-ec"]);
        unshare.arg(format!("ip link set lo up; {script}; echo; exec cat"));
        let mut namespaces = Self(unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let ready = namespaces.0.stdout.take().ok_or("the pipe is missing")?.read_exact(&mut [0]);
        ready.map_err(|_| format!("failed to run `{script}` in new namespaces"))?;
        Ok(namespaces)
    }

    /// Creates the switch. It has no route to other networks.
    pub(crate) fn switch() -> Result<Self> {
        // Without an address of its own, a bridge changes its address when a machine is unplugged.
        let create = "ip link add br0 address 02:00:00:00:00:ff up type bridge";
        Self::new(&format!("{create}; ip addr add {OUTSIDE}/24 dev br0"))
    }

    /// Creates namespaces with `script`, and connects them to a new port of this switch.
    pub(crate) fn plug(&self, port: &str, address: Ipv4Addr, script: &str) -> Result<Self> {
        let host = Self::new(script)?;
        self.shell(&format!(
            "ip link add {port} type veth peer name eth0 address 02:00:00:00:00:{:02x} netns {}
             ip link set {port} master br0 up",
            address.octets()[3],
            host.pid()
        ))?;
        host.shell(&format!(
            "ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {OUTSIDE}"
        ))?;
        Ok(host)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Returns a command that runs in the namespaces, without the user's settings for Skep.
    pub(crate) fn command(&self) -> Command {
        let mut nsenter = Command::new("nsenter");
        nsenter.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "SKEP_LOG"));
        nsenter.env("SKEP_ACME_DIRECTORY", "off");
        nsenter.env("HOME", "/run").args(["--net", "--mount", "--target", &self.pid().to_string(), "--"]);
        nsenter
    }

    /// Runs a shell script that must succeed.
    pub(crate) fn shell(&self, script: &str) -> Result<()> {
        output(self.command().args(["sh", "-ec", script])).map_err(|error| format!("`{script}`: {error}"))?;
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A machine with its disk and its daemon.
#[derive(Debug)]
pub(crate) struct Machine {
    /// The binary of the next daemon and of the commands.
    pub(crate) binary: PathBuf,
    /// A program with its arguments, which prepares the process of each daemon and then executes it.
    pub(crate) launcher: Vec<String>,
    /// Further options of each daemon.
    pub(crate) options: Vec<String>,
    node: usize,
    dir: PathBuf,
    cgroup: String,
    /// Is `None` while the machine has no power.
    namespaces: Option<Namespaces>,
    daemon: Option<Child>,
}

impl Machine {
    /// Returns a machine without power, whose files are below `dir`.
    pub(crate) fn new(dir: &Path, node: usize, binary: PathBuf) -> Self {
        let (cgroup, dir) = (cgroup(dir, node), dir.join(hostname(node)));
        Self { binary, launcher: Vec::new(), options: Vec::new(), node, dir, cgroup, namespaces: None, daemon: None }
    }

    pub(crate) fn namespaces(&self) -> Result<&Namespaces> {
        Ok(self.namespaces.as_ref().ok_or_else(|| format!("{} has no power", hostname(self.node)))?)
    }

    /// Returns the path of the log of all its daemons.
    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("daemon.log")
    }

    /// Switches the machine on, connects it, and starts its daemon.
    pub(crate) fn boot(&mut self, switch: &Namespaces) -> Result<()> {
        self.power_on(switch)?;
        self.start_daemon()
    }

    /// Switches the machine on, and connects it. Its `/run` is new.
    pub(crate) fn power_on(&mut self, switch: &Namespaces) -> Result<()> {
        fs::create_dir_all(&self.dir)?;
        // /etc/resolv.conf may be a link into /run.
        let mounts = format!(
            "file=$(readlink -m /etc/resolv.conf); mount -t tmpfs -o mode=755 run /run
             case $file in /run/*) install -D /dev/null $file; esac
             echo nameserver {OUTSIDE} >/run/name-server; mount --bind /run/name-server $file
             mount --make-rshared /"
        );
        self.namespaces = Some(switch.plug(&hostname(self.node), address(self.node), &mounts)?);
        Ok(())
    }

    /// Unplugs the machine, and ends all its processes at the same moment.
    pub(crate) fn cut_power(&mut self, switch: &Namespaces) -> Result<()> {
        switch.shell(&format!("ip link del {}", hostname(self.node)))?;
        self.remove_namespaces()
    }

    fn remove_namespaces(&mut self) -> Result<()> {
        self.end_processes()?;
        self.namespaces = None;
        Ok(())
    }

    /// Ends all processes at the same moment. The machine stays connected, so their peers notice it.
    pub(crate) fn end_processes(&mut self) -> Result<()> {
        let Some(idle) = self.namespaces.as_ref().map(Namespaces::pid) else { return Ok(()) };
        let namespace = |pid: u32, kind: &str| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
        let shares = |pid, kind| namespace(pid, kind).is_some_and(|own| Some(own) == namespace(idle, kind));
        let is_here = |pid| shares(pid, "net") || shares(pid, "mnt") || is_in_cgroup(pid, &self.cgroup);
        // A zombie has no namespaces.
        let must_end = |pid: &u32| *pid != idle && namespace(*pid, "net").is_some() && is_here(*pid);
        wait_for("the processes and the cgroups of a machine to end", || {
            let left: Vec<u32> = processes().filter(must_end).collect();
            // No process may see the end of another one and record it.
            left.iter().for_each(|pid| signal(*pid, Signal::Stop));
            left.iter().for_each(|pid| signal(*pid, Signal::Kill));
            thaw(&self.cgroup);
            if left.is_empty() { remove_cgroups(&self.cgroup) } else { Err(format!("{left:?} run").into()) }
        })?;
        if let Some(mut daemon) = self.daemon.take() {
            daemon.wait()?;
        }
        Ok(())
    }

    /// Starts the daemon, writes its pid into `daemon.pid`, and waits until it answers.
    pub(crate) fn start_daemon(&mut self) -> Result<()> {
        let mut log = File::options().create(true).append(true).open(self.log())?;
        writeln!(log, "==== {}: the test starts {}", time_of_day(), self.binary.display())?;
        let mut command = self.namespaces()?.command();
        command.args(&self.launcher).arg(&self.binary).args(["daemon", "--hostname", &hostname(self.node)]);
        command.arg("--cgroup-parent").arg(Path::new(&self.cgroup).join(CONTAINERS));
        command.arg("--data-dir").arg(self.dir.join("data")).args(&self.options);
        self.daemon = Some(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);
        fs::write(self.dir.join("daemon.pid"), self.daemon_pid()?.to_string())?;
        wait_for("the daemon to answer", || self.skep(&["version"]).map(drop))
    }

    pub(crate) fn daemon_pid(&self) -> Result<u32> {
        Ok(self.daemon.as_ref().ok_or("the daemon does not run")?.id())
    }

    /// Sends a signal to the daemon, and to no other process.
    pub(crate) fn signal_daemon(&self, what: Signal) -> Result<()> {
        signal(self.daemon_pid()?, what);
        Ok(())
    }

    /// Sends a signal to the daemon, and waits for its end.
    pub(crate) fn end_daemon(&mut self, what: Signal) -> Result<()> {
        self.signal_daemon(what)?;
        let daemon = self.daemon.as_mut().ok_or("the daemon does not run")?;
        wait_for("the daemon to end", || Ok(daemon.try_wait()?.ok_or("it still runs")?))?;
        self.daemon = None;
        Ok(())
    }

    /// Returns a `skep` command with a time limit.
    pub(crate) fn skep_command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = self.namespaces()?.command();
        command.args(["timeout", COMMAND_TIME_MAX]).arg(&self.binary).args(arguments);
        Ok(command)
    }

    /// Runs a `skep` command that must succeed, and returns its output.
    pub(crate) fn skep(&self, arguments: &[&str]) -> Result<String> {
        output(&mut self.skep_command(arguments)?)
            .map_err(|error| format!("`skep {}` on {}: {error}", arguments.join(" "), hostname(self.node)).into())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        match self.remove_namespaces() {
            Ok(()) => drop(fs::remove_dir_all(self.dir.join("data"))),
            Err(error) => eprintln!("failed to remove {}: {error}", self.cgroup),
        }
    }
}

/// Resumes the containers of a machine. The daemon freezes a container for a moment when it kills it,
/// and with cgroup v1, a frozen process does not end.
fn thaw(name: &str) {
    let containers = Path::new("/sys/fs/cgroup/freezer").join(name).join(CONTAINERS);
    for group in fs::read_dir(containers).into_iter().flatten().flatten() {
        drop(fs::write(group.path().join("freezer.state"), "THAWED"));
    }
}

/// Removes the cgroup with this name from every hierarchy.
fn remove_cgroups(name: &str) -> Result<()> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = fs::read_dir(root)?.flatten().map(|entry| entry.path());
    hierarchies.chain([root.to_owned()]).try_for_each(|hierarchy| remove_cgroup(&hierarchy.join(name)))
}

fn remove_cgroup(dir: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(dir) else { return Ok(()) };
    for child in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        remove_cgroup(&child)?;
    }
    Ok(fs::remove_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?)
}
