//! Tests the backup target `nodes`.

use std::fs;
use std::process::Command;

use super::{assert_has, deploy, file, home, restore, save, skep, wait_for_rows};
use crate::support::disk::Disk;
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

const ON_WORKERS: &str = "placement: {constraints: [node.role==worker]}";

fn holds_volumes(machine: &Machine) -> bool {
    let mut prefixes = fs::read_dir(machine.data_dir().join("backups")).into_iter().flatten().flatten();
    prefixes.any(|it| fs::read_dir(it.path().join("volumes")).is_ok_and(|mut all| all.next().is_some()))
}

#[test]
fn snapshots_survive_a_move_to_their_holder_and_its_loss() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let (managers, workers) = swarm.machines.split_at_mut(1);
    let manager = &managers[0];
    skep(manager, "node update --label-add skep.backups=false m1").ok();
    skep(manager, "backup-target add peers nodes").ok();
    deploy(manager, &[("db", "data", ON_WORKERS)]);
    let first = home(workers, "shop_data");
    workers.swap(0, first);
    let early = save(manager, &workers[0], "shop_data", "early");
    save(manager, &workers[0], "shop_data", "late");
    let holders = || [manager, &workers[0], &workers[1]].map(holds_volumes);
    assert_eq!(holders(), [false, false, true]);

    skep(manager, &format!("volume move shop_data --to {}", workers[1].hostname)).ok();
    wait_for_value("the holders", [false, true, false], holders);
    skep(manager, "volume snapshot check").ok();
    workers[1].lose_power();
    skep(manager, &format!("volume snapshot restore shop_data {early} --to {}", workers[0].hostname)).ok();
    wait_for_rows(&workers[0], "shop_data", "early");
}

#[test]
fn removed_holder_is_replaced_at_once() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let (managers, workers) = swarm.machines.split_at_mut(1);
    let manager = &managers[0];
    skep(manager, "backup-target add peers nodes").ok();
    deploy(manager, &[("db", "data", "placement: {constraints: [node.role==manager]}")]);
    save(manager, manager, "shop_data", "good");
    workers.sort_by_key(holds_volumes);
    assert_has(&skep(&workers[1], "swarm leave").refused(1), "keeps the snapshots");
    workers[1].lose_power();
    let remove = format!("node rm {}", workers[1].hostname);
    wait_for("the refusal", SOON, || skep(manager, &remove).refused(1).find("keeps the snapshots"));
    skep(manager, &format!("node rm --force {}", workers[1].hostname)).ok();
    let listed =
        || Some(skep(manager, "volume snapshot ls -q shop_data")).filter(|it| it.code == 0 && !it.out.is_empty());
    wait_for("a new snapshot", SOON, listed);
    assert!(holds_volumes(&workers[0]));
}

#[test]
fn snapshot_fails_without_a_second_node_or_room_there() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    skep(&manager, "backup-target add peers nodes").ok();
    deploy(&manager, &[("db", "data", "")]);
    let fails_with = |part: &str| {
        let create =
            || Some(skep(&manager, "volume snapshot create shop_data").refused(1)).filter(|it| it.contains(part));
        wait_for(part, SOON, create);
    };
    fails_with("no other node");
    let noise = format!("head -c 30M /dev/urandom >{}", file(&manager, "shop_data", "noise").display());
    assert!(Command::new("sh").args(["-c", &noise]).status().unwrap().success());
    let small = network.machine_with(|it| it.disk = Some(Disk::small(&it.data_dir(), 32)));
    small.join(&manager);
    fails_with("its disk is too full");
    fs::write(small.data_dir().join("rows"), vec![1; 2 << 20]).unwrap();
}

#[test]
fn folder_of_a_holder_brings_back_the_only_manager() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    fs::write(worker.scratch("key"), skep(manager, "backup-target add -q peers nodes").ok()).unwrap();
    deploy(manager, &[("db", "data", "placement: {constraints: [node.role==manager]}")]);
    save(manager, manager, "shop_data", "good");
    manager.lose_power();
    let access = format!("{}/backups --key-file {}", worker.data_dir().display(), worker.scratch("key").display());
    assert_has(&restore(worker, &access).err, "skep swarm leave");
    skep(worker, "swarm leave --force").ok();
    restore(worker, &access).ok();
    wait_for_rows(worker, "shop_data", "good");
    let holder = swarm.network.machine();
    holder.join(worker);
    skep(worker, "backup-target resume peers").ok();
    save(worker, worker, "shop_data", "later");
    skep(worker, "backup-target rm peers-copy").ok();
}

#[test]
fn former_holder_may_go_when_it_has_passed_its_snapshots_on() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let (managers, workers) = swarm.machines.split_at_mut(1);
    let manager = &managers[0];
    skep(manager, "backup-target add peers nodes").ok();
    deploy(manager, &[("db", "data", "placement: {constraints: [node.role==manager]}")]);
    let early = save(manager, manager, "shop_data", "early");
    workers.sort_by_key(holds_volumes);
    let former = &mut workers[1];
    former.lose_power();
    wait_for("the problem", SOON, || skep(manager, "problems").out.find("which keeps the snapshots, is down"));
    save(manager, manager, "shop_data", "late");
    let remove = format!("node rm {}", former.hostname);
    assert_has(&skep(manager, &remove).refused(1), "keeps the snapshots");

    former.start();
    let is_done = || !holds_volumes(former) && !former.data_dir().join("backups/trash").exists();
    wait_for("the handover", SOON * 2, || is_done().then_some(()));
    former.lose_power();
    wait_for("the removal", SOON, || (skep(manager, &remove).code == 0).then_some(()));
    assert_has(&skep(manager, "volume snapshot ls -q shop_data").ok(), &early);
}
