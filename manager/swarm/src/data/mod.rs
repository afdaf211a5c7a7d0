//! Makes all decisions about the data of tasks. Three rules guard it:
//!
//! 1. **A slot starts on its data, or waits and says why** (`tie.rs`, `identity.rs`, `explain.rs`). So a
//!    failed mount, a deleted volume, a namesake and an old state of the managers need no rules of their
//!    own. Only a user lets a slot leave its files (`rebind.rs`), and a restore does not take that back
//!    (`given_up.rs`). Each node gets its claims, and checks them again before a start. A replica
//!    leaves an empty copy only when no write to it can be unreported (`first_write.rs`).
//! 2. **A copy has no writer that the user has not declared** (`writers.rs`). The scheduler decides this
//!    before it places a task, so the origin of a spec does not matter.
//! 3. **A stack is compared only with itself** (`review.rs`), for every client and for rollbacks. That includes
//!    the services that were removed since its last deploy (`replacement.rs`). `last_use.rs` says which
//!    data a slot has written last.
//!
//! Data is what a service mounts, and the written anonymous volumes of a single replica (`image_volumes.rs`). A cache is
//! no data: [`DataView::data_targets`] leaves it out, so no rule sees it.
//!
//! - **Input.** Each node reports the identity of its volumes, and of the host paths that services
//!   mount ([`skep_proto::model::NodeData`]). The leader derives from the reports which data each slot has
//!   used (`record.rs`, `uses.rs`). `apply` only stores these claims, so a mend here needs no new feature level.
//!   The rules of earlier levels are in `state/src/store/migrate`.
//! - **Crash and leader change.** The claims follow from the stored state, so a new leader makes the
//!   missing ones.
//! - **Hostnames.** A claim also carries the hostname of its slot to other nodes (`hostnames.rs`).
//! - **Names** find the data only the first time, and for tasks that only read (`needs.rs`).
//! - **Why a claim names its service.** It must outlive the service and the node, so it cannot be a
//!   part of either.
//! - **Before a report.** The tasks of a slot show its node until it has a claim (`binding.rs`). If the node says
//!   nothing about a source, the claim has no id, and its copy counts as filled.
//! - **Identity.** A local directory is the same while it has the same inode and birth time on the
//!   same machine, and a file while its directory is the same. An empty directory is still the same
//!   if its program has emptied it: during a stop, before a successful exit, or at least 30 seconds
//!   before its end.
//!
//! The scheduler, the orchestrator and the API all ask a [`DataView`], so they get the same answers.

mod binding;
mod covered_files;
mod database;
pub mod explain;
mod first_write;
mod given_up;
mod hostnames;
mod identity;
pub(crate) mod image_volumes;
mod last_use;
mod left_files;
mod losses;
mod needs;
pub mod overlap;
mod owners;
mod predecessors;
pub mod rebind;
pub mod record;
mod replacement;
pub mod review;
mod tie;
pub mod together;
mod uses;
mod volume_users;
pub mod warnings;
mod writers;

use skep_proto::model::{DataKind, DataMount, Node, NodeId, Revision, Service, ServiceId, ServiceSpec, TaskSpec};

pub use binding::DataBindings;
pub use binding::{VolumeBinding, is_tied_to_data};
pub use covered_files::{CoveringVolume, covering_volumes};
pub use database::SharedDatabases;
pub use first_write::FirstWrites;
pub use given_up::GivenUpCopies;
pub use given_up::stop_task;
pub use hostnames::KeptHostnames;
pub use identity::DataIdentities;
pub use identity::mark_on;
pub(crate) use image_volumes::ImageVolumes;
pub use last_use::LastUses;
pub use left_files::LeftFiles;
pub use needs::NeededData;
pub use needs::{DataNeed, DataNeeds};
pub(crate) use owners::DataOwners;
pub(crate) use predecessors::Predecessors;
pub(crate) use record::ClaimRecords;
pub use replacement::Replacements;
use tie::{DataTie, TieCause, repository_of};
pub use volume_users::VolumeUsers;
pub(crate) use writers::DataWriters;

use skep_manager_state::store::{DataClaim, State};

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

    /// Returns whether a mount of the spec can hold data.
    fn is_data(&self, mount: &DataMount) -> bool {
        self.data_targets().any(|(it, _)| it == *mount)
    }

    /// Returns the mounts that can hold data, each with its path in the container.
    pub(crate) fn data_targets(&self) -> impl Iterator<Item = (DataMount, &'a str)> + use<'a> {
        let view = *self;
        self.task.data_targets().filter(move |(mount, target)| !view.is_cache_mount(mount, target))
    }

    /// Returns whether the files that tasks write at a path have no value.
    pub(crate) fn is_cache(&self, path: &str) -> bool {
        self.spec.settings().is_cache(path)
    }

    /// Like [`Self::is_cache`]. A reader cannot declare that for all its mounts, because others have written them.
    pub fn is_cache_mount(&self, mount: &DataMount, target: &str) -> bool {
        if mount.is_written { self.is_cache(target) } else { self.spec.settings().is_marked_cache(target) }
    }

    /// Returns whether the spec lets tasks start without any of their files.
    fn may_leave_data(&self) -> bool {
        self.task.placement.volume_move_after.is_some() || self.spec.settings().has_only_caches()
    }

    /// Returns what a node has under this name, or `None` if that is unknown.
    fn kind(&self, node: NodeId, source: &str) -> Option<DataKind> {
        self.state.node(node)?.description.data.kind(source)
    }

    /// Returns whether the constraints allow a node.
    fn allows(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| self.task.placement.allows(node))
    }

    /// Returns whether a node takes tasks of this service.
    fn is_open(&self, node: &Node) -> bool {
        node.accepts_tasks() && self.task.placement.allows(node)
    }

    /// Returns whether a source binds no task. A node with local data under this name is an
    /// exception. A node that lacks the source is not, because its mount may have failed.
    fn is_shared(&self, source: &str, home: Option<NodeId>) -> bool {
        let is_local_at_home = home.and_then(|node| self.kind(node, source)).is_some_and(DataKind::is_local);
        !is_local_at_home && self.state.data_holders(source).any(|(_, kind)| kind == DataKind::Shared)
    }

    /// Returns the first node that has local data under this name, and that the constraints allow.
    fn allowed_holder(&self, source: &str) -> Option<NodeId> {
        self.local_holders(source).find(|node| self.allows(*node))
    }

    /// Returns the nodes that have reported local data under this name.
    fn local_holders<'s>(&'s self, source: &'s str) -> impl Iterator<Item = NodeId> + 's {
        self.state.data_holders(source).filter(|(_, kind)| kind.is_local()).map(|(node, _)| node)
    }
}
