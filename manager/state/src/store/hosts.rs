//! Finds the hosts: the nodes to which any other node may pass a client's traffic.
//!
//! A node is a host while it has a task of an exposed service. A service is exposed if one of its stored
//! specs has an ingress port or a route, or if such a route names it for forward auth. Earlier specs and
//! ended tasks count, so a node stays a host until its last answers have left.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{NodeId, PublishMode, Service, ServiceId};
use skep_proto::pb;

use super::index::{count_down, set};
use super::state::State;

/// The exposed services, and the nodes of their tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct HostIndex {
    exposed: BTreeSet<ServiceId>,
    /// The folded names of the services for forward auth, each with a service that asks it.
    asked: BTreeSet<(String, ServiceId)>,
    /// The number of tasks of exposed services on each node.
    pub(super) tasks: BTreeMap<NodeId, u32>,
}

fn stored_routes(service: &Service) -> impl Iterator<Item = &pb::HttpRoute> {
    let past = service.history.past.iter().map(|record| &record.spec);
    past.chain(service.previous_spec.as_deref()).chain([&service.spec]).flat_map(|spec| &spec.routes)
}

fn asked_names(service: Option<&Service>) -> BTreeSet<String> {
    let asked = service.into_iter().flat_map(stored_routes).filter_map(pb::HttpRoute::auth_service);
    asked.map(|auth| auth.service.to_ascii_lowercase()).collect()
}

impl HostIndex {
    fn exposes(&self, service: &Service) -> bool {
        let mut ports = service.revisions.values().flat_map(|revision| &revision.ports).chain(&service.ports);
        let name = service.spec.name.folded();
        let next_asked = self.asked.range((name.clone(), ServiceId::new(0))..).next();
        ports.any(|port| port.mode == PublishMode::Ingress)
            || stored_routes(service).next().is_some()
            || next_asked.is_some_and(|(asked, _)| *asked == name)
    }

    /// Counts a task of an exposed service. Returns whether its node has begun or ceased to be a host.
    fn count(&mut self, node: NodeId, is_added: bool) -> bool {
        let hosts_before = self.tasks.len();
        if is_added {
            *self.tasks.entry(node).or_default() += 1;
        } else {
            count_down(&mut self.tasks, node);
        }
        self.tasks.len() != hosts_before
    }
}

impl State {
    /// Updates the hosts after a service was added, changed or removed.
    pub(super) fn update_exposure(&mut self, id: ServiceId, before: Option<&Service>) {
        let old = asked_names(before);
        let new = asked_names(self.service(id).map(|service| &**service));
        for name in old.symmetric_difference(&new) {
            set(&mut self.networks.hosts.asked, (name.clone(), id), new.contains(name));
            if let Some(asked) = self.service_by_name(name).map(|service| service.id) {
                self.check_exposure(asked);
            }
        }
        self.check_exposure(id);
    }

    fn check_exposure(&mut self, id: ServiceId) {
        let is_exposed = self.service(id).is_some_and(|service| self.networks.hosts.exposes(service));
        if is_exposed == self.networks.hosts.exposed.contains(&id) {
            return;
        }
        set(&mut self.networks.hosts.exposed, id, is_exposed);
        let nodes: Vec<NodeId> = self.tasks_of(id).filter_map(|task| task.node).collect();
        nodes.into_iter().for_each(|node| self.count_on_host(node, is_exposed));
    }

    /// Updates the hosts after a task of a service was added, assigned or removed.
    pub(super) fn update_host(&mut self, service: ServiceId, before: Option<NodeId>, after: Option<NodeId>) {
        if before != after && self.networks.hosts.exposed.contains(&service) {
            before.into_iter().for_each(|node| self.count_on_host(node, false));
            after.into_iter().for_each(|node| self.count_on_host(node, true));
        }
    }

    fn count_on_host(&mut self, node: NodeId, is_added: bool) {
        if self.networks.hosts.count(node, is_added) {
            self.networks.record_host(node);
        }
    }
}
