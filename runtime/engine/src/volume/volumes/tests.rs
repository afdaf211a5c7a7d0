//! Tests volumes on a real filesystem. The tests with mounts need root.

use std::assert_matches;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::{fs, thread};

use super::*;

/// Skips the calling test if it does not run as root. If `SKEP_REQUIRE_ALL` is set, the test fails
/// instead.
macro_rules! needs_root {
    () => {
        if !rustix::process::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            return println!("SKIP: needs root");
        }
    };
}

mod bindings;
mod shares;

struct MachineAccess {
    dir: tempfile::TempDir,
    events: Events,
}

impl MachineAccess {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), events: Events::default() }
    }

    /// Opens the volumes, as the daemon does at each start.
    fn open(&self) -> Volumes {
        Volumes::open(self.dir.path(), self.events.clone()).unwrap()
    }

    /// Returns one string for each event, with the action and the name of the volume.
    fn events(&self) -> Vec<String> {
        let mut subscription = self.events.subscribe(Some(0));
        let next = || subscription.next_kept().map(|event| format!("{} {}", event.action, event.id));
        std::iter::from_fn(next).collect()
    }

    fn mounts(&self) -> usize {
        crate::volume::directories::mount_points(&self.dir.path().canonicalize().unwrap()).unwrap().len()
    }

    /// Creates an image layer with files in `/data`.
    fn layer(&self) -> std::path::PathBuf {
        let layer = self.dir.path().join("layer");
        fs::create_dir_all(layer.join("data/sub")).unwrap();
        fs::write(layer.join("data/a"), "image").unwrap();
        chown(layer.join("data"), Some(70), Some(71)).unwrap();
        fs::set_permissions(layer.join("data"), fs::Permissions::from_mode(0o2750)).unwrap();
        layer
    }
}

fn named(name: &str) -> NewVolume {
    NewVolume { name: name.to_owned(), ..NewVolume::default() }
}

fn with_options(name: &str, options: &[(&str, &str)]) -> NewVolume {
    let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    NewVolume { options, ..named(name) }
}

fn tmpfs(name: &str) -> NewVolume {
    with_options(name, &[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,uid=7")])
}

#[test]
fn volumes_survive_a_daemon_restart() {
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
    let created = volumes.create(NewVolume { labels: labels.clone(), ..named("db") }).unwrap();
    fs::write(created.path.join("file"), "1234567").unwrap();
    assert_eq!((created.driver.as_str(), &created.labels, created.users.len()), ("local", &labels, 0));
    assert_eq!(volumes.create(named("db")).unwrap(), created, "a second request returns the existing volume");
    assert_eq!(machine.open().list(), [created]);
    assert_eq!(machine.open().size_bytes("db").unwrap(), 7);
    assert_matches!(machine.open().get("other"), Err(VolumeError::NotFound { .. }));
    assert_eq!(machine.events(), ["create db"]);
}

#[test]
fn half_created_volume_is_removed_at_startup_only_if_empty() {
    let machine = MachineAccess::new();
    drop(machine.open());
    let volumes_dir = machine.dir.path().join("volumes");
    fs::create_dir_all(volumes_dir.join("empty/_data")).unwrap();
    fs::write(volumes_dir.join("empty/volume.json"), "{").unwrap();
    fs::create_dir_all(volumes_dir.join("full/_data/files")).unwrap();
    let volumes = machine.open();
    assert!(volumes.list().is_empty() && !volumes_dir.join("empty").exists());
    volumes.create(named("empty")).unwrap();
    assert_matches!(volumes.create(named("full")), Err(VolumeError::Damaged { .. }));
    assert!(volumes_dir.join("full/_data/files").exists());
}

/// A volume can look empty although it has files, for example on a file server that is not mounted
/// right now.
#[test]
fn empty_volume_from_a_newer_skep_version_is_not_deleted() {
    let machine = MachineAccess::new();
    drop(machine.open().create(named("db")).unwrap());
    let record = machine.dir.path().join("volumes/db/volume.json");
    let newer = fs::read_to_string(&record).unwrap().replace("\"version\": 1", "\"version\": 2");
    assert!(newer.contains("\"version\": 2"));
    fs::write(&record, &newer).unwrap();
    assert!(machine.open().list().is_empty());
    assert_matches!(machine.open().create(named("db")), Err(VolumeError::Damaged { .. }));
    assert_eq!(fs::read_to_string(&record).unwrap(), newer);
}

#[test]
fn volume_in_use_cannot_be_removed() {
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let path = volumes.create(named("db")).unwrap().path;
    volumes.create(named("other")).unwrap();
    assert_eq!(volumes.reserve("db", "c1").unwrap().users, ["c1"]);
    volumes.reserve("db", "c2").unwrap();
    volumes.release("c1");
    let refused = volumes.remove("db", true);
    assert_matches!(refused, Err(VolumeError::InUse { users, .. }) if users == ["c2"]);
    assert!(path.exists());
    volumes.release("c2");
    volumes.remove("db", false).unwrap();
    assert!(!path.exists());
    assert_matches!(volumes.remove("db", false), Err(VolumeError::NotFound { .. }));
    volumes.remove("db", true).unwrap();
    assert_matches!(volumes.reserve("db", "c1"), Err(VolumeError::NotFound { .. }));
    assert_eq!(machine.events(), ["create db", "create other", "destroy db"]);
}

#[test]
fn prune_removes_only_unused_volumes() {
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let anonymous = [(); 3].map(|()| volumes.create(NewVolume::default()).unwrap());
    assert!(anonymous.iter().all(|volume| volume.name.len() == 64 && volume.labels.contains_key(ANONYMOUS)));
    fs::write(anonymous[0].path.join("file"), [0; 100]).unwrap();
    volumes.create(named("named")).unwrap();
    volumes.reserve(&anonymous[1].name, "c").unwrap();
    assert_eq!(volumes.prune_one(&anonymous[0].name).unwrap(), 100);
    assert_matches!(volumes.prune_one(&anonymous[1].name), Err(VolumeError::InUse { .. }));
    volumes.prune_one(&anonymous[2].name).unwrap();
    volumes.prune_one("named").unwrap();
    assert_eq!(volumes.list().len(), 1);
}

#[test]
fn concurrent_requests_create_a_volume_only_once() {
    let machine = MachineAccess::new();
    let volumes = machine.open();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| volumes.create(named("same")).unwrap());
        }
    });
    assert_eq!(machine.events(), ["create same"]);
    thread::scope(|scope| {
        let removals = [(); 4].map(|()| scope.spawn(|| volumes.remove("same", false).is_ok()));
        assert_eq!(
            removals.into_iter().filter(|_| true).map(|thread| thread.join().unwrap()).filter(|ok| *ok).count(),
            1
        );
    });
}

#[test]
fn volume_with_mount_options_is_mounted_while_in_use() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    volumes.create(tmpfs("memory")).unwrap();
    assert_matches!(volumes.create(with_options("memory", &[("type", "x")])), Err(VolumeError::Exists { .. }));
    assert_eq!(machine.mounts(), 0);
    let path = volumes.mount("memory", "c1").unwrap();
    assert_eq!(volumes.mount("memory", "c2").unwrap(), path);
    fs::write(path.join("shared"), "").unwrap();
    assert_eq!((machine.mounts(), fs::metadata(&path).unwrap().uid()), (1, 7));
    assert_matches!(volumes.remove("memory", false), Err(VolumeError::InUse { .. }));
    volumes.unmount("c1");
    assert!(path.join("shared").exists());
    volumes.unmount("c2");
    assert!(machine.mounts() == 0 && !path.join("shared").exists());
    volumes.remove("memory", false).unwrap();
}

#[test]
fn restarted_daemon_unmounts_only_unused_volumes() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    for name in ["used", "unused"] {
        volumes.create(tmpfs(name)).unwrap();
        fs::write(volumes.mount(name, "c").unwrap().join("file"), "").unwrap();
    }
    let volumes = machine.open();
    assert_eq!(machine.mounts(), 2);
    assert!(volumes.mount("used", "c").unwrap().join("file").exists());
    volumes.unmount_unused();
    assert_eq!(machine.mounts(), 1);
    volumes.unmount("c");
    assert_eq!(machine.mounts(), 0);
}

#[test]
fn removing_a_bind_volume_keeps_its_source_directory() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let source = machine.dir.path().join("source");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("file"), "").unwrap();
    let bind = |device: &str| {
        [("type", "none"), ("o", "bind,ro,nosuid"), ("device", device)].map(|(a, b)| (a.to_owned(), b.to_owned()))
    };
    let create = |name: &str, device: &str| volumes.create(NewVolume { options: bind(device).into(), ..named(name) });
    create("bind", source.to_str().unwrap()).unwrap();
    create("missing", "/does/not/exist").unwrap();
    let path = volumes.mount("bind", "c").unwrap();
    assert!(path.join("file").exists());
    assert_eq!(fs::write(path.join("new"), "").unwrap_err().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    assert_matches!(volumes.mount("missing", "c"), Err(VolumeError::Mount { .. }));
    volumes.unmount("c");
    volumes.remove("bind", false).unwrap();
    assert!(source.join("file").exists() && machine.mounts() == 0);
}

/// Users can mount a disk at the directory of a volume. The removal of the volume must not delete
/// the files of the disk.
#[test]
fn volume_that_contains_a_mount_point_cannot_be_removed() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let disk = machine.dir.path().join("disk");
    fs::create_dir(&disk).unwrap();
    fs::write(disk.join("precious"), "").unwrap();
    let path = volumes.create(named("db")).unwrap().path;
    rustix::mount::mount_bind(&disk, &path).unwrap();
    let refused = volumes.remove("db", false);
    rustix::mount::unmount(&path, rustix::mount::UnmountFlags::empty()).unwrap();
    assert_matches!(refused, Err(VolumeError::Mounted { .. }));
    assert!(disk.join("precious").exists());
    assert_eq!(volumes.list().len(), 1, "the volume still exists");
    volumes.remove("db", false).unwrap();
}

#[test]
fn only_an_empty_volume_is_filled_from_the_image() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let layers = [machine.layer()];
    let path = volumes.create(named("db")).unwrap().path;
    assert!(!volumes.fill("db", &layers, "/none").unwrap());
    assert!(volumes.fill("db", &layers, "/data").unwrap());
    assert_eq!(fs::read(path.join("a")).unwrap(), b"image");
    let found = fs::metadata(&path).unwrap();
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (70, 71, 0o2750));
    fs::remove_file(path.join("a")).unwrap();
    assert!(!volumes.fill("db", &layers, "/data").unwrap(), "the volume has files");
    assert!(!path.join("a").exists());
    assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 2, "no other files are left");
}

#[test]
fn image_files_are_copied_to_a_volume_atomically() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let layers = [machine.layer()];
    let (early, late) = (volumes.create(named("early")).unwrap().path, volumes.create(named("late")).unwrap().path);
    fs::create_dir(early.with_file_name(".skep-incomplete")).unwrap();
    fs::write(early.with_file_name(".skep-incomplete").join("half"), "").unwrap();
    let complete = late.with_file_name(".skep-complete");
    fs::create_dir(&complete).unwrap();
    for name in ["moved-next", "exists"] {
        fs::write(complete.join(name), "image").unwrap();
    }
    fs::write(late.join("exists"), "user").unwrap();
    let volumes = machine.open();
    assert!(fs::read_dir(&early).unwrap().next().is_none());
    assert!(volumes.fill("early", &layers, "/data").unwrap() && early.join("sub").exists());
    assert_eq!(fs::read(late.join("moved-next")).unwrap(), b"image");
    assert_eq!(fs::read(late.join("exists")).unwrap(), b"user");
    assert!(!complete.exists());
}

#[test]
fn bind_volume_can_be_filled_from_the_image() {
    needs_root!();
    let machine = MachineAccess::new();
    let volumes = machine.open();
    let source = machine.dir.path().join("source");
    fs::create_dir(&source).unwrap();
    // Simulate a container that plants a symbolic link in the volume.
    symlink("/", source.join(".skep-complete")).unwrap();
    let options = [("type", "none"), ("o", "bind"), ("device", source.to_str().unwrap())];
    volumes.create(with_options("bind", &options)).unwrap();
    assert!(volumes.fill("bind", &[machine.layer()], "/data").unwrap());
    let mut names: Vec<_> = fs::read_dir(&source).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!((names, machine.mounts()), (vec!["a".into(), "sub".into()], 0));
    let read_only = [("type", "none"), ("o", "bind,ro"), ("device", "/proc/sys/kernel")];
    volumes.create(with_options("ro", &read_only)).unwrap();
    assert!(!volumes.fill("ro", &[machine.layer()], "/data").unwrap());
}
