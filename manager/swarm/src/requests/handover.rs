//! The steps that moves and restores share: stop the users, commit, install, and start the users.
//!
//! | stage | a node is down | a node reports an obstacle | a user cancels |
//! |---|---|---|---|
//! | before the commit | it fails, and the data is as before | it fails | it fails |
//! | after the commit | it waits | it waits, and the node tries again | refused |
//!
//! After the commit, a handover fails only if its node is removed or has lost the copy. A node that has
//! not begun to install a restore may also give it up, because the data is then still as before.

use std::collections::BTreeSet;

use skep_proto::model::{Moment, MovePhase, NodeId, NodeState, Service, Slot, Task, VolumeMove};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind, BackupJobPhase};

use crate::data::DataBindings;
use crate::data::stop_task;
use skep_manager_state::store::{Change, State};

/// A change that gives other data to some slots.
#[derive(Clone, Copy, Debug)]
pub enum Handover<'a> {
    /// The volumes come from another node.
    Move(&'a VolumeMove),
    /// The volumes come from snapshots.
    Restore(&'a pb::BackupJob),
}

/// How far a handover has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandoverStage<'a> {
    /// It can still be undone.
    Preparing,
    /// It only goes forward. The text is the obstacle that the node has reported, or empty.
    Committed(&'a str),
    /// The slots have had the data since this time.
    Installed(Moment),
    Failed(&'a str),
}

/// Returns the name under which a handover stores a slot.
pub(crate) fn slot_name(service: &Service, slot: Slot) -> String {
    match slot {
        Slot::Replica(number) => format!("{}.{number}", service.spec.name),
        Slot::Node(node) => format!("{}.{node}", service.spec.name),
    }
}

/// Returns the restore that is bringing the data of a service back from a lost node.
fn recovery_of<'a>(state: &'a State, service: &Service) -> Option<&'a pb::BackupJob> {
    let mut open = state.backup_jobs().filter(|job| job.recovery.is_some() && !job.has_ended());
    open.find(|job| job.services.iter().any(|name| name == service.spec.name.as_str()))
}

/// Returns why a service cannot get other data now.
pub fn recovery_refusal(state: &State, service: &Service) -> Option<String> {
    let job = recovery_of(state, service)?;
    Some(format!(
        "its data is being recovered on node {}; wait, or run `skep volume snapshot restore --cancel {}`",
        job.node_name,
        job.volumes.first()?.volume.escape_debug()
    ))
}

/// Returns why a task without a node waits for a handover, or `None` if the scheduler's reason suffices.
pub(crate) fn wait_reason(state: &State, task: &Task) -> Option<String> {
    if let Some(job) = recovery_of(state, state.service(task.service)?).filter(|it| it.obstacle.is_empty()) {
        return Some(format!(
            "waits for the recovery of {} on node {}",
            Handover::Restore(job).subject(),
            job.node_name
        ));
    }
    let restores = state.holding_restores().map(Handover::Restore);
    let moves = state.volume_moves().map(Handover::Move).filter(|it| it.is_committed());
    let handover = restores.chain(moves).find(|it| it.is_used_by(state, task))?;
    // The slot may be bound to a volume of the same name on a third node.
    let home = state.volume_binding(state.service(task.service)?, task).map(|binding| binding.node);
    let obstacle = handover.obstacle(state).map(|it| format!(": {it}")).unwrap_or_default();
    let reason = format!("waits for the {} of {}{obstacle}", handover.event(), handover.subject());
    state.waits_for_move(task, task.node.or(home)).then_some(reason)
}

impl<'a> Handover<'a> {
    /// Returns the node that gets the data.
    pub fn node(self) -> NodeId {
        match self {
            Self::Move(it) => it.target,
            Self::Restore(job) => job.node_id(),
        }
    }

    pub(crate) fn event(self) -> &'static str {
        match self {
            Self::Move(_) => "move",
            Self::Restore(_) => "restore",
        }
    }

    /// Names the volumes, for a sentence.
    pub fn subject(self) -> String {
        let names: Vec<&str> = match self {
            Self::Move(it) => it.volumes.iter().map(String::as_str).collect(),
            Self::Restore(job) => job.volumes.iter().map(|it| it.volume.as_str()).collect(),
        };
        format!("{} {}", if names.len() == 1 { "volume" } else { "volumes" }, names.join(", "))
    }

    pub(crate) fn stopped_slots(self) -> &'a [String] {
        match self {
            Self::Move(it) => &it.stopped_slots,
            Self::Restore(job) => &job.stopped_slots,
        }
    }

    pub(crate) fn stage(self) -> HandoverStage<'a> {
        match self {
            Self::Move(it) => match it.phase {
                MovePhase::Committed if !it.is_target_done => HandoverStage::Committed(&it.error),
                MovePhase::Committed if it.error.is_empty() => HandoverStage::Installed(it.updated_at),
                MovePhase::Committed | MovePhase::Failed => HandoverStage::Failed(&it.error),
                _ => HandoverStage::Preparing,
            },
            Self::Restore(job) => match job.phase() {
                BackupJobPhase::Installing | BackupJobPhase::Binding if replaces_data(job) => {
                    HandoverStage::Committed(&job.obstacle)
                }
                BackupJobPhase::Done => HandoverStage::Installed(Moment(job.ended_at)),
                BackupJobPhase::Failed => HandoverStage::Failed(&job.error),
                _ => HandoverStage::Preparing,
            },
        }
    }

    /// Returns whether the handover is under way, and only goes forward.
    pub fn is_committed(self) -> bool {
        matches!(self.stage(), HandoverStage::Committed(_))
    }

    /// Returns whether a task mounts the data on the node that gets it, or would mount it there.
    pub(crate) fn is_used_by(self, state: &State, task: &Task) -> bool {
        task.node.is_none_or(|node| node == self.node())
            && match self {
                Self::Move(it) => state
                    .node(it.target)
                    .and_then(|node| state.volume_user(task, node))
                    .is_some_and(|user| user.uses(it)),
                Self::Restore(job) => state.is_user_of_restore(job, task, None),
            }
    }

    /// Returns why a committed handover does not go forward, and what a user can do.
    pub fn obstacle(self, state: &State) -> Option<String> {
        let HandoverStage::Committed(reported) = self.stage() else { return None };
        let node = state.node(self.node())?;
        let host = &node.description.hostname;
        if node.status.state == NodeState::Down {
            return Some(format!("node {host} is down; start it, or give it up with `skep node rm --force {host}`"));
        }
        (!reported.is_empty()).then(|| reported.to_owned())
    }

    /// Returns the changes that stop these tasks, and that store their slots for the verdict. Stops none
    /// while a daemon is away, because that would only take the traffic from the users.
    pub fn stop(self, state: &State, users: &[&Task]) -> Vec<Change> {
        let live: Vec<&Task> = users.iter().copied().filter(|task| task.desired.is_live()).collect();
        let mut nodes = live.iter().filter_map(|task| task.node).chain([self.node()]);
        if live.is_empty() || nodes.any(|node| state.away_node(node).is_some()) {
            return Vec::new();
        }
        let mut changes: Vec<Change> = live.iter().copied().map(stop_task).collect();
        let names = live.iter().filter_map(|task| Some(slot_name(state.service(task.service)?, task.slot)));
        let all: BTreeSet<String> = names.chain(self.stopped_slots().iter().cloned()).collect();
        let stopped_slots = all.into_iter().collect();
        changes.push(match self {
            Self::Move(it) => Change::SetVolumeMove(Box::new(VolumeMove { stopped_slots, ..it.clone() })),
            Self::Restore(job) => Change::put_backup(Record::Job(pb::BackupJob { stopped_slots, ..job.clone() })),
        });
        changes
    }
}

/// Returns whether a job is a restore in place. One with a new name has no users, so it can always fail.
fn replaces_data(job: &pb::BackupJob) -> bool {
    job.kind() == BackupJobKind::Restore && job.volumes.iter().any(|it| !it.replaced_ids.is_empty())
}
