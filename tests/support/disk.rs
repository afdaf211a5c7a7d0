//! File systems that a test can fill or freeze.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A small file system for the data of one machine.
#[derive(Debug)]
pub(crate) struct Disk {
    at: PathBuf,
    /// The backing file of the file system, or `None` if it is in memory. Freezing requires a
    /// backing file.
    image: Option<tempfile::NamedTempFile>,
}

impl Disk {
    /// Creates a file system in memory. It can be filled, but not frozen.
    pub(crate) fn small(at: &Path, megabytes: u32) -> Self {
        fs::create_dir_all(at).expect("make a directory");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "skep-test"]).arg(at));
        Self { at: at.to_owned(), image: None }
    }

    /// Creates a file system in a file. It can be frozen. Returns `None` on machines without loop
    /// devices.
    pub(crate) fn freezable(at: &Path, megabytes: u64) -> Option<Self> {
        let image = tempfile::NamedTempFile::new().expect("make a file");
        image.as_file().set_len(megabytes << 20).expect("make it large");
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(image.path()));
        Self::of_image(at, image)
    }

    /// Mounts the file system in a file. Returns `None` on machines without loop devices.
    pub(crate) fn of_image(at: &Path, image: tempfile::NamedTempFile) -> Option<Self> {
        fs::create_dir_all(at).expect("make a directory");
        let mounted = Command::new("mount").args(["-o", "loop"]).arg(image.path()).arg(at).output();
        mounted.is_ok_and(|mounted| mounted.status.success()).then(|| Self { at: at.to_owned(), image: Some(image) })
    }

    /// Fills the file system completely.
    pub(crate) fn fill(&self) {
        let mut ballast = fs::File::create(self.at.join("ballast")).expect("make a file");
        for size in [64 << 10, 1] {
            while ballast.write_all(&vec![1; size]).is_ok() {}
        }
    }

    /// Frees the space again.
    pub(crate) fn empty(&self) {
        fs::remove_file(self.at.join("ballast")).expect("remove a file");
    }

    /// Freezes the file system. All writes block, as on a disk that does not answer.
    pub(crate) fn freeze(&self) {
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.at));
    }

    /// Thaws the file system. The blocked writes continue.
    pub(crate) fn thaw(&self) {
        run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.at));
    }

    /// Thaws the file system if it is frozen. Otherwise, a process that is blocked on it could not
    /// even be killed.
    pub(crate) fn thaw_if_frozen(&self) {
        if self.image.is_some() {
            drop(Command::new("fsfreeze").arg("--unfreeze").arg(&self.at).output());
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw_if_frozen();
        drop(Command::new("umount").arg("-l").arg(&self.at).output());
    }
}

fn run(command: &mut Command) {
    let output = command.output().expect("run a command");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
