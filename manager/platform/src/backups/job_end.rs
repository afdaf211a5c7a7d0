//! The causes for which the leader ends a job before its node has finished it.

use std::collections::BTreeSet;

use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::backup_policy::split_command;
use skep_proto::model::{Node, NodeId, NodeState};
use skep_proto::pb::{self, BackupFailure, BackupJobKind as Kind, BackupJobPhase as Phase};

use super::{rebind, unattended};
use skep_manager_state::store::State;
use skep_manager_swarm::requests::Handover;

/// Why the leader ends a job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JobEnd {
    #[error("a user has cancelled the restore")]
    Cancelled,
    #[error("the managers were restored meanwhile")]
    ManagersRestored,
    #[error("node {node} has lost the restored copy; mount its disk, and repeat the restore")]
    CopyLost { node: String },
    #[error("node {node} is down or was removed")]
    NodeGone { node: String },
    #[error("node {node} has returned, so its services keep their newer data")]
    LostNodeReturned { node: String },
    #[error("a user has paused or drained the lost node")]
    LostNodeWithdrawn,
    #[error("the volume was restored meanwhile")]
    VolumeRestored,
    #[error("its settings were changed meanwhile")]
    CommandChanged,
    #[error("node {node} does not answer; start its daemon")]
    NodeSilent { node: String },
    #[error("volume {volume} is being moved; wait for the end of the move, or cancel it")]
    VolumeMoving { volume: String },
    #[error("{why}")]
    NoImage { why: String },
    /// The job was planned with this error, or another job of its recovery has failed with it.
    #[error("{error}")]
    Inherited { error: String, failure: BackupFailure },
}

impl JobEnd {
    /// Returns the error that a job has.
    pub(super) fn inherited_from(job: &pb::BackupJob) -> Self {
        Self::Inherited { error: job.error.clone(), failure: job.failure() }
    }

    /// Returns the job with this error.
    pub(super) fn applied_to(&self, job: &pb::BackupJob) -> pb::BackupJob {
        let failure = match self {
            Self::Cancelled => BackupFailure::Cancelled,
            Self::Inherited { failure, .. } => *failure,
            _ => BackupFailure::Unspecified,
        };
        pb::BackupJob { error: self.to_string(), failure: failure.into(), ..job.clone() }
    }

    /// Returns why a job that has not ended cannot continue. `silent` has the jobs whose nodes have ceased to report.
    pub(super) fn of(state: &State, job: &pb::BackupJob, silent: &BTreeSet<String>) -> Option<Self> {
        let (node, is_silent) = (job.node_name.clone(), silent.contains(&job.id));
        if !job.error.is_empty() {
            return Some(Self::inherited_from(job));
        }
        if job.epoch != state.epoch_of_claims() {
            return Some(Self::ManagersRestored);
        }
        let Some(own) = state.node(job.node_id()).filter(|it| !it.has_left()) else {
            return Some(Self::NodeGone { node });
        };
        // From its installation on, a restore only goes forward, and so outwaits an outage of its node.
        if Handover::Restore(job).is_committed() {
            let has_lost_copy = job.phase() == Phase::Binding && is_silent;
            return has_lost_copy.then_some(Self::CopyLost { node });
        }
        if own.status.state == NodeState::Down {
            Some(Self::NodeGone { node })
        } else if let Some(returned) = returned_node(state, job) {
            Some(Self::LostNodeReturned { node: returned.description.hostname.clone() })
        } else if unattended::is_withdrawn(state, job) {
            Some(Self::LostNodeWithdrawn)
        } else if let Some(end) = rebind::failure_of_partner(state, job) {
            Some(end)
        } else if job.kind() == Kind::Snapshot && job.volumes.iter().any(|it| has_other_data(state, it)) {
            Some(Self::VolumeRestored)
        } else if job.volumes.iter().any(|it| has_old_command(state, it)) {
            Some(Self::CommandChanged)
        } else if is_silent {
            Some(Self::NodeSilent { node })
        } else {
            None
        }
    }

    /// Returns the refusal of a job whose volume is being moved.
    pub(super) fn of_move(state: &State, job: &pb::BackupJob) -> Option<Self> {
        let mut moving = state.volume_moves().filter(|it| !it.has_ended()).flat_map(|it| &it.volumes);
        let volume = moving.find(|name| job.volumes.iter().any(|volume| volume.source == **name))?;
        Some(Self::VolumeMoving { volume: volume.clone() })
    }
}

/// Returns the lost node of a recovery, if it is back before the users stop. Only a recovery names former nodes so early.
fn returned_node<'a>(state: &'a State, job: &pb::BackupJob) -> Option<&'a Node> {
    if !matches!(job.phase(), Phase::Queued | Phase::Running) {
        return None;
    }
    let ids = job.volumes.iter().flat_map(|it| &it.former_nodes).filter_map(|id| NodeId::from_bytes(id).ok());
    ids.filter_map(|id| state.node(id)).map(AsRef::as_ref).find(|node: &&Node| node.has_contact())
}

/// Returns whether the record of a volume has followed a restored copy since the job was planned.
fn has_other_data(state: &State, volume: &pb::BackupJobVolume) -> bool {
    state.volume_backup(&volume.backup).is_none_or(|record| record.data_id != volume.data_id)
}

/// Returns whether a service no longer has the `tar_command` of a job. A command that hangs must not block the one
/// that corrects it.
fn has_old_command(state: &State, volume: &pb::BackupJobVolume) -> bool {
    let (_, Some(command)) = split_command(&volume.policy) else { return false };
    let Some(service) = state.service_by_name(&volume.service) else { return false };
    service.spec.labels.values().all(|text| split_command(text).1 != Some(command))
}
