//! Keeps the logs of containers that a reboot has ended, so that users can read what led to a crash.
//!
//! The log files move to `DATA/logs/ID`. They stay there until the caller that has created the
//! container removes them.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::runtime::Runtime;
use super::{RuntimeError, adopt, end};
use crate::container::ContainerId;
use crate::logs::directory::{FilePosition, log_files};

/// Returns the directory that contains all kept logs.
pub(super) fn kept_logs_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("logs")
}

/// Moves the log files in `home` behind the log files in `kept`. A second call completes an
/// interrupted one.
fn move_log(home: &Path, kept: &Path) -> io::Result<()> {
    for file in log_files(home) {
        // Only root may read logs.
        DirBuilder::new().recursive(true).mode(0o700).create(kept)?;
        let next = match log_files(kept).last().map(|last| last.position) {
            Some(FilePosition::Numbered(last)) => last + 1,
            _ => 1,
        };
        fs::rename(&file.path, kept.join(file.format.numbered_name(next)))?;
    }
    Ok(())
}

impl Runtime {
    fn kept_log_dir(&self, id: &ContainerId) -> PathBuf {
        kept_logs_dir(&self.config.data_dir).join(id.as_str())
    }

    /// Returns the directories that can have the log files of a container, the one with older lines first.
    #[must_use]
    pub fn log_dirs(&self, id: &ContainerId) -> Vec<PathBuf> {
        let own = self.registry.get(id).ok().map(|container| container.dirs.logs(&container.record.spec));
        std::iter::once(self.kept_log_dir(id)).chain(own).collect()
    }

    /// Saves the log of a container that cannot be adopted. `home` is its data directory.
    pub(super) fn keep_log(&self, id: &ContainerId, home: &Path) {
        if let Err(error) = move_log(home, &self.kept_log_dir(id)) {
            tracing::warn!(container.id = %id, %error, "the log of a lost container cannot be kept");
        }
    }

    /// Returns the ids of the containers of which a reboot has left only the log.
    #[must_use]
    pub fn kept_logs(&self) -> Vec<ContainerId> {
        let names = adopt::names(&kept_logs_dir(&self.config.data_dir));
        names.into_iter().filter_map(|name| ContainerId::new(name).ok()).collect()
    }

    /// Removes a log of [`Self::kept_logs`]. A missing log is not an error.
    ///
    /// # Errors
    /// If the files cannot be removed.
    pub fn remove_kept_log(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        end::discard_data(self, &self.kept_log_dir(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::file::{LogReader, file_numbers};
    use crate::logs::{LogQuery, codec};

    #[test]
    fn log_of_a_second_reboot_follows_the_kept_log() {
        let dir = tempfile::tempdir().unwrap();
        let (home, kept) = (dir.path().join("home"), dir.path().join("logs/a"));
        fs::create_dir_all(home.join("upper")).unwrap();
        move_log(&home, &kept).unwrap();
        assert!(!kept.exists(), "a container without output leaves nothing");
        for files in [&[(9, "a"), (10, "b")][..], &[(1, "c")]] {
            files.iter().for_each(|(number, text)| fs::write(home.join(codec::file_name(*number)), text).unwrap());
            move_log(&home, &kept).unwrap();
        }
        let read = |number| fs::read_to_string(kept.join(codec::file_name(number))).unwrap();
        assert_eq!(file_numbers(&kept).into_iter().map(read).collect::<String>(), "abc");
    }

    #[test]
    fn kept_json_log_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let kept = dir.path().join("logs/a");
        for (name, text) in [("a-json.log.10", "a"), ("a-json.log.9", "b"), ("a-json.log", "c")] {
            let line = format!(r#"{{"log":"{text}","stream":"stdout","time":"2026-01-01T00:00:00Z"}}"#);
            fs::write(dir.path().join(name), line + "\n").unwrap();
        }
        move_log(dir.path(), &kept).unwrap();
        let mut reader = LogReader::open(&kept, LogQuery::default());
        let bytes: Vec<u8> = (0..4).flat_map(|_| reader.next_lines()).flat_map(|line| line.bytes).collect();
        assert_eq!(bytes, b"abc");
    }
}
