//! Converts the state when its feature level rises.

use std::cmp::Reverse;

use skep_proto::model::data::is_temporary;
use skep_proto::model::data_mark::DataMark;
use skep_proto::model::template::TaskValues;
use skep_proto::model::{Cluster, DataKind, KeptVolumes, Moment, Node, NodeId, Service, ServiceId, Slot, TaskId};

use super::OldRule;
use super::data::{EarlierView, mark_on};
use crate::store::apply::ApplyContext;
use crate::store::{DataClaim, State};

impl ApplyContext<'_> {
    /// Writes the cluster with its new level, and converts what the rules of that level need.
    pub(in crate::store) fn rise_to(&mut self, cluster: Cluster) {
        let (had_networks, had_records) =
            (!self.state.follows(OldRule::NoNetworks), self.state.follows(OldRule::NodeRecords));
        self.write_cluster(cluster);
        if !had_networks {
            self.begin_networks();
        }
        if had_records && !self.state.follows(OldRule::NodeRecords) {
            self.convert_records_of_services();
            self.convert_records_of_nodes();
            self.effects.changed.scheduling = true;
        }
    }

    /// Gives a claim to each slot that only a record binds to its node.
    fn convert_records_of_services(&mut self) {
        let has_records =
            |it: &Service| !it.placement_status.volume_nodes.is_empty() || it.placement_status.last_node.is_some();
        let services: Vec<_> = self.state.services().filter(|it| has_records(it)).cloned().collect();
        // The new claim of one service must not draw another service away from its own copy.
        let claims: Vec<_> = services.iter().flat_map(|service| recorded_claims(self.state, service)).collect();
        for claim in claims {
            self.write_claim(claim.key(), Some(claim));
        }
        for service in services {
            let mut after = Service::clone(&service);
            (after.placement_status.volume_nodes, after.placement_status.last_node) = Default::default();
            self.write_service(service.id, Some(after));
        }
    }

    /// Gives a claim to the data of each removed service that only its node remembers. The newest record wins.
    fn convert_records_of_nodes(&mut self) {
        let nodes: Vec<_> = self.state.nodes().filter(|it| !it.status.kept_volumes.is_empty()).cloned().collect();
        let mut claims = Vec::new();
        for node in &nodes {
            claims.extend(node.status.kept_volumes.iter().flat_map(|kept| kept_claims(self.state, node, kept)));
            self.edit_node_quietly(node.id, |node| node.status.kept_volumes.clear());
        }
        claims.sort_by_key(|claim| Reverse(claim.left));
        for claim in claims {
            if self.state.claims.on_source(&claim.source).next().is_none() {
                self.write_claim(claim.key(), Some(claim));
            }
        }
    }
}

impl State {
    /// Returns the node that a record gives a slot, until the rise has converted the records.
    pub fn recorded_node(&self, service: &Service, slot: Slot) -> Option<NodeId> {
        self.earlier_volume_node(service, slot)
    }
}

/// Returns the mark for a claim on a source, or `None` if the node is known to lack a local copy.
fn local_mark(node: &Node, source: &str) -> Option<DataMark> {
    let may_be_local = node.description.data.kind(source).is_none_or(DataKind::is_local);
    (may_be_local && !is_temporary(source.as_ref())).then(|| mark_on(node, source).unwrap_or(DataClaim::ASSUMED))
}

/// Returns the slots of a service whose node a record names.
fn recorded_homes(state: &State, service: &Service) -> Vec<(Slot, NodeId)> {
    let view = EarlierView::of(state, service, service.current());
    let home = |slot| Some((slot, view.home(slot, None)?.0));
    let status = &service.placement_status;
    if service.spec.task.has_slot_data() {
        return status.volume_nodes.keys().copied().map(Slot::Replica).filter_map(home).collect();
    }
    if service.spec.mode.is_single() {
        return home(state.earlier_only_slot(service)).into_iter().collect();
    }
    // A service that had one replica before must keep its original data in a scale-down.
    let original = state.earlier_volume_node(service, Slot::Replica(1)).or(status.last_node);
    let has_claims = state.claims.of_service(&service.spec.name.folded()).next().is_some();
    let mut tasks = state.tasks_of(service.id).filter(|task| task.is_live() && !has_claims);
    tasks.find(|task| task.node == original).map(|task| task.slot).zip(original).into_iter().collect()
}

fn recorded_claims(state: &State, service: &Service) -> Vec<DataClaim> {
    let (view, mut claims) = (EarlierView::of(state, service, service.current()), Vec::new());
    if service.removing {
        return claims;
    }
    for (slot, node) in recorded_homes(state, service) {
        for (mount, target) in view.written_targets().filter(|(mount, _)| view.own_claim(mount, slot).is_none()) {
            let source = view.source_on(&mount, slot, node, "");
            // The data of a removed node may return with its machine. Older nodes have only outdated copies.
            // The claim of another service knows the id of that data, so an assumed one must not hide it.
            let assumed = view.ties(slot).iter().all(|tie| tie.source != source).then_some(DataClaim::ASSUMED);
            let mark = state.node(node).map_or(assumed, |node| local_mark(node, &source));
            if let Some(mark) = mark {
                // No present node has taken the place of a removed home, so only one that joins later can.
                let later = || Moment(state.nodes().map(|it| it.meta.created_at.0 + 1).max().unwrap_or(0));
                let lost_at = if state.node(node).is_some() { Moment(0) } else { later() };
                claims.push(DataClaim { mark, since: 0, lost_at, ..view.new_claim(&source, target, slot, node) });
            }
        }
    }
    claims
}

fn kept_claims(state: &State, node: &Node, kept: &KeptVolumes) -> Vec<DataClaim> {
    let mut claims = Vec::new();
    // A service that exists has its own record, and must not return to the copy of a removed one.
    if state.service_by_name(&kept.service).is_some() {
        return claims;
    }
    for (name, slot) in kept.names.iter().flat_map(|name| kept.slots.iter().map(move |slot| (name, *slot))) {
        let values = TaskValues {
            service: ServiceId::new(0),
            service_name: &kept.service,
            service_labels: &Default::default(),
            node: node.id,
            hostname: &node.description.hostname,
            architecture: &node.description.platform.architecture,
            task: TaskId::new(0),
            slot,
        };
        let Ok(source) = values.expand(name) else { continue };
        let Some(mark) = local_mark(node, &source) else { continue };
        if state.data_users(&source).any(|user| !user.removing) {
            continue;
        }
        claims.push(DataClaim {
            source,
            slot: Slot::Replica(slot),
            service: kept.service.clone(),
            stack: String::new(),
            image: String::new(),
            target: String::new(),
            node: node.id,
            hostname: node.description.hostname.clone(),
            mark,
            is_shared: false,
            is_external: false,
            since: 0,
            epoch: state.cluster().map_or(0, |cluster| cluster.epoch.0),
            replaces: None,
            lost_at: Moment(0),
            left: kept.version.max(1),
            rival: String::new(),
            abandoned_turn: 0,
            partners: Vec::new(),
            stack_shape: 0,
            named_after: None,
        });
    }
    claims.retain(DataClaim::is_filled);
    claims
}
