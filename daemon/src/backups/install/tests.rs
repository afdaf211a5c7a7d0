//! Tests installations on a real disk, with a restart of the daemon before each attempt.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;

use skep_engine::event::Events;
use skep_engine::volume::NewVolume;

use super::*;

const NAMES: [&str; 2] = ["db", "wal"];

/// The renames of an installation, in their order.
const RENAMES: [(&str, &str); 4] = [
    ("db", "db-replaced-job-0"),
    (".restoring/job-0", "db"),
    ("wal", "wal-replaced-job-1"),
    (".restoring/job-1", "wal"),
];

/// A node whose volumes have old rows, and whose copies with new rows are complete.
struct Disk(tempfile::TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        for copy in disk.copies() {
            let old = copy.volumes.create(NewVolume { name: copy.name().to_owned(), ..NewVolume::default() }).unwrap();
            fs::write(old.path.join("rows"), "old").unwrap();
            download(&copy);
        }
        disk
    }

    fn open(&self) -> Volumes {
        Volumes::open(self.0.path(), Events::default()).unwrap()
    }

    fn copies(&self) -> Vec<RestoredCopy> {
        let order = |name: &str| pb::BackupJobVolume { volume: name.into(), source: name.into(), ..Default::default() };
        let job = pb::BackupJob { id: "job".into(), volumes: NAMES.map(order).to_vec(), ..Default::default() };
        RestoredCopy::of_job(&self.open(), &job)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("volumes").join(name)
    }

    fn crash_after(&self, renames: usize) {
        RENAMES[..renames].iter().for_each(|(from, to)| fs::rename(self.path(from), self.path(to)).unwrap());
    }

    /// Makes one attempt. A container uses the volume `used`.
    fn install(&self, used: &str) -> Installation {
        install(&self.copies(), |copy| if copy.name() == used { Err(refused("in use")) } else { Ok(()) })
    }

    fn rows(&self, name: &str) -> String {
        fs::read_to_string(self.path(name).join("_data/rows")).unwrap_or_default()
    }

    fn kept_rows(&self) -> Vec<String> {
        self.copies().iter().filter_map(RestoredCopy::kept).map(|name| self.rows(&name)).collect()
    }
}

fn download(copy: &RestoredCopy) {
    let data = copy.volumes.begin_restore(&copy.copy).unwrap().unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(data.join("rows"), "new").unwrap();
    copy.complete().unwrap();
}

#[test]
fn restore_continues_only_if_it_has_replaced_files_and_has_all_copies() {
    use CopyStage::{Begun, Complete, Installed, Lost};
    let table = [
        ([Complete, Complete], false),
        ([Begun, Complete], true),
        ([Installed, Complete], true),
        ([Installed, Installed], true),
        ([Complete, Lost], false),
        ([Installed, Lost], false),
    ];
    for (stages, expected) in table {
        assert_eq!(must_continue(&stages), expected, "{stages:?}");
    }
}

#[test]
fn all_volumes_are_replaced_after_a_crash_at_any_rename() {
    for renames in 0..=RENAMES.len() {
        let disk = Disk::new();
        disk.crash_after(renames);
        assert!(matches!(disk.install(""), Installation::Done(ids) if ids.len() == 2), "{renames}");
        assert_eq!(NAMES.map(|name| disk.rows(name)), ["new", "new"], "{renames}");
        assert_eq!(disk.kept_rows(), ["old", "old"], "{renames}");
    }
}

#[test]
fn obstacle_before_the_first_rename_leaves_all_volumes_as_they_are() {
    let disk = Disk::new();
    assert_matches!(disk.install("wal"), Installation::Failed(_));
    assert_eq!(NAMES.map(|name| disk.rows(name)), ["old", "old"]);
}

#[test]
fn obstacle_after_the_first_rename_only_delays_the_second_volume() {
    for renames in 1..RENAMES.len() {
        let disk = Disk::new();
        disk.crash_after(renames);
        assert!(matches!(disk.install("wal"), Installation::Blocked(_)), "{renames}");
        assert!(matches!(disk.install(""), Installation::Done(_)), "{renames}");
        assert_eq!(NAMES.map(|name| disk.rows(name)), ["new", "new"], "{renames}");
    }
}

#[test]
fn failed_rename_of_the_second_volume_is_repeated() {
    let disk = Disk::new();
    let copies = disk.copies();
    let in_the_way = disk.path(RENAMES[2].1);
    fs::write(&in_the_way, "").unwrap();
    assert_matches!(install(&copies, |_| Ok(())), Installation::Blocked(_));
    fs::remove_file(in_the_way).unwrap();
    assert_matches!(install(&copies, |_| Ok(())), Installation::Done(_));
    assert_eq!(NAMES.map(|name| disk.rows(name)), ["new", "new"]);
}

#[test]
fn lost_second_copy_does_not_let_the_first_replace_its_volume() {
    let disk = Disk::new();
    fs::remove_dir_all(disk.path(".restoring/job-1")).unwrap();
    assert_matches!(disk.install(""), Installation::Failed(_));
    assert_eq!(NAMES.map(|name| disk.rows(name)), ["old", "old"]);
}

#[test]
fn copy_of_an_anonymous_volume_outranks_one_that_a_task_got_during_the_download() {
    let volumes_dir = Disk(tempfile::tempdir().unwrap());
    let volumes = volumes_dir.open();
    let labels = BTreeMap::from([("skep.kept.path".to_owned(), "/d".to_owned())]);
    let source = skep_proto::model::data::image_volume_source(skep_proto::model::ServiceId::new(1), "/d");
    let order = pb::BackupJobVolume { source, labels: labels.clone(), ..Default::default() };
    let job = pb::BackupJob { id: "job".into(), volumes: vec![order], ..Default::default() };
    let copies = RestoredCopy::of_job(&volumes, &job);
    download(&copies[0]);
    let later = labels.clone().into_iter().chain([(TURN.to_owned(), "5".to_owned())]).collect();
    volumes.create(NewVolume { name: "later".to_owned(), labels: later, ..NewVolume::default() }).unwrap();

    assert_matches!(install(&copies, |_| Ok(())), Installation::Done(_));
    let names: Vec<String> = anonymous_volumes(&volumes, &labels).into_iter().map(|(_, it)| it.name).collect();
    assert_eq!(names, ["later", "job-0"]);
}
