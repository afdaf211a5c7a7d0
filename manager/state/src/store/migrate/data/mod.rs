//! The rules by which `apply` has decided about data. A method of the state that has a living namesake in
//! `skep_manager_swarm::data` begins with `earlier_`.

mod binding;
mod claims;
mod identity;
mod image_volumes;
mod kept;
mod tie;

use skep_proto::model::{DataKind, NodeId, Revision, Service, ServiceId, ServiceSpec, TaskSpec};

pub(super) use binding::{is_tied_to_data, prefers_last_node};
pub(super) use identity::mark_on;
use tie::{EarlierCause, EarlierTie};

use crate::store::State;

/// The data of one revision of a service. The service does not have to exist yet.
#[derive(Clone, Copy, Debug)]
pub struct EarlierView<'a> {
    state: &'a State,
    id: ServiceId,
    spec: &'a ServiceSpec,
    task: &'a TaskSpec,
}

impl<'a> EarlierView<'a> {
    /// Returns the view of a spec that a service has, or is about to get.
    pub(in crate::store) fn of_spec(state: &'a State, id: ServiceId, spec: &'a ServiceSpec) -> Self {
        Self { state, id, spec, task: &spec.task }
    }

    /// Returns the view of a stored revision.
    pub fn of(state: &'a State, service: &'a Service, revision: &'a Revision) -> Self {
        Self { state, id: service.id, spec: &service.spec, task: &revision.task }
    }

    /// Returns whether an anti-affinity keeps this service and another one apart.
    pub(in crate::store) fn avoids(&self, other: &ServiceSpec) -> bool {
        let names = |a: &ServiceSpec, b: &ServiceSpec| {
            a.task.placement.avoided_services().any(|name| name.eq_ignore_ascii_case(b.name.as_str()))
        };
        names(self.spec, other) || names(other, self.spec)
    }

    /// Returns what a node has under this name, or `None` if that is unknown.
    fn kind(&self, node: NodeId, source: &str) -> Option<DataKind> {
        self.state.node(node)?.description.data.kind(source)
    }

    /// Returns whether the constraints allow a node.
    fn allows(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| self.task.placement.allows(node))
    }

    /// Returns whether a source binds no task. A node with local data under this name is an
    /// exception. A node that lacks the source is not, because its mount may have failed.
    fn is_shared(&self, source: &str, home: Option<NodeId>) -> bool {
        match home.and_then(|node| self.kind(node, source)) {
            Some(kind) if kind.is_local() => false,
            _ => self.state.data_holders(source).any(|(_, kind)| kind == DataKind::Shared),
        }
    }

    /// Returns the nodes that have reported local data under this name.
    fn local_holders<'s>(&'s self, source: &'s str) -> impl Iterator<Item = NodeId> + 's {
        self.state.data_holders(source).filter(|(_, kind)| kind.is_local()).map(|(node, _)| node)
    }
}
