//! Describes moves and volumes for users.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager_swarm::data::VolumeUsers;
use skep_proto::model::{DataKind, MovePhase, NodeId, VolumeMove};
use skep_proto::pb;

use super::{Handover, HandoverJudge};
use crate::backups::is_replaced;
use skep_manager_state::store::{State, VolumeUser};
use skep_manager_swarm::data::explain::name_of;

/// The answers of the nodes about their volumes.
pub(super) type VolumeUsages = BTreeMap<NodeId, BTreeMap<String, pb::NodeVolumeUsage>>;

pub(super) fn move_entry(judge: HandoverJudge<'_>, it: &VolumeMove) -> pb::VolumeMoveEntry {
    let state = judge.state;
    let holder = if it.phase == MovePhase::Committed { it.target } else { it.source };
    let users = state.node(holder).map(|node| state.volume_users(node)).unwrap_or_default();
    let services: Vec<String> = service_names(&users, &it.volumes).collect();
    pb::VolumeMoveEntry {
        state: Some(it.into()),
        source_name: name_of(state, it.source),
        target_name: name_of(state, it.target),
        verdict: Some(judge.judge(Handover::Move(it), &services)),
        services,
    }
}

/// Returns each copy of each named volume, sorted by name and node.
pub(super) fn cluster_volumes(state: &State, usages: &VolumeUsages) -> Vec<pb::ClusterVolume> {
    let mut all = Vec::new();
    for node in state.nodes().filter(|node| !node.description.data.volumes.is_empty()) {
        let users = state.volume_users(node);
        for (name, kind) in &node.description.data.volumes {
            let is_leaving = |it: &VolumeMove| it.source == node.id && !it.has_ended() && it.volumes.contains(name);
            let word = match kind {
                DataKind::Local if state.volume_moves().any(is_leaving) => "moving",
                DataKind::Local if is_replaced(state, node, name) => "replaced",
                DataKind::Local | DataKind::Created | DataKind::Empty => "current",
                DataKind::Missing => continue,
                DataKind::Shared => "shared",
                DataKind::Old => "old",
            };
            let usage = usages.get(&node.id).and_then(|usage| usage.get(name)).cloned().unwrap_or_default();
            let services =
                service_names(&users, std::slice::from_ref(name)).filter(|_| !["old", "replaced"].contains(&word));
            all.push(pb::ClusterVolume {
                name: name.clone(),
                node: node.id.to_bytes(),
                node_name: node.description.hostname.clone(),
                state: word.to_owned(),
                size_bytes: usage.size_bytes,
                users: services.chain(usage.containers).collect(),
            });
        }
    }
    all.sort_by(|a, b| (&a.name, &a.node_name).cmp(&(&b.name, &b.node_name)));
    all
}

fn service_names(users: &[VolumeUser<'_>], volumes: &[String]) -> impl Iterator<Item = String> + use<> {
    let users =
        users.iter().filter(|user| !user.service.removing && volumes.iter().any(|it| user.volumes.contains(it)));
    users.map(|user| user.service.spec.name.to_string()).collect::<BTreeSet<_>>().into_iter()
}
