//! Opens backup targets with their secrets, for the manager of this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use skep_agent::executor::Sessions;
use skep_backup::{
    FolderStorage, RepoError, RepoErrorKind, Repository, RepositoryKey, S3Bucket, S3Credentials, S3Location, S3Request,
    S3Storage, Storage, probe, retrying,
};
use skep_common::web::WebClient;
use skep_image::registry::PooledWebClient;
use skep_manager::backups::TargetAccess;
use skep_proto::model::recovery_key::spellings;
use skep_proto::pb::{self, TargetMethod};
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;

use super::target_rules::{check_writer_text, key_to_keep, listed};
use super::{Holder, RepoResult, refused};

/// Size of the parts of an export. The reader of the repository waits while one is unsent.
const PART_BYTES: usize = 256 << 10;

/// The ways from this node to the targets.
#[derive(Clone, Debug)]
pub(crate) struct Targets {
    pub(super) web: Arc<dyn WebClient>,
    pub(super) sessions: Sessions,
    holder: Arc<Holder>,
    /// The damage that lists and exports have met, by record and target, until the manager takes it.
    pub(super) findings: Arc<Mutex<BTreeMap<(String, String), pb::RepositoryFindings>>>,
}

fn bucket(target: &pb::BackupTarget) -> RepoResult<S3Bucket> {
    let pb::BackupSecrets { access_key, secret_key, session_token, .. } = target.secrets.clone().unwrap_or_default();
    let session_token = Some(session_token).filter(|token| !token.is_empty());
    let credentials = S3Credentials { access_key, secret_key, session_token, region: None, endpoint: None };
    S3Bucket::new(S3Location::parse(&target.location, &credentials)?, &credentials)
}

/// Opens a folder or a bucket.
pub(crate) fn direct_storage(target: &pb::BackupTarget, web: Arc<dyn WebClient>) -> RepoResult<Arc<dyn Storage>> {
    if target.is_folder() {
        Ok(Arc::new(FolderStorage::new(target.location.clone().into())))
    } else {
        Ok(Arc::new(S3Storage::new(Arc::new(bucket(target)?), web)))
    }
}

pub(crate) async fn repository_key(target: &pb::BackupTarget, path: &str) -> RepoResult<RepositoryKey> {
    RepositoryKey::derive(target.recovery_key(), target.prefix.as_bytes(), path).await
}

/// Opens the repository with the state of a swarm. The recovery key in `target` may have any of its
/// spellings, and is replaced by the exact one, from which the keys of all repositories are derived.
pub(crate) async fn open_state(storage: &Arc<dyn Storage>, target: &mut pb::BackupTarget) -> RepoResult<Repository> {
    for key in spellings(target.recovery_key()) {
        match Repository::with_password(Arc::clone(storage), &target.state_path(), &key).await {
            Err(error) if error.kind() == RepoErrorKind::WrongKey => {}
            opened => return opened.inspect(|_| target.secrets.get_or_insert_default().recovery_key = key),
        }
    }
    Err(RepoError::new(RepoErrorKind::WrongKey, "the recovery key is wrong"))
}

/// Fails unless the target names this swarm as its writer.
pub(crate) async fn check_writer(storage: Arc<dyn Storage>, target: &pb::BackupTarget) -> RepoResult<()> {
    if target.is_nodes() {
        return Ok(());
    }
    check_writer_text(target, retrying(storage).get(&target.writer_path(), None).await)
}

impl Targets {
    pub(crate) fn new(sessions: Sessions, holder: Arc<Holder>) -> Self {
        Self { web: Arc::new(PooledWebClient::default()), sessions, holder, findings: Arc::default() }
    }

    /// Opens a target. `holder` and the repository's `path` count only for the target `nodes`.
    pub(crate) async fn storage(
        &self,
        target: &pb::BackupTarget,
        holder: &[u8],
        path: &str,
    ) -> RepoResult<Arc<dyn Storage>> {
        if target.is_nodes() {
            self.holder.storage(holder, path)
        } else {
            direct_storage(target, Arc::clone(&self.web))
        }
    }

    /// Returns the bytes that the holder of a repository still accepts, if it tells.
    pub(super) async fn room_on_holder(&self, backup: &str, place: &pb::JobRepository) -> RepoResult<Option<i64>> {
        let path = place.target.clone().unwrap_or_default().repository_path(backup);
        self.holder.room_bytes(&place.holder, &path).await
    }

    pub(super) async fn repository(
        &self,
        target: &pb::BackupTarget,
        volume: &pb::VolumeBackup,
    ) -> RepoResult<Repository> {
        let path = target.repository_path(&volume.name);
        let holder = volume.status(&target.name).map_or(&[][..], |status| &status.holder);
        let storage = self.storage(target, holder, &path).await?;
        Ok(Repository::new(storage, &path, repository_key(target, &path).await?))
    }

    async fn become_writer(&self, target: &pb::BackupTarget) -> RepoResult<String> {
        if target.is_nodes() {
            return key_to_keep(target, Err(RepoError::new(RepoErrorKind::NotFound, "")));
        }
        let storage = self.storage(target, &[], "").await?;
        probe(Arc::clone(&storage)).await?;
        let mut earlier = target.clone();
        let opened = open_state(&storage, &mut earlier).await;
        let key = key_to_keep(target, opened.map(|_| earlier.recovery_key().to_owned()))?;
        retrying(Arc::clone(&storage)).put(&target.writer_path(), Bytes::from(target.writer.clone())).await?;
        check_writer(storage, target).await.map(|()| key)
    }

    async fn test_credentials(&self, target: &pb::BackupTarget) -> RepoResult<()> {
        let storage = self.storage(target, &[], "").await?;
        if target.is_active() && !target.is_folder() {
            return probe(storage).await;
        }
        retrying(storage).get(&target.writer_path(), None).await.map(drop)
    }
}

#[tonic::async_trait]
impl TargetAccess for Targets {
    async fn claim(&self, target: &pb::BackupTarget) -> Result<String, String> {
        self.become_writer(target).await.map_err(|error| error.to_string())
    }

    async fn test(&self, target: &pb::BackupTarget) -> Result<(), String> {
        if target.is_nodes() { Ok(()) } else { self.test_credentials(target).await.map_err(|error| error.to_string()) }
    }

    async fn key(&self, target: &pb::BackupTarget, path: &str) -> Result<Vec<u8>, String> {
        repository_key(target, path).await.map(|key| key.to_bytes()).map_err(|error| error.to_string())
    }

    async fn sign(&self, target: &pb::BackupTarget, request: &pb::RepositoryRequest) -> Result<String, String> {
        if target.is_nodes() || target.is_folder() {
            return Ok(String::new());
        }
        let name = request.path.clone();
        let request = match request.method() {
            TargetMethod::Get => S3Request::Get(name),
            TargetMethod::List => S3Request::List { folder: name, token: request.page.clone() },
            TargetMethod::Put if !request.content_md5.is_empty() => {
                let url = bucket(target).and_then(|bucket| bucket.upload_url(&name, &request.content_md5));
                return url.map_err(|error| error.to_string());
            }
            TargetMethod::Put => S3Request::Put(name),
            TargetMethod::Delete => S3Request::Delete(name),
        };
        bucket(target).and_then(|bucket| bucket.url(&request)).map_err(|error| error.to_string())
    }

    async fn list(&self, target: &pb::BackupTarget, volume: &pb::VolumeBackup) -> pb::VolumeSnapshots {
        if target.is_nodes() && volume.status(&target.name).is_none_or(|status| !status.has_snapshot()) {
            return pb::VolumeSnapshots::default();
        }
        let list = self.snapshots(target, volume).await;
        let mut found = listed(target, volume, &list);
        if !volume.is_protected() && !found.snapshots.is_empty() {
            let bytes = async { self.repository(target, volume).await?.stored_bytes().await }.await.unwrap_or(0);
            found.snapshots.iter_mut().for_each(|it| it.stored_bytes = bytes);
        }
        found
    }

    fn export(
        &self,
        places: Vec<(pb::BackupTarget, String)>,
        volume: pb::VolumeBackup,
        paths: Vec<String>,
    ) -> BoxStream<'static, Result<pb::ExportPart, String>> {
        let (writer, reader) = tokio::io::duplex(PART_BYTES);
        let targets = self.clone();
        let is_selection = !paths.is_empty();
        let writing = AbortOnDropHandle::new(tokio::spawn(async move {
            targets.write_archive(&places, &volume, &paths, writer).await
        }));
        let parts = ReaderStream::with_capacity(reader, PART_BYTES).map(move |read| match read {
            Ok(data) => Ok(pb::ExportPart { data: data.into(), is_last: false, is_selection }),
            Err(error) => Err(error.to_string()),
        });
        let end = async move {
            let written: RepoResult<()> = writing.await.unwrap_or_else(|error| Err(refused(error.to_string())));
            let last = pb::ExportPart { data: Vec::new(), is_last: true, is_selection };
            written.map(|()| last).map_err(|error| error.to_string())
        };
        parts.chain(stream::once(end)).boxed()
    }

    fn take_findings(&self) -> BTreeMap<(String, String), pb::RepositoryFindings> {
        std::mem::take(&mut self.findings.lock())
    }
}
