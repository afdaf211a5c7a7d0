//! Converts placement rules between messages and validated values.

use super::error::ConvertError;
use super::fields::{millis, span, span_in};
use crate::model::{
    Affinity, Constraint, Moment, MoveStatus, NodeId, Operand, Placement, PlacementStatus, Platform, Strategy, TaskId,
    VolumeNode,
};
use crate::pb;

/// Bounds for the time between two automatic task moves during rebalancing.
const REBALANCE_EVERY_MS: std::ops::RangeInclusive<u64> = 1_000..=366 * 24 * 3_600_000;

impl TryFrom<pb::Placement> for Placement {
    type Error = ConvertError;

    fn try_from(part: pb::Placement) -> Result<Self, ConvertError> {
        let affinity = |rule: pb::Affinity| Affinity { service: rule.service, is_anti: rule.anti, is_soft: rule.soft };
        let volume_move_after = |ms| span(ms, "the time after which a slot gives up its volumes");
        let rebalance_every = |ms| span_in(ms, "the time between two automatic moves", REBALANCE_EVERY_MS);
        Ok(Self {
            constraints: part.constraints.into_iter().map(Into::into).collect(),
            spread: part.spread,
            max_replicas_per_node: (part.max_replicas_per_node != 0).then_some(part.max_replicas_per_node),
            platforms: part
                .platforms
                .into_iter()
                .map(|it| Platform { os: it.os, architecture: it.architecture })
                .collect(),
            preferred: part.preferred.into_iter().map(Into::into).collect(),
            affinities: part.affinities.into_iter().map(affinity).collect(),
            strategy: if part.binpack { Strategy::Binpack } else { Strategy::Spread },
            priority: part.priority,
            volume_move_after: part.volume_move_after_ms.map(volume_move_after).transpose()?,
            rebalance_every: Some(part.rebalance_every_ms).filter(|ms| *ms != 0).map(rebalance_every).transpose()?,
        })
    }
}

impl From<&Placement> for pb::Placement {
    fn from(part: &Placement) -> Self {
        let affinity =
            |rule: &Affinity| pb::Affinity { service: rule.service.clone(), anti: rule.is_anti, soft: rule.is_soft };
        let platform = |it: &Platform| pb::Platform { os: it.os.clone(), architecture: it.architecture.clone() };
        Self {
            constraints: part.constraints.iter().map(Into::into).collect(),
            spread: part.spread.clone(),
            max_replicas_per_node: part.max_replicas_per_node.unwrap_or(0),
            platforms: part.platforms.iter().map(platform).collect(),
            preferred: part.preferred.iter().map(Into::into).collect(),
            affinities: part.affinities.iter().map(affinity).collect(),
            binpack: part.strategy == Strategy::Binpack,
            priority: part.priority,
            volume_move_after_ms: part.volume_move_after.map(millis),
            rebalance_every_ms: part.rebalance_every.map_or(0, millis),
        }
    }
}

impl From<pb::Constraint> for Constraint {
    fn from(part: pb::Constraint) -> Self {
        let operand = match part.values {
            _ if part.exists => Operand::Exists,
            values if values.is_empty() => Operand::Value(part.value),
            values => Operand::List(values),
        };
        let plain = Self::with_operand(part.key, part.equal, operand);
        // Keep a spelling only if it means the same constraint.
        part.spelling.parse().ok().filter(|spelled| *spelled == plain).unwrap_or(plain)
    }
}

impl From<&Constraint> for pb::Constraint {
    fn from(part: &Constraint) -> Self {
        let spelling = part.spelling().unwrap_or_default().to_owned();
        let common = Self { key: part.key.clone(), equal: part.equal, spelling, ..Self::default() };
        match part.operand.clone() {
            Operand::Value(value) => Self { value, ..common },
            Operand::List(values) => Self { values, ..common },
            Operand::Exists => Self { exists: true, ..common },
        }
    }
}

impl TryFrom<pb::PlacementStatus> for PlacementStatus {
    type Error = ConvertError;

    fn try_from(part: pb::PlacementStatus) -> Result<Self, ConvertError> {
        let entry = |it: &pb::VolumeNode| -> Result<(u32, VolumeNode), ConvertError> {
            let (node, first_task) = (NodeId::from_bytes(&it.node)?, TaskId::from_bytes(&it.first_task)?);
            Ok((it.slot, VolumeNode { node, first_task }))
        };
        let volume_nodes = part.volume_nodes.iter().map(entry).collect::<Result<_, _>>()?;
        let last_node = (!part.last_node.is_empty()).then(|| NodeId::from_bytes(&part.last_node)).transpose()?;
        Ok(Self { volume_nodes, last_move: part.last_move.map(Into::into), last_node })
    }
}

impl From<&PlacementStatus> for pb::PlacementStatus {
    fn from(part: &PlacementStatus) -> Self {
        let entry = |(&slot, it): (&u32, &VolumeNode)| pb::VolumeNode {
            slot,
            node: it.node.to_bytes(),
            first_task: it.first_task.to_bytes(),
        };
        let last_move = part.last_move.as_ref().map(Into::into);
        let last_node = part.last_node.map(NodeId::to_bytes).unwrap_or_default();
        Self { volume_nodes: part.volume_nodes.iter().map(entry).collect(), last_move, last_node }
    }
}

impl From<pb::MoveStatus> for MoveStatus {
    fn from(part: pb::MoveStatus) -> Self {
        Self { at: Moment(part.at), error: part.error }
    }
}

impl From<&MoveStatus> for pb::MoveStatus {
    fn from(part: &MoveStatus) -> Self {
        Self { at: part.at.0, error: part.error.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn placement_survives_a_round_trip_through_protobuf() {
        let constraints = ["node.labels.a==", "node.labels.a not in (x, y)", "node.labels.a exists"];
        let placement = Placement {
            constraints: constraints.iter().map(|text| text.parse().unwrap()).collect(),
            spread: vec!["node.labels.zone".into()],
            max_replicas_per_node: Some(2),
            platforms: vec!["linux/arm64".parse().unwrap()],
            preferred: vec![Constraint::new("node.role", true, "worker")],
            affinities: vec![Affinity { service: "db".into(), is_anti: true, is_soft: false }],
            strategy: Strategy::Binpack,
            priority: 7,
            volume_move_after: Some(Duration::ZERO),
            rebalance_every: Some(Duration::from_secs(60)),
        };
        assert_eq!(Placement::try_from(pb::Placement::from(&placement)), Ok(placement));
        let status = PlacementStatus {
            volume_nodes: [(3, VolumeNode { node: NodeId::new(1), first_task: TaskId::new(2) })].into(),
            last_move: Some(MoveStatus { at: Moment(4), error: "why".into() }),
            last_node: Some(NodeId::new(5)),
        };
        assert_eq!(PlacementStatus::try_from(pb::PlacementStatus::from(&status)), Ok(status));
    }
}
