//! Decides on which nodes a task finds its data.
//!
//! - **Input.** Each node reports the identity of its volumes, and of the host paths that services
//!   mount ([`skep_proto::model::NodeData`]). `apply` records in a claim which data each slot has used
//!   (`store/rule/data_claim.rs`).
//! - **The rule.** A slot starts only on a node that sees the data of its claim (`tie.rs`,
//!   `identity.rs`). So a failed mount, a deleted volume, a namesake and an old state of the managers
//!   need no rules of their own. Each node gets its claims, and checks them again before a start.
//! - **Names** find the data only the first time, and for tasks that only read (`needs.rs`).
//! - **Invariant.** A slot leaves its files only if a user has said so, once or in the spec. A restore
//!   does not take that back (`given_up.rs`).
//! - **Why a claim names its service.** It must outlive the service and the node, so it cannot be a
//!   part of either.
//! - **Without identities.** Nodes of older versions report none, and earlier feature levels store
//!   none. A slot is then bound to a node (`binding.rs`, `kept.rs`).
//!
//! The scheduler, the orchestrator and the API all ask a [`DataView`], so they get the same answers.

mod binding;
mod claim;
mod given_up;
mod identity;
mod image_volumes;
mod index;
mod kept;
mod needs;
mod tie;
mod unclaimed;

use skep_proto::model::{DataKind, NodeId, Revision, Service, ServiceId, ServiceSpec, TaskSpec};

pub use binding::{VolumeBinding, is_tied_to_data, prefers_last_node};
pub(super) use claim::ClaimKey;
pub(crate) use claim::ClaimTable;
pub use claim::DataClaim;
pub(crate) use identity::mark_on;
pub(super) use index::DataIndex;
pub use kept::KeptVolumeIndex;
pub use needs::{DataNeed, DataNeeds};
pub(crate) use tie::{DataTie, TieCause, repository_of};

use super::state::State;

/// The data of one revision of a service. The service does not have to exist yet.
#[derive(Clone, Copy, Debug)]
pub struct DataView<'a> {
    state: &'a State,
    id: ServiceId,
    spec: &'a ServiceSpec,
    task: &'a TaskSpec,
}

impl<'a> DataView<'a> {
    /// Returns the view of a spec that a service has, or is about to get.
    #[must_use]
    pub fn of_spec(state: &'a State, id: ServiceId, spec: &'a ServiceSpec) -> Self {
        Self { state, id, spec, task: &spec.task }
    }

    /// Returns the view of a stored revision.
    #[must_use]
    pub fn of(state: &'a State, service: &'a Service, revision: &'a Revision) -> Self {
        Self { state, id: service.id, spec: &service.spec, task: &revision.task }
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
