//! The planners' view of one service: the cluster state, plus values that are computed once for all
//! of the service's tasks.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{
    Availability, DesiredState, Freshness, Moment, Node, NodeState, Revision, Service, Slot, Task, TaskState,
    UpdateState,
};

use crate::data::SharedDatabases;
use crate::updates::ReleaseGate;
use skep_manager_state::store::{Fetches, ImageSupply, State};

/// How long a replacement may wait for a node. After this time, the orchestrator checks whether the
/// replacement fits on any node. If it fits nowhere, the old task may stop first. Two seconds are
/// enough, because the scheduler assigns thousands of tasks a second. Only an election or a slow
/// commit delays the scheduler this long.
pub(crate) const PLACEMENT_TIME_MAX: Duration = Duration::from_secs(2);

/// How far a stored timestamp may be ahead of the leader's clock and still count as correct.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// Whether a task may stay on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeFit {
    /// The task may stay on its node, or it has no node yet.
    Suitable,
    /// The task must leave its node. Either the node is drained, or the node reports a problem and
    /// the task is not running yet. A single-writer task must also leave a node that no longer
    /// satisfies the task's constraints. (For other tasks in this case, see
    /// `replicated.rs`.)
    Drained,
    /// The node is down or was removed. The managers do not know whether the task still runs.
    Lost,
}

/// The planners' view of one service. It also knows which revisions of the service are outdated.
#[derive(Debug)]
pub(crate) struct PlannerView<'a> {
    pub(crate) state: &'a State,
    pub(crate) service: &'a Service,
    pub(crate) now: Moment,
    /// Time at which this manager became the leader. Reports of tasks that ended before then may
    /// still be missing.
    pub(crate) led_since: Moment,
    /// The last time at which this leader saw a node become available for tasks, or zero.
    pub(crate) node_arrived_at: Moment,
    /// Whether the requests of the service's routes let its update go on.
    pub(crate) gate: ReleaseGate,
    /// Whether any revision of the service has placement constraints.
    pub(crate) is_constrained: bool,
    /// Caches, for each spec version, whether another task fits on any node. A service can have
    /// many waiting tasks, and this lets [`super::places::has_room`] search the nodes only once per
    /// version.
    pub(crate) rooms: RefCell<BTreeMap<u64, bool>>,
    /// Caches whether a preempted task is stopping on any node that the service may use.
    pub(crate) has_victims: OnceCell<bool>,
    /// The images that nodes fetch. With `None`, no task waits for them.
    pub(crate) fetches: Option<&'a Fetches>,
    supply: OnceCell<ImageSupply>,
    /// Caches whether the newest spec has shown that its tasks keep running.
    pub(crate) is_proven: OnceCell<bool>,
    freshness: Freshness<'a>,
}

/// The tasks of one slot, oldest first.
#[derive(Clone, Debug)]
pub(crate) struct SlotTasks<'a> {
    pub(crate) slot: Slot,
    pub(crate) all: Vec<&'a Task>,
}

impl<'a> SlotTasks<'a> {
    /// Returns the time when the newest task of the slot was created. The next task must get a later
    /// creation time, even if this leader's clock is behind. So the tasks are always sorted by age.
    pub(crate) fn last_created_at(&self) -> Moment {
        self.all.iter().map(|task| task.meta.created_at).max().unwrap_or_default()
    }

    /// Returns the tasks that should run. This can include tasks that have ended but that the
    /// orchestrator has not replaced yet.
    pub(crate) fn wanted(&self) -> impl DoubleEndedIterator<Item = &'a Task> + '_ {
        self.all.iter().copied().filter(|task| task.desired.is_live())
    }

    /// Returns the newest task that should run.
    pub(crate) fn head(&self) -> Option<&'a Task> {
        self.wanted().next_back()
    }

    /// Returns whether the slot belongs to a global service.
    pub(crate) fn is_global(&self) -> bool {
        matches!(self.slot, Slot::Node(_))
    }

    /// Returns the newest task that is not marked for removal.
    pub(crate) fn newest(&self) -> Option<&'a Task> {
        self.all.iter().rev().copied().find(|task| task.desired != DesiredState::Remove)
    }
}

impl<'a> PlannerView<'a> {
    pub(crate) fn new(state: &'a State, service: &'a Service, now: Moment, led_since: Moment) -> Self {
        let constrained = |revision: &Arc<Revision>| revision.task.placement.is_constrained();
        let is_constrained = service.revisions.values().any(constrained);
        let (rooms, freshness) = (RefCell::default(), service.freshness());
        let (node_arrived_at, gate, has_victims) = Default::default();
        let (fetches, supply, is_proven) = Default::default();
        Self {
            state,
            service,
            now,
            led_since,
            node_arrived_at,
            gate,
            is_constrained,
            rooms,
            has_victims,
            fetches,
            supply,
            is_proven,
            freshness,
        }
    }

    /// Returns whether the nodes have the images for the successors of the service's tasks.
    pub(crate) fn supply(&self) -> &ImageSupply {
        self.supply.get_or_init(|| super::images::supply(self))
    }

    /// Returns whether a stored timestamp is so far ahead that it must come from an earlier leader
    /// whose clock was fast. A timestamp that is only a little ahead is still usable.
    pub(crate) fn is_in_future(&self, at: Moment) -> bool {
        at > self.now + CLOCK_TOLERANCE
    }

    /// Returns the deadline by which a pending task must find a node, or `None` if it has passed.
    ///
    /// The deadline is normally measured from the task's creation time. A leader with a fast clock
    /// may have set that time far in the future. The deadline is then measured from this leader's
    /// election, so that the slot does not wait for hours.
    pub(crate) fn placement_due(&self, task: &Task) -> Option<Moment> {
        let due = task.meta.created_at + PLACEMENT_TIME_MAX;
        let is_far = due > self.now + 2 * PLACEMENT_TIME_MAX;
        let due = if is_far { self.led_since + PLACEMENT_TIME_MAX } else { due };
        (due > self.now).then_some(due)
    }

    pub(crate) fn node_of(&self, task: &Task) -> Option<&'a Node> {
        task.node.and_then(|id| self.state.node(id)).map(AsRef::as_ref)
    }

    pub(crate) fn node_fit(&self, task: &Task) -> NodeFit {
        // Most tasks take this path, which needs no lookup of their node.
        if task.node.is_none() || !(self.is_constrained || self.state.is_on_unavailable_node(task)) {
            return NodeFit::Suitable;
        }
        match self.node_of(task) {
            None => NodeFit::Lost,
            Some(node) if node.status.state == NodeState::Down => NodeFit::Lost,
            Some(node) if node.spec.availability == Availability::Drain => NodeFit::Drained,
            Some(node) if task.status.state < TaskState::Running && !node.description.trouble.is_empty() => {
                NodeFit::Drained
            }
            Some(_) if self.state.is_single_writer(task) && self.is_misplaced(task) => NodeFit::Drained,
            Some(_) => NodeFit::Suitable,
        }
    }

    /// Returns whether the task runs an old spec.
    pub(crate) fn is_outdated(&self, task: &Task) -> bool {
        !self.freshness.is_current(task, || self.node_of(task))
    }

    /// Returns whether the update is paused. Each slot then keeps the spec that it has.
    pub(crate) fn is_paused(&self) -> bool {
        self.service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Paused)
    }

    /// Returns the spec version for the successor of this task. Normally this is the newest
    /// version. While an update is paused, the successor gets the same version as this task.
    pub(crate) fn next_version(&self, task: &Task) -> u64 {
        let stays = self.is_paused() && self.revision(task).is_some() && self.is_outdated(task);
        if stays { task.spec_version } else { self.service.spec_version }
    }

    /// Returns the spec version for a task in an empty slot. Normally returns `None`, which means
    /// the newest version. If a failure has paused the update and some task still uses the last
    /// working version, returns that version.
    pub(crate) fn fill_version(&self) -> Option<u64> {
        self.service.update_status.as_ref().filter(|status| self.is_paused() && status.failure.is_some())?;
        let good = self.service.past_spec(self.service.last_good_version()?)?;
        self.service.revisions.iter().rfind(|(_, revision)| revision.task == good.task).map(|(version, _)| *version)
    }

    /// Returns the revision for the successor of this task.
    pub(crate) fn next_revision(&self, task: &Task) -> &'a Revision {
        self.service.revisions.get(&self.next_version(task)).unwrap_or_else(|| self.service.current())
    }

    /// Returns the revision that the task uses, or `None` if the service no longer stores this
    /// revision.
    pub(crate) fn revision(&self, task: &Task) -> Option<&'a Revision> {
        self.service.revision_of(task).map(AsRef::as_ref)
    }

    /// Returns whether the task must leave its node because of placement constraints. This is the
    /// case if the node violates both the constraints in the task's spec and those in the service's
    /// current spec. Always returns `false` for a paused node, which keeps its tasks, and for a
    /// drained node, whose tasks are moved anyway.
    pub(crate) fn is_misplaced(&self, task: &Task) -> bool {
        let active = |node: &&Node| node.spec.availability == Availability::Active;
        let Some(node) = self.node_of(task).filter(|node| self.is_constrained && active(node)) else { return false };
        let made_with = self.revision(task).is_none_or(|revision| revision.task.placement.allows(node));
        !made_with && !self.service.current().task.placement.allows(node)
    }

    /// Returns whether the service may get new tasks. All its published ports must be allocated
    /// first.
    pub(crate) fn may_create(&self) -> bool {
        self.service.ports_allocated()
    }
}
