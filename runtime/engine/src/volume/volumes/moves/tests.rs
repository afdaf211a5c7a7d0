//! Tests the steps of a move, with a new daemon before each one.

use std::assert_matches;

use tempfile::{TempDir, tempdir};

use super::*;
use crate::event::Events;

/// A machine whose daemon starts again before each step.
struct Disk(TempDir, &'static str);

impl Disk {
    fn new(machine: &'static str) -> Self {
        Self(tempdir().unwrap(), machine)
    }

    fn with_volume(machine: &'static str, content: &str) -> Self {
        let disk = Self::new(machine);
        fs::write(disk.open().create(request()).unwrap().path.join("file"), content).unwrap();
        disk
    }

    fn open(&self) -> Volumes {
        Volumes::open(self.0.path(), Events::default()).unwrap()
    }

    /// Returns what a container would read.
    fn content(&self) -> Result<String, VolumeError> {
        Ok(fs::read_to_string(self.open().mount("data", "c")?.join("file")).unwrap())
    }

    fn copy_to(&self, target: &Self, move_id: &str, content: &str) -> Result<(), VolumeError> {
        self.open().mark_leaving("data", move_id)?;
        let (record, volumes) = (self.open().record_to_send("data", self.1)?, target.open());
        let root = volumes.begin_arrival("data", &record, target.1, move_id)?;
        fs::create_dir(&root).and_then(|()| fs::write(root.join("file"), content)).unwrap();
        volumes.complete_arrival("data", &record)
    }

    fn move_to(&self, target: &Self, move_id: &str, content: &str) {
        self.copy_to(target, move_id, content).unwrap();
        self.open().mark_old("data", target.1).unwrap();
        target.open().install("data", move_id).unwrap();
    }
}

fn request() -> NewVolume {
    NewVolume { name: "data".to_owned(), labels: [("a".to_owned(), "b".to_owned())].into(), ..NewVolume::default() }
}

#[test]
fn prune_keeps_files_that_came_from_another_machine() {
    let target = Disk::new("b");
    Disk::with_volume("a", "1").move_to(&target, "m", "1");
    assert_matches!(target.open().prune_one("data"), Err(VolumeError::Bound { .. }));
    assert_eq!(target.content().unwrap(), "1");
}

#[test]
fn committed_copy_is_installed_when_its_disk_returns() {
    let target = Disk::new("b");
    Disk::with_volume("a", "1").copy_to(&target, "m", "1").unwrap();
    let [mounted, away] = ["volumes", "away"].map(|name| target.0.path().join(name));
    fs::rename(&mounted, &away).unwrap();
    assert!(!target.open().install_or_await("data", "m").unwrap());
    fs::remove_dir_all(&mounted).unwrap();
    fs::rename(&away, &mounted).unwrap();
    target.open().abandon_moves(&|_| false).unwrap();
    assert_eq!(target.content().unwrap(), "1");
}

#[test]
fn imported_volume_is_complete_or_absent_and_replaces_nothing() {
    struct Cancelled;
    impl Read for Cancelled {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::ConnectionReset.into())
        }
    }
    let stream = |content: &str| {
        let (source, mut stream) = (tempdir().unwrap(), Vec::new());
        fs::write(source.path().join("file"), content).unwrap();
        skep_runtime::files::send_tree(source.path(), &mut stream, &TransferMeter::default()).unwrap();
        stream
    };
    let (disk, whole) = (Disk::new("a"), stream("1"));
    let volumes = disk.open();
    let import = |name, size_bytes, stream: &mut dyn Read| volumes.import(name, request().labels, size_bytes, stream);
    assert_matches!(import("data", 1, &mut &whole[..whole.len() - 1]), Err(VolumeError::Import { .. }));
    assert_matches!(import("data", 1, &mut (&whole[..]).chain(Cancelled)), Err(VolumeError::File { .. }));
    assert_matches!(import("data", u64::MAX, &mut &whole[..]), Err(VolumeError::Immovable { .. }));
    assert_matches!(import("../x", 1, &mut &whole[..]), Err(VolumeError::InvalidName { .. }));
    assert!(volumes.list().is_empty());
    import("data", 1, &mut &whole[..]).unwrap();
    assert_matches!(import("data", 1, &mut &stream("2")[..]), Err(VolumeError::Immovable { .. }));
    assert_eq!((disk.content().unwrap().as_str(), disk.open().get("data").unwrap().labels), ("1", request().labels));
}

#[test]
fn no_copy_can_be_used_until_the_move_ends() {
    let (a, b) = (Disk::with_volume("a", "1"), Disk::new("b"));
    a.copy_to(&b, "m1", "1").unwrap();
    assert_matches!(a.content(), Err(VolumeError::Leaving { .. }));
    assert_matches!(a.open().remove("data", true), Err(VolumeError::Leaving { .. }));
    assert_matches!(b.open().create(request()), Err(VolumeError::Arriving { .. }));
    assert!(b.open().list().is_empty());

    [&a, &b].iter().for_each(|disk| disk.open().abandon_moves(&|id| id == "m1").unwrap());
    assert!(a.content().is_err() && b.open().has_arrived("data", "m1"));
    [&a, &b].iter().for_each(|disk| disk.open().abandon_moves(&|_| false).unwrap());
    assert_eq!(a.content().unwrap(), "1");
    b.open().create(request()).unwrap();
}

#[test]
fn volume_returns_to_a_machine_that_has_joined_again() {
    let mut first = Disk::with_volume("a", "1");
    let second = Disk::new("b");
    first.move_to(&second, "m1", "2");
    first.1 = "c";
    second.move_to(&first, "m2", "3");
    assert_eq!(first.content().unwrap(), "3");
}

#[test]
fn old_copy_is_refused_until_a_user_restores_it() {
    let (a, b) = (Disk::with_volume("a", "1"), Disk::new("b"));
    a.move_to(&b, "m1", "2");
    b.open().install("data", "m1").unwrap();
    a.open().abandon_moves(&|_| false).unwrap();
    assert_eq!((b.content().unwrap().as_str(), b.open().get("data").unwrap().labels), ("2", request().labels));
    assert_matches!(a.content(), Err(VolumeError::Old { moved_to, .. }) if moved_to == "b");
    a.open().restore("data").unwrap();
    assert_eq!(a.content().unwrap(), "1");
}

#[test]
fn only_a_move_carries_the_id_of_a_volume() {
    let (a, b) = (Disk::with_volume("a", "1"), Disk::new("b"));
    let identity = |disk: &Disk| disk.open().identity("data").unwrap().map(|it| (it.id, it.generation)).unwrap();
    let (id, _) = identity(&a);
    a.open().mark_leaving("data", "m0").and_then(|()| a.open().restore("data")).unwrap();
    a.move_to(&b, "m1", "1");
    assert_eq!([identity(&a), identity(&b)], [(id, 0), (id, 1)]);
    b.move_to(&a, "m2", "2");
    assert_eq!([identity(&a), identity(&b)], [(id, 2), (id, 1)]);

    b.open().restore("data").unwrap();
    assert_ne!(identity(&b).0, id, "a restored old copy");
    let data = a.open().get("data").unwrap().path;
    fs::rename(&data, data.with_extension("away")).and_then(|()| fs::create_dir(&data)).unwrap();
    assert_ne!(identity(&a).0, id, "another directory beside the same record");
}

#[test]
fn move_back_keeps_the_old_copy_until_the_installation_even_after_a_crash() {
    let (a, b) = (Disk::with_volume("a", "1"), Disk::new("b"));
    a.move_to(&b, "m1", "1");
    b.copy_to(&a, "m2", "2").unwrap();
    let volumes = a.open();
    assert_eq!(fs::read_to_string(volumes.get("data").unwrap().path.join("file")).unwrap(), "1");
    assert_matches!(volumes.restore("data"), Err(VolumeError::Arriving { .. }));
    // The daemon crashes in the middle of `install`.
    set_link(&volumes.incoming("data"), MOVE, COMMITTED).unwrap();
    volumes.inner.dir.discard("data", false).unwrap();
    drop(volumes);
    assert_eq!(a.content().unwrap(), "2");
}

#[test]
fn different_volume_of_the_same_name_is_never_replaced() {
    let (a, b) = (Disk::with_volume("a", "1"), Disk::with_volume("b", "other"));
    assert_matches!(a.copy_to(&b, "m1", "1"), Err(VolumeError::Immovable { .. }));
    assert_eq!(b.content().unwrap(), "other");
    b.move_to(&Disk::new("c"), "m2", "other");
    assert!(matches!(a.copy_to(&b, "m3", "1"), Err(VolumeError::Immovable { .. })), "even if it is old");
    b.open().remove("data", false).unwrap();
    a.copy_to(&b, "m4", "1").unwrap();
}

#[test]
fn both_copies_of_an_unknown_move_wait_for_the_user() {
    let source = Disk::with_volume("a", "rows");
    let target = Disk::new("b");
    source.copy_to(&target, "m1", "rows").unwrap();
    for disk in [&source, &target] {
        let volumes = disk.open();
        volumes.keep_unknown_moves(&|_| false, true).unwrap();
        volumes.abandon_moves(&|_| false).unwrap();
        assert_matches!(volumes.mount("data", "c"), Err(VolumeError::Old { .. }));
        disk.open().prune_one("data").unwrap_err();
        disk.open().restore("data").unwrap();
        assert_eq!(disk.content().unwrap(), "rows");
    }
}
