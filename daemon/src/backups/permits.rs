//! Opens the repositories of a job, without the secrets of their targets.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use skep_agent::executor::ask_leader;
use skep_backup::{Repository, RepositoryKey, S3Request, S3Signer, S3Storage, Storage, StoredObject};
use skep_proto::pb::backup_agent_client::BackupAgentClient;
use skep_proto::pb::{self, BackupJobKind, TargetMethod};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::targets::check_writer;
use super::{RepoResult, Targets, refused};

/// Asks the leader for the permits of one job in one target.
#[derive(Clone)]
struct Permits {
    targets: Targets,
    job: String,
    target: String,
}

/// A storage that this node reaches by itself, but changes only with a permit.
struct FencedStorage {
    permits: Permits,
    inner: Arc<dyn Storage>,
}

/// Returns whether the leader has refused a call. After any other error, the next leader may allow it.
fn is_refusal(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition
}

/// Returns whether a job must first check that no other swarm has taken a target over.
fn needs_writer(job: &pb::BackupJob, target: &pb::BackupTarget) -> bool {
    job.kind() != BackupJobKind::Restore && target.is_active()
}

/// Returns the method of the permit for a request, and the page of a list.
fn permit_for(request: &S3Request) -> (TargetMethod, Option<String>) {
    match request {
        S3Request::Get(_) => (TargetMethod::Get, None),
        S3Request::List { token, .. } => (TargetMethod::List, token.clone()),
        S3Request::Put(_) => (TargetMethod::Put, None),
        S3Request::Delete(_) => (TargetMethod::Delete, None),
    }
}

impl Targets {
    /// Repeats a call until a leader answers or refuses it.
    pub(super) async fn ask<T, F>(&self, call: impl Fn(BackupAgentClient<Channel>) -> F) -> RepoResult<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let asking = ask_leader(self.sessions.clone(), |channel| call(BackupAgentClient::new(channel)), is_refusal);
        asking.await.map(Response::into_inner).map_err(|status| refused(status.message()))
    }

    /// Lets the leader take a snapshot of a volume before its removal. Returns `None` if it needs none.
    pub(crate) async fn snapshot_before_removal(&self, volume: pb::FoundVolume) -> Option<pb::SafetySnapshot> {
        let name = volume.name.clone();
        let channel = self.sessions.borrow().1.clone();
        let result = match channel {
            Some(channel) => BackupAgentClient::new(channel).snapshot_before_removal(volume).await,
            None => Err(Status::unavailable("this node has no connection to the managers")),
        };
        match result {
            Ok(reply) => Some(reply.into_inner()).filter(|it| !it.message.is_empty()),
            Err(status) => {
                let message = format!("volume {name} has got no snapshot before the removal: {}", status.message());
                Some(pb::SafetySnapshot { volumes: vec![name], message, ..Default::default() })
            }
        }
    }

    /// Opens a repository of a job. Unless the job only reads, this swarm must be the writer of the target.
    pub(super) async fn open(
        &self,
        job: &pb::BackupJob,
        backup: &str,
        place: &pb::JobRepository,
    ) -> RepoResult<Repository> {
        if !place.error.is_empty() {
            return Err(refused(place.error.clone()));
        }
        let target = place.target.clone().unwrap_or_default();
        let path = target.repository_path(backup);
        let permits = Permits { targets: self.clone(), job: job.id.clone(), target: target.name.clone() };
        let request = &permits.request(TargetMethod::Get, &path);
        let grant = self.ask(|mut client| async move { client.get_repository_key(request.clone()).await }).await?;
        let storage: Arc<dyn Storage> = if target.is_nodes() || target.is_folder() {
            Arc::new(FencedStorage { inner: self.storage(&target, &place.holder, &path).await?, permits })
        } else {
            Arc::new(S3Storage::new(Arc::new(permits), Arc::clone(&self.web)))
        };
        if needs_writer(job, &target) {
            check_writer(Arc::clone(&storage), &target).await?;
        }
        let repository = Repository::new(storage, &path, RepositoryKey::from_bytes(&grant.key)?);
        // Only this swarm reaches its holders, and it gives a repository to one job at a time.
        Ok(if target.is_nodes() { repository.with_lease() } else { repository })
    }
}

impl Permits {
    fn request(&self, method: TargetMethod, path: &str) -> pb::RepositoryRequest {
        let Self { job, target, .. } = self.clone();
        pb::RepositoryRequest { job, target, path: path.to_owned(), method: method.into(), ..Default::default() }
    }

    async fn get(&self, request: &pb::RepositoryRequest) -> RepoResult<String> {
        Ok(self.targets.ask(|mut client| async move { client.get_target_permit(request.clone()).await }).await?.url)
    }
}

#[tonic::async_trait]
impl S3Signer for Permits {
    async fn sign(&self, request: &S3Request) -> RepoResult<String> {
        let (method, page) = permit_for(request);
        self.get(&pb::RepositoryRequest { page, ..self.request(method, request.name()) }).await
    }

    async fn sign_upload(&self, name: &str, md5: &str) -> RepoResult<String> {
        self.get(&pb::RepositoryRequest { content_md5: md5.to_owned(), ..self.request(TargetMethod::Put, name) }).await
    }
}

#[tonic::async_trait]
impl Storage for FencedStorage {
    async fn put(&self, name: &str, data: Bytes) -> RepoResult<()> {
        self.permits.get(&self.permits.request(TargetMethod::Put, name)).await?;
        self.inner.put(name, data).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> RepoResult<Bytes> {
        self.inner.get(name, range).await
    }

    async fn list(&self, folder: &str) -> RepoResult<Vec<StoredObject>> {
        self.inner.list(folder).await
    }

    async fn delete(&self, name: &str) -> RepoResult<()> {
        self.permits.get(&self.permits.request(TargetMethod::Delete, name)).await?;
        self.inner.delete(name).await
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::pb::BackupTargetMode::{Active, ReadOnly};

    use super::*;

    #[test]
    fn job_outlasts_a_change_of_the_leader_but_not_a_refusal() {
        let codes = [Code::FailedPrecondition, Code::Unavailable, Code::Cancelled, Code::DeadlineExceeded];
        assert_eq!(codes.map(|code| is_refusal(&Status::new(code, ""))), [true, false, false, false]);
    }

    #[test]
    fn only_a_job_that_may_write_checks_the_writer() {
        let table = [
            (BackupJobKind::Snapshot, Active, true),
            (BackupJobKind::Remove, Active, true),
            (BackupJobKind::Check, Active, true),
            (BackupJobKind::Check, ReadOnly, false),
            (BackupJobKind::Restore, Active, false),
        ];
        for (kind, mode, expected) in table {
            let job = pb::BackupJob { kind: kind.into(), ..Default::default() };
            let target = pb::BackupTarget { mode: mode.into(), ..Default::default() };
            assert_eq!(needs_writer(&job, &target), expected, "{kind:?} {mode:?}");
        }
    }

    #[test]
    fn each_request_asks_for_the_permit_of_its_method() {
        let page = Some("next".to_owned());
        let table = [
            (S3Request::Get("a".into()), (TargetMethod::Get, None)),
            (S3Request::Put("a".into()), (TargetMethod::Put, None)),
            (S3Request::Delete("a".into()), (TargetMethod::Delete, None)),
            (S3Request::List { folder: "a".into(), token: page.clone() }, (TargetMethod::List, page)),
        ];
        for (request, expected) in table {
            assert_eq!(permit_for(&request), expected);
        }
    }
}
