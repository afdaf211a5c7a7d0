//! Decides which changes of a project may reach the volume of a server.
//!
//! The files change all together or not at all, because they may be those of a database. Each part that git ignores
//! decides that by itself, and loses no file, because another checkout lacks it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::Dir;
use serde::{Deserialize, Serialize};

use super::renew::{FOLDER, content, logs_of, open_directory, was_filled};

/// The files that were sent last.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct SentList {
    /// The directory of the image, whose name is the fingerprint of all files.
    pub(super) seed: String,
    pub(super) files: SentFiles,
    /// The paths that git has ignored.
    #[serde(default)]
    pub(super) ignored: BTreeSet<String>,
}

/// The content of each path.
type SentFiles = BTreeMap<String, String>;

/// Files that change together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SentPart<'a> {
    Project,
    /// An ignored folder, or the folder of ignored files such as a database and its log.
    Ignored(&'a str),
}

impl SentList {
    pub(super) fn part_of<'a>(&self, path: &'a str) -> SentPart<'a> {
        let mut folders = path.match_indices('/').map(|(at, _)| &path[..at]);
        match folders.find(|folder| self.ignored.contains(*folder)) {
            Some(folder) => SentPart::Ignored(folder),
            None if !self.ignored.contains(path) => SentPart::Project,
            None => SentPart::Ignored(path.rsplit_once('/').map_or("", |(folder, _)| folder)),
        }
    }

    /// Turns the list of new files into that of the files which the volume should have. Returns the file of the project
    /// that a task has changed, if there is one.
    pub(super) fn settle(&mut self, old: &Self, volume: &OwnedFd) -> Option<String> {
        self.ignored.extend(old.ignored.iter().filter(|path| !self.files.contains_key(*path)).cloned());
        let (sent, mut kept) = (std::mem::take(&mut self.files), BTreeSet::new());
        for path in old.files.keys().chain(sent.keys().filter(|path| !old.files.contains_key(*path))) {
            let part = self.part_of(path);
            if !kept.contains(&part) && is_changed(volume, path, [&old.files, &sent]) {
                if part == SentPart::Project {
                    return Some(path.clone());
                }
                kept.insert(part);
            }
        }
        let new = sent.iter().filter(|(path, it)| old.files.get(*path) != Some(*it));
        for part in BTreeSet::from_iter(new.map(|(path, _)| self.part_of(path))) {
            if let SentPart::Ignored(folder) = part
                && self.ignored.contains(folder)
                && has_other_files(volume, folder.as_ref(), [&old.files, &sent])
            {
                kept.insert(part);
            }
        }
        let stays = old.files.iter().filter(|(path, _)| self.part_of(path) != SentPart::Project);
        let is_top = |path: &str, content: &str| content == FOLDER && self.ignored.contains(path);
        let arrives = sent.iter().filter(|(path, it)| is_top(path, it) || !kept.contains(&self.part_of(path)));
        self.files = stays.chain(arrives).map(|(path, content)| (path.clone(), content.clone())).collect();
        None
    }
}

/// Returns whether a task has written a file of the old or the new project.
fn is_changed(volume: &OwnedFd, path: &str, [old, new]: [&SentFiles; 2]) -> bool {
    let is_written = |path: &str| {
        let Ok(found) = content(volume, Path::new(path)) else { return false };
        let is_sent = [old, new].iter().any(|files| files.get(path) == Some(&found));
        !is_sent && (old.contains_key(path) || !was_filled(volume, Path::new(path)))
    };
    is_written(path) || logs_of(path).iter().any(|log| is_written(log))
}

/// Returns whether tasks have added files to a folder, which makes it data. A hidden one, such as `.cache`, does not count.
fn has_other_files(volume: &OwnedFd, folder: &Path, lists: [&SentFiles; 2]) -> bool {
    let Ok(entries) = open_directory(volume, folder).and_then(Dir::new) else { return false };
    entries.flatten().filter(|entry| !entry.file_name().to_bytes().starts_with(b".")).any(|entry| {
        let path = folder.join(OsStr::from_bytes(entry.file_name().to_bytes()));
        let sent = lists.iter().find_map(|files| files.get(&*path.to_string_lossy()));
        sent.is_none_or(|content| content == FOLDER && has_other_files(volume, &path, lists))
    })
}
