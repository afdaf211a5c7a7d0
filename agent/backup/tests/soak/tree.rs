//! Reads all bytes and metadata of a tree, and compares two trees.
//!
//! Reading must not help the tracker. It syncs nothing, changes no access time, and runs in the
//! tracker's own process, whose opens the tracker ignores.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::Dir;

use crate::content::aligned;
use crate::names::XATTR;

/// Returns the bytes that this process has read from disks. These include all reads of the tracker, which are direct.
pub(crate) fn read_bytes() -> u64 {
    let counters = fs::read_to_string("/proc/self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

#[derive(PartialEq)]
struct TreeEntry {
    metadata: String,
    content: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Tree {
    entries: BTreeMap<PathBuf, TreeEntry>,
    /// The first path of each inode. It stands for the count of links, which includes those outside.
    first_paths: BTreeMap<u64, PathBuf>,
}

impl Tree {
    pub(crate) fn read(root: &Path) -> Self {
        let mut tree = Self::default();
        tree.add(root, Path::new(""));
        tree
    }

    fn add(&mut self, root: &Path, name: &Path) {
        let path = root.join(name);
        let found = path.symlink_metadata().unwrap();
        let open = |flags| File::options().read(true).custom_flags(flags | libc::O_NOATIME).open(&path);
        let (mut content, mut first, mut note) = (Vec::new(), None, [0; 100]);
        if found.is_file() {
            // The page cache can be stale after a direct write. These files have no dirty pages to sync.
            let flags = if name.starts_with("direct") { libc::O_DIRECT } else { 0 };
            let file = open(flags).or_else(|_| open(0)).unwrap();
            let mut buffer = Vec::new();
            let data = aligned(&mut buffer, found.len().try_into().unwrap());
            file.read_exact_at(data, 0).unwrap();
            content = data.to_vec();
            first = Some(self.first_paths.entry(found.ino()).or_insert_with(|| name.to_owned()));
        }
        let length = rustix::fs::lgetxattr(&path, XATTR, &mut note).unwrap_or(0);
        let numbers = (found.mode(), found.uid(), found.gid(), found.mtime(), found.mtime_nsec(), content.len());
        let metadata = format!("{:?}", (numbers, first, path.read_link().ok(), hex::encode(&note[..length])));
        self.entries.insert(name.to_owned(), TreeEntry { metadata, content });
        if found.is_dir() {
            let children = Dir::new(open(0).unwrap()).unwrap();
            let children = children.map(|child| child.unwrap().file_name().to_str().unwrap().to_owned());
            for child in BTreeSet::from_iter(children).iter().filter(|child| !child.starts_with('.')) {
                self.add(root, &name.join(child));
            }
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.entries.values().map(|entry| entry.content.len() as u64).sum()
    }

    /// Returns a line for each path at which the copy is wrong.
    pub(crate) fn differences(&self, copy: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        for path in BTreeSet::from_iter(self.entries.keys().chain(copy.entries.keys())) {
            let difference = match (self.entries.get(path), copy.entries.get(path)) {
                (right, copied) if right == copied => continue,
                (Some(right), Some(copied)) => {
                    let pairs = right.content.iter().zip(&copied.content).enumerate();
                    let mut wrong = pairs.filter(|(_, (right, copied))| right != copied).map(|(offset, _)| offset);
                    let range = (wrong.next(), wrong.next_back());
                    format!("has wrong bytes in {range:?}, and {} for {}", copied.metadata, right.metadata)
                }
                (Some(_), None) => "is missing".into(),
                (None, _) => "must not exist".into(),
            };
            lines.push(format!("./{} {difference}", path.display()));
        }
        lines
    }
}
