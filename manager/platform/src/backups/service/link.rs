//! Connects the leader's loop for backups, the calls about them, and the daemon's access to targets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;
use futures_util::stream::BoxStream;
use parking_lot::Mutex;
use skep_proto::model::NodeState;
use skep_proto::pb::{self, BackupJobPhase};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backups::StandbyReports;
use crate::client::PlatformMemory;
use skep_manager_state::store::{State, StoreView};

/// A job fails if its node does not report for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The access of a manager to the targets. Each target has its secrets, and each error is a sentence.
#[async_trait::async_trait]
pub trait TargetAccess: Debug + Send + Sync {
    /// Tests a target, and makes this swarm its writer. Returns the spelling of the recovery key to store.
    async fn claim(&self, target: &pb::BackupTarget) -> Result<String, String>;

    /// Tests the credentials of a target that has a writer.
    async fn test(&self, target: &pb::BackupTarget) -> Result<(), String>;

    /// Returns the key of the repository at a path.
    async fn key(&self, target: &pb::BackupTarget, path: &str) -> Result<Vec<u8>, String>;

    /// Returns the signed URL of a request, or an empty text if the target needs none.
    async fn sign(&self, target: &pb::BackupTarget, request: &pb::RepositoryRequest) -> Result<String, String>;

    /// Reads the list of a volume's snapshots.
    async fn list(&self, target: &pb::BackupTarget, volume: &pb::VolumeBackup) -> pb::VolumeSnapshots;

    /// Returns the parts of a snapshot's tar archive, or of one with only these `paths`. Each place has the
    /// id of the snapshot there, which may be empty for all but the first.
    fn export(
        &self,
        places: Vec<(pb::BackupTarget, String)>,
        volume: pb::VolumeBackup,
        paths: Vec<String>,
    ) -> BoxStream<'static, Result<pb::ExportPart, String>>;

    /// Returns the damage that lists and exports have met since the last call, by record and target.
    fn take_findings(&self) -> BTreeMap<(String, String), pb::RepositoryFindings>;
}

/// The data about backups that is not stored.
#[derive(Debug, Default)]
pub struct BackupLink {
    pub(crate) access: Mutex<Option<Arc<dyn TargetAccess>>>,
    /// Held from the check of a restore to its proposal, so that two cannot both pass.
    pub(crate) restoring: tokio::sync::Mutex<()>,
    /// Wakes the loop.
    pub(crate) news: Notify,
    pub(crate) standbys: Mutex<StandbyReports>,
    /// The time and the bytes of the last report on each job.
    reports: Mutex<BTreeMap<String, (Instant, u64)>>,
}

impl BackupLink {
    /// Returns whether the job has made progress since the last report.
    pub(crate) fn note_report(&self, job: &str, done_bytes: u64) -> bool {
        self.reports.lock().insert(job.to_owned(), (Instant::now(), done_bytes)).is_none_or(|last| last.1 != done_bytes)
    }

    pub(crate) fn done_bytes(&self, job: &str) -> u64 {
        self.reports.lock().get(job).map_or(0, |(_, bytes)| *bytes)
    }

    pub(crate) fn forget_reports(&self) {
        self.reports.lock().clear();
        *self.standbys.lock() = StandbyReports::default();
    }

    /// Returns the jobs that have waited too long for their nodes.
    pub(crate) fn silent_jobs(&self, state: &State) -> BTreeSet<String> {
        let mut reports = self.reports.lock();
        let is_awaited = |job: &&pb::BackupJob| match job.phase() {
            BackupJobPhase::Stopping => false,
            // The time begins anew when the node returns.
            BackupJobPhase::Binding => state.node(job.node_id()).is_some_and(|it| it.status.state == NodeState::Ready),
            _ => job.is_active(),
        };
        let waiting = state.backup_jobs().filter(is_awaited);
        let last = |job: &pb::BackupJob| (job.id.clone(), reports.get(&job.id).copied().unwrap_or((Instant::now(), 0)));
        *reports = waiting.map(last).collect();
        reports.iter().filter(|(_, (at, _))| at.elapsed() > SILENCE_MAX).map(|(id, _)| id.clone()).collect()
    }
}

/// The way from a store to the memory about backups.
#[ext(BackupAccess)]
pub impl StoreView {
    /// Gives this manager its way to the backup targets.
    fn set_target_access(&self, access: Arc<dyn TargetAccess>) {
        *self.backup_link().access.lock() = Some(access);
    }

    /// Returns what this manager knows about the targets, outside the state.
    fn backup_link(&self) -> &BackupLink {
        &PlatformMemory::of(self).backups
    }
}
