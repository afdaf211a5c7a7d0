//! Hears the reports on backup jobs, and gives the keys and permits that they need.

use skep_proto::pb::backup_agent_server::BackupAgent;
use skep_proto::pb::{self, TargetMethod};
use tonic::{Request, Response, Status};

use super::{RpcResult, snapshot_before_removal, target_access, write};
use crate::backups::BackupAccess;
use crate::backups::{SnapshotError, after_report, may_use, own_storage, safety, targets};
use skep_manager_state::store::Store;
use skep_manager_state::sys;

/// The gRPC service `BackupAgent`.
#[derive(Debug)]
pub struct BackupAgentService {
    store: Store,
}

impl BackupAgentService {
    /// Creates the service of a manager.
    pub fn new(store: Store) -> Self {
        Self { store }
    }

    /// Returns the target of a request, if a job of the caller allows it.
    async fn permitted(&self, request: &Request<pb::RepositoryRequest>) -> Result<pb::BackupTarget, Status> {
        let node = self.store.calling_node(request)?;
        let pb::RepositoryRequest { job, target, path, .. } = request.get_ref();
        let writes = matches!(request.get_ref().method(), TargetMethod::Put | TargetMethod::Delete);
        // A former leader may not know that the job has ended.
        self.store.barrier().await.map_err(SnapshotError::Write)?;
        let state = self.store.read();
        if !state.backup_jobs_on(node).any(|it| it.id == *job) || !may_use(&state, node, target, path, writes) {
            return Err(
                SnapshotError::Refused("use the target: it was removed, or the job has ended".to_owned()).into()
            );
        }
        Ok(targets::find(&state, target)?.clone())
    }
}

#[tonic::async_trait]
impl BackupAgent for BackupAgentService {
    async fn report_backup_job(&self, request: Request<pb::BackupJobReport>) -> RpcResult<pb::BackupReportReply> {
        let node = self.store.calling_node(&request)?;
        let report = request.into_inner();
        let is_own = self.store.read().backup_jobs_on(node).any(|job| job.id == report.id);
        if is_own {
            let has_moved = self.store.backup_link().note_report(&report.id, report.done_bytes);
            write(&self.store, |state| Ok(safety::after_progress(state, &report, has_moved, sys::now()))).await?;
            write(&self.store, |state| Ok(own_storage::findings(state, node, &report))).await?;
            let report = own_storage::remainder(&report);
            write(&self.store, |state| Ok(after_report(state, node, &report, sys::now()))).await?;
        }
        Ok(Response::new(pb::BackupReportReply {}))
    }

    async fn report_standby(&self, request: Request<pb::StandbyReport>) -> RpcResult<pb::StandbyReportReply> {
        let node = self.store.calling_node(&request)?;
        let state = self.store.read();
        self.store.backup_link().standbys.lock().note(&state, node, request.into_inner(), sys::now());
        Ok(Response::new(pb::StandbyReportReply { counter: state.index() }))
    }

    async fn snapshot_before_removal(&self, request: Request<pb::FoundVolume>) -> RpcResult<pb::SafetySnapshot> {
        let node = self.store.calling_node(&request)?;
        Ok(Response::new(snapshot_before_removal(&self.store, node, request.get_ref()).await?.unwrap_or_default()))
    }

    async fn get_repository_key(&self, request: Request<pb::RepositoryRequest>) -> RpcResult<pb::RepositoryGrant> {
        let target = self.permitted(&request).await?;
        let key = target_access(&self.store)?
            .key(&target, &request.get_ref().path)
            .await
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(pb::RepositoryGrant { key, ..Default::default() }))
    }

    async fn get_target_permit(&self, request: Request<pb::RepositoryRequest>) -> RpcResult<pb::RepositoryGrant> {
        let target = self.permitted(&request).await?;
        let url =
            target_access(&self.store)?.sign(&target, request.get_ref()).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(pb::RepositoryGrant { url, ..Default::default() }))
    }
}
