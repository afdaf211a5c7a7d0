//! Destroys machines while clients write notes, and brings the application back from its backups.

use std::collections::BTreeSet;
use std::time::Instant;

use super::clients::Clients;
use super::{Site, images, serve_api};
use crate::disasters::bucket::Bucket;
use crate::disasters::{restore, skep};
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for};

pub(super) const PRINT_IDS: &str = "from database import transaction
with transaction() as cursor:
    cursor.execute('SELECT id FROM notes')
    for row in cursor: print(row['id'])";

/// Takes a snapshot under load. Returns the clients, and the notes that were acknowledged before it.
fn snapshot_under_load(site: &Site) -> (Clients, BTreeSet<u64>) {
    let clients = Clients::start(&site.swarm);
    let notes = wait_for("some notes", SOON, || Some(clients.acknowledged()).filter(|notes| notes.len() >= 100));
    println!("{}", skep(&site.swarm.machines[1], "volume snapshot create notes_db-data").ok());
    assert_eq!(clients.failures(), [""; 0]);
    (clients, notes)
}

/// Returns the index of the machine with the task of a service, and the id of its container.
pub(super) fn task_of(swarm: &Swarm, service: &str) -> (usize, String) {
    let container =
        |machine: &Machine| machine.column(&["ps", "--filter", &format!("name={service}")], "{{.ID}}").pop();
    swarm.machines.iter().enumerate().find_map(|(index, machine)| Some((index, container(machine)?))).unwrap()
}

fn assert_is_back(site: &Site, notes: &BTreeSet<u64>) {
    let clients = Clients::start(&site.swarm);
    wait_for("new notes", SOON * 2, || (clients.acknowledged().len() >= 10).then_some(()));
    clients.stop();
    clients.check_edition(site.current);
    let (index, id) = task_of(&site.swarm, "notes_web");
    let rows = site.swarm.machines[index].skep(&["exec", &id, "python", "-c", PRINT_IDS]).ok();
    let stored: BTreeSet<u64> = rows.lines().map(|id| id.parse().unwrap()).collect();
    let stored = &stored - &clients.acknowledged();
    println!("{} notes were acknowledged before the snapshot, and {} are back", notes.len(), stored.len());
    assert!(notes.is_subset(&stored), "{:?} are lost", notes.difference(&stored).collect::<Vec<_>>());
}

#[test]
#[ignore = "takes some minutes; disasters.rs has a short form"]
fn application_returns_after_the_loss_of_all_nodes() {
    if !can_run() {
        return;
    }
    images::prepare();
    let swarm = Swarm::with(3, 0, serve_api);
    let Some(bucket) = Bucket::start(&swarm.network) else { return };
    skep(&swarm.machines[0], &format!("backup-target add offsite {}", bucket.access())).ok();
    let mut site = Site::deploy(swarm);
    let (clients, notes) = snapshot_under_load(&site);
    site.swarm.machines.iter_mut().for_each(Machine::lose_power);
    drop(clients);
    site.swarm.machines.clear();
    site.swarm.machines.push(site.swarm.network.machine());
    let begun = Instant::now();
    restore(&site.swarm.machines[0], &bucket.access()).ok();
    println!("the restore took {:.1?}", begun.elapsed());
    assert_is_back(&site, &notes);
}

#[test]
#[ignore = "takes some minutes; disasters/holders.rs has a short form"]
fn application_returns_from_the_other_nodes_after_the_loss_of_its_database() {
    if !can_run() {
        return;
    }
    images::prepare();
    let mut site = Site::deploy(Swarm::with(3, 0, serve_api));
    let (clients, notes) = snapshot_under_load(&site);
    let (lost, _) = task_of(&site.swarm, "notes_db");
    let name = site.swarm.machines[lost].hostname.clone();
    site.swarm.machines.remove(lost).lose_power();
    drop(clients);
    let manager = &site.swarm.machines[0];
    wait_for("the advice", SOON * 2, || skep(manager, "service ps --no-trunc notes_db").out.find("skep node recover"));
    println!("{}", skep(manager, &format!("node recover {name}")).ok());
    assert_is_back(&site, &notes);
}
