//! Manages the directories and records of volumes.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use skep_common::disk::if_exists;
use skep_runtime::disk::{BackgroundRemover, TempPath};

use super::VolumeError;
use super::mount_table::mount_points_in;
use super::record::VolumeRecord;

/// Directory with the files of a volume.
pub(super) const DATA: &str = "_data";
pub(super) const RECORD: &str = "volume.json";
/// Directory for removed volumes. Its name begins with a dot, so no volume can have the same name.
const TRASH: &str = ".trash";

/// The directory of all volumes.
#[derive(Debug)]
pub(super) struct VolumesDir {
    root: PathBuf,
    /// The device and the inode of `root` when its volumes were read.
    read_from: Mutex<Option<(u64, u64)>>,
    remover: BackgroundRemover,
    /// A counter that gives each volume in the trash a unique name.
    discarded: AtomicU64,
}

pub(super) fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> VolumeError + 'a {
    skep_common::disk::file_error(action, path)
}

impl VolumesDir {
    /// Creates the directory of all volumes if it is missing. Deletes the files that are still in
    /// the trash.
    pub(super) fn open(data_dir: &Path) -> Result<Self, VolumeError> {
        let root = data_dir.join("volumes");
        let trash = root.join(TRASH);
        DirBuilder::new().recursive(true).mode(0o700).create(&trash).map_err(file_error("create", &trash))?;
        // The mount table contains paths without symbolic links. So this path must not contain
        // links either.
        let root = root.canonicalize().map_err(file_error("open", &root))?;
        let remover = BackgroundRemover::start();
        remover.empty(&trash).map_err(file_error("list", &trash))?;
        Ok(Self { read_from: inode(&root).into(), root, remover, discarded: AtomicU64::new(0) })
    }

    /// Returns whether the directory is another one than at the previous call, as after a mount.
    pub(super) fn is_replaced(&self) -> bool {
        let now = inode(&self.root);
        let is_replaced = std::mem::replace(&mut *self.read_from.lock(), now) != now;
        if is_replaced {
            // The trash usually exists. On a disk that refuses it, removals fail as well.
            let _ = DirBuilder::new().mode(0o700).create(self.root.join(TRASH));
        }
        is_replaced
    }

    /// Returns the names of the directories that may be volumes.
    pub(super) fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| !name.starts_with('.')).collect()
    }

    /// Returns the record of a volume, or `None` if it is missing or unusable.
    pub(super) fn read(&self, name: &str) -> Option<VolumeRecord> {
        VolumeRecord::parse(&fs::read(self.volume(name).join(RECORD)).ok()?)
    }

    /// Reads the records of all volumes. Also removes half-created volumes that contain no files.
    pub(super) fn read_all(&self) -> Result<BTreeMap<String, VolumeRecord>, VolumeError> {
        let mut volumes = BTreeMap::new();
        let listed = fs::read_dir(&self.root).map_err(file_error("list", &self.root))?;
        for entry in listed.flatten().filter(|entry| entry.path().is_dir()) {
            let Some(name) = entry.file_name().to_str().filter(|name| !name.starts_with('.')).map(str::to_owned) else {
                continue;
            };
            let content = fs::read(entry.path().join(RECORD));
            if let Some(record) = content.as_deref().ok().and_then(VolumeRecord::parse) {
                volumes.insert(name, record);
                continue;
            }
            let was_interrupted = match content {
                Ok(bytes) => VolumeRecord::is_incomplete(&bytes),
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            if !was_interrupted || self.undo_creation(&name).is_err() {
                tracing::warn!(volume = name, path = %entry.path().display(), "this volume cannot be used, because its record is missing, damaged or from a newer version; its files are kept");
            }
        }
        Ok(volumes)
    }

    /// Returns the directory of a volume.
    pub(super) fn volume(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Returns the directory with the files of a volume.
    pub(super) fn data(&self, name: &str) -> PathBuf {
        self.volume(name).join(DATA)
    }

    /// Creates a volume. When this call returns, the volume survives a power loss.
    pub(super) fn create(&self, name: &str, record: &VolumeRecord) -> Result<(), VolumeError> {
        let volume = self.volume(name);
        match DirBuilder::new().mode(0o700).create(&volume) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(VolumeError::Damaged { name: name.to_owned(), path: volume });
            }
            created => created.map_err(file_error("create", &volume))?,
        }
        self.write(name, record).inspect_err(|_| {
            if let Err(error) = self.undo_creation(name) {
                tracing::warn!(volume = name, %error, "could not remove an incomplete volume; the next start tries again");
            }
        })
    }

    /// Creates the directories of a plain volume again if a user has deleted them.
    pub(super) fn repair(&self, name: &str, record: &VolumeRecord) -> Result<(), VolumeError> {
        let is_missing = |path: &Path| fs::symlink_metadata(path).is_err_and(|it| it.kind() == io::ErrorKind::NotFound);
        if record.mark.is_some() || !record.options.is_empty() || !is_missing(&self.data(name)) {
            return Ok(());
        }
        if is_missing(&self.volume(name)) { self.create(name, record) } else { self.create_data(name) }
    }

    fn create_data(&self, name: &str) -> Result<(), VolumeError> {
        let data = self.data(name);
        fs::create_dir(&data).map_err(file_error("create", &data))?;
        // All users in containers must be able to open this directory. So its mode must not depend
        // on the umask of the daemon.
        fs::set_permissions(&data, Permissions::from_mode(0o755)).map_err(file_error("set the mode of", &data))
    }

    fn write(&self, name: &str, record: &VolumeRecord) -> Result<(), VolumeError> {
        let (volume, path) = (self.volume(name), self.volume(name).join(RECORD));
        self.create_data(name)?;
        let written = File::create_new(&path).and_then(|mut file| {
            file.write_all(&record.to_bytes())?;
            file.sync_all()
        });
        written.map_err(file_error("write", &path))?;
        // Sync the directories too, because some filesystems do not persist them when the file is
        // synced.
        sync_directory(&volume).and_then(|()| sync_directory(&self.root))
    }

    /// Removes a half-created volume. Fails if the volume contains user files.
    fn undo_creation(&self, name: &str) -> io::Result<()> {
        if_exists(fs::remove_dir(self.data(name)))?;
        if_exists(fs::remove_file(self.volume(name).join(RECORD)))?;
        if_exists(fs::remove_dir(self.volume(name))).map(drop)
    }

    /// Moves a volume to the trash and removes it there in the background. Fails if a filesystem is
    /// mounted in the volume.
    pub(super) fn discard(&self, name: &str, is_anonymous: bool) -> Result<(), VolumeError> {
        let volume = self.volume(name);
        if let Some(path) = mount_points(&volume)?.pop() {
            return Err(VolumeError::Mounted { name: name.to_owned(), path });
        }
        let number = self.discarded.fetch_add(1, Ordering::Relaxed);
        let path = self.root.join(TRASH).join(format!("{}-{number}", std::process::id()));
        match fs::rename(&volume, &path) {
            // The directory of the volume was already deleted, so there is nothing left to remove.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            moved => moved.map_err(file_error("remove", &volume))?,
        }
        self.remover.remove(vec![TempPath { path }]);
        // An anonymous volume needs no sync, because it does no harm if it reappears after a power
        // loss.
        if is_anonymous { Ok(()) } else { sync_directory(&self.root) }
    }
}

fn inode(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

/// Returns the mount points at or below a directory.
pub(super) fn mount_points(dir: &Path) -> Result<Vec<PathBuf>, VolumeError> {
    let table = Path::new("/proc/self/mountinfo");
    Ok(mount_points_in(&fs::read(table).map_err(file_error("read", table))?, dir))
}

pub(super) fn sync_directory(path: &Path) -> Result<(), VolumeError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(file_error("sync", path))
}
