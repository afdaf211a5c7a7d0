//! The places of backups in a target, and the phases of backup jobs.

use std::fmt;

use super::{Moment, NodeId};
use crate::pb::{self, BackupJobPhase};

/// The location of the target that consists of the other nodes, and the name of the automatic target.
pub const NODES: &str = "nodes";

/// The label of a template in a trial restore, with the addresses that its tasks may reach. No stored service has it.
pub const TRIAL_LABEL: &str = "skep.template.trial";

/// The automatic target deletes the snapshots of a removed stack after this many days.
pub const REMOVED_KEPT_DAYS: u32 = 30;

const CHECK_DAYS_DEFAULT: u32 = 30;

impl fmt::Debug for pb::BackupSecrets {
    /// Omits all fields, because logs must not contain them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupSecrets").finish_non_exhaustive()
    }
}

impl pb::BackupTarget {
    /// Returns whether the target consists of the other nodes.
    #[must_use]
    pub fn is_nodes(&self) -> bool {
        self.location == NODES
    }

    /// Returns whether this is the target that the leader adds by itself.
    #[must_use]
    pub fn is_automatic(&self) -> bool {
        self.is_nodes() && self.name == NODES
    }

    /// Returns whether this is the automatic target, and the leader has paused it.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        self.is_automatic() && !self.is_active()
    }

    /// Returns whether the target is a folder that all nodes have mounted.
    #[must_use]
    pub fn is_folder(&self) -> bool {
        self.location.starts_with('/')
    }

    /// Returns whether the swarm may write to the target.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.mode == i32::from(pb::BackupTargetMode::Active)
    }

    /// Returns whether the target is the folder of a holder, from which the swarm was restored. It has no writer.
    #[must_use]
    pub fn is_copy_of_nodes(&self) -> bool {
        self.is_folder() && !self.is_active() && self.writer.is_empty()
    }

    /// Returns the folder of a volume's repository.
    #[must_use]
    pub fn repository_path(&self, backup: &str) -> String {
        format!("{}/volumes/{backup}", self.prefix)
    }

    /// Returns the folder of the repository with the managers' state and the images.
    #[must_use]
    pub fn state_path(&self) -> String {
        format!("{}/cluster", self.prefix)
    }

    /// Returns the name of the object that says which swarm may write.
    #[must_use]
    pub fn writer_path(&self) -> String {
        format!("{}/writer", self.prefix)
    }

    /// Returns the number of parts in which the daily checks read all data.
    #[must_use]
    pub fn check_parts(&self) -> u32 {
        if self.check_days == 0 { CHECK_DAYS_DEFAULT } else { self.check_days }
    }

    /// Returns the recovery key, or an empty text if the target lacks its secrets.
    #[must_use]
    pub fn recovery_key(&self) -> &str {
        self.secrets.as_ref().map_or("", |secrets| &secrets.recovery_key)
    }

    /// Returns the target with another recovery key.
    #[must_use]
    pub fn with_recovery_key(mut self, key: String) -> Self {
        self.secrets.get_or_insert_default().recovery_key = key;
        self
    }

    /// Returns the form that may leave the managers.
    #[must_use]
    pub fn without_secrets(&self) -> Self {
        Self { secrets: None, ..self.clone() }
    }
}

impl pb::DiskSpace {
    /// Returns the space that backups leave to the applications: 15% of the disk, up to 20 GiB.
    #[must_use]
    pub fn backup_reserve_bytes(&self) -> u64 {
        (self.total_bytes / 100 * 15).min(20 << 30)
    }
}

impl pb::WriteTracking {
    /// Says why a pause must read all changed files of the volume, if that has another cause than its small size.
    #[must_use]
    pub fn lack(&self) -> Option<String> {
        let cause = if self.fault.is_empty() { &self.obstacle } else { "it has noted a fault" };
        (!cause.is_empty()).then(|| format!("the node cannot track the writes to the volume, because {cause}"))
    }
}

impl pb::VolumeBackup {
    /// Returns whether a service needs further snapshots of the volume.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.protected_since > 0
    }

    /// Returns whether its snapshots of a time may have wrong bytes, because its node has missed a write.
    #[must_use]
    pub fn is_doubtful(&self, time: u64) -> bool {
        self.tracking.as_ref().is_some_and(|it| (it.doubtful_since..it.doubtful_until).contains(&time))
    }

    /// Returns the standby, unless it has other data than the volume has now.
    #[must_use]
    pub fn current_standby(&self) -> Option<&pb::Standby> {
        self.standby.as_ref().filter(|it| it.data_id == self.data_id)
    }

    /// Returns whether any target has a snapshot.
    #[must_use]
    pub fn has_snapshot(&self) -> bool {
        self.repositories.iter().any(pb::RepositoryStatus::has_snapshot)
    }

    /// Returns the time of the newest snapshot in any target.
    #[must_use]
    pub fn saved_at(&self) -> Option<u64> {
        self.repositories.iter().map(|status| status.saved_at).filter(|at| *at > 0).max()
    }

    /// Returns the statuses of the targets with a snapshot that outlasts the loss of the volume's node.
    pub fn saved_elsewhere(&self) -> impl Iterator<Item = &pb::RepositoryStatus> {
        self.repositories.iter().filter(|it| it.has_snapshot() && (it.holder.is_empty() || it.holder != self.node))
    }

    /// Returns the status in one target.
    #[must_use]
    pub fn status(&self, target: &str) -> Option<&pb::RepositoryStatus> {
        self.repositories.iter().find(|status| status.target == target)
    }
}

/// The state of a job, with the figures that only this state has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupJobState {
    /// Another job uses one of its volumes.
    Queued,
    /// It has the lease on its repositories.
    Active(BackupJobPhase),
    /// It has succeeded.
    Done {
        /// The time of its end.
        at: Moment,
    },
    /// It has failed.
    Failed {
        /// The time of its end.
        at: Moment,
        /// The cause of its error.
        failure: pb::BackupFailure,
    },
}

impl pb::BackupJob {
    /// Returns the state of the job.
    #[must_use]
    pub fn state(&self) -> BackupJobState {
        match self.phase() {
            BackupJobPhase::Queued => BackupJobState::Queued,
            BackupJobPhase::Done => BackupJobState::Done { at: Moment(self.ended_at) },
            BackupJobPhase::Failed => BackupJobState::Failed { at: Moment(self.ended_at), failure: self.failure() },
            phase => BackupJobState::Active(phase),
        }
    }

    /// Returns whether the job has failed for this cause.
    #[must_use]
    pub fn has_failed_for(&self, cause: pb::BackupFailure) -> bool {
        matches!(self.state(), BackupJobState::Failed { failure, .. } if failure == cause)
    }

    /// Returns the time at which a safety snapshot fails. Without one, no step waits for it, or its step has no limit.
    #[must_use]
    pub fn deadline(&self) -> Option<Moment> {
        (self.awaited_until > 0).then_some(Moment(self.awaited_until))
    }

    /// Returns whether the job uses the repository of the record with this name.
    #[must_use]
    pub fn uses_backup(&self, name: &str) -> bool {
        self.volumes.iter().any(|volume| volume.backup == name)
    }

    /// Returns the node that does the work.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId::from_bytes(&self.node).unwrap_or(NodeId::new(0))
    }

    /// Returns the id that the restores of a recovery share, if the leader has begun it without a user.
    #[must_use]
    pub fn attempt(&self) -> Option<&str> {
        self.recovery.as_ref().map(|it| it.attempt.as_str()).filter(|it| !it.is_empty())
    }

    /// Returns whether the job is done or has failed.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.state(), BackupJobState::Done { .. } | BackupJobState::Failed { .. })
    }

    /// Returns whether the job has begun and not ended.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self.state(), BackupJobState::Active(_))
    }

    /// Returns the job in another phase.
    #[must_use]
    pub fn in_phase(&self, phase: BackupJobPhase) -> Self {
        Self { phase: phase.into(), ..self.clone() }
    }
}

impl pb::JobRepository {
    /// Returns the name of the target.
    #[must_use]
    pub fn target_name(&self) -> &str {
        self.target.as_ref().map_or("", |target| &target.name)
    }
}

impl pb::SafetySnapshot {
    /// Returns whether the snapshot does not exist.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.command.is_empty()
    }

    /// Says why a volume stays after this failure. `forcing` tells the user how to force the removal.
    #[must_use]
    pub fn refusal(&self, forcing: &str) -> String {
        format!("{}; remove the cause and try again, or {forcing} to delete the data without a snapshot", self.message)
    }
}

impl pb::VolumeSnapshot {
    /// Returns the position among the snapshots of a volume. It does not depend on a clock.
    #[must_use]
    pub fn order(&self) -> (u64, u64) {
        (self.epoch, self.counter)
    }
}

impl pb::SnapshotSelector {
    /// The value of `snapshot` beside a time. No id begins with it.
    pub const BEFORE: &str = "before";

    /// Returns whether the selector names no id.
    #[must_use]
    pub fn means_newest(&self) -> bool {
        ["", "latest", Self::BEFORE].contains(&self.snapshot.as_str())
    }

    /// Returns whether a time in Unix milliseconds is within the limit.
    #[must_use]
    pub fn allows_time(&self, time: u64) -> bool {
        self.before == 0 || time <= self.before
    }

    /// Returns whether the snapshots of a target count.
    #[must_use]
    pub fn allows_target(&self, name: &str) -> bool {
        (self.target.is_empty() || self.target == name)
            && (self.targets.is_empty() || self.targets.iter().any(|it| it == name))
    }
}
