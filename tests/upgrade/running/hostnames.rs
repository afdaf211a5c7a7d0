//! Tests that the tasks of the last release pass their hostnames on.

use skep_manager::feature::NEWEST;

use super::build_last_release;
use crate::data_identity::{expect_bound, skep};
use crate::feature_levels::feature_level;
use crate::hostnames::{deploy, import_images, kept_hostnames, move_mq};
use crate::support::swarm::Swarm;
use crate::support::{Machine, SKEP, can_run, wait_for_value};

/// Returns a manager and a worker of the last release, with the stack on the node `home`.
fn old_swarm(home: usize) -> Swarm {
    let old = std::env::var_os("SKEP_TEST_OLD_BINARY").map_or_else(build_last_release, Into::into);
    let swarm = Swarm::with(1, 1, |machine| machine.binary.clone_from(&old));
    let (manager, other) = (&swarm.machines[0], &swarm.machines[1 - home].hostname);
    // A slow restart of a daemon must not move a task.
    skep(manager, "swarm update --dispatcher-heartbeat 30s").ok();
    swarm.machines.iter().for_each(import_images);
    skep(manager, &format!("node update --availability pause {other}")).ok();
    deploy(manager);
    expect_bound(&swarm.machines[home], "a_anonymous");
    swarm
}

/// Upgrades a machine whose daemon ends with `stop`.
fn upgrade(machine: &mut Machine, stop: fn(&mut Machine)) {
    stop(machine);
    machine.binary = SKEP.into();
    machine.start();
}

#[test]
fn hostnames_survive_a_reboot_into_this_version_under_an_old_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = old_swarm(1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    let first = kept_hostnames(manager);
    upgrade(worker, Machine::lose_power);
    assert_eq!(kept_hostnames(manager), first, "first reboot");
    worker.lose_power();
    worker.start();
    assert_eq!(kept_hostnames(manager), first, "second reboot");

    upgrade(manager, Machine::stop);
    wait_for_value("the feature level", NEWEST.0, || feature_level(manager));
    skep(manager, "node update --availability active m1").ok();
    move_mq(manager, "m1");
    assert_eq!(kept_hostnames(manager), first, "move");
}

#[test]
fn hostnames_survive_an_upgrade_that_restarts_nothing() {
    if !can_run() {
        return;
    }
    let mut swarm = old_swarm(0);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    let (first, before) = (kept_hostnames(manager), manager.container_pids());
    upgrade(manager, Machine::stop);
    assert_eq!((kept_hostnames(manager), manager.container_pids()), (first.clone(), before));
    skep(manager, "service restart a_pair a_anonymous").ok();
    assert_eq!(kept_hostnames(manager), first, "restart");
    assert!(feature_level(manager) < NEWEST.0);

    upgrade(worker, Machine::stop);
    wait_for_value("the feature level", NEWEST.0, || feature_level(manager));
    skep(manager, "node update --availability active m2").ok();
    move_mq(manager, "m2");
    assert_eq!(kept_hostnames(manager), first, "move");
}
