//! Tests swarms with several managers: managers are killed, stopped, disconnected, moved, promoted
//! and demoted.

use crate::support::swarm::{join_as_manager, statuses, wait_for_change};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Creates a swarm with `count` managers. The first manager is the leader.
pub(crate) fn managers(network: &TestNetwork, count: usize) -> Vec<Machine> {
    let first = network.machine();
    first.init();
    let mut all = vec![first];
    for _ in 1..count {
        let next = network.machine();
        join_as_manager(&next, &all[0]).ok();
        next.wait_until_ready(&all[0]);
        all.push(next);
    }
    all
}

#[track_caller]
pub(crate) fn wait_for_status(machine: &Machine, wanted: &str) {
    wait_for(wanted, SOON, || statuses(machine).contains(&wanted.to_owned()).then_some(()));
}

/// Returns the index of the leader, as the first running manager reports it.
pub(crate) fn leader(all: &[Machine]) -> usize {
    wait_for("a leader", SOON, || {
        let running = all.iter().find(|machine| machine.runs())?;
        let leads = statuses(running).into_iter().find(|line| line.ends_with("Leader"))?;
        let hostname = leads.split(' ').next()?.to_owned();
        all.iter().position(|machine| machine.hostname == hostname && machine.runs())
    })
}

pub(crate) fn names(machine: &Machine) -> Vec<String> {
    machine.column(&["service", "ls"], "{{.Name}}")
}

#[test]
fn all_managers_use_the_configured_raft_timeouts() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (first, mut second, third) = (network.machine(), network.machine(), network.machine());
    let timing = ["--raft-heartbeat", "50ms", "--raft-election"];
    let init = |election| [&["swarm", "init", "--advertise-addr", &first.address][..], &timing, &[election]].concat();
    let refused = first.skep(&init("200ms")).refused(1);
    assert!(refused.contains("election time of Raft") && refused.contains("between 250ms and 1m"), "{refused}");
    first.skep(&init("6s")).ok();
    join_as_manager(&second, &first).ok();
    third.join(&first);
    wait_for_status(&first, "m3 Ready");
    first.skep(&["node", "promote", "m3"]).ok();
    wait_for_status(&first, "m3 Ready Reachable");
    second.kill();
    second.start();
    for machine in [&first, &second, &third] {
        wait_for(&format!("the timing on {}", machine.hostname), SOON, || {
            machine.skep(&["info"]).ok().contains("   Heartbeat: 50ms\n   Election: 6s\n").then_some(())
        });
    }
    first.skep(&["swarm", "update", "--task-history-limit", "3"]).ok();
}

/// Extracts the service and the slot from a container name. The name ends with the id of the task.
fn slot(name: &str) -> String {
    name.rsplit_once('.').unwrap().0.to_owned()
}

/// After a leader change, nodes get extra time to reconnect, so no task moves.
#[test]
fn tasks_on_healthy_nodes_keep_running_after_a_leader_change() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    let worker = network.machine();
    worker.join(&all[2]);
    wait_for_status(&all[1], "m4 Ready");
    all[1].skep(&["service", "create", "--name", "web", "--replicas", "4", "skep/hello"]).ok();
    let before = worker.container_pids();
    let old = leader(&all);
    let lost: Vec<String> = all[old].container_pids().iter().map(|(name, _)| slot(name)).collect();
    all[old].kill();
    let other = (old + 1) % 3;
    wait_for_change(&all[other], "after");
    let new = leader(&all);
    assert_ne!(new, old);
    assert_eq!(names(&all[other]), ["after", "web"]);
    wait_for_status(&all[other], &format!("m{} Down Unreachable", old + 1));
    let (kept, come): (Vec<_>, Vec<_>) = worker.container_pids().into_iter().partition(|task| before.contains(task));
    assert_eq!(kept, before, "a change of leader moves no task");
    assert!(
        come.iter().all(|(name, _)| lost.contains(&slot(name))),
        "only tasks of the dead machine may move: {come:?}"
    );
    all[old].start();
    wait_for_status(&all[old], &format!("m{} Ready Reachable", old + 1));
    assert_eq!(names(&all[old]), ["after", "web"]);
    all[old].skep(&["service", "rm", "web", "after"]).ok();
}

#[test]
fn tasks_keep_running_after_quorum_loss() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    all[0].skep(&["service", "create", "--name", "web", "--replicas", "3", "skep/hello"]).ok();
    let first = leader(&all);
    all[first].stop();
    let second = leader(&all);
    wait_for_change(&all[second], "one");
    all[second].kill();
    let last = 3 - first - second;
    let pids = all[last].container_pids();
    wait_for("the error to name the missing managers", SOON, || {
        let sentence = all[last].skep(&["service", "ls"]).refused(1);
        let parts = ["2 of its 3 managers do not answer", "start the missing managers"];
        parts.iter().all(|part| sentence.contains(part)).then_some(())
    });
    // The last manager may now run more tasks than before. Tasks from the first manager may have
    // moved to it before the quorum was lost.
    let now = all[last].container_pids();
    assert!(!pids.is_empty() && pids.iter().all(|task| now.contains(task)), "tasks must continue: {pids:?} {now:?}");
    all[first].start();
    all[last].skep_during_election(&["service", "ls"]).ok();
    assert_eq!(names(&all[last]), ["one", "web"]);
}

#[test]
fn old_leader_becomes_a_follower_when_it_reconnects() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let all = managers(&network, 3);
    let old = leader(&all);
    let other = (old + 1) % 3;
    network.cable(&all[old], false);
    wait_for_change(&all[other], "cut");
    all[old].skep(&["service", "ls"]).refused(1);
    network.cable(&all[old], true);
    wait_for("the old leader to get the missing changes", SOON, || {
        let result = all[old].skep(&["service", "ls", "--format", "{{.Name}}"]);
        (result.code == 0 && result.out.contains("cut")).then_some(())
    });
    wait_for_status(&all[old], &format!("m{} Ready Reachable", old + 1));
}

#[test]
fn role_of_a_node_can_be_changed() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let first = network.machine();
    first.init();
    let (second, third) = (network.machine(), network.machine());
    second.join(&first);
    third.join(&first);
    let refused = first.skep(&["node", "demote", "m1"]).refused(1);
    assert!(refused.contains("it is the last manager of the swarm"), "{refused}");
    first.skep(&["node", "promote", "m2", "m3"]).ok();
    wait_for_status(&second, "m3 Ready Reachable");
    wait_for_status(&third, "m3 Ready Reachable");
    for manager in [&first, &second, &third] {
        let all = [&first, &second, &third].map(|machine| format!("\n   {}:2377\n", machine.address));
        wait_for("the addresses of all managers", SOON, || {
            let info = manager.skep(&["info"]).ok();
            all.iter().all(|address| info.contains(address)).then_some(())
        });
    }
    wait_for_change(&third, "there");
    first.skep(&["node", "demote", "m1"]).ok();
    wait_for("the first manager to become a worker", SOON, || {
        let result = first.skep(&["node", "ls"]);
        (result.code == 1 && result.err.contains("worker nodes can't")).then_some(())
    });
    let state = first.data_dir().join("manager");
    wait_for("the worker to remove the cluster state", SOON, || (!state.exists()).then_some(()));
    wait_for_status(&second, "m1 Ready");
    let refused = second.skep(&["swarm", "leave"]).refused(1);
    assert!(refused.contains("is a manager"), "{refused}");
    second.skep(&["swarm", "leave", "--force"]).ok();
    wait_for_status(&third, "m2 Down");
    // The other managers must know that the second manager has left, without waiting for a
    // heartbeat timeout. This must hold even if it was the leader.
    let why = third.skep(&["node", "inspect", "m2", "--format", "{{.Status.Message}}"]).ok();
    assert_eq!(why.trim(), "the node has left the swarm");
    wait_for_status(&third, "m3 Ready Leader");
    third.skep(&["node", "rm", "m2"]).ok();
    assert_eq!(names(&third), ["there"]);
    join_as_manager(&second, &third).ok();
    wait_for("the second manager to return with a new id", SOON, || {
        statuses(&third).contains(&"m2 Ready Reachable".to_owned()).then_some(())
    });
}

#[test]
fn manager_recovers_its_lost_state_from_the_other_managers() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    all[0].skep(&["service", "create", "-d", "--replicas", "0", "--name", "there", "skep/hello"]).ok();
    let victim = (leader(&all) + 1) % 3;
    all[victim].kill();
    std::fs::remove_dir_all(all[victim].data_dir().join("manager")).unwrap();
    all[victim].start();
    wait_for_status(&all[victim], &format!("m{} Ready Reachable", victim + 1));
    assert_eq!(names(&all[victim]), ["there"]);
    assert_eq!(all[victim].column(&["node", "ls"], "{{.Hostname}}").len(), 3);
}

#[test]
fn manager_can_print_the_unlock_key_without_a_leader() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    all[0].skep(&["swarm", "update", "--autolock"]).ok();
    let key = all[0].skep(&["swarm", "unlock-key", "-q"]).ok();
    for machine in &mut all[1..] {
        machine.stop();
        machine.start();
    }
    wait_for("the error to name the missing managers", SOON, || {
        let words = all[0].skep(&["swarm", "join-token", "worker"]).refused(1);
        words.contains("2 of its 3 managers do not answer").then_some(())
    });
    all[0].skep(&["swarm", "unlock-key", "--rotate"]).refused(1);
    assert_eq!(all[0].skep(&["swarm", "unlock-key", "-q"]).ok(), key);
    all[1].skep_with(&["swarm", "unlock"], key.as_bytes()).ok();
    wait_for_change(&all[0], "again");
}
