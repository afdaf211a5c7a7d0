//! A repository, and the operations that maintain it. `restore` adds those that return files.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::files::{CONFIG, Section};
use super::{CheckOptions, CheckSummary, PruneReport, RepoFiles, SnapshotList, check, lock, prune, snapshot};
use crate::error::{RepoError, RepoErrorKind, Result, unless, unless_lost};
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
    pub(super) has_lease: bool,
    /// All clones share it.
    damage: Arc<Mutex<Option<RepoError>>>,
}

impl Repository {
    /// Returns the repository in the folder `path` of a storage. It need not exist yet.
    pub fn new(storage: Arc<dyn Storage>, path: &str, key: RepositoryKey) -> Self {
        Self { storage: retrying(storage), path: path.into(), key, has_lease: false, damage: Arc::default() }
    }

    /// Says that no other Skep process can write meanwhile. The locks that a lost machine has left then block nothing.
    #[must_use]
    pub fn with_lease(self) -> Self {
        Self { has_lease: true, ..self }
    }

    /// Opens an existing repository. If no key file opens it, tries the key that [`RepositoryKey::derive`]
    /// returns with the first folder of `path` as the salt.
    ///
    /// # Errors
    /// If the target fails, the repository is missing, or the password opens none of its keys.
    pub async fn with_password(storage: Arc<dyn Storage>, path: &str, password: &str) -> Result<Self> {
        let storage = retrying(storage);
        let path = path.to_owned();
        let password = password.to_owned();
        Job::run(&Meter::default(), move |job| {
            let open = |key| {
                let repository = Self {
                    storage: storage.clone(),
                    path: path.clone(),
                    key,
                    has_lease: false,
                    damage: Arc::default(),
                };
                RepoFiles::open(repository.clone(), job.clone()).map(|_| repository)
            };
            for object in job.wait(storage.list(&format!("{path}/{}", Section::Keys)))?.iter().take(KEYS_MAX) {
                let file = unless_lost(job.wait(storage.get(&object.name, None)))?;
                let Some(key) = file.and_then(|file| RepositoryKey::unlock(file, &password)) else { continue };
                if let Some(repository) = unless(RepoErrorKind::WrongKey, open(key))? {
                    return Ok(repository);
                }
            }
            let salt = path.split('/').next().unwrap_or_default();
            let derived = job.wait(RepositoryKey::derive(&password, salt.as_bytes(), &path));
            open(unless(RepoErrorKind::Invalid, derived)?.ok_or_else(|| wrong_key(&path))?)
        })
        .await
    }

    /// Returns the sorted paths of all repositories below `folder`.
    ///
    /// # Errors
    /// If the target fails.
    pub async fn find(storage: Arc<dyn Storage>, folder: &str) -> Result<Vec<String>> {
        let objects = retrying(storage).list(folder).await?;
        let paths: BTreeSet<&str> = objects.iter().filter_map(|object| repository_of(&object.name)).collect();
        Ok(paths.into_iter().map(String::from).collect())
    }

    /// Returns the key.
    pub fn key(&self) -> &RepositoryKey {
        &self.key
    }

    /// Returns the first damage that an operation has met, even if it has succeeded. A check returns its
    /// findings instead.
    pub fn damage(&self) -> Option<RepoError> {
        self.damage.lock().clone()
    }

    pub(crate) fn note_damage(&self, error: RepoError) {
        self.damage.lock().get_or_insert(error);
    }

    /// Returns whether the repository has this snapshot, intact or not.
    ///
    /// # Errors
    /// If the target fails.
    pub async fn contains(&self, snapshot: ContentId) -> Result<bool> {
        match self.storage.get(&format!("{}/{}/{snapshot}", self.path, Section::Snapshots), None).await {
            Err(error) if error.is_loss() => Ok(error.kind() == RepoErrorKind::Damaged),
            read => read.map(|_| true),
        }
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
    pub(super) async fn run<T: Send + 'static>(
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

/// Returns the path of a repository, if `name` is its config or one of its snapshots.
fn repository_of(name: &str) -> Option<&str> {
    let (folder, file) = name.rsplit_once('/')?;
    if file == CONFIG {
        return Some(folder);
    }
    file.parse::<ContentId>().ok()?;
    folder.strip_suffix(&format!("/{}", Section::Snapshots))
}

pub(super) fn wrong_key(path: &str) -> RepoError {
    let message = format!("the recovery key does not open {path}; use the key with which the target was first added");
    RepoError::new(RepoErrorKind::WrongKey, message)
}
