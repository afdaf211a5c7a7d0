//! The move of local volumes from one node to another.

use super::id::{NodeId, VolumeMoveId};
use super::moment::Moment;

/// The phases of a move, in their order. A move ends as `Committed` or as `Failed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MovePhase {
    /// An earlier move uses one of the nodes.
    Queued,
    /// The nodes connect, and check the volumes and the free space. The users still run.
    Checking,
    /// The tasks that use the volumes stop.
    Stopping,
    /// The target receives the volumes, verifies them and syncs them.
    Copying,
    /// The target has the current copy.
    Committed,
    /// The source has the current copy.
    Failed,
}

/// The move of volumes that must stay together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeMove {
    /// Id of the move.
    pub id: VolumeMoveId,
    /// Raft index of the last change. The store sets this field.
    pub version: u64,
    /// The node that has the volumes.
    pub source: NodeId,
    /// The node that gets the volumes.
    pub target: NodeId,
    /// Names of the volumes, sorted.
    pub volumes: Vec<String>,
    /// The current phase.
    pub phase: MovePhase,
    /// Whether the source has done its part of this phase.
    pub is_source_done: bool,
    /// Whether the target has done its part of this phase.
    pub is_target_done: bool,
    /// The TCP port on which the target listens in this phase, or 0.
    pub port: u16,
    /// The size of the volumes before their users stopped.
    pub total_bytes: u64,
    /// The bytes that the target has received, plus those that it has verified.
    pub done_bytes: u64,
    /// Why the move failed, or why a node cannot finish it. Empty otherwise.
    pub error: String,
    /// Time of the last change. The store sets this field.
    pub updated_at: Moment,
    /// The slots whose tasks the move has stopped, as `SERVICE.SLOT`.
    pub stopped_slots: Vec<String>,
    /// Whether the commit drains the source, unless other data still ties a service to it.
    pub drains: bool,
}

impl VolumeMove {
    /// Returns a move that has not begun.
    #[must_use]
    pub fn new(id: VolumeMoveId, source: NodeId, target: NodeId, volumes: Vec<String>) -> Self {
        Self {
            id,
            version: 0,
            source,
            target,
            volumes,
            phase: MovePhase::Queued,
            is_source_done: false,
            is_target_done: false,
            port: 0,
            total_bytes: 0,
            done_bytes: 0,
            error: String::new(),
            updated_at: Moment(0),
            stopped_slots: Vec::new(),
            drains: false,
        }
    }

    /// Returns the move at the start of a later phase.
    #[must_use]
    pub fn in_phase(&self, phase: MovePhase) -> Self {
        Self { phase, is_source_done: false, is_target_done: false, port: 0, ..self.clone() }
    }

    /// Returns the move after a failure. Only a source that may have begun to copy must confirm the
    /// failure, because its volumes cannot be mounted until it knows.
    #[must_use]
    pub fn failed(&self, error: String) -> Self {
        let is_source_done = self.phase < MovePhase::Copying;
        Self { error, is_source_done, is_target_done: true, ..self.in_phase(MovePhase::Failed) }
    }

    /// Returns whether it is decided which node has the current copy.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.phase >= MovePhase::Committed
    }

    /// Returns whether the move has ended, and no node has anything left to do.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.has_ended() && self.is_source_done && self.is_target_done
    }

    /// Returns whether the node takes part in the move, and has not finished with it.
    #[must_use]
    pub fn occupies(&self, node: NodeId) -> bool {
        let is_open = |is_done: bool| !(self.has_ended() && is_done);
        (node == self.source && is_open(self.is_source_done)) || (node == self.target && is_open(self.is_target_done))
    }

    /// Returns whether the users of the volumes must wait, because no copy can be mounted.
    #[must_use]
    pub fn holds_users(&self) -> bool {
        match self.phase {
            MovePhase::Queued | MovePhase::Checking => false,
            MovePhase::Stopping | MovePhase::Copying => true,
            MovePhase::Committed => !self.is_target_done,
            MovePhase::Failed => !self.is_source_done,
        }
    }
}
