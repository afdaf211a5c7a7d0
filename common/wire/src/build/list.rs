//! Lists a folder on the client's side.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::pattern::{PathFilter, Wildcard, has_wildcards};
use super::{ChangeStamp, FolderEntry, FolderEntryKind, FolderQuery, follow_links, read_xattrs};

const SECOND_NS: i64 = 1_000_000_000;

/// Lists the part of the folder `root` that a build asks for. Follows no link out of `root`.
///
/// # Errors
/// If a needed directory cannot be read, or if a pattern is invalid.
pub fn list_folder(root: &Path, query: &FolderQuery) -> io::Result<Vec<FolderEntry>> {
    list_at(&|path| root.join(path), query)
}

impl FolderQuery {
    /// Returns whether the build needs the whole folder.
    #[must_use]
    pub fn wants_all(&self) -> bool {
        self.paths.is_empty() || self.paths.iter().any(|path| path == ".")
    }

    /// Returns whether a source of the build, or an exception of its ignore file, names this very file.
    #[must_use]
    pub fn names(&self, file: &Path) -> bool {
        let exceptions = self.excludes.iter().filter_map(|pattern| pattern.strip_prefix('!'));
        let mut patterns = self.paths.iter().map(String::as_str).chain(exceptions);
        patterns.any(|pattern| {
            let names = Vec::from_iter(pattern.split('/').filter(|name| !["", "."].contains(name)));
            let matches =
                |(name, part): (&&str, &OsStr)| Wildcard::new(name).is_ok_and(|it| it.matches(Path::new(part)));
            names.len() == file.iter().count()
                && names.last().is_some_and(|name| !name.trim_matches(['*', '.']).is_empty())
                && names.iter().zip(file).all(matches)
        })
    }
}

fn list_at(place_of: &dyn Fn(&Path) -> PathBuf, query: &FolderQuery) -> io::Result<Vec<FolderEntry>> {
    let filter = PathFilter::new(&query.excludes).map_err(io::Error::other)?;
    let started_ns = i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
    let mut lister = Lister {
        place_of,
        filter,
        started_ns,
        found: BTreeMap::new(),
        visited: BTreeSet::new(),
        names: BTreeMap::new(),
    };
    let everything = [String::new()];
    for path in if query.wants_all() { &everything[..] } else { &query.paths } {
        lister.add_matches(Path::new(""), &path.split('/').collect::<Vec<_>>())?;
    }
    let mut first_paths = BTreeMap::new();
    let describe = |ListedFile { mut entry, inode }| {
        let first = inode.map(|inode| first_paths.entry(inode).or_insert_with(|| entry.path.clone()).clone());
        if let Some(first) = first.filter(|first| *first != entry.path) {
            entry.kind = FolderEntryKind::HardLink(first);
        }
        entry
    };
    Ok(lister.found.into_values().map(describe).collect())
}

struct Lister<'a> {
    /// Returns the path on this machine for a path in the folder.
    place_of: &'a dyn Fn(&Path) -> PathBuf,
    filter: PathFilter,
    started_ns: i64,
    found: BTreeMap<PathBuf, ListedFile>,
    /// The directories whose whole content was added.
    visited: BTreeSet<PathBuf>,
    /// The names in each directory that was read.
    names: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
}

struct ListedFile {
    entry: FolderEntry,
    /// The device and the inode of a regular file that has hard links.
    inode: Option<(u64, u64)>,
}

impl Lister<'_> {
    /// Adds the paths below `start` that match the patterns `names`.
    fn add_matches(&mut self, start: &Path, names: &[&str]) -> io::Result<()> {
        let target = |path: &Path| match self.add(path)? {
            Some(FolderEntryKind::Symlink(target)) => Ok(Some(PathBuf::from(OsStr::from_bytes(&target)))),
            _ => Ok(None),
        };
        let real = follow_links(start, target, io::Error::other)?;
        if real.file_name().is_some() && self.add(&real)? != Some(FolderEntryKind::Directory) {
            return Ok(());
        }
        match names.split_first().filter(|(name, _)| !name.contains("**")) {
            None => self.add_content(&real),
            Some((name, rest)) if has_wildcards(name) => {
                let wildcard = Wildcard::new(name).map_err(io::Error::other)?;
                let mut matches = self.names_in(&real)?.clone().into_iter().filter(|name| wildcard.matches(name));
                matches.try_for_each(|name| self.add_matches(&real.join(name), rest))
            }
            Some((name, rest)) => self.add_matches(&real.join(name), rest),
        }
    }

    fn add_content(&mut self, dir: &Path) -> io::Result<()> {
        if self.visited.insert(dir.to_owned()) {
            for path in self.names_in(dir)?.clone().into_iter().map(|name| dir.join(name)) {
                if self.add(&path)? == Some(FolderEntryKind::Directory) {
                    self.add_content(&path)?;
                }
            }
        }
        Ok(())
    }

    fn names_in(&mut self, dir: &Path) -> io::Result<&BTreeSet<PathBuf>> {
        if !self.names.contains_key(dir) {
            let place = (self.place_of)(dir);
            let names =
                fs::read_dir(&place).and_then(|found| found.map(|entry| Ok(entry?.file_name().into())).collect());
            self.names.insert(dir.to_owned(), names.map_err(|error| unreadable(&place, &error))?);
        }
        Ok(&self.names[dir])
    }

    /// Adds a file with its parents, and returns its kind. Returns an excluded directory without adding
    /// it, if files in it may be included.
    fn add(&mut self, path: &Path) -> io::Result<Option<FolderEntryKind>> {
        if let Some(file) = self.found.get(path) {
            return Ok(Some(file.entry.kind.clone()));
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
                Some(file) if file.entry.kind == FolderEntryKind::Directory || (part == path && !is_excluded) => {
                    files.push((part.to_owned(), file))
                }
                _ => return Ok(None),
            }
        }
        let kind = files.last().map(|(_, file)| file.entry.kind.clone());
        if !is_excluded {
            self.found.extend(files);
        }
        Ok(kind)
    }

    fn read(&mut self, path: &Path) -> io::Result<Option<ListedFile>> {
        // A file system that ignores case also finds `.ENV`, which the pattern `.env` does not exclude.
        if let Some((dir, name)) = path.parent().zip(path.file_name())
            && self.names_in(dir).is_ok_and(|names| !names.contains(Path::new(name)))
        {
            return Ok(None);
        }
        let place = (self.place_of)(path);
        let file = fs::symlink_metadata(&place).and_then(|metadata| self.describe(path, &place, &metadata));
        match file {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            file => file.map(Some).map_err(|error| unreadable(&place, &error)),
        }
    }

    fn describe(&self, path: &Path, place: &Path, metadata: &Metadata) -> io::Result<ListedFile> {
        let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
        let kind = match metadata.file_type() {
            kind if kind.is_file() => FolderEntryKind::File,
            kind if kind.is_dir() => FolderEntryKind::Directory,
            kind if kind.is_symlink() => FolderEntryKind::Symlink(bytes(&fs::read_link(place)?)),
            kind if kind.is_fifo() => FolderEntryKind::Fifo,
            _ => FolderEntryKind::Other,
        };
        let xattrs = read_xattrs(place)?.into_iter();
        let entry = FolderEntry {
            path: bytes(path),
            kind,
            mode: metadata.mode() & 0o7777,
            size_bytes: if metadata.is_file() { metadata.len() } else { 0 },
            modified_ns: metadata.mtime().saturating_mul(SECOND_NS).saturating_add(metadata.mtime_nsec()),
            xattrs: xattrs.map(|(name, value)| (String::from_utf8_lossy(&name).into_owned(), value)).collect(),
            stamp: self.stamp(metadata),
        };
        let inode = (metadata.is_file() && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
        Ok(ListedFile { entry, inode })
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

fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{path:?} cannot be read: {error}; change its permissions, or add it to .dockerignore"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(path: &[u8]) -> &str {
        str::from_utf8(path).unwrap()
    }

    #[test]
    fn another_case_of_a_name_evades_no_pattern() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("config")).unwrap();
        for name in [".env", "config/key", "config/site"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        std::os::unix::fs::symlink(".ENV", dir.path().join("link")).unwrap();
        let ignoring_case = |path: &Path| dir.path().join(path.to_string_lossy().to_lowercase());
        for (wanted, listed) in [
            (".env", ""),
            (".ENV", ""),
            ("link", "link"),
            ("config/KEY", "config"),
            ("CONFIG", ""),
            ("CONFIG/*", ""),
            ("config", "config config/site"),
        ] {
            let excludes = vec![".env".to_owned(), "config/key".to_owned()];
            let query = FolderQuery { name: String::new(), excludes, paths: vec![wanted.to_owned()] };
            let entries = list_at(&ignoring_case, &query).unwrap();
            assert_eq!(Vec::from_iter(entries.iter().map(|entry| text(&entry.path))).join(" "), listed, "{wanted}");
        }
    }

    #[test]
    fn only_a_later_name_of_a_file_is_a_hard_link() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("b"), "x").unwrap();
        fs::hard_link(dir.path().join("b"), dir.path().join("a")).unwrap();
        let entries = list_folder(dir.path(), &FolderQuery::default()).unwrap();
        let kinds = Vec::from_iter(entries.iter().map(|entry| (text(&entry.path), entry.kind.clone())));
        assert_eq!(kinds, [("a", FolderEntryKind::File), ("b", FolderEntryKind::HardLink(b"a".to_vec()))]);
    }
}
