//! The rules of `COPY` and `ADD`: which files a source selects, and where they go.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_runtime::security::user;

use super::{Changes, FileKind, FileList, FileNode, FileTree};
use crate::error::{BuildError, Result};
use crate::pattern::{PathFilter, Wildcard, has_wildcards};
use crate::plan::ModeChange;

/// One file or directory that a step reads.
#[derive(Debug)]
pub(crate) struct Selection {
    /// The path that the user knows.
    pub(crate) path: PathBuf,
    pub(crate) node: Arc<FileNode>,
    /// The content of a directory, relative to it.
    pub(crate) below: FileList,
}

/// The flags of a copy.
pub(crate) struct CopyOptions<'a> {
    pub(crate) destination: &'a str,
    pub(crate) owner: Option<(u32, u32)>,
    pub(crate) mode: Option<&'a ModeChange>,
    /// Whether the files are the members of an archive.
    pub(crate) unpacks: bool,
}

/// Returns the matches of a source. `parents` is the number of names that `--parents` leaves out.
pub(crate) fn select(
    tree: &FileTree,
    source: &str,
    parents: Option<usize>,
    filter: &PathFilter,
) -> Result<Vec<Selection>> {
    let mut selections = Vec::new();
    for path in matches(tree, source.trim_matches('/'), parents.is_some())? {
        match Selection::find(tree, &path, filter)? {
            Some(found) if !found.node.is_dir() && filter.excludes(path.file_name().unwrap_or_default()) => {}
            Some(found) => selections.push(match parents {
                Some(skipped) => found.with_parents(tree, skipped, filter)?,
                None => found,
            }),
            None if has_wildcards(source) => {}
            None => return Err(Selection::missing(tree, source)),
        }
    }
    Ok(selections)
}

fn matches(tree: &FileTree, source: &str, is_recursive: bool) -> Result<Vec<PathBuf>> {
    let names: Vec<&str> = source.split('/').collect();
    let Some(first) = names.iter().position(|name| has_wildcards(name)) else { return Ok(vec![source.into()]) };
    let (prefix, pattern) = (PathBuf::from(names[..first].join("/")), names[first..].join("/"));
    let wildcard = if is_recursive { Wildcard::recursive(&pattern) } else { Wildcard::new(&pattern) };
    let wildcard = wildcard.map_err(|error| BuildError::invalid(error.to_string()))?;
    let Some((dir, _)) = tree.find(&prefix)? else { return Ok(Vec::new()) };
    let found = tree.walk(&dir, |dir| !wildcard.matches(dir) && wildcard.may_match_below(dir))?;
    Ok(found.into_iter().filter(|(path, _)| wildcard.matches(path)).map(|(path, _)| prefix.join(path)).collect())
}

impl Selection {
    /// Selects the file that `path` leads to. Links inside a directory stay links.
    pub(crate) fn find(tree: &FileTree, path: &Path, filter: &PathFilter) -> Result<Option<Self>> {
        let Some((real, node)) = tree.find(path)? else { return Ok(None) };
        let below = if node.is_dir() { tree.walk_filtered(&real, filter)? } else { Vec::new() };
        Ok(Some(Self { path: path.to_owned(), node, below }))
    }

    pub(crate) fn missing(tree: &FileTree, source: &str) -> BuildError {
        let place = match tree {
            FileTree::Listed(_) => "build context; check .dockerignore, and that no link leads outside the context",
            FileTree::Layers(_) => "stage or image; the path starts at its root, not at its WORKDIR",
        };
        BuildError::failed(format!("{source:?}: not found in the {place}"))
    }

    /// Returns the directory of the first `skipped` names, with only this selection in it.
    fn with_parents(self, tree: &FileTree, skipped: usize, filter: &PathFilter) -> Result<Self> {
        let top: PathBuf = self.path.iter().take(skipped).collect();
        let (mut kept, mut below) = (PathBuf::new(), FileList::new());
        for name in self.path.iter().skip(skipped) {
            kept.push(name);
            below.extend(tree.find(&top.join(&kept))?.map(|(_, node)| (kept.clone(), node)));
        }
        below.extend(self.below.into_iter().map(|(path, node)| (kept.join(path), node)));
        below.retain(|(path, _)| !filter.excludes(path));
        Ok(Self { path: top, node: Arc::new(FileNode::directory()), below })
    }

    /// Returns all files of the selection as if its path were `top`.
    pub(crate) fn files_at(&self, top: &Path) -> impl Iterator<Item = (PathBuf, Arc<FileNode>)> {
        let below = self.below.iter().map(move |(path, node)| (top.join(path), Arc::clone(node)));
        [(top.to_owned(), Arc::clone(&self.node))].into_iter().chain(below)
    }

    /// Copies a file, or the content of a directory.
    pub(crate) fn copy(self, changes: &mut Changes<'_>, options: &CopyOptions<'_>) -> Result<()> {
        let destination = Path::new(options.destination);
        // As in Docker, a number also limits the directories that the copy creates.
        changes.dir_mode = options.mode.and_then(ModeChange::number).map_or(0o755, |mode| mode & 0o755);
        if self.node.is_dir() {
            let dir = changes.make_dir(destination)?;
            let mut files = self.below.into_iter().filter(|(path, _)| path.file_name().is_some());
            let put = if options.unpacks { Changes::replace } else { Changes::put };
            return files.try_for_each(|(path, node)| put(changes, &dir.join(path), options.apply(node)));
        }
        let mut target = changes.resolve(destination)?;
        if options.destination.ends_with('/') || changes.is_dir(&target)? {
            target.extend(self.path.file_name());
        }
        changes.put(&target, options.apply(self.node))
    }
}

impl CopyOptions<'_> {
    fn apply(&self, mut node: Arc<FileNode>) -> Arc<FileNode> {
        if let Some(owner) = self.owner {
            Arc::make_mut(&mut node).owner = owner;
        }
        if let Some(change) = self.mode.filter(|_| !matches!(node.kind, FileKind::Symlink(_))) {
            Arc::make_mut(&mut node).mode = change.apply(node.mode, node.is_dir());
        }
        node
    }
}

/// Returns the ids of `user[:group]` in a tree. A number without a group is also the group.
/// The inner error says that the image has no such account.
pub(crate) fn find_owner(tree: &FileTree, owner: &str) -> Result<Result<(u32, u32)>> {
    let read = |path| tree.read(path).map(|text| String::from_utf8_lossy(&text.unwrap_or_default()).into_owned());
    // An image without account files still has root.
    let (passwd, group) = (read("etc/passwd")? + "\nroot:x:0:0", read("etc/group")? + "\nroot:x:0");
    let ids = user::resolve(owner, &passwd, &group)
        .map_err(|error| BuildError::failed(format!("{error}; create it in an earlier step, or use a number")));
    Ok(ids.map(|ids| (ids.uid, owner.parse().unwrap_or(ids.gid))))
}
