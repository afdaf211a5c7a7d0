//! Converts nodes between messages and validated values.

use super::error::ConvertError;
use super::fields::{each, meta, meta_out, moment, moment_ms, required, unknown};
use super::network::optional_text;
use crate::model::network::USED_RANGES_MAX;
use crate::model::{
    Availability, KeyFingerprint, Moment, Node, NodeData, NodeDescription, NodeId, NodeRole, NodeSpec, NodeStatus,
    Platform, ReportedProtocol,
};
use crate::pb;

impl TryFrom<pb::Node> for Node {
    type Error = ConvertError;

    fn try_from(node: pb::Node) -> Result<Self, ConvertError> {
        let role = node.role().try_into()?;
        let (id, meta) = meta(node.meta, "node")?;
        Ok(Self {
            id: NodeId::from_bytes(&id)?,
            meta,
            spec: required(node.spec, "node", "spec")?.try_into()?,
            description: node.description.unwrap_or_default().into(),
            status: required(node.status, "node", "status")?.try_into()?,
            role,
            manager: node.manager,
            certificate: node.certificate,
            proven_key: KeyFingerprint::from_bytes(&node.proven_key),
        })
    }
}

impl From<&Node> for pb::Node {
    fn from(node: &Node) -> Self {
        Self {
            meta: meta_out(node.id.to_bytes(), &node.meta),
            spec: Some((&node.spec).into()),
            description: Some((&node.description).into()),
            status: Some((&node.status).into()),
            role: pb::NodeRole::from(node.role).into(),
            manager: node.manager.clone(),
            certificate: node.certificate.clone(),
            proven_key: node.proven_key.map(KeyFingerprint::to_bytes).unwrap_or_default(),
        }
    }
}

impl TryFrom<pb::NodeSpec> for NodeSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::NodeSpec) -> Result<Self, ConvertError> {
        let (availability, role) = (spec.availability().try_into()?, spec.role().try_into()?);
        Ok(Self { name: spec.name, labels: spec.labels, availability, role })
    }
}

impl From<&NodeSpec> for pb::NodeSpec {
    fn from(spec: &NodeSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            availability: pb::Availability::from(spec.availability).into(),
            role: pb::NodeRole::from(spec.role).into(),
        }
    }
}

impl TryFrom<pb::NodeStatus> for NodeStatus {
    type Error = ConvertError;

    fn try_from(status: pb::NodeStatus) -> Result<Self, ConvertError> {
        Ok(Self {
            state: status.state(),
            down_cause: status.down_cause(),
            message: status.message,
            address: status.address,
            since: Moment(status.since),
            number: u16::try_from(status.number).unwrap_or(0),
            containers: each(status.containers)?,
            kept_volumes: status.kept_volumes,
            drained_since: moment(status.drained_since),
            volume_moves: each(status.volume_moves)?,
            moved_volumes: status.moved_volumes,
        })
    }
}

impl From<&NodeStatus> for pb::NodeStatus {
    fn from(status: &NodeStatus) -> Self {
        Self {
            state: status.state.into(),
            message: status.message.clone(),
            down_cause: status.down_cause.into(),
            address: status.address.clone(),
            since: status.since.0,
            number: status.number.into(),
            containers: status.containers.iter().map(Into::into).collect(),
            kept_volumes: status.kept_volumes.clone(),
            drained_since: moment_ms(status.drained_since),
            volume_moves: status.volume_moves.iter().map(Into::into).collect(),
            moved_volumes: status.moved_volumes.clone(),
        }
    }
}

/// Maximum number of IPv6 addresses in a node description. Further addresses are ignored, because
/// each address needs a network rule on every other node.
const IPV6_ADDRESSES_MAX: usize = 16;

/// Maximum number of public addresses in a description. Further ones are dropped.
const PUBLIC_ADDRESSES_MAX: usize = 256;

impl From<pb::NodeDescription> for NodeDescription {
    fn from(part: pb::NodeDescription) -> Self {
        let platform = part.platform.unwrap_or_default();
        Self {
            hostname: part.hostname,
            platform: Platform { os: platform.os, architecture: platform.architecture },
            resources: part.resources.unwrap_or_default().into(),
            generic_resources: part.generic_resources,
            engine_version: part.engine_version,
            reported_protocol: ReportedProtocol(part.protocol),
            engine_labels: part.engine_labels,
            trouble: part.trouble,
            data_path_address: part.data_path_address.parse().ok(),
            data_path_key: part.data_path_key.try_into().ok(),
            ipv6_addresses: part
                .ipv6_addresses
                .iter()
                .take(IPV6_ADDRESSES_MAX)
                .filter_map(|text| text.parse().ok())
                .collect(),
            data: part.data.unwrap_or_default().into(),
            used_ranges: part.used_ranges.iter().take(USED_RANGES_MAX).filter_map(|text| text.parse().ok()).collect(),
            boot: part.boot.chars().filter(char::is_ascii_alphanumeric).take(64).collect(),
            own_memory_bytes: part.own_memory_bytes,
            public_addresses: part
                .own_addresses
                .map(|own| own.public.iter().take(PUBLIC_ADDRESSES_MAX).filter_map(|text| text.parse().ok()).collect()),
        }
    }
}

impl From<&NodeDescription> for pb::NodeDescription {
    fn from(part: &NodeDescription) -> Self {
        let Platform { os, architecture } = part.platform.clone();
        Self {
            hostname: part.hostname.clone(),
            platform: Some(pb::Platform { os, architecture }),
            resources: Some(part.resources.into()),
            engine_version: part.engine_version.clone(),
            protocol: part.reported_protocol.0,
            engine_labels: part.engine_labels.clone(),
            trouble: part.trouble.clone(),
            generic_resources: part.generic_resources.clone(),
            data_path_address: optional_text(part.data_path_address),
            data_path_key: part.data_path_key.map(Vec::from).unwrap_or_default(),
            ipv6_addresses: part.ipv6_addresses.iter().take(IPV6_ADDRESSES_MAX).map(ToString::to_string).collect(),
            data: (part.data != NodeData::default()).then(|| (&part.data).into()),
            used_ranges: part.used_ranges.iter().take(USED_RANGES_MAX).map(ToString::to_string).collect(),
            boot: part.boot.clone(),
            own_memory_bytes: part.own_memory_bytes,
            own_addresses: part.public_addresses.as_ref().map(|all| pb::OwnAddresses {
                public: all.iter().take(PUBLIC_ADDRESSES_MAX).map(ToString::to_string).collect(),
            }),
        }
    }
}

impl TryFrom<pb::NodeRole> for NodeRole {
    type Error = ConvertError;

    fn try_from(role: pb::NodeRole) -> Result<Self, ConvertError> {
        match role {
            pb::NodeRole::Worker => Ok(Self::Worker),
            pb::NodeRole::Manager => Ok(Self::Manager),
            pb::NodeRole::Unspecified => Err(unknown("node", "role", role.into())),
        }
    }
}

impl From<NodeRole> for pb::NodeRole {
    fn from(role: NodeRole) -> Self {
        match role {
            NodeRole::Worker => Self::Worker,
            NodeRole::Manager => Self::Manager,
        }
    }
}

impl TryFrom<pb::Availability> for Availability {
    type Error = ConvertError;

    fn try_from(availability: pb::Availability) -> Result<Self, ConvertError> {
        match availability {
            pb::Availability::Active => Ok(Self::Active),
            pb::Availability::Pause => Ok(Self::Pause),
            pb::Availability::Drain => Ok(Self::Drain),
            pb::Availability::Unspecified => Err(unknown("node", "availability", availability.into())),
        }
    }
}

impl From<Availability> for pb::Availability {
    fn from(availability: Availability) -> Self {
        match availability {
            Availability::Active => Self::Active,
            Availability::Pause => Self::Pause,
            Availability::Drain => Self::Drain,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::{KeptVolumes, ManagerStatus, NodeState};

    #[test]
    fn node_survives_a_round_trip_through_protobuf() {
        let node = Node {
            id: NodeId::new(4),
            meta: crate::model::Meta::default(),
            spec: NodeSpec {
                name: "first".to_owned(),
                labels: BTreeMap::from([("zone".into(), "a".into())]),
                availability: Availability::Pause,
                role: NodeRole::Worker,
            },
            description: NodeDescription {
                hostname: "one".into(),
                trouble: "full".into(),
                data_path_address: Some([10, 0, 0, 1].into()),
                data_path_key: Some([7; 32]),
                ipv6_addresses: vec!["2001:db8::1".parse().unwrap()],
                used_ranges: vec!["10.0.0.0/22".parse().unwrap()],
                public_addresses: Some(vec![[203, 0, 113, 1].into()]),
                boot: "b1".to_owned(),
                own_memory_bytes: 5,
                ..NodeDescription::default()
            },
            status: NodeStatus {
                since: Moment(9),
                drained_since: Some(Moment(8)),
                kept_volumes: vec![KeptVolumes {
                    service: "db".into(),
                    names: vec!["data".into()],
                    slots: vec![1],
                    version: 7,
                }],
                ..NodeStatus::new(NodeState::Down, "gone", "10.0.0.1")
            },
            role: NodeRole::Manager,
            manager: Some(ManagerStatus { raft_id: 1, address: "10.0.0.1:2377".into() }),
            certificate: "PEM".into(),
            proven_key: Some(KeyFingerprint::of_spki(b"key")),
        };
        assert_eq!(Node::try_from(pb::Node::from(&node)), Ok(node));
    }
}
