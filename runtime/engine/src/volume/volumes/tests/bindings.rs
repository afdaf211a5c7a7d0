//! Tests the removal of volumes that hold the data of services.

use std::assert_matches;

use super::*;
use crate::volume::{BoundCopy, PLACEHOLDER};

/// Creates the volume `db`, binds the service `pg` to it, and restarts the daemon.
fn bound(machine: &MachineAccess, request: NewVolume, is_in_use: Option<bool>) -> Volumes {
    let volumes = machine.open();
    volumes.create(request).unwrap();
    let copy = |is_in_use| BoundCopy { source: "db".into(), service: "pg".into(), is_in_use, ..BoundCopy::default() };
    volumes.bind(is_in_use.map(copy).into_iter().collect());
    volumes.store_bindings();
    machine.open()
}

#[test]
fn removal_depends_on_the_service_of_a_volume() {
    // The columns: whether a service uses the volume, its state, the removal, is removed, is listed as deleted.
    let table = [
        (Some(true), "", Removal::Prune, false, false),
        (Some(true), "", Removal::ByName, false, false),
        (Some(true), "", Removal::Forced, true, false),
        (Some(false), "", Removal::Prune, false, false),
        (Some(false), "", Removal::ByName, true, true),
        (Some(false), "", Removal::Forced, true, true),
        (None, "", Removal::Prune, true, false),
        (None, "", Removal::ByName, true, true),
        (Some(true), "old", Removal::Prune, true, false),
        (Some(true), "old", Removal::ByName, true, false),
        (Some(true), "left", Removal::Prune, false, false),
        (Some(true), "left", Removal::ByName, true, true),
        (Some(true), PLACEHOLDER, Removal::Prune, false, false),
        (Some(true), PLACEHOLDER, Removal::ByName, true, true),
    ];
    for row @ (is_in_use, state, removal, is_removed, is_listed) in table {
        let machine = MachineAccess::new();
        let labels = [(state.to_owned(), String::new())].into();
        let volumes = bound(&machine, NewVolume { labels, ..named("db") }, is_in_use);
        match state {
            "old" => volumes.mark_old("db", "n2").unwrap(),
            "left" => volumes.unbind(),
            _ => {}
        }
        let id = volumes.identity("db").unwrap().unwrap().id;
        match volumes.discard("db", removal) {
            Err(VolumeError::Bound { services, .. }) => assert_eq!(services, ["pg"]),
            removed => removed.unwrap(),
        }
        let (left, bindings) = machine.open().list_with_bindings();
        assert_eq!((left.is_empty(), bindings.deleted == [id]), (is_removed, is_listed), "{row:?}");
    }
}

#[test]
fn volumes_follow_a_disk_that_is_lost_and_returns() {
    let machine = MachineAccess::new();
    let (volumes, at) = (bound(&machine, named("db"), None), |name| machine.dir.path().join(name));
    volumes.reserve("db", "c").unwrap();
    let identity = volumes.identity("db").unwrap();

    fs::rename(at("volumes"), at("disk")).and_then(|()| fs::create_dir(at("volumes"))).unwrap();
    assert_eq!(volumes.identity("db").unwrap(), None);
    volumes.follow_disk();
    volumes.create(named("db")).unwrap();
    assert!(volumes.identity("db").unwrap().is_some_and(|new| Some(new) != identity));

    fs::rename(at("volumes"), at("bare")).and_then(|()| fs::rename(at("disk"), at("volumes"))).unwrap();
    volumes.follow_disk();
    assert_eq!((volumes.identity("db").unwrap(), volumes.get("db").unwrap().users), (identity, vec!["c".to_owned()]));
}

#[test]
fn prune_keeps_a_volume_that_its_slot_has_left() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Volumes::open(dir.path(), Events::default()).unwrap();
    volumes.create(NewVolume { name: "data".into(), ..Default::default() }).unwrap();
    let id = std::num::NonZeroU64::new(1);
    volumes.bind(vec![BoundCopy { source: "data".into(), service: "db".into(), id, is_filled: true, is_in_use: true }]);
    volumes.bind(Vec::new());
    assert_matches!(volumes.prune_one("data"), Err(VolumeError::Bound { .. }));
}

#[test]
fn prune_keeps_the_files_of_a_service_without_a_list_from_the_managers() {
    // The columns: has a writer, has a file, is an old copy, is kept.
    let table = [
        (true, true, false, true),
        (true, false, false, false),
        (false, true, false, false),
        (true, true, true, false),
    ];
    for row @ (has_writer, has_file, is_old, is_kept) in table {
        let machine = MachineAccess::new();
        let volumes = machine.open();
        let path = volumes.create(named("db")).unwrap().path;
        if has_writer {
            volumes.record_writer("db", "pg").unwrap();
        }
        if has_file {
            fs::write(path.join("rows"), "1").unwrap();
        }
        if is_old {
            volumes.mark_old("db", "n2").unwrap();
        }
        let volumes = machine.open();
        assert_eq!((volumes.prune_one("db").is_err(), volumes.get("db").is_ok()), (is_kept, is_kept), "{row:?}");
    }
}

#[test]
fn volume_whose_directory_was_deleted_can_be_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Volumes::open(dir.path(), Events::default()).unwrap();
    let create = || volumes.create(NewVolume { name: "data".into(), ..Default::default() }).unwrap().path;
    let data = create();
    for deleted in [&data, data.parent().unwrap()] {
        fs::remove_dir_all(deleted).unwrap();
        assert!(create().is_dir());
    }
}
