//! Decides on which nodes a task finds its data.
//!
//! - **Input.** Each node reports its named volumes, and answers for the host paths that services
//!   mount ([`skep_proto::model::NodeData`]). Services record the node of each slot that owns data.
//!   Nodes record the data of removed services.
//! - **Two rules.** A slot that owns data is bound to the node on which it was started
//!   (`binding.rs`). Every task runs only on a node that has its other sources, and beside the
//!   services that share them (`needs.rs`).
//! - **Invariant.** A task starts without its data only if its spec has `--volume-move after=…`,
//!   or if a user has deleted the data. A source about which a node has not reported counts as
//!   local data.
//! - **Why both records and reports?** A report arrives after the task has started, an older agent
//!   sends none, and several nodes can have a volume of one name. A record knows nothing about the
//!   volumes that users create, or about shared storage.
//!
//! The scheduler, the orchestrator and the API all ask a [`DataView`], so they get the same answers.

mod binding;
mod claim;
mod index;
mod kept;
mod needs;

use skep_proto::model::{DataKind, NodeId, Revision, Service, ServiceId, ServiceSpec, TaskSpec};

pub use binding::{VolumeBinding, is_tied_to_data, prefers_last_node};
pub use claim::DataClaim;
pub(super) use claim::{ClaimKey, ClaimTable};
pub(super) use index::DataIndex;
pub use kept::KeptVolumeIndex;
pub use needs::{DataNeed, DataNeeds};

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
