//! Finds the directory of a volume or host path, and reads its mark.
#![expect(clippy::disallowed_methods, reason = "driver: reads the mount table, and looks at host paths")]

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use rustix::fs::XattrFlags;
use skep_engine::container::{BindSource, Containers};
use skep_engine::volume::{MountEntry, PLACEHOLDER, Volume, Volumes, data_id, is_fill_rest, mount_entries};
use skep_proto::model::DataKind;
use skep_proto::model::data::{
    VolumeStorage, is_path, is_shared_filesystem, is_system_path, is_temporary, volume_storage,
};
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};

use super::shared::shared_id;

/// Maximum number of symbolic links in a path, as in the kernel.
const LINKS_MAX: usize = 40;

/// The extended attribute of a directory that this node has created for a task.
const CREATED_MARK: &str = "trusted.skep.created";

/// The visible mount at each mount point.
#[derive(Debug, Default)]
pub(super) struct MountTable(BTreeMap<PathBuf, MountEntry>);

impl MountTable {
    pub(super) fn read() -> Self {
        Self::parse(&fs::read("/proc/self/mountinfo").unwrap_or_default())
    }

    fn parse(text: &[u8]) -> Self {
        Self(mount_entries(text).into_iter().map(|mount| (mount.point.clone(), mount)).collect())
    }

    /// Returns the mount of a path, if it is shared storage. The root filesystem belongs to this
    /// machine, even if a file server stores it.
    fn shared_mount(&self, path: &Path) -> Option<&MountEntry> {
        let mount = path.ancestors().filter(|point| point.parent().is_some()).find_map(|point| self.0.get(point));
        mount.filter(|mount| is_shared_filesystem(&mount.filesystem))
    }

    /// Follows the symbolic links of a path, until it leads to shared storage or to a system path.
    /// Returns `None` for a loop.
    fn resolve(&self, path: &Path) -> Option<PathBuf> {
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            if is_system_path(&path) || self.shared_mount(&path).is_some() {
                return Some(path);
            }
            match without_first_link(&path) {
                Some(resolved) => path = resolved,
                None => return Some(path),
            }
        }
        None
    }
}

/// The mark of a source at some time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sighting {
    pub(super) mark: DataMark,
    /// The time at which the read began.
    pub(super) at: Instant,
}

/// A volume or path that was found in the mount table.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) kind: DataKind,
    pub(super) path: PathBuf,
    /// The shared storage that holds the path. Each access to it can hang.
    pub(super) mount: Option<MountEntry>,
    subject: MarkSubject,
}

/// The thing that gives a source its mark.
#[derive(Clone, Debug)]
enum MarkSubject {
    /// The source holds no data that could be identified.
    Unmarked,
    Missing,
    Path,
    /// A volume, with its content if the directory does not tell it.
    Volume(String, Option<DataContent>),
}

impl Source {
    fn without_path(kind: DataKind, subject: MarkSubject) -> Self {
        Self { kind, path: PathBuf::new(), mount: None, subject }
    }

    /// Finds a volume or a host path.
    pub(super) fn named(containers: &Containers, name: &str, table: &MountTable) -> Self {
        if is_path(name) {
            return Self::of_bind_mount(containers, name, table);
        }
        match containers.volumes().get(name) {
            Ok(volume) => Self::of_volume(&volume, table),
            Err(_) => Self::without_path(DataKind::Missing, MarkSubject::Missing),
        }
    }

    pub(super) fn of_bind_mount(containers: &Containers, path: &str, table: &MountTable) -> Self {
        match containers.bind_source(Path::new(path)) {
            BindSource::Host(path) | BindSource::Volume(path) => Self::of_path(&path, table),
            BindSource::Daemon(_) => Self::without_path(DataKind::Shared, MarkSubject::Unmarked),
        }
    }

    pub(super) fn of_volume(volume: &Volume, table: &MountTable) -> Self {
        let option = |key: &str| volume.options.get(key).map_or("", String::as_str);
        let subject = |content| MarkSubject::Volume(volume.name.clone(), content);
        let found = match volume_storage(option("type"), option("o"), option("device")) {
            VolumeStorage::Shared => Self::without_path(DataKind::Shared, MarkSubject::Unmarked),
            VolumeStorage::Path(path) => {
                let found = Self::of_path(Path::new(path), table);
                Self { kind: if found.kind == DataKind::Shared { found.kind } else { DataKind::Local }, ..found }
            }
            // The files of a device are visible only while a container uses them.
            VolumeStorage::Own if !option("device").is_empty() => {
                Self::without_path(DataKind::Local, subject(Some(DataContent::Filled)))
            }
            VolumeStorage::Own => {
                let path = table.resolve(&volume.path).unwrap_or_else(|| volume.path.clone());
                let subject = subject(volume.labels.contains_key(PLACEHOLDER).then_some(DataContent::Empty));
                Self { kind: DataKind::Local, mount: table.shared_mount(&path).cloned(), path, subject }
            }
        };
        if volume.is_old() { Self { kind: DataKind::Old, ..found } } else { found }
    }

    pub(super) fn of_path(path: &Path, table: &MountTable) -> Self {
        let Some(resolved) = table.resolve(path) else {
            return Self::without_path(DataKind::Missing, MarkSubject::Missing);
        };
        if is_system_path(&resolved) {
            return Self::without_path(DataKind::Shared, MarkSubject::Unmarked);
        }
        let mount = table.shared_mount(&resolved).cloned();
        let kind = if mount.is_some() { DataKind::Shared } else { local_kind(&resolved) };
        let subject =
            if is_temporary(path) || is_temporary(&resolved) { MarkSubject::Unmarked } else { MarkSubject::Path };
        Self { kind, path: resolved, mount, subject }
    }

    /// Reads the mark. Returns `None` if it is unknown, or if the source has none.
    pub(super) fn look(&self, volumes: &Volumes) -> Option<Sighting> {
        let at = Instant::now();
        let mark = match &self.subject {
            MarkSubject::Unmarked => None,
            MarkSubject::Missing => Some(DataMark::default()),
            MarkSubject::Path => match self.path_mark(volumes) {
                Err(error) if is_missing(&error) => Some(DataMark::default()),
                read => read.ok().flatten(),
            },
            MarkSubject::Volume(name, known) => {
                let content = known.or_else(|| content(&self.path).ok());
                match volumes.identity(name).ok()? {
                    Some(it) => content.map(|content| DataMark { id: Some(it.id), generation: it.generation, content }),
                    None => Some(DataMark::default()),
                }
            }
        };
        mark.map(|mark| Sighting { mark, at })
    }

    fn path_mark(&self, volumes: &Volumes) -> io::Result<Option<DataMark>> {
        if self.mount.as_ref().is_some_and(is_automount) {
            // The access makes the automounter mount the real filesystem.
            fs::read_dir(&self.path).map(drop).or_else(|_| fs::metadata(&self.path).map(drop))?;
            let mounted = Self::of_path(&self.path, &MountTable::read());
            return if mounted.mount.as_ref().is_some_and(is_automount) {
                Ok(None)
            } else {
                mounted.path_mark(volumes)
            };
        }
        let found = fs::metadata(&self.path)?;
        let (id, content) = match (self.path.parent(), self.path.file_name()) {
            _ if found.is_dir() => (self.directory_id(&self.path, volumes)?, content(&self.path)?),
            // Editors replace a file, so its directory and its name identify it.
            (Some(dir), Some(name)) if found.is_file() => {
                let dir = self.directory_id(dir, volumes)?.get().to_le_bytes();
                (data_id(&[&dir, name.as_encoded_bytes()]), DataContent::Filled)
            }
            _ => return Ok(None),
        };
        Ok(Some(DataMark { id: Some(id), generation: 0, content }))
    }

    fn directory_id(&self, dir: &Path, volumes: &Volumes) -> io::Result<DataId> {
        match self.mount.as_ref().filter(|mount| dir.starts_with(&mount.point)) {
            Some(mount) => shared_id(dir, mount, volumes.fingerprints()),
            None => volumes.fingerprints().of_directory(dir),
        }
    }
}

fn is_automount(mount: &MountEntry) -> bool {
    mount.filesystem == "autofs"
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns whether a directory holds data. A new filesystem has `lost+found`, and sockets and pipes
/// hold nothing.
fn content(dir: &Path) -> io::Result<DataContent> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_channel = entry.file_type().is_ok_and(|kind| kind.is_socket() || kind.is_fifo());
        if !is_channel && entry.file_name() != "lost+found" && !is_fill_rest(&entry.file_name()) {
            return Ok(DataContent::Filled);
        }
    }
    Ok(DataContent::Empty)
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
pub(in crate::executor) fn create_source(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    // Without the mark, the directory counts as the user's.
    let _ = rustix::fs::setxattr(path, CREATED_MARK, b"", XattrFlags::empty());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use skep_engine::event::Events;

    use super::*;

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
        let mounts = mounts.map(|(point, kind)| format!("1 1 0:1 / {} rw - {kind} x rw\n", point.display()));
        let mounts = MountTable::parse(mounts.concat().as_bytes());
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
            assert_eq!(Source::of_path(&at(name), &mounts).kind, kind, "{name}");
        }
    }

    fn mark(machine: &Path, path: &Path) -> Option<DataMark> {
        let volumes = Volumes::open(machine, Events::default()).unwrap();
        Source::of_path(path, &MountTable::default()).look(&volumes).map(|seen| seen.mark)
    }

    #[test]
    fn only_files_and_directories_count_as_content() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        ["new/lost+found", "new/.skep-incomplete-1", "filled/base"]
            .into_iter()
            .for_each(|name| fs::create_dir_all(at(name)).unwrap());
        fs::write(at("file"), "").unwrap();
        let _socket = UnixListener::bind(at("new/socket")).unwrap();
        let table = [
            ("missing", Some((false, DataContent::Empty))),
            ("file/below", Some((false, DataContent::Empty))),
            ("new", Some((true, DataContent::Empty))),
            ("filled", Some((true, DataContent::Filled))),
            ("file", Some((true, DataContent::Filled))),
            ("new/socket", None),
            ("/tmp", None),
            ("/dev/null", None),
        ];
        for (name, expected) in table {
            assert_eq!(mark(&at("machine"), &at(name)).map(|it| (it.id.is_some(), it.content)), expected, "{name}");
        }
    }

    #[test]
    fn file_keeps_its_id_when_an_editor_replaces_it() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        ["a", "b"].into_iter().for_each(|name| fs::write(at(name), name).unwrap());
        let [a, b] = ["a", "b"].map(|name| mark(&at("machine"), &at(name)));
        fs::rename(at("b"), at("a")).unwrap();
        assert!(a != b && mark(&at("machine"), &at("a")) == a);
    }
}
