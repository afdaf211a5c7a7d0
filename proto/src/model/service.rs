//! The service object that the managers store.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Meta;
use super::autoscale::ScaleEvent;
use super::id::{NodeId, ServiceId, TaskId};
use super::job::JobStatus;
use super::login::RegistryLogins;
use super::moment::Moment;
use super::network::NetworkAddress;
use super::node::Node;
use super::placement::PlacementStatus;
use super::rollout::{Rollback, SpecHistory};
use super::spec::{PortConfig, PublishMode, ServiceSpec, SharedTaskSpec};
use super::task::{Slot, Task};

/// A service with its revisions and the progress of its update.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Id of the service.
    pub id: ServiceId,
    /// Version, time of creation, and time of the last change.
    pub meta: Meta,
    /// The current spec.
    pub spec: ServiceSpec,
    /// Version of the spec. It grows with every accepted update.
    pub spec_version: u64,
    /// The spec before the last update.
    pub previous_spec: Option<Box<ServiceSpec>>,
    /// Earlier specs, for rollbacks.
    pub history: SpecHistory,
    /// The autoscaler's last change to the replica count.
    pub last_scale: Option<ScaleEvent>,
    /// The registry logins that nodes use to pull the images of the service.
    pub logins: RegistryLogins,
    /// The ports of the spec, including the port numbers that the allocator has chosen. Empty until
    /// the allocator has chosen all port numbers.
    pub ports: Vec<PortConfig>,
    /// The virtual addresses on the overlay networks of the spec.
    pub virtual_addresses: Vec<NetworkAddress>,
    /// The revisions that are used by existing tasks, by spec version. The map always includes the
    /// newest revision, which consists of `spec.task` and `ports`.
    pub revisions: BTreeMap<u64, Arc<Revision>>,
    /// Whether the user has deleted the service. The object stays until its last task is gone.
    pub removing: bool,
    /// The runs of a job. `None` for other services.
    pub job_status: Option<JobStatus>,
    /// The node that holds each slot's volumes, and the most recent rebalancing move.
    pub placement_status: PlacementStatus,
    /// Progress of the update to the newest spec. `None` until the orchestrator has checked this
    /// spec.
    pub update_status: Option<UpdateStatus>,
}

/// Specification of the tasks of one spec version.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    /// The task spec.
    pub task: SharedTaskSpec,
    /// The published ports.
    pub ports: Vec<PortConfig>,
}

/// Checks whether the tasks of a service are up to date. Compares the revisions once, and caches
/// the result for all tasks.
#[derive(Clone, Debug)]
pub struct Freshness<'a> {
    newest: &'a Revision,
    by_spec_version: BTreeMap<u64, Difference>,
}

/// Difference between an older revision and the newest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Difference {
    /// The revisions are equal.
    Same,
    /// Only the placement rules differ. A task stays on its node if the node satisfies the new
    /// rules.
    Placement,
    /// The tasks of the older revision must be replaced.
    Outdated,
}

/// Progress of the update to the newest spec: whether the new tasks keep running, and whether all
/// older tasks were replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateStatus {
    /// State of the update.
    pub state: UpdateState,
    /// Whether the update had to replace older tasks. Docker's API reports only such updates.
    pub replaces: bool,
    /// Time when the first slot was changed.
    pub started_at: Moment,
    /// Time when the monitoring period of the last new task ended.
    pub completed_at: Option<Moment>,
    /// Description of the state in one sentence.
    pub message: String,
    /// Number of slots with a running task when the update began.
    pub running: u32,
    /// The first task of the newest spec that failed to start or to keep running.
    pub failure: Option<TaskFailure>,
    /// Whether the update fell back from `start-first` to `stop-first`. This happens if the new
    /// task cannot start while the old task is running.
    pub stopped_first: bool,
    /// Set if the update is a rollback.
    pub rollback: Option<Rollback>,
}

/// State of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateState {
    /// New tasks are starting, or are still in their monitoring period.
    Updating,
    /// The update is paused, either by a user or because new tasks have failed. It continues when a
    /// user resumes it or changes the task spec. If a failure caused the pause, any change to the
    /// service spec resumes it.
    Paused,
    /// Every slot has a task with the newest spec. If no failure is recorded, these tasks have also
    /// run for the whole monitoring period.
    Completed,
}

/// A new task that failed to start or to keep running during an update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFailure {
    /// Id of the task.
    pub task: TaskId,
    /// Slot of the task.
    pub slot: Slot,
    /// Node of the task.
    pub node: Option<NodeId>,
    /// The reason in a few words.
    pub reason: String,
}

/// What has shown that an update fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureEvidence {
    /// A task did not start, or did not keep running.
    Task,
    /// The requests for the routes have failed.
    Requests,
    /// A node cannot get an image, so no task has stopped.
    Image,
}

impl FailureEvidence {
    /// Stands for the task in a failure that no single task has caused. Managers of all versions can store it.
    const NO_TASK: TaskId = TaskId::new(0);
    /// Stands for the task that a failed pull has prevented.
    const UNCREATED_TASK: TaskId = TaskId::new(1);

    /// Returns the evidence of a failure that names this task.
    #[must_use]
    pub fn of(task: TaskId) -> Self {
        match task {
            Self::NO_TASK => Self::Requests,
            Self::UNCREATED_TASK => Self::Image,
            _ => Self::Task,
        }
    }
}

impl TaskFailure {
    /// Returns a failure that requests have shown. `slot` is any slot of the service.
    #[must_use]
    pub fn of_requests(slot: Slot, reason: String) -> Self {
        Self { task: FailureEvidence::NO_TASK, slot, node: None, reason }
    }

    /// Returns the failure of a node to get an image. `slot` is any slot of the service.
    #[must_use]
    pub fn of_image(slot: Slot, reason: String) -> Self {
        Self { task: FailureEvidence::UNCREATED_TASK, slot, node: None, reason }
    }

    /// Returns what has shown the failure.
    #[must_use]
    pub fn evidence(&self) -> FailureEvidence {
        FailureEvidence::of(self.task)
    }
}

impl UpdateStatus {
    /// Returns the status of an update that begins now.
    #[must_use]
    pub fn begun(replaces: bool, running: u32, now: Moment) -> Self {
        Self {
            state: UpdateState::Updating,
            replaces,
            started_at: now,
            completed_at: None,
            message: "update in progress".to_owned(),
            running,
            failure: None,
            stopped_first: false,
            rollback: None,
        }
    }
}

impl Service {
    /// Returns the revision for new tasks.
    ///
    /// # Panics
    /// Never: the newest revision is always kept.
    #[must_use]
    pub fn current(&self) -> &Arc<Revision> {
        self.revisions.get(&self.spec_version).expect("the newest revision is always kept")
    }

    /// Returns the revision of the task, or `None` if the service no longer keeps this revision.
    #[must_use]
    pub fn revision_of(&self, task: &Task) -> Option<&Arc<Revision>> {
        self.revisions.get(&task.spec_version)
    }

    /// Returns whether this task must never run at the same time as another task of its slot.
    #[must_use]
    pub fn is_single_writer(&self, task: &Task) -> bool {
        self.revision_of(task).is_some_and(|revision| revision.task.is_single_writer())
    }

    /// Compares each revision with the newest one.
    #[must_use]
    pub fn freshness(&self) -> Freshness<'_> {
        let newest = self.current();
        let by_spec_version = self.revisions.iter().map(|(&version, revision)| (version, compare(revision, newest)));
        Freshness { newest, by_spec_version: by_spec_version.collect() }
    }

    /// Returns the ports that are open on every node. While the allocator chooses a new port, the
    /// ports of the previous revision stay open.
    #[must_use]
    pub fn ingress_ports(&self) -> Vec<PortConfig> {
        let previous = || self.revisions.values().rev().map(|revision| &revision.ports).find(|ports| !ports.is_empty());
        let ports = if self.ports_allocated() { Some(&self.ports) } else { previous() };
        let ports = ports.filter(|_| !self.removing).into_iter().flatten();
        ports.filter(|port| port.mode == PublishMode::Ingress).copied().collect()
    }

    /// Returns the ports to which the routes of the service lead. 0 means that the image decides.
    #[must_use]
    pub fn http_ports(&self) -> Vec<u32> {
        let routes = self.spec.routes.iter().filter(|_| !self.removing);
        let mut ports: Vec<u32> = routes.map(|route| self.spec.port_of(route)).collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    /// Returns whether the allocator has chosen all ports.
    #[must_use]
    pub fn ports_allocated(&self) -> bool {
        self.ports.len() == self.spec.ports.len()
    }
}

impl Freshness<'_> {
    /// Returns whether the task is up to date. If only the placement rules have changed, a task is
    /// up to date as long as its node satisfies the new rules. The callback `node` returns the
    /// task's node, and is called only for that check.
    pub fn is_current<'n>(&self, task: &Task, node: impl FnOnce() -> Option<&'n Node>) -> bool {
        match self.by_spec_version.get(&task.spec_version) {
            Some(Difference::Same) => true,
            Some(Difference::Placement) => node().is_some_and(|node| self.newest.task.placement.allows(node)),
            Some(Difference::Outdated) | None => false,
        }
    }
}

/// Compares two revisions. Most tasks use the newest revision, so the pointers are compared first.
fn compare(revision: &Arc<Revision>, newest: &Arc<Revision>) -> Difference {
    if Arc::ptr_eq(revision, newest) || revision == newest {
        return Difference::Same;
    }
    let mut moved = Revision::clone(revision);
    moved.task.placement = newest.task.placement.clone();
    if moved == **newest { Difference::Placement } else { Difference::Outdated }
}

#[cfg(test)]
mod tests {
    use super::super::spec::{MinAvailable, Mode, UpdateConfig};
    use super::*;
    use crate::model::{Constraint, ServiceName};

    #[test]
    fn service_detects_revisions_that_differ_only_in_placement() {
        let revision = |change: &dyn Fn(&mut Revision)| {
            let mut revision = Revision { task: SharedTaskSpec::default(), ports: Vec::new() };
            change(&mut revision);
            Arc::new(revision)
        };
        let zone = Constraint::new("node.labels.zone", true, "a");
        let newest = revision(&|_| {});
        let revisions = BTreeMap::from([
            (1, revision(&|it| it.task.container.image = "web:1".into())),
            (2, revision(&|it| it.task.placement.constraints = vec![zone.clone()])),
            (3, revision(&|_| {})),
            (4, Arc::clone(&newest)),
        ]);
        let spec = ServiceSpec {
            name: ServiceName::new("web").unwrap(),
            labels: BTreeMap::new(),
            task: newest.task.clone(),
            mode: Mode::Global,
            job: crate::model::JobSettings::default(),
            ports: Vec::new(),
            endpoint_mode: Default::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            autoscale: None,
            routes: Vec::new(),
            min_available: MinAvailable::default(),
        };
        let service = Service {
            id: ServiceId::new(1),
            meta: Meta::default(),
            spec,
            spec_version: 4,
            previous_spec: None,
            history: SpecHistory::default(),
            last_scale: None,
            logins: Default::default(),
            ports: Vec::new(),
            revisions,
            virtual_addresses: Vec::new(),
            removing: false,
            job_status: None,
            placement_status: PlacementStatus::default(),
            update_status: None,
        };
        let differences: Vec<Difference> = service.freshness().by_spec_version.into_values().collect();
        assert_eq!(differences, [Difference::Outdated, Difference::Placement, Difference::Same, Difference::Same]);
    }
}
