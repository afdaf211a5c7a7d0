//! Tests joins that must be refused. Each machine gets one clear error message, and nothing
//! changes.

use crate::support::swarm::{Swarm, statuses, voters};
use crate::support::{CommandResult, Machine, TestNetwork, can_run};

fn token(manager: &Machine, role: &str) -> String {
    manager.skep(&["swarm", "join-token", "-q", role]).ok().trim().to_owned()
}

fn try_join(machine: &Machine, token: &str, at: &str, more: &[&str]) -> CommandResult {
    let mut arguments = vec!["swarm", "join", "--token", token];
    arguments.extend(more);
    arguments.push(at);
    machine.skep(&arguments)
}

/// Checks that the error is one line without a panic, and that the machine has not changed.
#[track_caller]
fn assert_unchanged(result: CommandResult, machine: &Machine, words: &[&str]) {
    let code = result.code;
    let sentence = result.refused(if code == 2 { 2 } else { 1 });
    assert_eq!(sentence.lines().count(), 1, "{sentence}");
    assert!(sentence.starts_with("skep: failed to "), "{sentence}");
    for word in words {
        assert!(sentence.contains(word), "{word}: {sentence}");
    }
    assert_eq!(machine.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    assert!(!machine.data_dir().join("swarm.json").exists() && !machine.data_dir().join("manager").exists());
}

#[test]
fn invalid_join_fails_with_an_explanation() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, machine) = (network.machine(), network.machine());
    manager.init();
    let good = token(&manager, "worker");
    let at = format!("{}:2377", manager.address);
    let cut = &good[..good.len() - 3];
    let swapped = good.replacen("SWMTKN-1", "SWMTKN-9", 1);
    let upper = good.to_uppercase();
    for bad in ["", "x", "SWMTKN-1", "SWMTKN-1--", cut, &swapped, &upper, "SWMTKN-1-ä-ö"] {
        assert_unchanged(try_join(&machine, bad, &at, &[]), &machine, &["token"]);
    }
    for bad in ["", ":2377", "10.99.0.11:0", "10.99.0.11:99999", "http://10.99.0.11:2377"] {
        assert_unchanged(try_join(&machine, &good, bad, &[]), &machine, &["HOST:PORT"]);
    }
    assert_eq!(statuses(&manager), ["m1 Ready Leader"]);
    try_join(&machine, &good, &at, &[]).ok();
}

#[test]
fn join_request_to_a_worker_is_refused() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let (manager, worker) = (&swarm.machines[0], &swarm.machines[1]);
    let late = swarm.network.machine();
    let result = try_join(&late, &token(manager, "worker"), &format!("{}:2377", worker.address), &[]);
    assert_unchanged(result, &late, &[&worker.address, "manager", "refused"]);
    assert_eq!(statuses(manager).len(), 2);
}

/// A manager must not become a voter if the other managers cannot reach it. In other orchestrators,
/// a second manager with a wrong address stops the cluster, because the quorum then needs both
/// managers.
#[test]
fn manager_cannot_join_with_an_unreachable_address() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, late) = (network.machine(), network.machine());
    manager.init();
    let (good, at) = (token(&manager, "manager"), format!("{}:2377", manager.address));
    for (wrong, words) in [
        ("10.99.0.200", "nobody answers at 10.99.0.200:2377"),
        (manager.address.as_str(), "another machine answers at"),
    ] {
        let result = try_join(&late, &good, &at, &["--advertise-addr", wrong]);
        assert_unchanged(result, &late, &[words, "--advertise-addr"]);
        assert_eq!(statuses(&manager), ["m1 Ready Leader"], "the failed join must leave no node");
    }
    let result = try_join(&late, &good, &at, &["--advertise-addr", "eth9"]);
    assert_unchanged(result, &late, &["eth9"]);
    manager.skep(&["service", "create", "-d", "--replicas", "0", "--name", "there", "skep/hello"]).ok();
    try_join(&late, &good, &at, &["--advertise-addr", "eth0"]).ok();
    assert_eq!(voters(&statuses(&manager)), 2);
}

/// A machine of another cluster must be refused, with or without a token of this cluster.
#[test]
fn node_of_another_cluster_is_refused() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (ours, theirs, late) = (network.machine(), network.machine(), network.machine());
    ours.init();
    theirs.init();
    let (ours_at, theirs_at) = (format!("{}:2377", ours.address), format!("{}:2377", theirs.address));
    let result = try_join(&theirs, &token(&ours, "manager"), &ours_at, &[]).refused(1);
    assert!(result.contains("part of one already") && result.contains("skep swarm leave"), "{result}");
    assert_unchanged(
        try_join(&late, &token(&ours, "manager"), &theirs_at, &[]),
        &late,
        &["is not in the cluster of this token"],
    );
    // The new machine advertises an address that belongs to the manager of the other cluster. The
    // join must detect this.
    let result = try_join(&late, &token(&ours, "manager"), &ours_at, &["--advertise-addr", &theirs.address]);
    assert_unchanged(result, &late, &["10.99.0.12:2377", "--advertise-addr"]);
    assert_eq!((statuses(&ours), statuses(&theirs)), (vec!["m1 Ready Leader".into()], vec!["m2 Ready Leader".into()]));
}

/// If a running node is removed, it must stop its tasks and delete its certificates. If the node
/// was down at that time, it must do the same after its next start.
#[test]
fn removed_node_deletes_its_certificates() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    swarm.machines[0].skep(&["service", "create", "--name", "all", "--mode", "global", "skep/hello"]).ok();
    swarm.machines[2].kill();
    let sentence = swarm.machines[0].skep(&["node", "rm", "m2"]).refused(1);
    assert!(sentence.contains("--force") || sentence.contains("down"), "{sentence}");
    let sentence = swarm.machines[0].skep(&["node", "rm", "--force", "m1"]).refused(1);
    assert!(sentence.contains("demote"), "{sentence}");
    swarm.wait_for_line("m3 Down");
    swarm.machines[0].skep(&["node", "rm", "--force", "m2"]).ok();
    swarm.machines[0].skep(&["node", "rm", "m3"]).ok();
    swarm.machines[2].start();
    for machine in &swarm.machines[1..] {
        crate::support::wait_for("the node to leave", crate::support::SOON, || {
            let state = machine.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok();
            (state.trim() == "inactive" && machine.skep(&["ps", "-q"]).ok().is_empty()).then_some(())
        });
        assert!(!machine.data_dir().join("certificates").exists(), "the certificates must be removed");
        machine.join(&swarm.machines[0]);
    }
    assert_eq!(statuses(&swarm.machines[0]).len(), 3);
}
