//! Finds files in a list, or in layers as overlayfs would show them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::ops::Bound;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_common::disk::if_exists;
use skep_wire::build::follow_links;

use super::{FileKind, FileList, FileNode};
use crate::error::{BuildError, Result};
use crate::pattern::PathFilter;

/// Larger Dockerfiles, ignore files and account files are refused.
const TEXT_BYTES_MAX: u64 = 16 << 20;

/// Files that do not change.
#[derive(Debug)]
pub(crate) enum FileTree {
    /// Files by path. The parent of each path is a directory of the map, or the root.
    Listed(BTreeMap<PathBuf, Arc<FileNode>>),
    Layers(LayerStack),
}

/// Maps each visited directory to its visible parts in the layers, highest first. Each part is a
/// real directory below real directories, so the kernel follows no link on the way to it.
#[derive(Debug)]
pub(crate) struct LayerStack(Mutex<BTreeMap<PathBuf, Arc<[PathBuf]>>>);

impl LayerStack {
    fn parts(&self, dir: &Path) -> io::Result<Arc<[PathBuf]>> {
        if let Some(parts) = self.0.lock().get(dir) {
            return Ok(Arc::clone(parts));
        }
        let mut parts = Vec::new();
        for place in self.places(dir)? {
            let Some(metadata) = examine(&place)? else { continue };
            if !metadata.is_dir() {
                break;
            }
            let mut value = [0];
            let has_mark = rustix::fs::lgetxattr(&place, "trusted.overlay.opaque", &mut value[..]).is_ok();
            parts.push(place);
            if has_mark && value == *b"y" {
                break;
            }
        }
        Ok(Arc::clone(self.0.lock().entry(dir.to_owned()).or_insert(parts.into())))
    }

    /// Returns the places on this machine at which the layers can have `path`.
    fn places(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(Vec::new()) };
        Ok(self.parts(parent)?.iter().map(|part| part.join(name)).collect())
    }

    fn get(&self, path: &Path) -> io::Result<Option<FileNode>> {
        for place in self.places(path)? {
            if let Some(metadata) = examine(&place)? {
                let is_whiteout = metadata.file_type().is_char_device() && metadata.rdev() == 0;
                return if is_whiteout { Ok(None) } else { FileNode::read(&place, &metadata).map(Some) };
            }
        }
        Ok(None)
    }

    fn children(&self, dir: &Path) -> io::Result<FileList> {
        let mut names = BTreeSet::new();
        for part in self.parts(dir)?.iter() {
            for entry in fs::read_dir(part)? {
                names.insert(entry?.file_name());
            }
        }
        let mut children = Vec::new();
        for path in names.into_iter().map(|name| dir.join(name)) {
            children.extend(self.get(&path)?.map(|node| (path, Arc::new(node))));
        }
        Ok(children)
    }
}

/// One pass is enough, because the order of paths puts the content of a directory right after it.
fn walk_list(files: &BTreeMap<PathBuf, Arc<FileNode>>, dir: &Path, enters: impl Fn(&Path) -> bool) -> FileList {
    let (mut found, mut skipped) = (Vec::new(), None::<&Path>);
    for (path, node) in files.range::<Path, _>((Bound::Excluded(dir), Bound::Unbounded)) {
        let Ok(relative) = path.strip_prefix(dir) else { break };
        if skipped.is_none_or(|skipped| !relative.starts_with(skipped)) {
            skipped = (!node.is_dir() || !enters(relative)).then_some(relative);
            found.push((relative.to_owned(), Arc::clone(node)));
        }
    }
    found
}

fn examine(path: &Path) -> io::Result<Option<Metadata>> {
    if_exists(fs::symlink_metadata(path))
}

impl FileTree {
    pub(crate) fn empty() -> Self {
        Self::Listed(BTreeMap::new())
    }

    /// Returns the tree of the directories `layers`, which are given lowest first.
    pub(crate) fn of_layers(layers: Vec<PathBuf>) -> Self {
        Self::Layers(LayerStack(Mutex::new([(PathBuf::new(), layers.into_iter().rev().collect())].into())))
    }

    /// Returns the file at a path without following any link.
    pub(crate) fn get(&self, path: &Path) -> Result<Option<Arc<FileNode>>> {
        Ok(match self {
            _ if path.as_os_str().is_empty() => Some(Arc::new(FileNode::directory())),
            Self::Listed(files) => files.get(path).cloned(),
            Self::Layers(layers) => layers.get(path)?.map(Arc::new),
        })
    }

    /// Follows all links, and returns the real path with its file.
    pub(crate) fn find(&self, path: &Path) -> Result<Option<(PathBuf, Arc<FileNode>)>> {
        let real = resolve(path, |path| self.get(path))?;
        Ok(self.get(&real)?.map(|node| (real, node)))
    }

    /// Returns the content of a small regular file.
    pub(crate) fn read(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let found = self.find(Path::new(path))?;
        let Some(content) = found.as_ref().and_then(|(_, node)| node.content()) else { return Ok(None) };
        if content.size_bytes > TEXT_BYTES_MAX {
            return Err(BuildError::invalid(format!("{path:?} has more than {} MiB", TEXT_BYTES_MAX >> 20)));
        }
        let mut bytes = Vec::new();
        content.open()?.read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    /// Returns the files below `dir`, with paths relative to it. `enters` selects the directories
    /// whose content is listed.
    pub(crate) fn walk(&self, dir: &Path, enters: impl Fn(&Path) -> bool) -> Result<FileList> {
        let layers = match self {
            Self::Listed(files) => return Ok(walk_list(files, dir, enters)),
            Self::Layers(layers) => layers,
        };
        let (mut found, mut pending) = (Vec::new(), layers.children(dir)?);
        pending.reverse();
        while let Some((path, node)) = pending.pop() {
            let relative = path.strip_prefix(dir).unwrap_or(&path);
            if node.is_dir() && enters(relative) {
                pending.extend(layers.children(&path)?.into_iter().rev());
            }
            found.push((relative.to_owned(), node));
        }
        Ok(found)
    }

    /// Like [`Self::walk`], but leaves out the excluded files. An excluded directory stays if it
    /// contains a file that stays.
    pub(crate) fn walk_filtered(&self, dir: &Path, filter: &PathFilter) -> Result<FileList> {
        let mut kept = FileList::new();
        for (path, node) in
            self.walk(dir, |dir| !filter.excludes(dir) || filter.may_include_below(dir))?.into_iter().rev()
        {
            if !filter.excludes(&path) || kept.last().is_some_and(|(next, _)| next.starts_with(&path)) {
                kept.push((path, node));
            }
        }
        kept.reverse();
        Ok(kept)
    }
}

/// Follows the links of a path, which need not exist. As in a container, an absolute target and
/// `..` stay within the root. `get` returns the file at a path without links.
pub(crate) fn resolve(path: &Path, mut get: impl FnMut(&Path) -> Result<Option<Arc<FileNode>>>) -> Result<PathBuf> {
    let target = |path: &Path| match get(path)?.as_deref() {
        Some(FileNode { kind: FileKind::Symlink(target), .. }) => Ok(Some(target.clone())),
        _ => Ok(None),
    };
    follow_links(path, target, BuildError::failed)
}
