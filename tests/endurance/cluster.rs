//! The swarm of five machines with its stack, and the conditions for its normal state.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use crate::census::Census;
use crate::machine::{Machine, Namespaces, address, hostname, output};
use crate::{Result, SOURCES, Settings, wait_for};

pub(crate) const NODES: usize = 5;

/// The machines with the lowest indexes are managers.
pub(crate) const MANAGERS: usize = 3;

/// The name of the stack.
pub(crate) const STACK: &str = "shop";

/// The replicas of the web server in the Compose files.
pub(crate) const WEB_REPLICAS: usize = 3;

pub(crate) struct Cluster<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) census: &'a Census,
    pub(crate) switch: &'a Namespaces,
    pub(crate) machines: Vec<Machine>,
}

impl<'a> Cluster<'a> {
    /// Returns machines without power. They get the old binary, if there is one.
    pub(crate) fn new(settings: &'a Settings, census: &'a Census, switch: &'a Namespaces) -> Self {
        let binary = settings.old_binary.as_ref().unwrap_or(&settings.binary);
        let machines = (0..NODES).map(|node| Machine::new(&settings.dir, node, binary.clone())).collect();
        Self { settings, census, switch, machines }
    }

    /// Starts the machines, creates the swarm, and deploys the stack.
    pub(crate) fn deploy(&mut self) -> Result<()> {
        self.machines.iter_mut().try_for_each(|machine| machine.boot(self.switch))?;
        self.import_images()?;
        let first = &self.machines[0];
        first.skep(&["swarm", "init", "--advertise-addr", &address(0).to_string()])?;
        for (node, machine) in self.machines.iter().enumerate().skip(1) {
            let token =
                self.ask(&format!("swarm join-token -q {}", if node < MANAGERS { "manager" } else { "worker" }))?;
            machine.skep(&["swarm", "join", "--token", token.trim(), &format!("{}:2377", address(0))])?;
        }
        self.wait_for_nodes()?;
        let file = format!("{SOURCES}/{}", self.settings.stack.file);
        first.skep(&["stack", "deploy", "--resolve-image", "never", "-c", &file, STACK])?;
        Ok(())
    }

    fn import_images(&self) -> Result<()> {
        let prepare = format!("{SOURCES}/prepare");
        // A change of the script leads to new images.
        let checksum = output(Command::new("cksum").arg(&prepare))?;
        let name = format!("../../target/endurance/images-{}", checksum.split(' ').next().unwrap_or_default());
        let images = Path::new(SOURCES).join(name);
        let names: Vec<_> = self.settings.stack.services().map(|(name, _)| name).collect();
        output(Command::new(&prepare).arg(&images).args(&names)).map_err(|error| format!("{prepare}: {error}"))?;
        let import = |machine: &Machine| {
            let archive = |name| format!("{}/{name}.tar", images.display());
            names.iter().try_for_each(|name| machine.skep(&["image", "import", &archive(name), name]).map(drop))
        };
        thread::scope(|scope| {
            let threads: Vec<_> = self.machines.iter().map(|machine| scope.spawn(|| import(machine))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().unwrap())
        })
    }

    /// Runs a command once, on a manager other than `except`. Its words are separated by spaces.
    pub(crate) fn command(&self, except: usize, line: &str) -> Result<String> {
        self.machines[usize::from(except == 0)].skep(&line.split(' ').collect::<Vec<_>>())
    }

    /// Runs an idempotent command on the managers in turn, until it succeeds.
    pub(crate) fn ask(&self, line: &str) -> Result<String> {
        let words: Vec<_> = line.split(' ').collect();
        let mut managers = self.machines[..MANAGERS].iter().cycle();
        wait_for("a command to succeed", || managers.next().unwrap().skep(&words))
    }

    /// Returns the output of `node ls`, with lines such as `n1,Ready,Active,Leader`.
    pub(crate) fn nodes(&self) -> Result<String> {
        self.ask("node ls --format {{.Hostname}},{{.Status}},{{.Availability}},{{.ManagerStatus}}")
    }

    /// Waits until all nodes are ready and all managers vote. Returns the leader.
    pub(crate) fn wait_for_nodes(&self) -> Result<usize> {
        wait_for("all nodes to be ready", || {
            let lines = self.nodes()?;
            let is = |node, role| lines.lines().any(|line| line == format!("{},Ready,Active,{role}", hostname(node)));
            let is_ready =
                |node| if node < MANAGERS { is(node, "Leader") || is(node, "Reachable") } else { is(node, "") };
            let leader = (0..MANAGERS).find(|node| is(*node, "Leader"));
            Ok(leader.filter(|_| (0..NODES).all(is_ready)).ok_or_else(|| lines.replace('\n', " "))?)
        })
    }

    /// Waits until all nodes are ready, and until exactly the desired tasks run.
    pub(crate) fn wait_for_tasks(&self) -> Result<()> {
        self.wait_for_nodes()?;
        wait_for("the desired tasks, and no others", || {
            let list =
                format!("stack ps {STACK} --filter desired-state=running --format {{{{.Name}}}},{{{{.CurrentState}}}}");
            let tasks = self.ask(&list)?;
            for (service, replicas) in self.settings.stack.services() {
                let own = || tasks.lines().filter(|line| line.starts_with(&format!("{STACK}_{service}.")));
                let containers = self.census.nodes_of(service).len();
                if own().count() != replicas || containers != replicas || !own().all(|line| line.contains(",Running")) {
                    return Err(
                        format!("{service} has {containers} containers, and {:?}", Vec::from_iter(own())).into()
                    );
                }
            }
            Ok(())
        })
    }

    /// Returns what the first manager that answers says about the nodes and the tasks.
    pub(crate) fn describe(&self) -> String {
        let managers = &self.machines[..MANAGERS];
        let manager = managers.iter().find(|machine| machine.skep(&["node", "ls"]).is_ok()).unwrap_or(&managers[0]);
        let show = |words: &[&str]| {
            let answer = match manager.skep_command(words).and_then(|mut command| Ok(command.output()?)) {
                Ok(result) => String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned(),
                Err(error) => format!("{error}\n"),
            };
            format!("$ skep {}\n{answer}", words.join(" "))
        };
        let mut text = show(&["node", "ls"]) + &show(&["stack", "ps", "--no-trunc", STACK]);
        for database in self.settings.stack.databases {
            text += &show(&["service", "logs", "-t", "--tail", "30", &format!("{STACK}_{}", database.name())]);
        }
        text
    }

    /// Returns the lines of the daemons' logs that report a panic.
    pub(crate) fn panics(&self) -> Vec<String> {
        let mut found = Vec::new();
        for log in self.machines.iter().map(Machine::log) {
            let text = fs::read_to_string(&log).unwrap_or_default();
            let lines = text.lines().filter(|line| line.contains("panicked"));
            found.extend(lines.map(|line| format!("{}: {line}", log.display())));
        }
        found
    }
}
