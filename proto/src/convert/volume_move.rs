//! Converts moves of volumes between messages and validated values.

use super::error::ConvertError;
use super::fields::unknown;
use crate::model::{Moment, MovePhase, NodeId, VolumeMove, VolumeMoveId};
use crate::pb;

impl TryFrom<pb::VolumeMove> for VolumeMove {
    type Error = ConvertError;

    fn try_from(wire: pb::VolumeMove) -> Result<Self, ConvertError> {
        // An unknown phase must not become the first one, in which a node would undo its steps.
        let phase = pb::VolumeMovePhase::try_from(wire.phase).map_err(|_| unknown("move", "phase", wire.phase))?;
        Ok(Self {
            id: VolumeMoveId::from_bytes(&wire.id)?,
            version: wire.version,
            source: NodeId::from_bytes(&wire.source)?,
            target: NodeId::from_bytes(&wire.target)?,
            volumes: wire.volumes,
            phase: phase.into(),
            is_source_done: wire.is_source_done,
            is_target_done: wire.is_target_done,
            port: u16::try_from(wire.port).unwrap_or(0),
            total_bytes: wire.total_bytes,
            done_bytes: wire.done_bytes,
            error: wire.error,
            updated_at: Moment(wire.updated_at),
            stopped_slots: wire.stopped_slots,
            drains: wire.drains,
        })
    }
}

impl From<&VolumeMove> for pb::VolumeMove {
    fn from(it: &VolumeMove) -> Self {
        Self {
            id: it.id.to_bytes(),
            version: it.version,
            source: it.source.to_bytes(),
            target: it.target.to_bytes(),
            volumes: it.volumes.clone(),
            phase: pb::VolumeMovePhase::from(it.phase).into(),
            is_source_done: it.is_source_done,
            is_target_done: it.is_target_done,
            port: it.port.into(),
            total_bytes: it.total_bytes,
            done_bytes: it.done_bytes,
            error: it.error.clone(),
            updated_at: it.updated_at.0,
            stopped_slots: it.stopped_slots.clone(),
            drains: it.drains,
        }
    }
}

impl From<pb::VolumeMovePhase> for MovePhase {
    fn from(phase: pb::VolumeMovePhase) -> Self {
        match phase {
            pb::VolumeMovePhase::Queued => Self::Queued,
            pb::VolumeMovePhase::Checking => Self::Checking,
            pb::VolumeMovePhase::Stopping => Self::Stopping,
            pb::VolumeMovePhase::Copying => Self::Copying,
            pb::VolumeMovePhase::Committed => Self::Committed,
            pb::VolumeMovePhase::Failed => Self::Failed,
        }
    }
}

impl From<MovePhase> for pb::VolumeMovePhase {
    fn from(phase: MovePhase) -> Self {
        match phase {
            MovePhase::Queued => Self::Queued,
            MovePhase::Checking => Self::Checking,
            MovePhase::Stopping => Self::Stopping,
            MovePhase::Copying => Self::Copying,
            MovePhase::Committed => Self::Committed,
            MovePhase::Failed => Self::Failed,
        }
    }
}
