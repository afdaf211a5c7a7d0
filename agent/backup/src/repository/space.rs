//! Measures the space of a repository, and frees that of a repository without snapshots.

use super::Repository;
use super::files::Section;
use super::lock::{LockMode, RepoLock};
use super::prune::all_top_trees;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::job::Meter;

impl Repository {
    /// Returns the size of all packs.
    ///
    /// # Errors
    /// If the target fails, the repository is missing, or the key is wrong.
    pub async fn stored_bytes(&self) -> Result<u64> {
        self.run(&Meter::default(), |files| Ok(files.list(Section::Data)?.values().sum())).await
    }

    /// Checks that the target hides no snapshot that is older than a listed one. Call this before the newest
    /// snapshot is removed, because only that one names all others.
    ///
    /// # Errors
    /// If the target fails, or its list is incomplete.
    pub async fn check_listing(&self) -> Result<()> {
        self.run(&Meter::default(), |files| all_top_trees(files, &[]).map(drop)).await
    }

    /// Deletes all data. The repository stays, and can get new snapshots. The caller must know that it
    /// has removed the last snapshot, because a target may hide some.
    ///
    /// # Errors
    /// If the target fails or is locked, or if it lists a snapshot.
    pub async fn clear(&self, meter: &Meter) -> Result<()> {
        self.run(meter, |files| {
            let _lock = RepoLock::acquire(files, LockMode::Exclusive)?;
            if !files.ids(Section::Snapshots)?.is_empty() {
                return Err(RepoError::new(RepoErrorKind::Refused, format!("{} still has snapshots", files.path())));
            }
            for section in [Section::Index, Section::Data, Section::Notes] {
                files.delete(section, &files.ids(section)?)?;
            }
            files.delete_partial_packs()
        })
        .await
    }
}
