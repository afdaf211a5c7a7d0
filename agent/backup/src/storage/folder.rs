//! Stores objects as files in a folder, which is often a mounted disk or share.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bytes::Bytes;
use skep_common::disk::if_exists;

use super::{OBJECT_BYTES_MAX, Storage, StoredObject, TARGET_MARKER, check_name, is_object_name, missing};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::ContentId;

/// Marks a file that is being written. A prune removes such files after a crash.
pub(crate) const TEMPORARY_INFIX: &str = "-tmp-";

/// A folder of this machine.
#[derive(Clone, Debug)]
pub struct FolderStorage {
    root: PathBuf,
    needs_marker: bool,
}

impl FolderStorage {
    /// Returns a storage that refuses all calls while `root` lacks [`TARGET_MARKER`].
    pub fn new(root: PathBuf) -> Self {
        Self { root, needs_marker: true }
    }

    /// Returns a storage that needs no marker, for a folder that cannot be unmounted.
    pub fn unmarked(root: PathBuf) -> Self {
        Self { root, needs_marker: false }
    }

    async fn call<T: Send + 'static>(
        &self,
        verb: &'static str,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let path = self.root.join(name);
        let folder = Self { root: self.root.clone(), needs_marker: self.needs_marker && name != TARGET_MARKER };
        let task = tokio::task::spawn_blocking(move || {
            folder.check_marker()?;
            let result = work(&path).map_err(|error| refusal(verb, &path, &error));
            folder.check_marker().and(result)
        });
        task.await.map_err(|_| RepoError::cancelled())?
    }

    fn check_marker(&self) -> Result<()> {
        let marker = self.root.join(TARGET_MARKER);
        if !self.needs_marker || marker.try_exists().map_err(|error| refusal("read", &marker, &error))? {
            return Ok(());
        }
        let root = self.root.display();
        let message = format!("the folder {root} lacks the file {TARGET_MARKER}; mount the target's disk there");
        Err(RepoError::new(RepoErrorKind::Refused, message))
    }
}

#[async_trait]
impl Storage for FolderStorage {
    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        check_name(name)?;
        self.call("write", name, move |path| write(path, &data)).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        check_name(name)?;
        let range = range.unwrap_or(0..u64::MAX);
        self.call("read", name, |path| if_exists(read(path, range))).await?.ok_or_else(|| missing(name))
    }

    async fn list(&self, folder: &str) -> Result<Vec<StoredObject>> {
        let prefix =
            if folder.is_empty() { String::new() } else { check_name(folder).map(|()| format!("{folder}/"))? };
        self.call("list", folder, move |path| list(path, &prefix)).await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        check_name(name)?;
        // A prune relies on the order of its removals, also after a power cut.
        let remove = |path: &Path| if_exists(fs::remove_file(path))?.map_or(Ok(()), |()| sync_parent(path));
        self.call("remove", name, remove).await
    }
}

fn refusal(verb: &str, path: &Path, error: &io::Error) -> RepoError {
    RepoError::new(RepoErrorKind::Refused, format!("failed to {verb} {}: {error}", path.display()))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match skep_common::disk::sync_parent(path) {
        // Some network filesystems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

fn create_parents(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|parent| !parent.is_dir()) else { return Ok(()) };
    create_parents(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    sync_parent(parent)
}

fn write(path: &Path, data: &[u8]) -> io::Result<()> {
    create_parents(path)?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!("{TEMPORARY_INFIX}{}", ContentId::random().short()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let written = file.write_all(data).and_then(|()| file.sync_all());
    drop(file);
    written.and_then(|()| fs::rename(&temporary, path)).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    sync_parent(path)
}

fn read(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let capacity = usize::try_from(length).ok().filter(|length| *length <= OBJECT_BYTES_MAX);
    let mut data = Vec::with_capacity(capacity.ok_or(ErrorKind::FileTooLarge)?);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut data)?;
    Ok(data.into())
}

fn list(path: &Path, prefix: &str) -> io::Result<Vec<StoredObject>> {
    let mut objects = Vec::new();
    for entry in if_exists(fs::read_dir(path))?.into_iter().flatten() {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().display());
        if !is_object_name(&name) || name == "lost+found" {
            continue;
        }
        match if_exists(entry.metadata())? {
            Some(found) if found.is_dir() => objects.extend(list(&entry.path(), &format!("{name}/"))?),
            Some(found) if found.is_file() => objects.push(StoredObject { name, size: found.len() }),
            _ => {}
        }
    }
    Ok(objects)
}
