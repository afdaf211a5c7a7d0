//! Names, reads and writes the files of an open repository.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Repository;
use super::api::wrong_key;
use crate::error::{RepoError, RepoErrorKind, Result, unless, unless_lost};
use crate::format::{ContentId, RepositoryKey};
use crate::job::{Job, parallel};
use crate::storage::{Storage, TEMPORARY_INFIX, put_verified};

pub(super) const CONFIG: &str = "config";
/// The number of requests that an operation sends at the same time.
pub(super) const REQUESTS: usize = 8;
const VERSION: u32 = 2;
/// restic requires an irreducible polynomial for its own way to cut files. Skep does not use it.
const POLYNOMIAL: &str = "3da3358b4dc173";

/// A folder of a repository.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    Keys,
    Locks,
    Snapshots,
    Index,
    Data,
    /// An addition to the format, which restic ignores.
    Notes,
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Keys => "keys",
            Self::Locks => "locks",
            Self::Snapshots => "snapshots",
            Self::Index => "index",
            Self::Data => "data",
            Self::Notes => "notes",
        })
    }
}

/// The state of the file `config`. Only restic needs its content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConfigState {
    Intact,
    /// The file is missing or damaged. The next writer replaces it.
    Lost,
    NoRepository,
}

/// A repository that exists, and whose key is right.
#[derive(Clone)]
pub(crate) struct RepoFiles {
    repository: Repository,
    pub(crate) job: Job,
}

impl RepoFiles {
    pub(super) fn open(repository: Repository, job: Job) -> Result<Self> {
        let files = Self { repository, job };
        if files.config()? != ConfigState::NoRepository {
            return Ok(files);
        }
        Err(RepoError::new(RepoErrorKind::NotFound, format!("the target has no repository {}", files.path())))
    }

    /// Opens a repository for writing, and adds its key file and its config if they are missing.
    pub(super) fn create(repository: Repository, job: Job) -> Result<Self> {
        let files = Self { repository, job };
        let config = files.config()?;
        // A user who has replaced the key file on purpose must not find the old password working again.
        let has_key = files.has_key_file()? || (config != ConfigState::NoRepository && files.has_other_key_file()?);
        if !has_key {
            files.job.wait(files.put(Section::Keys, files.key().file.clone()))?;
        }
        if config != ConfigState::Intact {
            let config = json!({"version": VERSION, "id": ContentId::random(), "chunker_polynomial": POLYNOMIAL});
            let mut sealed = Vec::new();
            files.key().seal(config.to_string().as_bytes(), &mut sealed);
            files.job.wait(put_verified(files.storage(), &format!("{}/{CONFIG}", files.path()), sealed.into()))?;
        }
        Ok(files)
    }

    /// Looks at the config, and verifies the key.
    pub(super) fn config(&self) -> Result<ConfigState> {
        let name = format!("{}/{CONFIG}", self.path());
        let sealed = unless_lost(self.job.wait(self.storage().get(&name, None)))?;
        match sealed.clone().and_then(|sealed| self.key().open_json::<Value>(sealed)) {
            Some(config) if config["version"] == VERSION => return Ok(ConfigState::Intact),
            Some(_) => {
                return Err(RepoError::invalid(format!(
                    "{} is no restic repository of version {VERSION}",
                    self.path()
                )));
            }
            None => {}
        }
        let snapshots = self.ids(Section::Snapshots)?;
        if sealed.is_none() && snapshots.is_empty() {
            return Ok(ConfigState::NoRepository);
        }
        if !self.has_key_file()? && !self.opens_any(&snapshots)? {
            return Err(wrong_key(self.path()));
        }
        self.note_damage(RepoError::lost(name));
        Ok(ConfigState::Lost)
    }

    /// Returns whether the key opens one of these snapshots. Fails if archived ones leave that open.
    fn opens_any(&self, snapshots: &[ContentId]) -> Result<bool> {
        let mut archived = None;
        for &id in snapshots {
            match self.load::<Value>(Section::Snapshots, id) {
                Err(error) if error.is_archived() => archived = Some(error),
                Err(error) if error.is_loss() => {}
                loaded => return loaded.map(|_| true),
            }
        }
        archived.map_or(Ok(false), Err)
    }

    /// Returns whether the password alone would open the repository.
    pub(super) fn has_key_file(&self) -> Result<bool> {
        let file = &self.key().file;
        Ok(unless_lost(self.get(Section::Keys, ContentId::of(file), None))?.as_ref() == Some(file))
    }

    fn has_other_key_file(&self) -> Result<bool> {
        Ok(self.ids(Section::Keys)?.iter().any(|id| *id != ContentId::of(&self.key().file)))
    }

    /// Fails if restic has replaced the key file. The recovery key still gives the master key.
    pub(super) fn refuse_changed_password(&self) -> Result<()> {
        if self.has_key_file()? || !self.has_other_key_file()? {
            return Ok(());
        }
        let message = format!(
            "the password of {0} was changed with restic, but the recovery key still decrypts its data; to replace a \
             leaked key, add a new target and delete this one; to let restic accept the recovery key again, delete \
             {0}/keys and take a snapshot",
            self.path()
        );
        Err(RepoError::new(RepoErrorKind::WrongKey, message))
    }

    pub(super) fn path(&self) -> &str {
        &self.repository.path
    }

    pub(super) fn has_lease(&self) -> bool {
        self.repository.has_lease
    }

    pub(super) fn note_damage(&self, error: RepoError) {
        self.repository.note_damage(error);
    }

    pub(super) fn key(&self) -> &RepositoryKey {
        &self.repository.key
    }

    pub(super) fn storage(&self) -> &dyn Storage {
        &*self.repository.storage
    }

    pub(super) fn name(&self, section: Section, id: ContentId) -> String {
        match section {
            Section::Data => format!("{}/{section}/{id:.2}/{id}", self.path()),
            _ => format!("{}/{section}/{id}", self.path()),
        }
    }

    /// Returns the files of a section, with their sizes.
    pub(super) fn list(&self, section: Section) -> Result<BTreeMap<ContentId, u64>> {
        Ok(self.list_whole(section)?.0)
    }

    /// Like [`Self::list`]. Also returns the files that the target has moved to an archive.
    pub(super) fn list_whole(&self, section: Section) -> Result<(BTreeMap<ContentId, u64>, BTreeSet<ContentId>)> {
        let list = self.job.wait(self.storage().list_whole(&format!("{}/{section}", self.path())))?;
        let id_of = |name: &str| name.rsplit('/').next()?.parse().ok().filter(|id| self.name(section, *id) == name);
        let sizes = list.objects.iter().filter_map(|object| Some((id_of(&object.name)?, object.size))).collect();
        Ok((sizes, list.archived.iter().filter_map(|name| id_of(name)).collect()))
    }

    pub(super) fn ids(&self, section: Section) -> Result<Vec<ContentId>> {
        Ok(self.list(section)?.into_keys().collect())
    }

    pub(super) fn get(&self, section: Section, id: ContentId, range: Option<Range<u64>>) -> Result<Bytes> {
        self.job.wait(self.storage().get(&self.name(section, id), range))
    }

    /// Returns a whole pack, or `None` if it is damaged or missing.
    pub(super) fn verified_pack(&self, id: ContentId, size: u64) -> Result<Option<Bytes>> {
        unless_lost(self.pack(id, size))
    }

    /// Returns a whole pack, if it is intact.
    pub(super) fn pack(&self, id: ContentId, size: u64) -> Result<Bytes> {
        let pack = self.get(Section::Data, id, Some(0..size.saturating_add(1)))?;
        self.job.count_bytes(size);
        if ContentId::of(&pack) == id { Ok(pack) } else { Err(RepoError::damaged(self.name(Section::Data, id))) }
    }

    pub(super) fn load<T: DeserializeOwned>(&self, section: Section, id: ContentId) -> Result<T> {
        let sealed = Some(self.get(section, id, None)?).filter(|sealed| ContentId::of(sealed) == id);
        sealed.and_then(|sealed| self.key().open_json(sealed)).ok_or_else(|| RepoError::damaged(self.name(section, id)))
    }

    /// Reads all files of a section. A damaged file has no value.
    pub(super) fn load_all<T: DeserializeOwned + Send>(
        &self,
        section: Section,
    ) -> Result<BTreeMap<ContentId, Option<T>>> {
        let mut all = BTreeMap::new();
        for ids in self.ids(section)?.chunks(REQUESTS) {
            let load = |id: &ContentId| Ok((*id, unless(RepoErrorKind::Damaged, self.load(section, *id))?));
            for loaded in parallel(ids, REQUESTS, load) {
                all.extend(unless(RepoErrorKind::NotFound, loaded)?);
            }
        }
        Ok(all)
    }

    pub(super) async fn put(&self, section: Section, bytes: Bytes) -> Result<ContentId> {
        let id = ContentId::of(&bytes);
        put_verified(self.storage(), &self.name(section, id), bytes).await.map(|()| id)
    }

    pub(super) fn save(&self, section: Section, value: &impl Serialize) -> Result<ContentId> {
        self.job.wait(self.put(section, self.key().seal_json(value)))
    }

    pub(super) fn delete(&self, section: Section, ids: &[ContentId]) -> Result<()> {
        let delete = |id: &ContentId| self.job.wait(self.storage().delete(&self.name(section, *id)));
        ids.chunks(REQUESTS).flat_map(|ids| parallel(ids, REQUESTS, delete)).collect()
    }

    /// Removes the partial packs of writers that have crashed.
    pub(super) fn delete_partial_packs(&self) -> Result<()> {
        let folder = format!("{}/{}", self.path(), Section::Data);
        for object in self.job.wait(self.storage().list(&folder))? {
            let whole = object.name.rsplit_once(TEMPORARY_INFIX).map_or("", |(whole, _)| whole);
            let id = whole.rsplit('/').next().and_then(|id| id.parse().ok());
            if id.is_some_and(|id| self.name(Section::Data, id) == whole) {
                self.job.wait(self.storage().delete(&object.name))?;
            }
        }
        Ok(())
    }
}
