//! Tests machines that were started from a copy of a node's disk.

use std::process::Command;

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for};

/// Starts a further machine with the files of a running one.
fn boot_copy(swarm: &Swarm, original: &Machine) -> Machine {
    swarm.network.machine_with(|copy| {
        copy.hostname.clone_from(&original.hostname);
        // A file can vanish during the copy, as in a snapshot of a running machine.
        Command::new("cp").arg("-ax").args([original.data_dir(), copy.data_dir()]).output().unwrap();
    })
}

/// Waits until the output of a command has both addresses and the cure.
fn expect_notice(machine: &Machine, command: &str, [original, copy]: [&Machine; 2]) {
    let reason = format!("at {} has a copy of the disk of the node at {}", copy.address, original.address);
    wait_for(&format!("`{command}` to say: {reason}"), SOON, || {
        let result = machine.skep(&[command]);
        let shown = (result.out + &result.err).split_whitespace().collect::<Vec<_>>().join(" ");
        (shown.contains(&reason) && shown.contains("skep swarm leave --force")).then_some(())
    });
}

fn start_service(manager: &Machine, node: &Machine) -> Vec<(String, String)> {
    node.import_busybox("busybox");
    let constraint = format!("--constraint=node.hostname=={}", node.hostname);
    let flags = ["--name=db", "--no-resolve-image", "--stop-grace-period=1ms", "--mount=src=db,dst=/d", &constraint];
    manager.skep(&[&["service", "create"][..], &flags, &["busybox", "sleep", "1000"]].concat()).ok();
    node.container_pids()
}

#[test]
fn copy_of_a_worker_takes_nothing_from_it_and_can_become_a_node_of_its_own() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let tasks = start_service(&swarm.machines[0], &swarm.machines[1]);
    let copy = boot_copy(&swarm, &swarm.machines[1]);
    expect_notice(&copy, "info", [&swarm.machines[1], &copy]);

    // A new leader has no session, and must not give it to the copy.
    swarm.machines[0].kill_daemon();
    swarm.machines[1].kill_daemon();
    swarm.machines[0].start();
    let refusals = |copy: &Machine| copy.log().matches("the manager refused this machine").count();
    let before = refusals(&copy);
    wait_for("the next call of the copy", SOON, || (refusals(&copy) > before).then_some(()));
    swarm.machines[1].start();
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    expect_notice(manager, "problems", [worker, &copy]);
    assert!(!copy.log().contains("session opened"));

    copy.skep(&["swarm", "leave", "--force"]).ok();
    copy.join(manager);
    assert_eq!((worker.container_pids(), copy.container_pids()), (tasks, Vec::new()));
}

#[test]
fn copy_of_the_only_manager_leads_no_second_swarm() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    let tasks = start_service(manager, manager);
    let copy = boot_copy(&swarm, manager);
    expect_notice(&copy, "info", [manager, &copy]);
    expect_notice(manager, "problems", [manager, &copy]);
    copy.skep(&["service", "ls"]).refused(1);
    copy.skep(&["swarm", "leave", "--force"]).ok();
    assert_eq!((manager.container_pids(), copy.container_pids()), (tasks, Vec::new()));
}

#[test]
fn disk_that_boots_elsewhere_replaces_a_machine_that_has_vanished() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    // Without its cable, the machine cannot close its session.
    swarm.network.cable(&swarm.machines[1], false);
    swarm.machines[1].lose_power();
    let heir = boot_copy(&swarm, &swarm.machines[1]);
    wait_for("the session", SOON, || heir.log().contains("session opened").then_some(()));
    assert!(!heir.log().contains("refused this machine"));
}
