//! The directory of a task, below the daemon's run directory. A task has a directory only if it has
//! secrets, configs, hooks, image mounts, an API socket or a failed health check. Like the
//! container, the directory survives a restart of the daemon but not a reboot.
//!
//! Secrets and configs are stored in a separate tmpfs. The executor unmounts the tmpfs from the
//! host when the container starts. The container is then the only user of the tmpfs, so the kernel
//! frees the memory when the container ends, even if the daemon is dead.
//! Exception: if the task uses live file updates, the tmpfs stays mounted on the host.
#![expect(clippy::disallowed_methods, reason = "driver: writes the files of a task and mounts their tmpfs")]

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use skep_common::disk::if_exists;
use skep_proto::disk::create_private_dir;
use skep_proto::model::{FileReference, TaskId};
use skep_proto::pb;
use skep_runtime::disk::replace_with_sync;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::sys::take_write_lease;

/// Polling interval while waiting for all readers to close a file.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Everything that the executor must know about a task after its container was created.
#[derive(Clone, PartialEq, Message)]
pub(super) struct TaskMetadata {
    /// The post-start hooks that have not succeeded yet.
    #[prost(message, repeated, tag = "1")]
    pub(super) post_start: Vec<pb::Hook>,
    /// The pre-stop hooks that have not been started yet.
    #[prost(message, repeated, tag = "2")]
    pub(super) pre_stop: Vec<pb::Hook>,
    /// Ids of the images that the container has mounted.
    #[prost(string, repeated, tag = "3")]
    pub(super) images: Vec<String>,
    /// Whether the task gets new versions of its files while it runs.
    #[prost(bool, tag = "4")]
    pub(super) follows_files: bool,
    /// Signals that must still be sent to the program because its files have changed.
    #[prost(string, repeated, tag = "5")]
    pub(super) signals: Vec<String>,
    /// The reason why the executor is stopping the container. Empty if there is no failure. Without
    /// this field, a failed task would count as complete if its program exits with 0 after the stop
    /// signal.
    #[prost(string, tag = "6")]
    pub(super) failure: String,
}

/// The directory of one task. It may not exist.
#[derive(Clone, Debug)]
pub(super) struct TaskDir(PathBuf);

impl TaskDir {
    pub(super) fn new(root: &Path, task: TaskId) -> Self {
        Self(root.join(task.to_string()))
    }

    /// Returns all tasks that have a directory.
    pub(super) fn tasks(root: &Path) -> Vec<TaskId> {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    /// Returns the task's metadata, or empty metadata if none was written.
    pub(super) fn notes(&self) -> TaskMetadata {
        fs::read(self.0.join("notes")).ok().and_then(|bytes| TaskMetadata::decode(&*bytes).ok()).unwrap_or_default()
    }

    /// Changes the task's metadata. The caller must prevent concurrent calls.
    pub(super) fn edit_metadata(&self, edit: impl FnOnce(&mut TaskMetadata)) -> io::Result<()> {
        let before = self.notes();
        let mut notes = before.clone();
        edit(&mut notes);
        if notes == before {
            return Ok(());
        }
        create_private_dir(&self.0)?;
        replace_with_sync(&self.0.join("notes"), &notes.encode_to_vec(), false)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        create_private_dir(&self.0)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn api_socket(&self) -> PathBuf {
        self.0.join("api.sock")
    }

    fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Returns the path of a secret or config file. `position` is the index of the file in the
    /// task's spec.
    pub(super) fn file(&self, position: usize) -> PathBuf {
        self.files().join(position.to_string())
    }

    /// Mounts a new tmpfs, and writes the files into it in the order of their positions.
    pub(super) fn write_files(&self, files: &[(&FileReference, &[u8])]) -> io::Result<()> {
        self.detach_files();
        let dir = self.files();
        create_private_dir(&dir)?;
        // Create empty placeholder files, which the tmpfs will hide. `docker cp` needs them as
        // mount sources after the container has exited.
        (0..files.len()).try_for_each(|position| File::create(self.file(position)).map(drop))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        // Kernels before 6.4 do not know the option `noswap`.
        mount("tmpfs", &dir, "tmpfs", flags, c"mode=700,noswap")
            .or_else(|_| mount("tmpfs", &dir, "tmpfs", flags, c"mode=700"))?;
        for (position, (reference, data)) in files.iter().enumerate() {
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o400).open(self.file(position))?;
            file.write_all(data)?;
            fchown(&file, Some(reference.uid), Some(reference.gid))?;
            file.set_permissions(Permissions::from_mode(reference.mode))?;
        }
        Ok(())
    }

    /// Opens a file for [`overwrite`] if its content differs from `data`. Returns `None` if the
    /// tmpfs is no longer mounted, because secrets must never be written outside the tmpfs.
    pub(super) fn open_if_changed(&self, position: usize, data: &[u8]) -> io::Result<Option<File>> {
        let file = OpenOptions::new().write(true).open(self.file(position))?;
        let is_mounted = rustix::fs::fstat(&file)?.st_dev != rustix::fs::stat(&self.0)?.st_dev;
        Ok((is_mounted && *Zeroizing::new(fs::read(self.file(position))?) != data).then_some(file))
    }

    /// Unmounts the tmpfs from the host. A container keeps the files that it has already mounted.
    pub(super) fn detach_files(&self) {
        // The call fails if nothing is mounted.
        while unmount(self.files(), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() {}
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.detach_files();
        if_exists(fs::remove_dir_all(&self.0)).map(drop)
    }
}

/// Replaces the content of a file in place. A rename would not work, because the container has
/// bind-mounted this inode.
///
/// The function takes a file lease, so that no reader sees a half-written file. It waits until all
/// readers have closed the file, and the lease blocks new readers during the write. If the file
/// stays open for `wait_max`, or the kernel does not support leases, the function writes without a
/// lease and returns `false`.
pub(super) async fn overwrite(mut file: File, data: &[u8], wait_max: Duration) -> io::Result<bool> {
    let leasing = async {
        loop {
            match take_write_lease(&file) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(LEASE_RETRY_DELAY).await,
                result => return result.is_ok(),
            }
        }
    };
    let is_protected = timeout(wait_max, leasing).await.unwrap_or(false);
    file.write_all(data)?;
    file.set_len(data.len() as u64)?;
    Ok(is_protected)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// Creates a file with the content `old version`. Opens the file twice: for reading and for
    /// writing.
    fn opened_twice(dir: &Path) -> (File, File) {
        let path = dir.join("secret");
        fs::write(&path, "old version").unwrap();
        (File::open(&path).unwrap(), OpenOptions::new().write(true).open(&path).unwrap())
    }

    #[tokio::test]
    async fn file_is_not_overwritten_while_a_reader_has_it_open() {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let (mut reader, writer) = opened_twice(dir.path());
        let reading = async move {
            let mut text = String::new();
            reader.read_to_string(&mut text).unwrap();
            text
        };
        // The write is polled first, while the reader still has the file open.
        let (is_protected, text) = tokio::join!(overwrite(writer, b"new", Duration::from_secs(60)), reading);
        assert_eq!((is_protected.unwrap(), text.as_str()), (true, "old version"));
        assert_eq!(fs::read(dir.path().join("secret")).unwrap(), b"new");
    }

    #[tokio::test]
    async fn open_file_is_overwritten_after_a_timeout() {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let (_reader, writer) = opened_twice(dir.path());
        assert!(!overwrite(writer, b"new", Duration::from_millis(10)).await.unwrap());
        assert_eq!(fs::read(dir.path().join("secret")).unwrap(), b"new");
    }
}
