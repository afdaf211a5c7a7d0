//! A repository, and the operations that maintain it. `restore` adds those that return files.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::files::{CONFIG, Section};
use super::{CheckOptions, CheckSummary, PruneReport, RepoFiles, SnapshotList, check, lock, prune, snapshot};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::{ContentId, RepositoryKey};
use crate::job::{Job, Meter};
use crate::storage::{Storage, retrying};

/// A password is not tried on more key files.
const KEYS_MAX: usize = 20;

/// The place and the key of a repository.
#[derive(Clone)]
pub struct Repository {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) path: String,
    pub(super) key: RepositoryKey,
}

impl Repository {
    /// Returns the repository in the folder `path` of a storage. It need not exist yet.
    pub fn new(storage: Arc<dyn Storage>, path: &str, key: RepositoryKey) -> Self {
        Self { storage: retrying(storage), path: path.into(), key }
    }

    /// Opens an existing repository.
    ///
    /// # Errors
    /// If the target fails, the repository is missing, or the password opens none of its keys.
    pub async fn with_password(storage: Arc<dyn Storage>, path: &str, password: &str) -> Result<Self> {
        let storage = retrying(storage);
        let path = path.to_owned();
        let password = password.to_owned();
        Job::run(&Meter::default(), move |job| {
            let config = job.wait(storage.get(&format!("{path}/{CONFIG}"), None))?;
            for object in job.wait(storage.list(&format!("{path}/{}", Section::Keys)))?.iter().take(KEYS_MAX) {
                let key = RepositoryKey::unlock(job.wait(storage.get(&object.name, None))?, &password);
                if let Some(key) = key.filter(|key| key.open(config.to_vec()).is_some()) {
                    return Ok(Self { storage, path, key });
                }
            }
            Err(wrong_key(&path))
        })
        .await
    }

    /// Returns the sorted paths of all repositories below `folder`.
    ///
    /// # Errors
    /// If the target fails.
    pub async fn find(storage: Arc<dyn Storage>, folder: &str) -> Result<Vec<String>> {
        let objects = retrying(storage).list(folder).await?;
        let paths = objects.iter().filter_map(|object| object.name.strip_suffix(CONFIG)?.strip_suffix('/'));
        let mut paths: Vec<String> = paths.map(String::from).collect();
        paths.sort();
        Ok(paths)
    }

    /// Returns the key.
    pub fn key(&self) -> &RepositoryKey {
        &self.key
    }

    /// Creates the repository, unless it exists.
    ///
    /// # Errors
    /// If the target fails, or the repository exists with another key.
    pub async fn create(&self) -> Result<()> {
        let repository = self.clone();
        Job::run(&Meter::default(), |job| RepoFiles::create(repository, job).map(drop)).await
    }

    /// Returns all snapshots.
    ///
    /// # Errors
    /// If the target fails, the repository is missing, or the key is wrong.
    pub async fn snapshots(&self) -> Result<SnapshotList> {
        self.run(&Meter::default(), snapshot::list).await
    }

    /// Removes snapshots. Their data stays until a prune. This also works in a full target.
    ///
    /// # Errors
    /// If the target fails, or another program needs the repository for itself.
    pub async fn forget(&self, snapshots: &[ContentId]) -> Result<()> {
        let snapshots = snapshots.to_vec();
        self.run(&Meter::default(), move |files| {
            lock::wait_for_others(files, lock::LockMode::Shared)?;
            files.delete(Section::Snapshots, &snapshots)
        })
        .await
    }

    /// Frees the space of unused data, in packs that a prune has marked at least `grace` ago.
    /// `expected` has snapshots that must exist, at least the newest one.
    ///
    /// # Errors
    /// If the target fails or is locked, or if the data of any snapshot cannot be determined.
    pub async fn prune(&self, expected: &[ContentId], grace: Duration, meter: &Meter) -> Result<PruneReport> {
        let expected = expected.to_vec();
        self.run(meter, move |files| prune::prune(files, &expected, grace)).await
    }

    /// Verifies that all data of all snapshots exists, and reads a share of it.
    ///
    /// # Errors
    /// If the target fails or is damaged. The error names the snapshots that cannot be restored.
    pub async fn check(&self, options: CheckOptions, meter: &Meter) -> Result<CheckSummary> {
        self.run(meter, move |files| check::check(files, options)).await
    }

    /// Opens the repository, and runs `work` on a thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        meter: &Meter,
        work: impl FnOnce(&RepoFiles) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let repository = self.clone();
        Job::run(meter, |job| work(&RepoFiles::open(repository, job)?)).await
    }
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Repository").field("path", &self.path).finish_non_exhaustive()
    }
}

pub(super) fn wrong_key(path: &str) -> RepoError {
    let message = format!("the recovery key does not open {path}; use the key with which the target was first added");
    RepoError::new(RepoErrorKind::WrongKey, message)
}
