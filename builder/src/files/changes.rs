//! Collects the files that a step adds to a tree.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{FileKind, FileList, FileNode, FileTree, resolve};
use crate::error::{BuildError, Result};

/// A new layer. It has the parents of all its files, with the attributes that they have below it.
pub(crate) struct Changes<'a> {
    base: &'a FileTree,
    files: BTreeMap<PathBuf, Arc<FileNode>>,
    /// The owner and the mode of the directories that are created because a path needs them.
    dir_owner: Option<(u32, u32)>,
    pub(super) dir_mode: u32,
}

impl<'a> Changes<'a> {
    pub(crate) fn new(base: &'a FileTree, dir_owner: Option<(u32, u32)>) -> Self {
        Self { base, files: BTreeMap::new(), dir_owner, dir_mode: 0o755 }
    }

    fn get(&self, path: &Path) -> Result<Option<Arc<FileNode>>> {
        self.files.get(path).map_or_else(|| self.base.get(path), |node| Ok(Some(Arc::clone(node))))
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
        Arc::new(FileNode { owner, mode: self.dir_mode | setgid, ..FileNode::directory() })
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

    fn insert(&mut self, path: PathBuf, node: Arc<FileNode>) -> Result<()> {
        if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
            return Err(conflict(&path, "in an image, a name that begins with .wh. marks a deleted file"));
        }
        self.files.insert(path, node);
        Ok(())
    }

    pub(crate) fn finish(self) -> FileList {
        self.files.into_iter().collect()
    }
}

fn conflict(path: &Path, reason: &str) -> BuildError {
    BuildError::failed(format!("failed to write to {:?}: {reason}", Path::new("/").join(path)))
}
