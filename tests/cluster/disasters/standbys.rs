//! The standby of a stack with `recover_after`, through recoveries, moves and the loss of its own node.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::unattended::{deploy, wait_for_text};
use super::{assert_has, file, home, save, skep, starts, wait_for_rows};
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for};

const VOLUME: &str = "shop_data";

/// Returns the copies in the standbys of a machine.
fn trees(machine: &Machine) -> Vec<PathBuf> {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    entries(machine.data_dir().join("volumes/.standbys")).flat_map(|folder| entries(folder.join("trees"))).collect()
}

/// Gives the volume these rows, and waits until a standby has them. Returns its machine, and the inode of the rows there.
pub(super) fn write(all: &[Machine], primary: usize, rows: &str) -> (usize, u64) {
    fs::write(file(&all[primary], VOLUME, "rows"), format!("{rows}\n")).unwrap();
    let has_rows = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.trim() == rows);
    let copy =
        |index: usize| Some((index, trees(&all[index]).into_iter().map(|tree| tree.join("rows")).find(has_rows)?));
    let (index, path) = wait_for("the rows on a standby", SOON * 2, || (0..all.len()).find_map(copy));
    let line = "volume ls --cluster --format {{.StandbyNode}}={{.StandbyState}}";
    let is_listed = |manager: &Machine| skep(manager, line).out.contains(&format!("{}=current", all[index].hostname));
    // Only the last machine can be a worker.
    wait_for("the standby in the list", SOON, || is_listed(&all[primary.min(index)]).then_some(()));
    (index, path.metadata().unwrap().ino())
}

/// Returns a swarm with the stack, and the machine of its volume.
fn shop(workers: usize) -> (Swarm, usize) {
    let swarm = Swarm::new(3, workers);
    wait_for("the target", SOON, || skep(&swarm.machines[0], "backup-target ls").out.find("nodes"));
    deploy(&swarm.machines[0]).ok();
    let primary = home(&swarm.machines, VOLUME);
    (swarm, primary)
}

#[track_caller]
fn assert_runs_on_standby(all: &[Machine], (node, inode): (usize, u64), rows: &str) {
    wait_for_rows(&all[node], VOLUME, rows);
    assert_eq!(file(&all[node], VOLUME, "rows").metadata().unwrap().ino(), inode, "the files were copied");
}

#[test]
fn recovery_renames_the_standby_and_a_returning_primary_cannot_write_to_the_next() {
    if !can_run() {
        return;
    }
    let (mut swarm, old) = shop(0);
    let manager = (old + 1) % 3;
    save(&swarm.machines[manager], &swarm.machines[old], VOLUME, "sunday");
    let standby = write(&swarm.machines, old, "monday");
    swarm.machines[old].lose_power();
    let (all, name) = (&swarm.machines, swarm.machines[old].hostname.clone());
    skep(&all[manager], &format!("node update --availability pause {name}")).ok();
    wait_for_text(&all[manager], "problems", &format!("The pause of node {name} holds back the recovery of shop"));
    wait_for_text(&all[manager], "volume ls --cluster", "ready for a recovery");
    assert_has(&skep(&all[manager], "volume snapshot restore shop_data").refused(1), "its standby on node");
    let recovered = skep(&all[manager], &format!("node recover -f {name}"));
    assert_has(&format!("{recovered:?}"), "volume shop_data gets its standby of");
    recovered.ok();
    assert_runs_on_standby(all, standby, "monday");

    let (next, _) = write(all, standby.0, "tuesday");
    fs::write(file(&all[old], VOLUME, "rows"), "of the old primary\n").unwrap();
    swarm.machines[old].start();
    let all = &swarm.machines;
    wait_for_text(&all[manager], "problems", "has returned with its copy of volume shop_data");
    assert_eq!(write(all, standby.0, "wednesday").0, next);
    assert_eq!((trees(&all[old]), trees(&all[standby.0])), (vec![], vec![]));
}

#[test]
fn standby_outlives_restarts_follows_a_drain_and_leaves_its_lost_node() {
    if !can_run() {
        return;
    }
    let (mut swarm, first) = shop(1);
    let standby = write(&swarm.machines, first, "monday");
    for (node, rows) in [(first, "tuesday"), (standby.0, "wednesday")] {
        swarm.machines[node].kill_daemon();
        swarm.machines[node].start();
        assert_eq!(write(&swarm.machines, first, rows), standby);
    }

    let all = &swarm.machines;
    fs::write(file(&all[first], VOLUME, "rows"), "thursday\n").unwrap();
    skep(&all[0], &format!("node update --availability drain --move-volumes {}", all[first].hostname)).ok();
    assert_runs_on_standby(all, standby, "thursday");
    skep(&all[0], &format!("node update --availability active {}", all[first].hostname)).ok();

    let (lost, _) = write(all, standby.0, "friday");
    swarm.machines[lost].lose_power();
    write(&swarm.machines, standby.0, "saturday");
    assert_eq!(starts(&swarm.machines[standby.0], VOLUME).lines().count(), 2, "the service has restarted");
    swarm.machines[lost].start();
    skep(&swarm.machines[(lost + 1) % 3], "stack rm shop").ok();
    wait_for("the end of all standbys", SOON, || swarm.machines.iter().all(|it| trees(it).is_empty()).then_some(()));
}
