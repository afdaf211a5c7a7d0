//! Tests managers that return after the swarm has changed without them.

use std::fs;

use crate::managers::{managers, names, wait_for_status};
use crate::support::swarm::{change, statuses, voters, wait_for_change};
use crate::support::{Machine, SOON, TestNetwork, can_run, repeat_until, wait_for};

/// Returns the machine's Raft id, as stored on disk.
fn member(machine: &Machine) -> String {
    fs::read_to_string(machine.data_dir().join("manager/member")).unwrap_or_default()
}

/// Waits until the machine is a voter again and has the current state.
fn wait_until_back(machine: &Machine, at: &Machine, managers: usize) {
    let line = format!("{} Ready Reachable", machine.hostname);
    wait_for_status(at, &line);
    wait_for("the node to answer as a manager", SOON, || {
        let lines = statuses(machine);
        (voters(&lines) == managers && lines.contains(&line)).then_some(())
    });
    let name = format!("on-{}-{}", machine.hostname, member(machine).trim().replace(' ', "-"));
    wait_for_change(machine, &name);
}

#[test]
fn manager_rejoins_after_being_demoted_and_promoted_while_offline() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    let before = [member(&all[1]), member(&all[2])];
    network.cable(&all[2], false);
    wait_for_status(&all[0], "m3 Down Unreachable");
    all[0].skep(&["node", "demote", "m3"]).ok();
    all[0].skep(&["node", "promote", "-d", "m3"]).ok();
    network.cable(&all[2], true);
    wait_until_back(&all[2], &all[0], 3);
    all[1].kill();
    wait_for_status(&all[0], "m2 Down Unreachable");
    all[0].skep(&["node", "demote", "m2"]).ok();
    all[0].skep(&["node", "promote", "-d", "m2"]).ok();
    all[1].start();
    wait_until_back(&all[1], &all[0], 3);
    let after = [member(&all[1]), member(&all[2])];
    assert!(before[0] != after[0] && before[1] != after[1], "{before:?} {after:?}");
    // Check that all three managers are voters: the swarm must still work after one of them stops.
    all[0].kill();
    wait_for_change(&all[1], "without-m1");
}

#[test]
fn old_managers_join_a_restored_swarm() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    change(&all[0], "kept").ok();
    let (file, key) = (all[0].scratch("backup").display().to_string(), all[0].scratch("key"));
    fs::write(&key, all[0].skep(&["backup", "-q", &file]).ok()).unwrap();
    change(&all[0], "lost").ok();
    all.iter_mut().for_each(Machine::kill);
    let fresh = network.machine();
    fresh.skep(&["restore", "--key-file", &key.display().to_string(), &file]).ok();
    // Start all old managers at the same time. They elect a leader for the old state and do not
    // know the new manager.
    all.iter_mut().for_each(Machine::start);
    for machine in &all {
        wait_until_back(machine, &fresh, 4);
        assert!(names(machine).contains(&"kept".to_owned()) && !names(machine).contains(&"lost".to_owned()));
    }
}

#[test]
fn old_managers_find_the_recovered_cluster_at_a_new_address() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    all.iter_mut().for_each(Machine::kill);
    all[2].move_to("10.99.0.77");
    all[2].options = ["--advertise-addr", "10.99.0.77"].map(str::to_owned).to_vec();
    all[2].start();
    all[2].skep(&["swarm", "init", "--force-new-cluster", "--advertise-addr", "10.99.0.77"]).ok();
    change(&all[2], "new").ok();
    all[0].start();
    all[1].start();
    for machine in &all[..2] {
        wait_until_back(machine, &all[2], 3);
        assert!(names(machine).contains(&"new".to_owned()));
    }
}

#[test]
fn manager_with_an_empty_raft_log_finishes_joining() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let all = managers(&network, 2);
    let mut joiner = network.machine_with(Machine::use_real_disk);
    let token = all[0].skep(&["swarm", "join-token", "-q", "manager"]).ok();
    let remote = format!("{}:2377", all[0].address);
    std::thread::scope(|scope| {
        let (data_dir, pid) = (joiner.data_dir(), joiner.pid());
        let joining = scope.spawn(|| joiner.skep(&["swarm", "join", "--token", token.trim(), &remote]));
        repeat_until("the member file", SOON, || data_dir.join("manager/member").exists().then_some(()));
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).unwrap();
        joining.join().unwrap();
    });
    joiner.kill();
    joiner.start();
    wait_until_back(&joiner, &all[0], 3);
    assert_eq!(statuses(&all[0]).len(), 3, "the node must keep its id");
    // Restore the files to their state before the first message from the leader: an id, a key, and
    // an empty Raft log.
    joiner.kill();
    let before = member(&joiner);
    for dir in ["wal", "snap"] {
        for entry in fs::read_dir(joiner.data_dir().join("manager").join(dir)).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
    }
    joiner.start();
    wait_for_status(&all[0], "m3 Ready Reachable");
    wait_for("another id", SOON, || (!member(&joiner).is_empty() && member(&joiner) != before).then_some(()));
    wait_until_back(&joiner, &all[0], 3);
}

#[test]
fn manager_can_leave_immediately_after_its_demotion() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let all = managers(&network, 3);
    for (place, by) in [(2, 0), (0, 1)] {
        all[by].skep(&["node", "demote", &all[place].hostname]).ok();
        all[place].skep(&["swarm", "leave"]).ok();
        assert_eq!(all[place].skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
        wait_for_status(&all[by], &format!("{} Down", all[place].hostname));
    }
    let refused = all[1].skep(&["swarm", "leave"]).refused(1);
    assert!(refused.contains("last manager"), "{refused}");
}

#[test]
fn former_manager_can_recover_the_cluster_from_its_archived_state() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 2);
    change(&all[0], "kept").ok();
    wait_for("the second manager to have the service", SOON, || {
        names(&all[1]).contains(&"kept".to_owned()).then_some(())
    });
    all.iter_mut().for_each(Machine::kill);
    // Make the files look as if the manager had archived its Raft state. A manager archives its
    // state when it is removed, or when another manager forces a new cluster.
    let data = all[1].data_dir();
    fs::rename(data.join("manager"), data.join("manager.before")).unwrap();
    let settings = fs::read_to_string(data.join("swarm.json")).unwrap();
    let advertise = format!("\"advertise\": \"{}", all[1].address);
    let settings = settings.replace(&format!("{advertise}:2377\""), &format!("{advertise}\""));
    fs::write(data.join("swarm.json"), settings.replace("\"manager\": true", "\"manager\": false")).unwrap();
    all[1].start();
    assert!(all[1].skep(&["service", "ls"]).refused(1).contains("not a swarm manager"));
    let result = all[1].skep(&["swarm", "init", "--force-new-cluster"]).ok();
    assert!(result.contains("only manager of its swarm") && result.contains("m1"), "{result}");
    assert_eq!(names(&all[1]), ["kept"]);
    all[0].start();
    wait_until_back(&all[0], &all[1], 2);
}
