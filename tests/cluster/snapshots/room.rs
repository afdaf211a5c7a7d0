//! Tests the room of the automatic target, and a volume on the node that keeps its snapshots.

use std::fs;

use super::{DATABASE, assert_has, file, read, skep, snapshot, wait_for_start};
use crate::support::disk::Disk;
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value, write_script};

/// Deploys the service `shop_db`. Its volume `shop_data` has this schedule.
fn deploy(manager: &Machine, constraint: &str, schedule: &str) {
    let text = format!(
        "services:\n  db: {{image: tools, command: [sh, -c, {DATABASE:?}], stop_grace_period: 1ms, volumes: ['data:/d'], \
         deploy: {{update_config: {{monitor: 1ms}}, placement: {{constraints: [{constraint}]}}}}}}\n\
         volumes: {{data: {{x-skep: {{backup: {{schedule: '{schedule}'}}}}}}}}\n"
    );
    fs::write(manager.scratch("compose.yaml"), text).unwrap();
    skep(manager, &format!("stack deploy -c {} shop", manager.scratch("compose.yaml").display())).ok();
}

/// Gives the volume 4 MB of new data in place of the last ones, and `rows` to recognize them.
fn rewrite(machine: &Machine, rows: &str) {
    let (next, table) = (machine.scratch("next"), file(machine, "shop_data", "table"));
    let script = format!("head -c 4M /dev/urandom >{0} && cp {0} {1}", next.display(), table.display());
    assert!(machine.run(&["sh", "-c", &script]).status.success());
    fs::write(file(machine, "shop_data", "rows"), rows).unwrap();
}

fn wait_for_snapshot(manager: &Machine, rows: &str) {
    wait_for(rows, SOON, || skep(manager, "volume snapshot export shop_data --path rows").out.find(rows));
}

#[test]
fn small_holder_frees_room_for_new_snapshots_and_keeps_that_of_a_user() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    manager.import_busybox("tools");
    let small = network.machine_with(|it| it.disk = Some(Disk::small(&it.data_dir(), 48)));
    small.join(&manager);
    deploy(&manager, "node.role==manager", "@yearly");
    wait_for_start(&manager, "new");
    rewrite(&manager, "by-hand");
    let manual = snapshot(&manager, "shop_data");
    deploy(&manager, "node.role==manager", "@every 1s");
    for round in 0..14 {
        rewrite(&manager, &format!("round-{round}."));
        wait_for_snapshot(&manager, &format!("round-{round}."));
    }
    assert_has(&skep(&manager, &format!("volume snapshot export shop_data {manual} --path rows")).out, "by-hand");
    skep(&manager, "volume snapshot check shop_data").ok();
}

#[test]
fn requested_snapshot_goes_to_another_node_if_its_holder_is_full() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    manager.import_busybox("tools");
    let small = network.machine_with(|it| it.disk = Some(Disk::small(&it.data_dir(), 48)));
    small.join(&manager);
    deploy(&manager, "node.role==manager", "@yearly");
    wait_for_start(&manager, "new");
    // The first scheduled snapshot may be queued behind the first one.
    snapshot(&manager, "shop_data");
    snapshot(&manager, "shop_data");
    let large = network.machine();
    large.join(&manager);
    let script = format!("head -c 50M /dev/urandom >{}", file(&manager, "shop_data", "table").display());
    assert!(manager.run(&["sh", "-c", &script]).status.success());
    let created = skep(&manager, "volume snapshot create shop_data");
    assert_has(&created.err, "is full; trying again");
    assert_has(&created.ok(), "in nodes has 52.4MB");
}

#[test]
fn volume_that_is_lost_on_its_holder_is_not_saved_and_returns_with_its_old_copy() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let [manager, former, holder] = &mut swarm.machines[..] else { unreachable!() };
    [&manager, &former, &holder].iter().for_each(|machine| machine.import_busybox("tools"));
    // So no snapshot can follow the move.
    for node in ["m1", "m2"] {
        skep(manager, &format!("node update --label-add skep.backups=false {node}")).ok();
    }
    skep(manager, "node update --availability pause m3").ok();
    deploy(manager, "node.role==worker", "@yearly");
    wait_for_start(former, "new");
    snapshot(manager, "shop_data");
    fs::write(file(former, "shop_data", "rows"), "moved").unwrap();
    skep(manager, "node update --availability active m3").ok();
    skep(manager, "node update --availability drain --move-volumes m2").ok();
    wait_for("the problem", SOON, || skep(manager, "problems").out.find("There is no copy of volume shop_data on m3"));
    assert_has(&skep(manager, "volume ls --cluster").ok(), "only on the same node");

    holder.lose_power();
    wait_for("the wait", SOON, || skep(manager, "service ps --no-trunc shop_db").ok().find("has left on node m2"));
    let refusal = skep(manager, "node recover m3").refused(1);
    let advice = refusal.split_once("has left on node m2").unwrap().1.split_once(", or ").unwrap().0;
    fs::remove_file(file(former, "shop_data", "seen")).unwrap();
    for command in advice.split('`').filter_map(|part| part.strip_prefix("skep ")) {
        skep(manager, command).ok();
    }
    wait_for_start(former, "moved");
    assert_eq!(read(former, "shop_data", "rows"), "moved");
}

#[test]
fn snapshots_of_a_removed_stack_go_after_thirty_days_as_announced() {
    if !can_run() {
        return;
    }
    // A day lasts a second.
    let swarm = Swarm::with(1, 1, |machine| {
        let wrapper = machine.scratch("skep");
        write_script(&wrapper, &format!("#!/bin/sh\nSKEP_TEST_CHECK_SECONDS=1 exec {:?} \"$@\"\n", machine.binary));
        machine.binary = wrapper;
    });
    let [manager, holder] = &swarm.machines[..] else { unreachable!() };
    manager.import_busybox("tools");
    deploy(manager, "node.role==manager", "@yearly");
    wait_for_start(manager, "new");
    wait_for("the first snapshot", SOON, || skep(manager, "volume snapshot ls -q shop_data").out.chars().next());
    let notice = skep(manager, "stack rm --volumes shop").err;
    assert_has(&notice, "deletes the snapshots of stack shop in 30 days");
    let days = || skep(manager, "volume snapshot ls --removed --format {{.DaysLeft}}").out.trim().parse::<u32>().ok();
    wait_for("the count", SOON, || days().filter(|days| *days < 30));
    let packs = format!("find {}/backups/*/volumes/*/data -type f", holder.data_dir().display());
    wait_for("the removal", SOON * 4, || holder.run(&["sh", "-c", &packs]).stdout.is_empty().then_some(()));
    wait_for_value("the list", "", || skep(manager, "volume snapshot ls -q").ok());
}
