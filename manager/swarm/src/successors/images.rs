//! Finds the nodes that must have the images of a service before one of its tasks may stop.
//!
//! The scheduler places a successor only when its predecessor is told to stop, so its node is not known before. These
//! nodes fetch: the nodes of the old tasks, and one of the emptiest nodes for each task that could spread out or must leave.
//! Among equal nodes, the scheduler then prefers those that have the images.
//!
//! A task that stays beside its successor waits for nothing. Its node still fetches, so that all nodes do that at once.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::stack::stack_of;
use skep_proto::model::{DesiredState, Moment, Node, NodeId, Service, Slot, Task, TaskState};
use skep_proto::pb::StackState;

use super::view::{NodeFit, PlannerView, SlotTasks};
use super::{order, places};
use skep_manager_state::feature::NEWEST;
use skep_manager_state::store::{Fetches, ImageSet, ImageSupply, State};

/// The other nodes are chosen for the first of this many slots that can leave its node.
const SAMPLES_MAX: usize = 16;

/// What it means if a node cannot get the images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchNeed {
    /// A task can go to another node, or its predecessor stays meanwhile.
    Optional,
    /// A task would stop without a successor.
    Required,
}

/// The nodes that must fetch the images of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageNeeds {
    /// The images.
    pub images: ImageSet,
    /// The nodes. A node that runs a task with these images is left out.
    pub nodes: BTreeMap<NodeId, FetchNeed>,
    /// Whether such a node exists, if others lack the images.
    pub run_somewhere: bool,
}

impl ImageNeeds {
    /// Returns the needs for the newest spec of a service.
    #[must_use]
    pub fn of(state: &State, service: &Service, fetches: &Fetches, now: Moment) -> Self {
        needs(&PlannerView::new(state, service, now, Moment(0)), fetches)
    }

    /// Returns the needs of tasks that follow their data to a node.
    #[must_use]
    pub fn on_node(state: &State, service: &Service, node: NodeId) -> Self {
        let images = ImageSet::of(service.id, &service.current().task.container);
        let wanted = (state.feature_level() >= NEWEST).then_some((node, FetchNeed::Required));
        Self::among(state, service, images, BTreeMap::from_iter(wanted))
    }

    fn among(state: &State, service: &Service, images: ImageSet, mut nodes: BTreeMap<NodeId, FetchNeed>) -> Self {
        let supplied = if nodes.is_empty() { BTreeSet::new() } else { nodes_with(state, service, images) };
        nodes.retain(|node, _| !supplied.contains(node));
        Self { images, nodes, run_somewhere: !supplied.is_empty() }
    }

    /// Returns whether the nodes have the images.
    #[must_use]
    pub fn supply(&self, fetches: &Fetches) -> ImageSupply {
        let of_node = |(node, need): (&NodeId, &FetchNeed)| match (fetches.on(self.images, *node), need) {
            (ImageSupply::Failed(..), FetchNeed::Optional) => ImageSupply::Ready,
            (supply, _) => supply,
        };
        self.nodes.iter().map(of_node).collect()
    }
}

/// Returns the nodes on which a service runs with these images.
pub(crate) fn nodes_with(state: &State, service: &Service, images: ImageSet) -> BTreeSet<NodeId> {
    let revisions = service.revisions.iter().filter(|(_, it)| ImageSet::of(service.id, &it.task.container) == images);
    let versions = BTreeSet::from_iter(revisions.map(|(version, _)| *version));
    let has_them = |task: &&Task| task.status.state == TaskState::Running && versions.contains(&task.spec_version);
    state.tasks_of(service.id).filter(has_them).filter_map(|task| task.node).collect()
}

/// The running tasks of a service that will get a successor.
#[derive(Default)]
struct Departures<'a> {
    /// The nodes on which a successor is expected.
    homes: BTreeMap<NodeId, FetchNeed>,
    /// The tasks that stop first, and whose successors may take the same node or an emptier one.
    free: Vec<&'a Task>,
    /// The tasks that stop first, and whose successors need another node.
    leaving: Vec<&'a Task>,
}

impl<'a> Departures<'a> {
    fn add(&mut self, view: &PlannerView<'a>, tasks: &SlotTasks<'a>) {
        let runs = |task: &&Task| task.status.state == TaskState::Running && view.node_fit(task) != NodeFit::Lost;
        let Some((old, head)) = tasks.wanted().find(runs).zip(tasks.head()) else { return };
        let Some(host) = view.node_of(old) else { return };
        let is_replica = matches!(old.slot, Slot::Replica(_));
        if head.is_move && head.desired == DesiredState::Ready {
            self.homes.extend(head.node.map(|target| (target, FetchNeed::Required)));
        } else if view.node_fit(old) == NodeFit::Drained {
            if is_replica && (order::is_exclusive(view, old) || order::last_failed_replacement(tasks, old).is_some()) {
                self.leaving.push(old);
            }
        } else if view.is_outdated(old) {
            let stops_first = order::staying_task(view, tasks).is_none();
            let may_stay = view.service.current().task.placement.allows(host) && (is_replica || host.accepts_tasks());
            // A successor without a node may need the room of the old task.
            if may_stay && (stops_first || (head.status.state == TaskState::Pending && !places::has_room(view, head))) {
                self.homes.insert(host.id, FetchNeed::Required);
            } else if may_stay {
                self.homes.entry(host.id).or_insert(FetchNeed::Optional);
            }
            if stops_first && is_replica {
                if may_stay && host.accepts_tasks() { self.free.push(old) } else { self.leaving.push(old) }
            }
        }
    }
}

fn needs(view: &PlannerView<'_>, fetches: &Fetches) -> ImageNeeds {
    let (state, service) = (view.state, view.service);
    let images = ImageSet::of(service.id, &service.current().task.container);
    let mut departures = Departures::default();
    if state.feature_level() >= NEWEST && !service.spec.mode.is_job() && !service.removing && !view.is_paused() {
        state.slots(service.id).for_each(|(slot, all)| departures.add(view, &SlotTasks { slot, all }));
    }
    let Departures { homes: mut nodes, free, leaving } = departures;
    let (count, need) = match leaving.len() {
        0 => (free.len().saturating_sub(nodes.len()), FetchNeed::Optional),
        count => (count, FetchNeed::Required),
    };
    if count > 0 {
        let choices = leaving.iter().chain(&free).take(SAMPLES_MAX).map(|old| places::other_places(view, old));
        let mut others = choices.map(Vec::from_iter).find(|nodes| !nodes.is_empty()).unwrap_or_default();
        others.sort_by_cached_key(|node: &&Node| {
            let (usage, known) = (state.usage(node.id), fetches.by_node.get(&(images, node.id)));
            let has_failed = matches!(known, Some(ImageSupply::Failed(..)));
            (has_failed, usage.by_service.get(&service.id).copied(), known.is_none(), usage.active)
        });
        for (place, node) in others.into_iter().take(count).enumerate() {
            nodes.entry(node.id).or_insert(if place == 0 { need } else { FetchNeed::Optional });
        }
    }
    ImageNeeds::among(state, service, images, nodes)
}

/// Returns whether the nodes have the images for the successors of a service's tasks.
pub(crate) fn supply(view: &PlannerView<'_>) -> ImageSupply {
    view.fetches.map(|fetches| needs(view, fetches).supply(fetches)).unwrap_or_default()
}

/// Returns whether an update may stop a task first. In a deploy, all services of the stack need their images,
/// because a failed pull would roll all of them back.
pub(crate) fn allows_update(view: &PlannerView<'_>) -> bool {
    let awaits_stack = |fetches: &Fetches| {
        let (object, stack) = view.state.stack(stack_of(&view.service.spec.labels)?)?;
        let newest = stack.revisions.last().filter(|it| it.state() == StackState::Deploying)?;
        Some(fetches.by_stack.get(&object.spec.name) != Some(&(newest.number, ImageSupply::Ready)))
    };
    *view.supply() == ImageSupply::Ready && view.fetches.and_then(awaits_stack) != Some(true)
}
