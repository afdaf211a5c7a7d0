//! Finds out which volumes and host paths this node has, so that the managers can place tasks at their
//! data.
//!
//! The mount table decides whether a path is on shared storage. The check never touches a file on
//! such a filesystem, so a dead file server cannot block it.
#![expect(clippy::disallowed_methods, reason = "driver: reads the mount table, and looks at host paths")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::XattrFlags;
use skep_engine::container::{BindSource, Containers};
use skep_engine::volume::{ANONYMOUS, Volume, filesystems};
use skep_proto::model::data::{DATA_BYTES_MAX, VolumeStorage, is_shared_filesystem, is_system_path, volume_storage};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, NodeData};
use tokio::sync::watch;

/// Time between two checks of the paths. The kernel sends no event for all the ways in which a path
/// can appear, such as a mount or a new parent directory.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Maximum number of symbolic links in a path, as in the kernel.
const LINKS_MAX: usize = 40;

/// The extended attribute of a directory that this node has created for a task.
const CREATED_MARK: &str = "trusted.skep.created";

/// The mount point and the filesystem type of each mount.
type MountTable = [(PathBuf, String)];

/// The volumes and the watched paths of this node.
#[derive(Debug)]
pub(super) struct Inventory {
    containers: Containers,
    paths: watch::Sender<Vec<String>>,
    reported: Mutex<NodeData>,
    /// The watched paths that were on shared storage at some time.
    shared: Mutex<BTreeSet<String>>,
}

impl Inventory {
    pub(super) fn new(containers: Containers) -> Self {
        Self { containers, paths: watch::Sender::default(), reported: Mutex::default(), shared: Mutex::default() }
    }

    pub(super) fn watch_paths(&self, paths: Vec<String>) {
        self.paths.send_replace(paths);
    }

    /// Returns the data for a description.
    pub(super) async fn report(&self) -> NodeData {
        let data = self.read().await;
        self.reported.lock().clone_from(&data);
        data
    }

    /// Waits until the data differs from the last report.
    pub(super) async fn changed(&self) {
        let (mut volumes, mut paths) = (self.containers.volumes().changes(), self.paths.subscribe());
        loop {
            let data = self.read().await;
            if data != *self.reported.lock() {
                return;
            }
            tokio::select! {
                _ = volumes.changed() => {}
                _ = paths.changed() => {}
                () = tokio::time::sleep(CHECK_EVERY), if !data.paths.is_empty() => {}
            }
        }
    }

    async fn read(&self) -> NodeData {
        let (containers, paths) = (self.containers.clone(), self.paths.borrow().clone());
        let mut data = tokio::task::spawn_blocking(move || read(&containers, paths)).await.unwrap_or_default();
        hide_mount_points(&mut data.paths, &mut self.shared.lock());
        data
    }
}

/// Reports an empty directory as missing if shared storage was mounted there before. Otherwise tasks
/// would write to the bare mount point.
fn hide_mount_points(paths: &mut BTreeMap<String, DataKind>, shared: &mut BTreeSet<String>) {
    shared.retain(|path| paths.contains_key(path));
    for (path, kind) in paths {
        match kind {
            DataKind::Shared => drop(shared.insert(path.clone())),
            DataKind::Empty if shared.contains(path) => *kind = DataKind::Missing,
            _ => {}
        }
    }
}

fn read(containers: &Containers, paths: Vec<String>) -> NodeData {
    let mut volumes = containers.volumes().list();
    volumes.retain(|volume| !volume.labels.contains_key(ANONYMOUS));
    let needs_table = !paths.is_empty() || volumes.iter().any(|volume| !volume.options.is_empty());
    let table = if needs_table { fs::read("/proc/self/mountinfo").unwrap_or_default() } else { Vec::new() };
    let table = filesystems(&table);
    let mut data = NodeData { is_complete: true, ..NodeData::default() };
    data.volumes.extend(volumes.iter().map(|volume| (volume.name.clone(), volume_kind(volume, &table))));
    let stacks =
        volumes.iter().filter_map(|it| stack_of(&it.labels).filter(|stack| it.name.starts_with(&format!("{stack}_"))));
    data.stacks.extend(stacks.map(str::to_owned));
    let kind = |path: &str| match containers.bind_source(Path::new(path)) {
        BindSource::Host(path) | BindSource::Volume(path) => path_kind(&path, &table),
        BindSource::Daemon(_) => DataKind::Shared,
    };
    data.paths.extend(paths.iter().map(|path| (path.clone(), kind(path))));
    data.truncate(DATA_BYTES_MAX);
    data
}

fn volume_kind(volume: &Volume, table: &MountTable) -> DataKind {
    let option = |key: &str| volume.options.get(key).map_or("", String::as_str);
    match volume_storage(option("type"), option("o"), option("device")) {
        _ if volume.is_old() => DataKind::Old,
        VolumeStorage::Path(path) if path_kind(Path::new(path), table) == DataKind::Shared => DataKind::Shared,
        VolumeStorage::Own | VolumeStorage::Path(_) => DataKind::Local,
        VolumeStorage::Shared => DataKind::Shared,
    }
}

fn path_kind(path: &Path, table: &MountTable) -> DataKind {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        if is_system_path(&path) || is_on_shared_storage(&path, table) {
            return DataKind::Shared;
        }
        match without_first_link(&path) {
            Some(resolved) => path = resolved,
            None => return local_kind(&path),
        }
    }
    DataKind::Missing
}

/// The root filesystem belongs to this machine, even if a file server stores it.
fn is_on_shared_storage(path: &Path, table: &MountTable) -> bool {
    let above = table.iter().filter(|(point, _)| point.parent().is_some() && path.starts_with(point));
    above.max_by_key(|(point, _)| point.as_os_str().len()).is_some_and(|(_, kind)| is_shared_filesystem(kind))
}

/// Replaces the first symbolic link in a path by its target. Returns `None` if there is no link.
fn without_first_link(path: &Path) -> Option<PathBuf> {
    let ancestors: Vec<&Path> = path.ancestors().collect();
    let (link, target) = ancestors.into_iter().rev().find_map(|link| Some((link, fs::read_link(link).ok()?)))?;
    let mut resolved = PathBuf::new();
    for part in link.parent()?.join(target).join(path.strip_prefix(link).ok()?).components() {
        match part {
            Component::ParentDir => drop(resolved.pop()),
            part => resolved.push(part),
        }
    }
    Some(resolved)
}

fn local_kind(path: &Path) -> DataKind {
    let Ok(found) = fs::metadata(path) else { return DataKind::Missing };
    if !found.is_dir() {
        return if found.is_file() { DataKind::Local } else { DataKind::Shared };
    }
    if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        return DataKind::Empty;
    }
    let is_marked = rustix::fs::getxattr(path, CREATED_MARK, &mut [0_u8; 1][..]).is_ok();
    if is_marked { DataKind::Created } else { DataKind::Local }
}

/// Creates the source directory of a bind mount, and marks it. Other nodes may create a directory with
/// the same name, which they do not do for a directory that a user has filled.
pub(super) fn create_source(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    // Without the mark, the directory counts as the user's.
    let _ = rustix::fs::setxattr(path, CREATED_MARK, b"", XattrFlags::empty());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn mount_point_without_its_shared_storage_is_missing() {
        let mut shared = BTreeSet::new();
        let reports = [DataKind::Empty, DataKind::Shared, DataKind::Empty, DataKind::Local].map(|kind| {
            let mut paths = BTreeMap::from([("/mnt/nfs".to_owned(), kind)]);
            hide_mount_points(&mut paths, &mut shared);
            paths["/mnt/nfs"]
        });
        assert_eq!(reports, [DataKind::Empty, DataKind::Shared, DataKind::Missing, DataKind::Local]);
    }

    #[test]
    fn path_is_classified_by_its_filesystem_and_its_content() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        ["empty", "filled", "nfs/disk"].into_iter().for_each(|name| fs::create_dir_all(at(name)).unwrap());
        fs::write(at("filled/file"), "x").unwrap();
        let _socket = UnixListener::bind(at("socket")).unwrap();
        for (target, link) in [("../nfs/db", "filled/link"), ("loop", "loop"), ("/proc/1", "system")] {
            symlink(target, at(link)).unwrap();
        }
        let mounts = [("/".into(), "nfs"), (at("nfs"), "ext4"), (at("nfs"), "nfs4"), (at("nfs/disk"), "xfs")];
        let mounts = mounts.map(|(point, kind)| (point, kind.to_owned()));
        let table = [
            ("missing", DataKind::Missing),
            ("loop", DataKind::Missing),
            ("empty", DataKind::Empty),
            ("nfs/disk", DataKind::Empty),
            ("filled", DataKind::Local),
            ("filled/file", DataKind::Local),
            ("socket", DataKind::Shared),
            ("system", DataKind::Shared),
            ("nfs/not/created/yet", DataKind::Shared),
            ("filled/link/below", DataKind::Shared),
        ];
        for (name, kind) in table {
            assert_eq!(path_kind(&at(name), &mounts), kind, "{name}");
        }
    }
}
