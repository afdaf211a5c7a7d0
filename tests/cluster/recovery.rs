//! Tests the recovery from quorum loss. One manager continues alone, and the others join it when
//! they return.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::managers::{managers, names, wait_for_status};
use crate::support::swarm::{join_as_manager, statuses};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Returns the ids, tokens, root certificate and services of a swarm. A recovery must not change
/// them.
fn swarm_identity(machine: &Machine) -> Vec<String> {
    let mut all = vec![machine.skep(&["info", "--format", "{{.Swarm.Cluster.ID}} {{.Swarm.NodeID}}"]).ok()];
    for role in ["worker", "manager"] {
        all.push(machine.skep(&["swarm", "join-token", "-q", role]).ok());
    }
    all.push(machine.skep(&["swarm", "ca"]).ok());
    all.push(machine.column(&["service", "ls"], "{{.ID}} {{.Name}}").join("\n"));
    all
}

fn running(machine: &Machine, service: &str) -> usize {
    let filter = ["service", "ps", "--filter", "desired-state=running", service];
    let result = machine.skep(&[&filter[..], &["--format", "{{.CurrentState}}"]].concat());
    result.out.lines().filter(|state| state.starts_with("Running")).count()
}

#[test]
fn containers_keep_running_when_a_manager_forces_a_new_cluster() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    let worker = network.machine();
    worker.join(&all[2]);
    wait_for_status(&all[2], "m4 Ready");
    all[0].skep(&["service", "create", "--name", "web", "--replicas", "8", "skep/hello"]).ok();
    let before = swarm_identity(&all[2]);
    let refused = all[2].skep(&["swarm", "init", "--force-new-cluster"]).refused(1);
    assert!(refused.contains("has a leader"), "{refused}");
    let refused = worker.skep(&["swarm", "init", "--force-new-cluster"]).refused(1);
    assert!(refused.contains("is a worker"), "{refused}");
    all[0].kill();
    all[1].kill();
    wait_for("info to say what is lost and what to type", SOON, || {
        let result = all[2].skep(&["info"]).err;
        let parts =
            ["has lost its quorum: 2 of its 3 managers", "m1 at 10.99", "tasks go on", "init --force-new-cluster"];
        parts.iter().all(|part| result.contains(part)).then_some(())
    });
    let (mine, theirs) = (all[2].container_pids(), worker.container_pids());
    assert_eq!((mine.len(), theirs.len()), (2, 2));
    let result = all[2].skep(&["swarm", "init", "--force-new-cluster"]).ok();
    assert!(result.contains("only manager of its swarm") && result.contains("m1") && result.contains("m2"), "{result}");
    let nodes = statuses(&all[2]);
    assert!(nodes.iter().all(|line| !line.starts_with("m1 Ready") && !line.starts_with("m2 Ready")), "{nodes:?}");
    assert_eq!(swarm_identity(&all[2]), before);
    wait_for("all eight to run on two nodes", SOON, || (running(&all[2], "web") == 8).then_some(()));
    for (machine, pids) in [(&all[2], &mine), (&worker, &theirs)] {
        let now = machine.container_pids();
        assert!(pids.iter().all(|one| now.contains(one)), "{pids:?} {now:?}");
    }
    wait_for_status(&all[2], "m1 Down");
    let fifth = network.machine();
    join_as_manager(&fifth, &all[2]).ok();
    wait_for_status(&all[2], "m5 Ready Reachable");
    // Start both old managers at once. This is the dangerous case, because together they could
    // elect a leader for the old state.
    all[0].start();
    all[1].start();
    for number in 1..=2 {
        wait_for_status(&all[2], &format!("m{number} Ready Reachable"));
        let back = &all[number - 1];
        wait_for("the returned manager to answer", SOON, || (statuses(back).len() == 5).then_some(()));
        assert_eq!(names(back), ["web"]);
        assert_eq!(running(back, "web"), 8);
    }
    assert_eq!(swarm_identity(&all[2]), before);
    all[2].skep(&["service", "scale", "web=10"]).ok();
}

#[test]
fn manager_can_change_its_address_when_it_forces_a_new_cluster() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 2);
    let outside = network.machine();
    let refused = outside.skep(&["swarm", "init", "--force-new-cluster"]).refused(1);
    assert!(refused.contains("not part of a swarm"), "{refused}");
    all[0].kill();
    let odd = all[1].skep(&["swarm", "init", "--force-new-cluster", "--advertise-addr", "nosuch0"]).refused(1);
    assert!(odd.contains("nosuch0"), "{odd}");
    all[1].run(&["ip", "addr", "add", "10.99.0.77/24", "dev", "eth0"]);
    all[1].skep(&["swarm", "init", "--force-new-cluster", "--advertise-addr", "10.99.0.77"]).ok();
    let refused = all[1].skep(&["swarm", "init", "--force-new-cluster"]).refused(1);
    assert!(refused.contains("only manager of its swarm already"), "{refused}");
    let token = all[1].skep(&["swarm", "join-token", "worker"]).ok();
    assert!(token.contains("10.99.0.77:2377"), "{token}");
    outside.skep(&["swarm", "join", "--token", token.split_whitespace().nth(12).unwrap(), "10.99.0.77:2377"]);
    all[1].kill();
    all[1].start();
    wait_for_status(&all[1], "m2 Ready Leader");
}

/// Creates services one after the other until `stop` is set. Counts the acknowledged services in
/// `made`.
fn create_services(machine: &Machine, stop: &AtomicBool, made: &AtomicUsize) {
    while !stop.load(Ordering::Relaxed) {
        let name = format!("s{:04}", made.load(Ordering::Relaxed));
        machine.skep(&["service", "create", "-d", "--replicas", "0", "--name", &name, "skep/hello"]).ok();
        made.fetch_add(1, Ordering::Relaxed);
    }
}

/// Takes a backup during writes. Returns the minimum and the maximum number of services that the
/// backup may contain.
fn backup_under_writes(writer: &Machine, taker: &Machine, file: &Path, key: &Path) -> (usize, usize) {
    let (stop, made) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| create_services(writer, &stop, &made));
        wait_for("some writes", SOON, || (made.load(Ordering::Relaxed) > 10).then_some(()));
        let before = made.load(Ordering::Relaxed);
        let drawn = taker.skep(&["backup", "-q", &file.display().to_string()]).ok();
        let after = made.load(Ordering::Relaxed) + 1;
        stop.store(true, Ordering::Relaxed);
        std::fs::write(key, drawn).unwrap();
        (before, after)
    })
}

/// Checks that a restore fails with a one-line error, and leaves the machine outside any swarm.
fn assert_refused(machine: &Machine, file: &Path, key: &Path, words: &str) {
    let (file, key) = (file.display().to_string(), key.display().to_string());
    let sentence = machine.skep(&["restore", "--key-file", &key, &file]).refused(1);
    assert!(sentence.contains(words) && sentence.lines().count() == 1, "{words}: {sentence}");
    assert_eq!(machine.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    assert!(!machine.data_dir().join("manager").exists() && !machine.data_dir().join("swarm.json").exists());
}

fn assert_invalid_backups_are_refused(fresh: &Machine, file: &Path, key: &Path) {
    let whole = std::fs::read(file).unwrap();
    let (odd, other) = (fresh.scratch("odd"), fresh.scratch("other-key"));
    assert_refused(fresh, &fresh.scratch("nothing"), key, "read the backup");
    std::fs::write(&other, "a key that opens nothing").unwrap();
    assert_refused(fresh, file, &other, "the key does not match");
    for (bytes, words) in [
        (b"#!/bin/sh\necho not a backup at all\n".to_vec(), "the file is not a skep backup"),
        (whole[..whole.len() - 7].to_vec(), "the file is truncated"),
        (whole[..whole.len() / 2].to_vec(), "the file is truncated"),
        ([&whole[..], b"x"].concat(), "the file is damaged"),
        (changed(&whole, whole.len() - 20), "the file is damaged"),
        (changed(&whole, 200), "the file is damaged"),
    ] {
        std::fs::write(&odd, bytes).unwrap();
        assert_refused(fresh, &odd, key, words);
    }
}

fn changed(bytes: &[u8], place: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[place] ^= 0x40;
    bytes
}

#[test]
fn backup_of_a_busy_swarm_is_restored_on_another_machine() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    let worker = network.machine();
    worker.join(&all[0]);
    wait_for_status(&all[1], "m4 Ready");
    all[1].skep(&["service", "create", "--name", "web", "--replicas", "4", "skep/hello"]).ok();
    let (file, key) = (all[1].scratch("backup"), all[1].scratch("key"));
    let (before, after) = backup_under_writes(&all[0], &all[1], &file, &key);
    let again = all[1].skep(&["backup", &file.display().to_string()]).refused(1);
    assert!(again.contains("--force"), "{again}");
    let refusal = worker.skep(&["backup", &worker.scratch("b").display().to_string()]).refused(1);
    assert!(refusal.contains("not a swarm manager") && !worker.scratch("b").exists(), "{refusal}");
    let known = swarm_identity(&all[1]);
    for machine in &mut all {
        machine.kill();
    }
    let pids = worker.container_pids();
    let fresh = network.machine();
    assert_invalid_backups_are_refused(&fresh, &file, &key);
    let (file, key) = (file.display().to_string(), key.display().to_string());
    let result = fresh.skep(&["restore", "--key-file", &key, "--availability", "drain", &file]).ok();
    assert!(result.contains("is its only manager") && result.contains("m1, m2, m3"), "{result}");
    let nodes = statuses(&fresh);
    assert!(nodes.iter().all(|line| line.starts_with("m5 ") || !line.contains(" Ready")), "{nodes:?}");
    let here = fresh.skep(&["restore", "--key-file", &key, &file]).refused(1);
    assert!(here.contains("already part of a swarm"), "{here}");
    let restored = swarm_identity(&fresh);
    assert!(restored[1] != known[1] && restored[2] != known[2], "the join tokens are new");
    assert_eq!(restored[3], known[3], "the root is the same");
    let id = |info: &str| info.split(' ').next().map(str::to_owned);
    assert_eq!(id(&swarm_identity(&fresh)[0]), id(&known[0]), "it is the same cluster");
    let mut there = names(&fresh);
    there.retain(|name| name != "web");
    there.sort();
    assert!((before..=after).contains(&there.len()), "{before} {} {after}", there.len());
    assert_eq!(there, (0..there.len()).map(|number| format!("s{number:04}")).collect::<Vec<_>>(), "one moment");
    let token = fresh.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    let met = worker.skep(&["swarm", "join", "--token", token.trim(), &format!("{}:2377", fresh.address)]).ok();
    assert!(met.contains("found its swarm again"), "{met}");
    wait_for("all four to run on the worker", SOON, || (running(&fresh, "web") == 4).then_some(()));
    let now = worker.container_pids();
    assert!(pids.iter().all(|one| now.contains(one)), "{pids:?} {now:?}");
    wait_for_status(&fresh, "m1 Down");
    fresh.skep(&["service", "scale", "web=5"]).ok();
}
