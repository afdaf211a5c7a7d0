//! Tests that every command works on followers, even while the leader changes.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::swarm::{Swarm, wait_for_change};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Three managers and a worker. The worker has the image busybox and the hostname `m4`, so a
/// service can be restricted to it.
struct MixedSwarm {
    machines: Vec<Machine>,
    network: TestNetwork,
}

impl MixedSwarm {
    fn new() -> Self {
        let network = TestNetwork::new();
        let machines: Vec<Machine> = (0..4).map(|_| network.machine()).collect();
        let [first, second, third, worker] = machines.as_slice() else { panic!("there are four") };
        first.init();
        let token = first.skep(&["swarm", "join-token", "-q", "manager"]).ok();
        for manager in [second, third] {
            let remote = format!("{}:2377", first.address);
            manager.skep(&["swarm", "join", "--token", token.trim(), &remote]).ok();
        }
        worker.join(first);
        worker.import_busybox("busybox:latest");
        wait_for("all nodes to be ready", SOON, || {
            let states = first.column(&["node", "ls"], "{{.Status}}");
            (states.len() == 4 && states.iter().all(|state| state == "Ready")).then_some(())
        });
        Self { machines, network }
    }

    fn managers(&self) -> &[Machine] {
        &self.machines[..3]
    }

    /// Creates a service with one task on the worker. The task prints a counter.
    fn create_counter(&self, at: &Machine, name: &str) {
        let script = "trap exit TERM; i=0; while true; do echo line $i; i=$((i+1)); sleep 0.1; done";
        let pinned = ["--constraint", "node.hostname==m4", "busybox:latest", "sh", "-c", script];
        at.skep(&[&["service", "create", "--name", name][..], &pinned[..]].concat()).ok();
    }

    /// Returns the index of the leader, as this manager reports it.
    fn leader(&self, at: &Machine) -> usize {
        wait_for("a leader", SOON, || {
            let result = at.skep(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]);
            let name = result.out.lines().find_map(|line| line.strip_suffix(" Leader")).map(str::to_owned)?;
            self.managers().iter().position(|machine| machine.hostname == name)
        })
    }
}

impl MixedSwarm {
    /// Returns the state of the worker and the version of its node object. Each state change
    /// increases the version, so the test notices even a brief change.
    fn worker_version(&self, at: &Machine) -> Vec<String> {
        at.column(&["node", "inspect", "m4"], "{{.Status.State}} {{.Version.Index}}")
    }

    /// Waits until the worker's agent has a session with this machine.
    fn wait_for_session_with(&self, place: usize) {
        let wanted = format!("manager=\"{}:2377\"", self.machines[place].address);
        wait_for("the worker's session", SOON, || {
            let log = self.machines[3].log();
            let newest = log.lines().rfind(|line| line.contains("session opened"))?;
            newest.contains(&wanted).then_some(())
        });
    }
}

/// A running `service logs -f`.
struct LogFollower {
    child: Child,
    lines: Receiver<String>,
}

impl LogFollower {
    fn new(at: &Machine, service: &str) -> Self {
        let mut command = at.skep_command(&["service", "logs", "--raw", "-f", service]);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("follow the logs");
        let out = child.stdout.take().expect("it is piped");
        let (say, lines) = channel();
        thread::spawn(move || BufReader::new(out).lines().map_while(Result::ok).try_for_each(|line| say.send(line)));
        Self { child, lines }
    }

    /// Waits for the next log line and returns its number.
    fn next(&self) -> u64 {
        let line = self.lines.recv_timeout(SOON).expect("a line in time");
        line.strip_prefix("line ").and_then(|number| number.parse().ok()).expect("lines are counted")
    }
}

impl Drop for LogFollower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn every_command_works_on_every_manager() {
    if !can_run() {
        return;
    }
    let swarm = MixedSwarm::new();
    for (number, at) in swarm.managers().iter().enumerate() {
        let name = format!("tick{number}");
        swarm.create_counter(at, &name);
        let marks = at.column(&["node", "ls"], "{{.Hostname}} {{.Self}} {{.ManagerStatus}}");
        let own: Vec<&String> = marks.iter().filter(|line| line.contains(" true ")).collect();
        assert!(own.len() == 1 && own[0].starts_with(&at.hostname), "{marks:?}");
        let count = |word: &str| marks.iter().filter(|line| line.ends_with(word)).count();
        assert_eq!((count(" Leader"), count(" Reachable")), (1, 2), "{marks:?}");
        assert_eq!(at.column(&["service", "ps", &name], "{{.Node}}"), ["m4"]);
        let following = LogFollower::new(at, &name);
        assert!(following.next() < following.next());
        drop(following);
        at.skep(&["node", "update", "--label-add", &format!("{name}=yes"), "m4"]).ok();
        let twice = at.skep(&["service", "create", "--name", &name, "busybox:latest"]).refused(1);
        assert!(twice.contains("is taken"), "{twice}");
    }
    assert_eq!(swarm.machines[1].column(&["service", "ls"], "{{.Name}}").len(), 3);
    let labels = swarm.machines[2].column(&["node", "inspect", "m4"], "{{.Spec.Labels}}");
    assert!(["tick0", "tick1", "tick2"].iter().all(|name| labels[0].contains(name)), "{labels:?}");
    let worker = swarm.machines[3].skep(&["service", "ls"]).refused(1);
    assert!(worker.contains("this node is not a swarm manager"), "{worker}");
    for (number, at) in swarm.managers().iter().rev().enumerate() {
        at.skep(&["service", "rm", &format!("tick{number}")]).ok();
    }
    assert!(swarm.machines[0].column(&["service", "ls"], "{{.Name}}").is_empty());
}

#[test]
fn killing_the_leader_does_not_interrupt_a_service() {
    if !can_run() {
        return;
    }
    let mut swarm = MixedSwarm::new();
    swarm.create_counter(&swarm.machines[0], "tick");
    let (before, version) = (swarm.machines[3].container_pids(), swarm.worker_version(&swarm.machines[0]));
    let leader = swarm.leader(&swarm.machines[0]);
    let follower = (leader + 1) % 3;
    let following = LogFollower::new(&swarm.machines[follower], "tick");
    let mut last = following.next();
    let killed = Instant::now();
    swarm.machines[leader].kill();
    let at = &swarm.machines[follower];
    // Retry the change, because it may fail if it is forwarded to the dead leader.
    wait_for_change(at, "after");
    eprintln!("leader killed to a change made through a follower: {:?}", killed.elapsed());

    // Keep following the log until the new leader's grace period for nodes has passed. If the
    // worker failed to reconnect, the leader would mark it as down within this time.
    let (mut gap, until) = (Duration::ZERO, Instant::now() + Duration::from_secs(7));
    while Instant::now() < until {
        let waited = Instant::now();
        let line = following.next();
        assert_eq!(line, last + 1, "no line is lost and none comes twice");
        (last, gap) = (line, gap.max(waited.elapsed()));
    }
    eprintln!("longest gap in the followed log: {gap:?}");
    assert_eq!(swarm.machines[3].container_pids(), before, "no task may move");
    let states = at.column(&["service", "ps", "tick"], "{{.CurrentState}}");
    assert!(states.len() == 1 && states[0].starts_with("Running"), "{states:?}");
    assert_eq!(swarm.worker_version(at), version, "the worker was never down");
    let marks = at.column(&["node", "ls"], "{{.Hostname}} {{.ManagerStatus}}");
    assert!(marks.contains(&format!("m{} Unreachable", leader + 1)), "{marks:?}");
    swarm.machines[leader].start();
    wait_for("the old leader to follow", SOON, || {
        let marks = swarm.machines[leader].skep(&["node", "ls", "--format", "{{.ManagerStatus}}"]).out;
        (marks.matches("Reachable").count() == 2 && marks.contains("Leader")).then_some(())
    });
}

#[test]
fn quorum_error_shows_which_managers_are_missing() {
    if !can_run() {
        return;
    }
    let mut swarm = MixedSwarm::new();
    swarm.create_counter(&swarm.machines[0], "tick");
    let before = swarm.machines[3].container_pids();
    for machine in &mut swarm.machines[1..3] {
        machine.kill();
    }
    let survivor = &swarm.machines[0];
    let words = wait_for("the survivor to notice", SOON, || {
        let begun = Instant::now();
        let result = survivor.skep(&["service", "scale", "-d", "tick=2"]);
        let words =
            (result.code == 1 && result.err.contains("2 of its 3 managers do not answer")).then(|| result.err.clone());
        eprintln!("{} after {:?}: {}", result.code, begun.elapsed(), result.err.trim());
        words
    });
    for part in ["failed to reach the leader of the swarm", "m2 at ", "m3 at ", "2 are needed", "start the missing"] {
        assert!(words.contains(part), "{words}");
    }
    let words = survivor.skep(&["node", "ls"]).refused(1);
    assert!(words.contains("2 of its 3 managers do not answer"), "{words}");
    assert_eq!(swarm.machines[3].container_pids(), before, "tasks must continue to run");
    swarm.machines[2].start();
    swarm.machines[2].skep_during_election(&["service", "scale", "-d", "tick=2"]).ok();
    wait_for("both tasks to run", SOON, || (swarm.machines[3].container_pids().len() == 2).then_some(()));
    assert!(swarm.machines[3].container_pids().contains(&before[0]), "the first task was not touched");
}

/// An unreachable machine does not close its connections, so only timeouts can detect the failure.
/// Managers, agents and waiting clients must all detect it.
#[test]
fn unreachable_leader_is_replaced_without_moving_tasks() {
    if !can_run() {
        return;
    }
    let swarm = MixedSwarm::new();
    swarm.create_counter(&swarm.machines[0], "tick");
    let (before, version) = (swarm.machines[3].container_pids(), swarm.worker_version(&swarm.machines[0]));
    for how in ["stopped", "cut off"] {
        let leader = swarm.leader(&swarm.machines[0]);
        swarm.wait_for_session_with(leader);
        let silent = &swarm.machines[leader];
        let pid = nix::unistd::Pid::from_raw(silent.pid());
        let set = |silenced: bool| match (how, silenced) {
            ("stopped", true) => nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGSTOP).unwrap(),
            ("stopped", false) => nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGCONT).unwrap(),
            _ => swarm.network.cable(silent, !silenced),
        };
        set(true);
        let begun = Instant::now();
        let at = &swarm.machines[(leader + 1) % 3];
        wait_for_change(at, &format!("after-{}", how.replace(' ', "-")));
        let changed = begun.elapsed();
        let next = wait_for("another leader", SOON, || Some(swarm.leader(at)).filter(|next| *next != leader));
        swarm.wait_for_session_with(next);
        eprintln!(
            "leader {how}: a change after {changed:?}, the worker at the next leader after {:?}",
            begun.elapsed()
        );
        assert_eq!(at.column(&["service", "ps", "tick"], "{{.Node}}"), ["m4"], "its task is where it was");
        set(false);
        wait_for("the old leader to follow", SOON, || {
            let marks = at.column(&["node", "ls"], "{{.ManagerStatus}}");
            (marks.iter().filter(|mark| *mark == "Reachable").count() == 2).then_some(())
        });
    }
    assert_eq!(swarm.machines[3].container_pids(), before, "no task may move");
    assert_eq!(swarm.worker_version(&swarm.machines[0]), version, "the worker was never down");
}

#[test]
fn follower_keeps_no_dead_connection_for_its_next_write() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(3, 0);
    let leader = swarm.leader();
    let (follower, port) = (&swarm.machines[(leader + 1) % 3], format!("{}:2377", swarm.machines[leader].address));
    let connections = || follower.run(&["ss", "-Htn", "state", "established", "dst", &port]).stdout;
    wait_for_change(follower, "before");
    assert!(!connections().is_empty());
    swarm.network.cable(follower, false);
    wait_for("the end of all connections to the leader", SOON, || connections().is_empty().then_some(()));
}
