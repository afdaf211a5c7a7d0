//! Lists a folder on the client's side.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FileType;

use crate::cache::now_ns;
use crate::error::{BuildError, Result};
use crate::files::{FileKind, FileNode, resolve};
use crate::pattern::{PathFilter, Wildcard, has_wildcards};
use crate::{ChangeStamp, FolderEntry, FolderEntryKind, FolderQuery};

const SECOND_NS: i64 = 1_000_000_000;

/// Lists the part of the folder `root` that a build asks for. Follows no link out of `root`.
///
/// # Errors
/// If a needed directory cannot be read, or if a pattern is invalid.
pub fn list_folder(root: &Path, query: &FolderQuery) -> io::Result<Vec<FolderEntry>> {
    let filter = PathFilter::new(&query.excludes).map_err(io::Error::other)?;
    let mut lister = Lister { root, filter, started_ns: now_ns(), found: BTreeMap::new(), visited: BTreeSet::new() };
    let everything = [String::new()];
    for path in if query.paths.is_empty() { &everything[..] } else { &query.paths } {
        lister.add_matches(Path::new(""), &path.split('/').collect::<Vec<_>>()).map_err(io::Error::other)?;
    }
    let mut entries = entries_of(lister.found.iter().map(|(path, file)| (path, &file.node)));
    for (entry, file) in entries.iter_mut().zip(lister.found.values()) {
        entry.stamp = file.stamp;
    }
    Ok(entries)
}

struct Lister<'a> {
    root: &'a Path,
    filter: PathFilter,
    started_ns: i64,
    found: BTreeMap<PathBuf, ListedFile>,
    /// The directories whose whole content was added.
    visited: BTreeSet<PathBuf>,
}

struct ListedFile {
    node: Arc<FileNode>,
    stamp: ChangeStamp,
}

impl Lister<'_> {
    /// Adds the paths below `start` that match the patterns `names`.
    fn add_matches(&mut self, start: &Path, names: &[&str]) -> Result<()> {
        let real = resolve(start, |path| self.add(path))?;
        if real.file_name().is_some() && !self.add(&real)?.is_some_and(|node| node.is_dir()) {
            return Ok(());
        }
        match names.split_first().filter(|(name, _)| !name.contains("**")) {
            None => self.add_content(&real),
            Some((name, rest)) if has_wildcards(name) => {
                let wildcard = Wildcard::new(name).map_err(|error| BuildError::invalid(error.to_string()))?;
                let mut matches = self.names_in(&real)?.into_iter().filter(|name| wildcard.matches(name));
                matches.try_for_each(|name| self.add_matches(&real.join(name), rest))
            }
            Some((name, rest)) => self.add_matches(&real.join(name), rest),
        }
    }

    fn add_content(&mut self, dir: &Path) -> Result<()> {
        if self.visited.insert(dir.to_owned()) {
            for path in self.names_in(dir)?.into_iter().map(|name| dir.join(name)) {
                if self.add(&path)?.is_some_and(|node| node.is_dir()) {
                    self.add_content(&path)?;
                }
            }
        }
        Ok(())
    }

    fn names_in(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        let place = self.root.join(dir);
        let names = fs::read_dir(&place).and_then(|found| found.map(|entry| Ok(entry?.file_name().into())).collect());
        names.map_err(|error| unreadable(&place, &error))
    }

    /// Adds a file with its parents. Returns an excluded directory without adding it, if files in it
    /// may be included.
    fn add(&mut self, path: &Path) -> Result<Option<Arc<FileNode>>> {
        if let Some(file) = self.found.get(path) {
            return Ok(Some(Arc::clone(&file.node)));
        }
        let is_excluded = self.filter.excludes(path);
        if is_excluded && !self.filter.may_include_below(path) {
            return Ok(None);
        }
        // Check the parents first: an excluded link among them was not resolved.
        let is_missing = |dir: &&Path| dir.file_name().is_some() && !self.found.contains_key(*dir);
        let mut files = Vec::new();
        for part in path.ancestors().take_while(is_missing).collect::<Vec<_>>().into_iter().rev() {
            match self.read(part)? {
                Some(file) if file.node.is_dir() || (part == path && !is_excluded) => {
                    files.push((part.to_owned(), file))
                }
                _ => return Ok(None),
            }
        }
        let node = files.last().map(|(_, file)| Arc::clone(&file.node));
        if !is_excluded {
            self.found.extend(files);
        }
        Ok(node)
    }

    fn read(&self, path: &Path) -> Result<Option<ListedFile>> {
        let place = self.root.join(path);
        let file = fs::symlink_metadata(&place).and_then(|metadata| {
            Ok(ListedFile { node: Arc::new(FileNode::read(&place, &metadata)?), stamp: self.stamp(&metadata) })
        });
        match file {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            file => file.map(Some).map_err(|error| unreadable(&place, &error)),
        }
    }

    fn stamp(&self, metadata: &Metadata) -> ChangeStamp {
        // The kernel's clock for files ticks at least every 10 ms. Some filesystems store only
        // seconds, or a constant.
        let changed_ns = metadata.ctime().saturating_mul(SECOND_NS).saturating_add(metadata.ctime_nsec());
        if metadata.ctime_nsec() == 0 || changed_ns > self.started_ns - SECOND_NS / 20 {
            return ChangeStamp::Recent;
        }
        ChangeStamp::Inode { number: metadata.ino(), changed_ns }
    }
}

fn unreadable(path: &Path, error: &io::Error) -> BuildError {
    BuildError::failed(format!("{path:?} cannot be read: {error}; change its permissions, or add it to .dockerignore"))
}

/// Describes files for the other side of a transfer.
pub(crate) fn entries_of<'a>(files: impl Iterator<Item = (&'a PathBuf, &'a Arc<FileNode>)>) -> Vec<FolderEntry> {
    let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
    let mut first_paths = BTreeMap::new();
    let describe = |(path, node): (&'a PathBuf, &Arc<FileNode>)| FolderEntry {
        path: bytes(path),
        kind: match &node.kind {
            FileKind::Regular(content) => match content.inode.map(|inode| *first_paths.entry(inode).or_insert(path)) {
                Some(first) if first != path => FolderEntryKind::HardLink(bytes(first)),
                _ => FolderEntryKind::File,
            },
            FileKind::Directory => FolderEntryKind::Directory,
            FileKind::Symlink(target) => FolderEntryKind::Symlink(bytes(target)),
            FileKind::Special(FileType::Fifo, _) => FolderEntryKind::Fifo,
            FileKind::Special(..) => FolderEntryKind::Other,
        },
        mode: node.mode,
        size_bytes: node.content().map_or(0, |content| content.size_bytes),
        modified_ns: node.modified_s.saturating_mul(SECOND_NS).saturating_add(node.modified_subsec_ns),
        xattrs: node.xattrs.iter().map(|(name, value)| (String::from_utf8_lossy(name).into(), value.clone())).collect(),
        stamp: ChangeStamp::Unknown,
    };
    files.map(describe).collect()
}
