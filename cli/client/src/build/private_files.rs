//! Keeps the env and secret files of a deploy out of build contexts, unless the build names them.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_wire::build::{FolderEntry, FolderEntryKind, FolderQuery};

/// The files, and those of them that a build would have got. All clones share the latter.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrivateFiles {
    paths: Vec<PathBuf>,
    withheld: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl PrivateFiles {
    /// The paths must have no symbolic links.
    pub(crate) fn new(paths: Vec<PathBuf>) -> Self {
        Self { paths, ..Self::default() }
    }

    pub(crate) fn withheld(&self) -> BTreeSet<PathBuf> {
        self.withheld.lock().clone()
    }

    /// Removes the files from the list of the folder `root`.
    pub(super) fn withhold(&self, root: &Path, query: &FolderQuery, entries: &mut Vec<FolderEntry>) {
        for path in &self.paths {
            let Some(inner) = path.strip_prefix(root).ok().filter(|inner| !query.names(inner)) else { continue };
            let (inner, count) = (inner.as_os_str().as_bytes(), entries.len());
            entries.retain(|it| it.path != inner && !matches!(&it.kind, FolderEntryKind::HardLink(to) if to == inner));
            if entries.len() < count {
                self.withheld.lock().insert(path.clone());
            }
        }
    }
}
