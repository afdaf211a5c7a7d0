//! Protects the data in volumes. A task should find its data again, and should not write to a volume
//! while its predecessor still does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{DesiredState, Moment, NodeId, Revision, Service, Slot, Task, TaskState};

use crate::data::DataView;
use crate::data::image_volumes::has_image_volume_of;
use skep_manager_state::store::State;

/// Maximum time for which a task waits until the nodes have reported on its host paths. A node
/// answers within a second, unless its daemon is away. The task then goes to the nodes that are known.
const REPORT_TIME_MAX: Duration = Duration::from_secs(60);

/// Splits the waiting tasks of a revision into lists with the same needs. The tasks that are tied to
/// their data come first, because the others can run elsewhere.
pub(super) fn by_ties<'a>(
    state: &State,
    service: &Service,
    revision: &Revision,
    tasks: impl Iterator<Item = &'a Task>,
) -> Vec<Vec<&'a Task>> {
    let view = DataView::of(state, service, revision);
    let mut lists: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    for task in tasks {
        let ties: Vec<_> = view.ties(task.slot).into_iter().map(|tie| (tie.source, tie.nodes)).collect();
        // A tie that ends after some time ends for each task at another moment.
        let waits_since = revision.task.placement.volume_move_after.filter(|_| !ties.is_empty());
        lists.entry((ties, waits_since.map(|_| task.meta.created_at))).or_default().push(task);
    }
    lists.into_values().rev().collect()
}

/// Returns the node on which a task finds the cache of its predecessor, or its files in a volume of the image.
pub(super) fn node_with_kept_files(state: &State, service: &Service, task: &Task) -> Option<NodeId> {
    let old = state.task(task.replaces?).filter(|old| !old.is_live() && old.status.state != TaskState::Rejected)?;
    let node = state.node(old.node?)?;
    let view = DataView::of(state, service, service.current());
    let has_cache = service.spec.task.data_targets().any(|(mount, target)| view.is_cache_mount(&mount, target));
    (has_cache || has_image_volume_of(node, service.id)).then_some(node.id)
}

/// Returns whether a task would start at once beside another task of its slot, on the same volumes.
/// This can happen if a node returns during a drain. Only an update with `start-first` may do that.
pub(super) fn has_other_writer(state: &State, task: &Task, node: NodeId) -> bool {
    // The concurrency policy of a job decides whether its runs may overlap.
    let has_slot_data = || state.service(task.service).is_some_and(|service| service.spec.task.has_slot_data());
    let is_rival = |other: &Task| other.job_iteration == task.job_iteration || has_slot_data();
    let is_writer = |other: &Task| other.node == Some(node) && other.holds_resources() && is_rival(other);
    // Scaling creates a spec version too, so compare the revisions.
    let is_updated = |other: &Task| {
        let service =
            state.service(task.service).filter(|service| service.rollout().start_first && other.desired.is_live());
        service.is_some_and(|service| {
            service.revision_of(other) != service.revision_of(task)
                && !service.freshness().is_current(other, || state.node(node).map(AsRef::as_ref))
        })
    };
    task.desired == DesiredState::Running
        && state.slot(task.service, task.slot).any(|other| is_writer(other) && !is_updated(other))
}

/// Returns whether a service without tasks on nodes must wait, because a removed service still
/// writes to one of its sources. This happens if a service is created again right after its removal,
/// or if a deploy renames it. `only` is the node to which the service must go, because a source with
/// the same name on another node is a different one. A node without contact does not count, because
/// its report may never come.
pub(super) fn waits_for_removed_service(
    state: &State,
    service: &Service,
    busy: &BTreeSet<(NodeId, Slot)>,
    only: Option<NodeId>,
) -> bool {
    !service.spec.task.has_slot_data()
        && busy.iter().any(|(node, _)| is_awaited(state, *node, only))
        && !state.tasks_of(service.id).any(Task::holds_resources)
}

/// Returns whether a task must wait, because another replica stops and may still write the same data.
/// This concerns services whose tasks never share a node, since a stopping task counts for no limit.
/// `only` has the same meaning as in [`waits_for_removed_service`].
pub(super) fn waits_for_other_replica(state: &State, service: &Service, task: &Task, only: Option<NodeId>) -> bool {
    let runs_alone = service.spec.mode.is_single() || service.spec.task.placement.max_replicas_per_node == Some(1);
    let writes = || DataView::of(state, service, service.current()).common_mounts().any(|(mount, _)| mount.is_written);
    let stops = |other: &Task| other.slot != task.slot && other.holds_resources() && !other.is_live();
    runs_alone
        && !service.spec.mode.is_global()
        && writes()
        && state
            .tasks_of(service.id)
            .any(|other| stops(other) && other.node.is_some_and(|node| is_awaited(state, node, only)))
}

fn is_awaited(state: &State, node: NodeId, only: Option<NodeId>) -> bool {
    only.is_none_or(|only| only == node) && state.node(node).is_some_and(|it| it.has_contact())
}

/// Returns the time until which a task waits for reports on its host paths, or `None` if no report is
/// missing.
pub(super) fn report_deadline(state: &State, service: &Service, task: &Task) -> Option<Moment> {
    let view = DataView::of(state, service, service.revision_of(task)?);
    view.awaits_reports().then(|| task.meta.created_at + REPORT_TIME_MAX)
}
