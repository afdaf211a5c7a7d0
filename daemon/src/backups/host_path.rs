//! Finds the host path of a job, and puts a restored copy in its place.
//!
//! The copy is written beside the path, so two renames install it. A snapshot is always of a folder. That of a
//! single file has only the entry [`FILE`].

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_backup::{RepoError, RepoErrorKind};
use skep_common::disk::sync_parent;
use skep_engine::container::MountPoint;
use skep_engine::volume::{Volumes, data_id};
use skep_proto::model::data::{VolumeStorage, is_path, volume_storage};
use skep_proto::model::host_path::HostPathKind;
use skep_proto::model::mount::clean_path;

use super::install::CopyStage;
use super::{RepoResult, local, refused};

pub(super) const FILE: &str = ".skep-mounted-file";

/// A larger file gets no snapshots, because its writers pause while it is copied.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The label of a complete copy with the inode that the path has after the installation.
const INODE_LABEL: &str = "inode";

fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> RepoError {
    let text = format!("failed to {action} {}", path.display());
    move |error| RepoError::new(RepoErrorKind::Local, format!("{text}: {error}"))
}

/// Returns a path without symbolic links. A missing path stays as it is.
pub(super) fn resolved(source: &str) -> PathBuf {
    fs::canonicalize(source).unwrap_or_else(|_| source.into())
}

/// Returns the path on the machine that a mount shows. For a volume with `o=bind`, that is its device.
pub(super) fn behind(volumes: &Volumes, mount: &MountPoint) -> PathBuf {
    let options = volumes.get(&mount.name).map(|volume| volume.options).unwrap_or_default();
    let option = |key: &str| options.get(key).map_or("", String::as_str);
    match volume_storage(option("type"), option("o"), option("device")) {
        VolumeStorage::Path(device) => clean_path(device).into(),
        VolumeStorage::Own | VolumeStorage::Shared => mount.source.clone(),
    }
}

/// Returns the id that the node reports for a resolved path.
pub(super) fn identity(volumes: &Volumes, path: &Path) -> io::Result<u64> {
    match (path.parent(), path.file_name()) {
        (Some(dir), Some(name)) if path.is_file() => {
            let dir = volumes.fingerprints().of_directory(dir)?.get().to_le_bytes();
            Ok(data_id(&[&dir, name.as_encoded_bytes()]).get())
        }
        _ => Ok(volumes.fingerprints().of_directory(path)?.get()),
    }
}

/// Returns why a source gets no snapshot, if it is a large file.
pub(super) fn obstacle(source: &str) -> Option<String> {
    let is_large = is_path(source) && fs::metadata(source).is_ok_and(|it| it.is_file() && it.len() > FILE_BYTES_MAX);
    is_large.then(|| format!("the file is larger than {} MiB; mount its folder", FILE_BYTES_MAX >> 20))
}

/// Makes `folder` the content of a snapshot of a single file.
pub(super) fn copy_file(file: &Path, folder: &Path) -> RepoResult<()> {
    let found = fs::metadata(file).map_err(failed("read", file))?;
    let copy = folder.join(FILE);
    let copied = fs::create_dir_all(folder).and_then(|()| fs::copy(file, &copy));
    copied.and_then(|_| chown(&copy, Some(found.uid()), Some(found.gid()))).map_err(failed("copy", file))
}

/// The restored copy of a host path.
#[derive(Clone, Debug)]
pub(super) struct PathCopy {
    volumes: Volumes,
    copy: String,
    path: PathBuf,
    /// Other data below the path, relative to it.
    inner_paths: Vec<String>,
}

impl PathCopy {
    pub(super) fn new(volumes: &Volumes, copy: &str, source: &str, inner_paths: &[String]) -> Self {
        Self {
            volumes: volumes.clone(),
            copy: copy.to_owned(),
            path: resolved(source),
            inner_paths: inner_paths.to_vec(),
        }
    }

    fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.parent().join(format!(".skep-restoring-{}", self.copy))
    }

    /// Returns the folder or the file that gets the name of the path.
    pub(super) fn content(&self) -> PathBuf {
        let file = self.folder().join(FILE);
        if file.is_file() { file } else { self.folder() }
    }

    fn sibling(&self, kind: &str) -> PathBuf {
        PathBuf::from(format!("{}-{kind}-{:.8}", self.path.display(), self.copy))
    }

    /// Returns the place of the replaced files, if there are any.
    pub(super) fn kept(&self) -> Option<PathBuf> {
        Some(self.sibling("replaced")).filter(|it| it.exists())
    }

    fn is_mount_point(&self) -> bool {
        let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
        device(&self.path).is_some_and(|own| Some(own) != device(self.parent()))
    }

    /// Returns the id of the present data, if no copy can take its place because it is a mount point.
    pub(super) fn mounted_id(&self) -> Option<u64> {
        self.is_mount_point().then(|| identity(&self.volumes, &self.path).ok())?
    }

    /// Checks that the path can be renamed. A symbolic link may lead to a folder of the machine.
    pub(super) fn check(&self) -> RepoResult<()> {
        let obstacle = if HostPathKind::of(&self.path) == HostPathKind::Machine {
            "belongs to the machine"
        } else if self.is_mount_point() {
            "is a mount point"
        } else {
            return Ok(());
        };
        Err(refused(format!("{} {obstacle}; restore with --as NAME, and copy the files", self.path.display())))
    }

    /// Returns the folder for the files of a copy that has begun.
    pub(super) fn begin(&self) -> RepoResult<PathBuf> {
        fs::create_dir_all(self.parent()).map_err(failed("create", self.parent()))?;
        self.volumes.place_restore(&self.copy, &self.folder()).map_err(local)?;
        Ok(self.folder())
    }

    /// Returns the free space beside the path.
    pub(super) fn room_bytes(&self) -> RepoResult<u64> {
        let disk = rustix::fs::statvfs(self.parent()).map_err(|it| failed("measure", self.parent())(it.into()))?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns the labels that complete the copy.
    pub(super) fn labels(&self) -> RepoResult<BTreeMap<String, String>> {
        let found = fs::metadata(self.content()).map_err(failed("read", &self.folder()))?;
        Ok([(INODE_LABEL.to_owned(), found.ino().to_string())].into())
    }

    pub(super) fn stage(&self) -> CopyStage {
        let inode = self.volumes.restored_labels(&self.copy).and_then(|mut labels| labels.remove(INODE_LABEL));
        let is_at = |path: &Path| fs::metadata(path).is_ok_and(|it| Some(it.ino().to_string()) == inode);
        match (is_at(&self.path), is_at(&self.content()), self.kept()) {
            (true, ..) => CopyStage::Installed,
            (_, false, _) => CopyStage::Lost,
            (_, _, Some(_)) => CopyStage::Begun,
            (_, _, None) => CopyStage::Complete,
        }
    }

    /// Gives a copy that lacks files a name of its own.
    pub(super) fn set_aside(&self) -> RepoResult<PathBuf> {
        let place = self.sibling("intact");
        fs::rename(self.folder(), &place).map_err(failed("create", &place)).map(|()| place)
    }

    /// Returns the id of the installed data.
    pub(super) fn install(&self) -> RepoResult<u64> {
        if self.stage() != CopyStage::Installed {
            // An empty folder is not worth keeping.
            if self.path.exists() && fs::remove_dir(&self.path).is_err() {
                fs::rename(&self.path, self.sibling("replaced")).map_err(failed("rename", &self.path))?;
            }
            fs::rename(self.content(), &self.path).map_err(failed("replace", &self.path))?;
        }
        for inner in &self.inner_paths {
            let (from, to) = (self.sibling("replaced").join(inner), self.path.join(inner));
            carry_over(&from, &to).map_err(failed("move back", &from))?;
        }
        sync_parent(&self.path).and_then(|()| identity(&self.volumes, &self.path)).map_err(failed("sync", &self.path))
    }
}

/// Moves other data out of a replaced folder. An older snapshot may have brought files to its place.
fn carry_over(from: &Path, to: &Path) -> io::Result<()> {
    // A container may have left a symbolic link on the way.
    let is_direct = |path: &Path| path.ancestors().all(|it| !it.is_symlink());
    if !from.exists() || !is_direct(from) || !is_direct(to) {
        return Ok(());
    }
    if to.is_dir() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    fs::rename(from, to).and_then(|()| sync_parent(to))
}

#[cfg(test)]
mod tests {
    use skep_engine::event::Events;

    use super::*;

    #[test]
    fn link_to_a_folder_of_the_machine_gets_no_copy() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(&dir.path().join("data"), Events::default()).unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/etc", &link).unwrap();
        let error = PathCopy::new(&volumes, "job-0", link.to_str().unwrap(), &[]).check().unwrap_err();
        assert!(error.to_string().contains("/etc belongs to the machine"), "{error}");
    }

    #[test]
    fn path_gets_its_copy_and_keeps_the_old_files_after_a_crash_at_each_rename() {
        for (is_file, renames) in [(false, 0), (false, 1), (false, 2), (true, 0), (true, 1), (true, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let volumes = Volumes::open(&dir.path().join("data"), Events::default()).unwrap();
            let path = dir.path().join("shop/db");
            let rows = |path: &Path| if is_file { path.to_owned() } else { path.join("rows") };
            fs::create_dir_all(rows(&path).parent().unwrap()).unwrap();
            fs::write(rows(&path), "old").unwrap();
            let copy = PathCopy::new(&volumes, "job-0", path.to_str().unwrap(), &["in/ner".to_owned()]);
            let inner = path.join("in/ner");
            if !is_file {
                fs::create_dir_all(&inner).unwrap();
            }
            volumes.begin_restore("job-0").unwrap();
            let folder = copy.begin().unwrap();
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join(if is_file { FILE } else { "rows" }), "new").unwrap();
            assert_eq!(copy.stage(), CopyStage::Lost);
            volumes.complete_restore("job-0", copy.labels().unwrap()).unwrap();
            for (from, to) in &[(path.clone(), copy.sibling("replaced")), (copy.content(), path.clone())][..renames] {
                fs::rename(from, to).unwrap();
            }
            assert_eq!(copy.stage(), [CopyStage::Complete, CopyStage::Begun, CopyStage::Installed][renames]);

            copy.install().unwrap();
            volumes.abandon_restores(&|_| false).unwrap();
            let texts = [path, copy.kept().unwrap()].map(|it| fs::read_to_string(rows(&it)).unwrap());
            assert_eq!((texts, folder.exists(), inner.exists()), (["new", "old"].map(String::from), false, !is_file));
        }
    }
}
