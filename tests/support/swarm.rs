//! Swarms of real daemons, with functions that most tests need.

use super::{CommandResult, ELECTION, Machine, SOON, TestNetwork, wait_for};

/// The machines of one swarm, managers first. The order of the fields matters, because the machines
/// must be dropped before their network.
#[derive(Debug)]
pub(crate) struct Swarm {
    /// All machines: m1, m2 and so on.
    pub machines: Vec<Machine>,
    /// The network of the machines.
    pub network: TestNetwork,
    /// Index of a machine that hangs and cannot answer.
    pub hanging: Option<usize>,
}

impl Swarm {
    /// Creates a swarm with this number of managers and workers. Waits until all nodes are ready
    /// and all managers are voters.
    pub(crate) fn new(managers: usize, workers: usize) -> Self {
        Self::with(managers, workers, |_| {})
    }

    /// Creates a swarm. Calls `prepare` for each machine before the daemon of this machine starts.
    pub(crate) fn with(managers: usize, workers: usize, prepare: impl Fn(&mut Machine)) -> Self {
        Self::on(TestNetwork::new(), managers, workers, prepare)
    }

    /// Does the same as [`Self::with`] on the given network.
    pub(crate) fn on(network: TestNetwork, managers: usize, workers: usize, prepare: impl Fn(&mut Machine)) -> Self {
        let machines: Vec<Machine> = (0..managers + workers).map(|_| network.machine_with(&prepare)).collect();
        machines[0].init();
        for manager in &machines[1..managers] {
            join_as_manager(manager, &machines[0]).ok();
        }
        machines[managers..].iter().for_each(|worker| worker.join(&machines[0]));
        let swarm = Self { machines, network, hanging: None };
        swarm.wait_until("all nodes to be ready", |lines| {
            let ready = lines.iter().filter(|line| line.contains(" Ready")).count();
            ready == managers + workers && voters(lines) == managers
        });
        swarm
    }

    /// Returns the machines that can answer.
    fn answering(&self) -> impl Iterator<Item = &Machine> {
        let hangs = self.hanging.map(|index| self.machines[index].name.clone());
        self.machines.iter().filter(move |machine| machine.runs() && hangs.as_ref() != Some(&machine.name))
    }

    /// Waits until the output of `node ls` on at least one manager satisfies the predicate. Each
    /// line contains hostname, status and manager status.
    #[track_caller]
    pub(crate) fn wait_until(&self, what: &str, holds: impl Fn(&[String]) -> bool) {
        wait_for(what, SOON, || {
            self.answering().map(statuses).any(|lines| !lines.is_empty() && holds(&lines)).then_some(())
        });
    }

    /// Waits for a line of `node ls`, for example `m1 Ready Leader`.
    #[track_caller]
    pub(crate) fn wait_for_line(&self, line: &str) {
        self.wait_until(line, |lines| lines.iter().any(|there| there == line));
    }

    /// Returns the index of the leader.
    pub(crate) fn leader(&self) -> usize {
        wait_for("a leader", SOON, || {
            let leads = self.answering().flat_map(statuses).find(|line| line.ends_with(" Leader"))?;
            let index =
                self.machines.iter().position(|machine| leads.starts_with(&format!("{} ", machine.hostname)))?;
            (self.machines[index].runs() && self.hanging != Some(index)).then_some(index)
        })
    }

    /// Writes to the cluster through the machine with this index, and retries during an election.
    pub(crate) fn change(&self, at: usize, name: &str) {
        wait_for_change(&self.machines[at], name);
    }
}

/// Makes a change, and repeats it if it fails because of an election.
#[track_caller]
pub(crate) fn wait_for_change(machine: &Machine, name: &str) {
    wait_for("a change to be made", SOON, || {
        let result = change(machine, name);
        // An earlier attempt may have succeeded although its response was lost.
        if result.failed_for(&["is taken"]) {
            return Some(());
        }
        result.ok_unless(ELECTION).map(drop)
    });
}

/// Returns hostname, status and manager status of every node, as reported by this manager. Returns
/// an empty list if the command fails.
pub(crate) fn statuses(machine: &Machine) -> Vec<String> {
    let result = machine.skep(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
    if result.code == 0 { result.out.lines().map(|line| line.trim().to_owned()).collect() } else { Vec::new() }
}

/// Counts the reachable managers in the lines of [`statuses`].
pub(crate) fn voters(lines: &[String]) -> usize {
    lines.iter().filter(|line| line.ends_with(" Leader") || line.ends_with(" Reachable")).count()
}

/// Makes `machine` join a swarm as a manager, through the existing manager `at`.
pub(crate) fn join_as_manager(machine: &Machine, at: &Machine) -> CommandResult {
    let token = at.skep(&["swarm", "join-token", "-q", "manager"]).ok();
    machine.skep(&["swarm", "join", "--token", token.trim(), &format!("{}:2377", at.address)])
}

/// Makes a cheap change: creates a service without tasks.
pub(crate) fn change(machine: &Machine, name: &str) -> CommandResult {
    machine.skep(&["service", "create", "-d", "--replicas", "0", "--name", name, "skep/hello"])
}
