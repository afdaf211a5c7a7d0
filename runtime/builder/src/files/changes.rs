//! Collects the files that a step adds to a tree.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{FileContent, FileKind, FileList, FileNode, FileTree, HashWriter, resolve};
use crate::error::{BuildError, Result};

/// A new layer. It has the parents of all its files, with the attributes that they have below it.
pub(crate) struct Changes<'a> {
    base: &'a FileTree,
    files: BTreeMap<PathBuf, Arc<FileNode>>,
    /// The owner and the mode of the directories that are created because a path needs them.
    dir_owner: Option<(u32, u32)>,
    pub(super) dir_mode: u32,
    /// The Unix time of these directories. The default is the present.
    pub(crate) dir_time_s: Option<i64>,
    /// The directories that a file has replaced. Their content in the base is gone.
    replaced: BTreeSet<PathBuf>,
}

impl<'a> Changes<'a> {
    pub(crate) fn new(base: &'a FileTree, dir_owner: Option<(u32, u32)>) -> Self {
        Self { base, files: BTreeMap::new(), dir_owner, dir_mode: 0o755, dir_time_s: None, replaced: BTreeSet::new() }
    }

    fn get(&self, path: &Path) -> Result<Option<Arc<FileNode>>> {
        match self.files.get(path) {
            None if !path.ancestors().any(|dir| self.replaced.contains(dir)) => self.base.get(path),
            own => Ok(own.cloned()),
        }
    }

    /// Follows the links of a path.
    pub(crate) fn resolve(&self, path: &Path) -> Result<PathBuf> {
        resolve(path, |path| self.get(path))
    }

    /// Returns whether a path leads to a directory.
    pub(crate) fn is_dir(&self, path: &Path) -> Result<bool> {
        Ok(self.get(&self.resolve(path)?)?.is_some_and(|node| node.is_dir()))
    }

    /// Puts a directory and its parents into the layer, and returns its real path.
    pub(crate) fn make_dir(&mut self, path: &Path) -> Result<PathBuf> {
        if let Some((real, _)) = self.files.get_key_value(path).filter(|(_, node)| node.is_dir()) {
            return Ok(real.clone());
        }
        let mut real = PathBuf::new();
        for name in &self.resolve(path)? {
            real.push(name);
            let node = self.get(&real)?.unwrap_or_else(|| self.new_dir(&real));
            if !node.is_dir() {
                return Err(conflict(&real, "it is a file, not a directory"));
            }
            self.insert(real.clone(), node)?;
        }
        Ok(real)
    }

    /// Returns a new directory. As with mkdir(2), it inherits the group of a setgid parent.
    fn new_dir(&self, path: &Path) -> Arc<FileNode> {
        const SETGID: u32 = 0o2000;
        let parent = path.parent().and_then(|parent| self.files.get(parent)).filter(|dir| dir.mode & SETGID != 0);
        let (group, setgid) = parent.map_or((0, 0), |parent| (parent.owner.1, SETGID));
        let owner = self.dir_owner.unwrap_or((0, group));
        Arc::new(FileNode { owner, mode: self.dir_mode | setgid, ..FileNode::directory().dated(self.dir_time_s) })
    }

    /// Adds a file, or replaces one. A directory is merged with an existing directory.
    pub(crate) fn put(&mut self, path: &Path, node: Arc<FileNode>) -> Result<()> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
        let real = self.make_dir(parent)?.join(name);
        match (self.get(&real)?.as_ref().map(|old| &old.kind), node.is_dir()) {
            (Some(FileKind::Directory), false) => Err(conflict(&real, "a file cannot replace a directory")),
            // A link such as `/bin` must stay, or the image would lose the files behind it.
            (Some(FileKind::Symlink(_)), true) => self.make_dir(&real).map(drop),
            (Some(FileKind::Regular(_)), true) => Err(conflict(&real, "it is a file, not a directory")),
            _ => self.insert(real, node),
        }
    }

    /// Like [`Self::put`], but also changes the type of a path, as a member of an archive does.
    pub(super) fn replace(&mut self, path: &Path, node: Arc<FileNode>) -> Result<()> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
        let real = self.make_dir(parent)?.join(name);
        if node.is_dir() && self.is_dir(&real)? {
            return self.put(&real, node);
        }
        if self.get(&real)?.is_some_and(|old| old.is_dir()) {
            while let Some((below, _)) = self.files.range(real.clone()..).next().filter(|(it, _)| it.starts_with(&real))
            {
                let below = below.clone();
                self.files.remove(&below);
            }
            self.replaced.insert(real.clone());
        }
        self.insert(real, node)
    }

    fn insert(&mut self, path: PathBuf, node: Arc<FileNode>) -> Result<()> {
        if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
            return Err(conflict(&path, "in an image, a name that begins with .wh. marks a deleted file"));
        }
        self.files.insert(path, node);
        Ok(())
    }

    pub(crate) fn finish(mut self) -> FileList {
        // A directory that has come back needs the mark that hides its content in lower layers.
        for dir in &self.replaced {
            if self.files.get(dir).is_some_and(|node| node.is_dir()) {
                let empty =
                    FileContent { hash: Some(HashWriter::new().finish()), ..FileContent::whole(Path::new(""), 0) };
                self.files.insert(
                    dir.join(".wh..wh..opq"),
                    Arc::new(FileNode::new(FileKind::Regular(empty), 0).dated(Some(0))),
                );
            }
        }
        self.files.into_iter().collect()
    }
}

fn conflict(path: &Path, reason: &str) -> BuildError {
    BuildError::failed(format!("failed to write to {:?}: {reason}", Path::new("/").join(path)))
}
