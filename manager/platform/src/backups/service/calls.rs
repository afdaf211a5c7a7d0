//! The RPCs with which users manage targets and snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use skep_proto::model::data_mark::DataId;
use skep_proto::pb::backups_server::Backups;
use skep_proto::pb::{self, BackupJobKind};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::reads::sort;
use super::{BackupService, RpcResult, target_access, write};
use crate::backups::BackupAccess;
use crate::backups::choice::{self, is_visible, short_id};
use crate::backups::coverage::{covered, is_left_over, uncovered_records, uncovered_warning, update_records, want};
use crate::backups::jobs::{job_repository, new_job, put, with_state_copies};
use crate::backups::removal::removal_jobs;
use crate::backups::steps::{RestoreFacts, cancel_restores, plan_restore};
use crate::backups::{
    SnapshotError, StandbyFacts, automatic, holders, lost_copies, pace, retry, safety, schedule, sources, standbys,
    targets,
};
use crate::guard::UserCall;
use skep_manager_state::store::{CallStore, Exemption, Store};
use skep_manager_state::sys;
use skep_manager_swarm::requests::{FreeDisks, Handover, HandoverJudge};

/// Interval at which a waiting call reads the state.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// A call waits this long for the record of a volume that has just got its first files or its first target.
const RECORD_TIME_MAX: Duration = Duration::from_secs(5);

/// Number of repositories that one call reads at the same time.
const READS_MAX: usize = 16;

/// Maximum number of queued jobs. Users can then start no further ones.
const QUEUED_MAX: usize = 10_000;

/// Removes the parts of a job that come from the specs of services. A restore gets the verdict to wait.
pub(super) fn shown(mut job: pb::BackupJob) -> pb::BackupJob {
    job.verdict = (job.kind() == BackupJobKind::Restore).then(pb::HandoverVerdict::default);
    job.error_if_unchanged = None;
    for volume in &mut job.volumes {
        volume.policy.clear();
        volume.labels.clear();
    }
    job
}

/// Stores the jobs that are new.
pub(super) async fn start(store: &Store, jobs: Vec<pb::BackupJob>) -> RpcResult<pb::BackupJobs> {
    write(store, |state| {
        if state.backup_jobs().filter(|it| it.phase() == pb::BackupJobPhase::Queued).count() > QUEUED_MAX {
            return Err(SnapshotError::Refused("start the job: too many are waiting; try again later".to_owned()));
        }
        Ok(jobs.iter().filter(|job| job.version == 0).cloned().flat_map(put).collect())
    })
    .await?;
    Ok(Response::new(pb::BackupJobs { jobs: jobs.into_iter().map(shown).collect(), standbys: Vec::new() }))
}

impl BackupService {
    fn admit<T>(&self, request: Request<T>) -> Result<(Arc<UserCall>, T), Status> {
        self.store.require_manager(&request)?;
        Ok((UserCall::of(&request), request.into_inner()))
    }

    /// Like [`Self::admit`], for a call that proposes. Also returns the store of the call.
    fn admit_change<T>(&self, request: Request<T>) -> Result<(CallStore, Arc<UserCall>, T), Status> {
        let store = self.store.for_call(&request)?;
        let (call, request) = self.admit(request)?;
        Ok((store, call, request))
    }

    fn targets(&self) -> RpcResult<pb::BackupTargets> {
        let state = self.store.read();
        let shown = |it: &pb::BackupTarget| pb::BackupTarget {
            is_key_at_risk: automatic::is_key_at_risk(&state, it),
            ..it.without_secrets()
        };
        Ok(Response::new(pb::BackupTargets { targets: state.backup_targets().map(shown).collect() }))
    }

    /// Lets each node confirm that it sees the same folder as the leader. Returns warnings.
    async fn probe_folder(&self, target: &pb::BackupTarget) -> Result<Vec<String>, Status> {
        let mut warnings = Vec::new();
        let mut jobs = Vec::new();
        {
            let state = self.store.read();
            let repositories = vec![job_repository(target, &pb::VolumeBackup::default())];
            let volumes = vec![pb::BackupJobVolume { repositories, ..Default::default() }];
            for node in state.nodes() {
                let job = new_job(&state, BackupJobKind::Probe, node.id, sys::now(), &mut sys::seed());
                match node.has_contact() {
                    true => jobs.push(pb::BackupJob { volumes: volumes.clone(), ..job }),
                    false => warnings.push(format!("node {} was not tested, because it is down", job.node_name)),
                }
            }
        }
        for mut job in start(&self.store.unreviewed(Exemption::TargetProbe), jobs).await?.into_inner().jobs {
            while !job.has_ended() {
                sleep(POLL_EVERY).await;
                self.store.barrier().await.map_err(SnapshotError::Write)?;
                job = self.job(&job.id, &[])?;
            }
            if !job.error.is_empty() {
                return Err(SnapshotError::Refused(format!("add backup target {}: {}", target.name, job.error)).into());
            }
            warnings.extend(job.notices);
        }
        Ok(warnings)
    }

    fn job(&self, id: &str, stacks: &[String]) -> Result<pb::BackupJob, SnapshotError> {
        let state = self.store.read();
        let sees = |it: &pb::BackupJobVolume| state.volume_backup(&it.backup).is_some_and(|it| is_visible(stacks, it));
        let job = state.backup_job(id).filter(|job| stacks.is_empty() || job.volumes.iter().all(sees));
        let job =
            job.ok_or_else(|| SnapshotError::Missing(format!("find backup job {id}: it may have ended long ago")))?;
        let done_bytes = self.store.backup_link().done_bytes(id);
        let leader_state = self.store.leader_state();
        let judge = HandoverJudge { state: &state, leader_state: &leader_state, now: sys::now() };
        Ok(pb::BackupJob {
            done_bytes,
            verdict: (job.kind() == BackupJobKind::Restore).then(|| judge.judge(Handover::Restore(job), &job.services)),
            ..shown(with_state_copies(&state, job))
        })
    }

    fn names(&self, call: &UserCall, selector: &pb::SnapshotSelector) -> Result<Vec<String>, SnapshotError> {
        Ok(choice::records(&self.store.read(), selector, call.stacks())?.iter().map(|it| it.name.clone()).collect())
    }

    /// Returns the records of one volume whose files the caller may read and replace.
    fn own_names(&self, call: &UserCall, selector: &pb::SnapshotSelector, action: &str) -> Result<Vec<String>, Status> {
        if selector.volume.is_empty() {
            return Err(SnapshotError::Invalid(format!("{action} a snapshot: the request names no volume")).into());
        }
        let names = self.names(call, selector)?;
        for name in &names {
            let stack = self.store.read().volume_backup(name).map(|it| it.stack.clone()).unwrap_or_default();
            call.admit_volume(action, &selector.volume, &stack)?;
        }
        Ok(names)
    }

    /// Reads the snapshots of some records from one target, or from all if `only` is empty.
    pub(super) async fn read(&self, names: &[String], only: &str) -> Result<pb::VolumeSnapshots, Status> {
        let access = target_access(&self.store)?;
        let mut places = Vec::new();
        {
            let state = self.store.read();
            for record in names.iter().filter_map(|name| state.volume_backup(name)) {
                let targets = state.backup_targets().filter(|it| only.is_empty() || it.name == only);
                places.extend(targets.map(|target| (target.clone(), record.clone())));
            }
        }
        let mut all = pb::VolumeSnapshots::default();
        for part in places.chunks(READS_MAX) {
            let reads: Vec<_> = part.iter().map(|(target, record)| access.list(target, record)).collect();
            for found in join_all(reads).await {
                all.snapshots.extend(found.snapshots);
                all.errors.extend(found.errors);
            }
        }
        sort(&mut all.snapshots);
        self.store_findings().await;
        Ok(all)
    }

    /// Plans the jobs of a request, once its volumes have their records.
    async fn awaited_snapshot_jobs(
        &self,
        call: &UserCall,
        selector: &pb::SnapshotSelector,
    ) -> Result<Vec<pb::BackupJob>, SnapshotError> {
        let deadline = Instant::now() + RECORD_TIME_MAX;
        loop {
            match self.snapshot_jobs(call, selector) {
                Err(SnapshotError::Missing(_)) if Instant::now() < deadline => sleep(POLL_EVERY).await,
                jobs => return jobs,
            }
        }
    }

    fn snapshot_jobs(
        &self,
        call: &UserCall,
        selector: &pb::SnapshotSelector,
    ) -> Result<Vec<pb::BackupJob>, SnapshotError> {
        let state = self.store.read();
        let records = choice::records(&state, selector, call.stacks())?;
        if !update_records(&state, &covered(&state), sys::now()).is_empty() {
            return Err(SnapshotError::Missing("create a snapshot: the volumes are changing; try again".to_owned()));
        }
        if let [record] = records[..]
            && let Some(node) = lost_copies::holder(&state, record)
            && let Some(job) = safety::of_lost_copy(&state, record, node.id, sys::now(), &mut sys::seed())
        {
            return Ok(vec![job]);
        }
        let unused = safety::of_unused(&state, &records, &selector.target, sys::now(), &mut sys::seed());
        if !selector.volume.is_empty() && !unused.is_empty() {
            return Ok(unused);
        }
        schedule::requested_snapshots(&state, &records, &selector.target, sys::now(), &mut sys::seed())
    }
}

#[tonic::async_trait]
impl Backups for BackupService {
    type ExportSnapshotStream = BoxStream<'static, Result<pb::ExportPart, Status>>;

    async fn add_backup_target(
        &self,
        request: Request<pb::AddBackupTargetRequest>,
    ) -> RpcResult<pb::AddedBackupTarget> {
        let (store, _, request) = self.admit_change(request)?;
        let _turn = self.claiming.lock().await;
        let is_only_tested = request.only_tests;
        let target = targets::requested(&self.store.read(), request, sys::now(), sys::seed())?;
        let is_new = target.version == 0;
        let access = target_access(&self.store)?;
        let tested = match is_new {
            true => access.claim(&target).await,
            false => access.test(&target).await.map(|()| target.recovery_key().to_owned()),
        };
        let key =
            tested.map_err(|error| SnapshotError::Refused(format!("add backup target {}: {error}", target.name)))?;
        let target = target.with_recovery_key(key);
        let mut warnings = if is_new && target.is_folder() { self.probe_folder(&target).await? } else { Vec::new() };
        if target.is_nodes() && !target.is_automatic() && self.store.read().nodes().count() < 2 {
            warnings.push("the swarm has one node, so all snapshots fail until a second one joins".to_owned());
        }
        warnings.extend(uncovered_warning(&self.store.read()));
        if !is_only_tested {
            write(&store, |state| Ok(targets::storing(state, &target))).await?;
        }
        Ok(Response::new(pb::AddedBackupTarget { is_new, warnings, is_only_tested }))
    }

    async fn get_recovery_key(&self, request: Request<pb::BackupTargetRequest>) -> RpcResult<pb::TargetRecoveryKey> {
        let (_, request) = self.admit(request)?;
        let key = targets::find(&self.store.read(), &request.name)?.recovery_key().to_owned();
        let store = self.store.unreviewed(Exemption::FetchedKey);
        let noted = write(&store, |state| Ok(Vec::from_iter(automatic::after_key_fetch(state, &request.name)))).await;
        // A user may need the key most while the managers are failing.
        if let Err(error) = noted {
            tracing::warn!(%error, "the fetch of a recovery key cannot be recorded");
        }
        Ok(Response::new(pb::TargetRecoveryKey { key }))
    }

    async fn remove_backup_target(&self, request: Request<pb::BackupTargetRequest>) -> RpcResult<pb::BackupTargets> {
        let (store, _, request) = self.admit_change(request)?;
        write(&store, |state| targets::removal(state, &request)).await?;
        self.targets()
    }

    async fn resume_backup_target(&self, request: Request<pb::BackupTargetRequest>) -> RpcResult<pb::BackupTargets> {
        let (store, _, request) = self.admit_change(request)?;
        let _turn = self.claiming.lock().await;
        let target = targets::resumed(&self.store.read(), &request.name, sys::seed())?;
        let claimed = target_access(&self.store)?.claim(&target).await;
        claimed.map_err(|error| SnapshotError::Refused(format!("resume backup target {}: {error}", target.name)))?;
        write(&store, |state| Ok(targets::storing(state, &target))).await?;
        self.targets()
    }

    async fn list_backup_targets(
        &self,
        request: Request<pb::ListBackupTargetsRequest>,
    ) -> RpcResult<pb::BackupTargets> {
        self.admit(request)?;
        self.targets()
    }

    async fn list_volume_backups(
        &self,
        request: Request<pb::ListVolumeBackupsRequest>,
    ) -> RpcResult<pb::VolumeBackups> {
        let (call, _) = self.admit(request)?;
        let state = self.store.read();
        let mut volumes: Vec<_> = state.volume_backups().filter(|it| is_visible(call.stacks(), it)).cloned().collect();
        volumes.retain(|it| !lost_copies::is_unsaved(it) || lost_copies::holder(&state, it).is_some());
        let copies = if volumes.is_empty() { Default::default() } else { covered(&state) };
        let reports = self.standbys();
        let facts = StandbyFacts::new(&state, &self.store.leader_state(), &reports, sys::now());
        let mut standbys = standbys::shown(&state, &copies, &facts);
        for record in &mut volumes {
            record.labels.clear();
            record.standby = standbys.remove(record.name.as_str());
            if lost_copies::holder(&state, record).is_none() {
                record.lost_copy = None;
            }
            record.is_left_over = is_left_over(&state, record);
            let Some(copy) = DataId::new(record.data_id).and_then(|id| copies.get(&id)) else { continue };
            // The stored record stays protected, so that a restore still prefers its snapshots.
            if schedule::is_retired(&state, copy) {
                want(record, &BTreeSet::new(), sys::now());
            }
            record.pace = pace::shown(&state, record, &copy.policy);
            if !record.has_snapshot() {
                let is_first = |job: &&pb::BackupJob| job.kind() == BackupJobKind::Snapshot && job.is_active();
                let first = state.backup_jobs().filter(is_first).find(|job| job.uses_backup(&record.name));
                record.first_read_bytes = first.map(|job| self.store.backup_link().done_bytes(&job.id));
            }
            let stored = record.clone();
            for status in record.repositories.iter_mut().filter(|status| status.is_wanted()) {
                if automatic::is_dormant(&state, &status.target) {
                    status.stop_wanting();
                    continue;
                }
                status.overdue_at = schedule::overdue_at(&stored, status, &copy.policy).0;
                status.advice = retry::pause_advice(copy, &record.volume, status).unwrap_or_default();
                retry::show_outage(&state, copy, status, sys::now());
                holders::show_outage(&state, copy.last_node(&state), status);
                status.has_long_pause = copy.policy.is_long_pause(Duration::from_millis(status.pause_ms));
            }
            record.repositories.iter_mut().for_each(|status| holders::hide_if_beside(copy.last_node(&state), status));
        }
        volumes.extend(uncovered_records(&state).into_iter().filter(|it| is_visible(call.stacks(), it)));
        let mut recoveries = self.store.leader_state().recoveries.clone();
        recoveries.retain(|it| choice::is_among(call.stacks(), &it.stack));
        Ok(Response::new(pb::VolumeBackups { volumes, recoveries, ..Default::default() }))
    }

    async fn list_snapshots(&self, request: Request<pb::SnapshotSelector>) -> RpcResult<pb::VolumeSnapshots> {
        let (call, selector) = self.admit(request)?;
        let names = self.names(&call, &selector)?;
        let mut found = self.read(&names, &selector.target).await?;
        found.snapshots.retain(|it| it.id.starts_with(&selector.snapshot));
        let state = self.store.read();
        if state.backup_targets().any(|it| it.is_nodes() && selector.allows_target(&it.name)) {
            for record in names.iter().filter_map(|name| state.volume_backup(name)) {
                let absent = holders::absent_history(&state, std::slice::from_ref(&record.name));
                let lasting = absent.filter(|(node, _)| !node.has_contact());
                found.errors.extend(lasting.map(|(_, text)| format!("volume {}: {text}", record.volume)));
            }
        }
        Ok(Response::new(found))
    }

    async fn get_backup_job(&self, request: Request<pb::GetBackupJobRequest>) -> RpcResult<pb::BackupJob> {
        let (call, request) = self.admit(request)?;
        Ok(Response::new(self.job(&request.id, call.stacks())?))
    }

    async fn create_snapshots(&self, request: Request<pb::SnapshotSelector>) -> RpcResult<pb::BackupJobs> {
        let (store, call, selector) = self.admit_change(request)?;
        // The first plan waits for the records that name the nodes, and the second one has their newest volumes.
        self.awaited_snapshot_jobs(&call, &selector).await?;
        self.until_reported(&selector, call.stacks()).await;
        start(&store, self.awaited_snapshot_jobs(&call, &selector).await?).await
    }

    async fn check_snapshots(&self, request: Request<pb::SnapshotSelector>) -> RpcResult<pb::BackupJobs> {
        let (store, call, selector) = self.admit_change(request)?;
        let mut jobs = Vec::new();
        {
            let state = self.store.read();
            let records = choice::records(&state, &selector, call.stacks())?;
            let is_meant = |it: &pb::RepositoryStatus| selector.target.is_empty() || it.target == selector.target;
            let is_only = records.len() == 1;
            for record in records.into_iter().filter(|it| is_only || it.repositories.iter().any(is_meant)) {
                jobs.push(schedule::check_job(&state, record, &selector.target, sys::now(), &mut sys::seed())?);
            }
        }
        if jobs.is_empty() {
            return Err(SnapshotError::Missing("check the snapshots: the managers know of none".to_owned()).into());
        }
        start(&store, jobs).await
    }

    async fn restore_snapshot(&self, request: Request<pb::RestoreSnapshotRequest>) -> RpcResult<pb::BackupJobs> {
        let (store, call, request) = self.admit_change(request)?;
        let selector = request.snapshot.clone().unwrap_or_default();
        let names = self.own_names(&call, &selector, "restore")?;
        let mut found = self.read_enough(&names, &selector).await?;
        if request.name.is_empty() {
            let relatives = choice::relatives(&self.store.read(), &names, &found);
            let mut more = self
                .read_enough(&relatives, &pb::SnapshotSelector { snapshot: String::new(), ..selector.clone() })
                .await?;
            if let Some(target) = sources::awaited_target(&selector, &found.snapshots, &more.snapshots) {
                let late = self.read(&relatives, &target).await?;
                more.snapshots.extend(late.snapshots);
            }
            found.snapshots.extend(more.snapshots);
            found.errors.extend(more.errors.into_iter().filter(|_| !found.snapshots.is_empty()));
        }
        let _turn = self.store.backup_link().restoring.lock().await;
        let job = {
            let state = self.store.read();
            let disks = FreeDisks::of(&state, &self.store.leader_state());
            let facts = RestoreFacts { names, found, disks, standbys: self.standbys(), now: sys::now() };
            plan_restore(&state, &request, facts, sys::seed())?
        };
        start(&store, vec![job]).await
    }

    async fn recover_node(&self, request: Request<pb::RecoverNodeRequest>) -> RpcResult<pb::NodeRecovery> {
        let (store, _, request) = self.admit_change(request)?;
        Ok(Response::new(self.recover(&store, &request).await?))
    }

    async fn cancel_restore(&self, request: Request<pb::SnapshotSelector>) -> RpcResult<pb::CancelRestoreReply> {
        let (store, call, selector) = self.admit_change(request)?;
        let names = self.own_names(&call, &selector, "restore")?;
        write(&store, |state| cancel_restores(state, &names, sys::now())).await?;
        Ok(Response::new(pb::CancelRestoreReply {}))
    }

    async fn remove_snapshots(&self, request: Request<pb::RemoveSnapshotsRequest>) -> RpcResult<pb::BackupJobs> {
        let (store, call, pb::RemoveSnapshotsRequest { volume, ids }) = self.admit_change(request)?;
        let names = self.own_names(&call, &pb::SnapshotSelector { volume, ..Default::default() }, "remove")?;
        let found = self.read(&names, "").await?;
        let jobs = removal_jobs(&self.store.read(), &ids, &found, sys::now(), sys::seed())?;
        start(&store, jobs).await
    }

    async fn export_snapshot(&self, request: Request<pb::SnapshotSelector>) -> RpcResult<Self::ExportSnapshotStream> {
        let (call, selector) = self.admit(request)?;
        let names = self.own_names(&call, &selector, "export")?;
        let found = self.read_enough(&names, &selector).await?;
        let snapshot = choice::snapshot(&self.store.read(), &selector, &names, &found, false)?;
        let places = sources::places(&self.store.read(), snapshot, &found, selector.target.is_empty())?;
        let record = self.store.read().volume_backup(&snapshot.backup).cloned().unwrap_or_default();
        let object = format!("volume {}", record.volume);
        let detail = format!("export of snapshot {}", short_id(&snapshot.id));
        call.record_order(pb::AuditRecord { object, stack: record.stack.clone(), detail, ..Default::default() })
            .await?;
        let parts = self.storing_findings(target_access(&self.store)?.export(places, record, selector.paths));
        let parts =
            parts.map_err(|error| Status::from(SnapshotError::Refused(format!("export the snapshot: {error}"))));
        Ok(Response::new(parts.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }
}
