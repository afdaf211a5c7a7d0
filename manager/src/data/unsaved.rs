//! Finds the copies without files that a change takes away from a running program.
//!
//! A program such as Redis may have all its rows in memory, and save them during its stop. No report shows that
//! before the change, so this is a reason for a notice, and never for a refusal.

use skep_proto::model::{DesiredState, Node, Service, ServiceId, ServiceSpec, Task, TaskState};
use skep_proto::pb;

use super::explain::place_of;
use super::tie::is_same_path;
use super::{DataClaim, DataView, repository_of};
use crate::store::State;

/// Returns whether a new service has the image of one that stays, and its own data at the same path.
pub(super) fn takes_place_of(state: &State, live: &Service, next: &ServiceSpec, has_volume: bool) -> bool {
    let nodes = state.tasks_of(live.id).filter_map(|task| state.node(task.node?));
    let of_image = nodes.flat_map(|node| state.unwritten_paths(node, live.id));
    let mut paths = live.spec.task.data_targets().map(|(_, target)| target).chain(of_image);
    let is_written = |path| next.task.data_targets().any(|(it, target)| it.is_written && is_same_path(target, path));
    !next.mode.is_job() && repository_of(next) == repository_of(&live.spec) && (has_volume || paths.any(is_written))
}

/// Returns the place of such a copy, which `next` does not get when it follows `live`. `has_volume` says that its
/// image has an unmounted `VOLUME`, and `paths` has all of them.
pub(super) fn unsaved_copy(
    state: &State,
    live: &Service,
    (id, next): (ServiceId, &ServiceSpec),
    has_volume: bool,
    paths: Option<&pb::VolumePaths>,
) -> Option<String> {
    let is_renamed = live.id != id;
    let has_data = !next.mode.is_job() && (has_volume || next.task.written_volumes().next().is_some());
    let is_other_program = is_renamed && !has_data && repository_of(next) != repository_of(&live.spec);
    if is_other_program || live.spec.mode.is_job() || next.task.placement.volume_move_after.is_some() {
        return None;
    }
    // A task that is told to stop saves its files only then. A node of version 0.2 reports them after its end.
    let runs = |task: &Task| {
        let node = task.node.and_then(|id| state.node(id)).filter(|node| node.has_contact());
        let is_late = node.is_some_and(|node| !node.description.data.reports_first_writes());
        match task.status.state {
            TaskState::Running => task.is_live() || node.is_some(),
            _ => is_late && task.desired == DesiredState::Remove && task.status.running_since.is_some(),
        }
    };
    let is_left = |old: &&DataClaim| {
        !DataView::of_spec(state, id, next).writes_data_of(old)
            && state.claimant(old).is_some()
            && (state.slot(live.id, old.slot).any(runs) || state.reported_mark(old).is_some())
    };
    let claims = state.claims().of_service(&live.spec.name.folded());
    if let Some(old) = claims.filter(|it| !it.is_filled() && it.mark.id.is_some()).find(is_left) {
        return Some(place_of(state, old));
    }
    let is_lost = |node: &Node, path: &str| {
        let mount = next.task.data_targets().find(|(_, target)| is_same_path(target, path));
        let mut earlier = mount.iter().flat_map(|(it, _)| state.claims().on_source(&it.source));
        let has_earlier_data = earlier.any(|it| it.is_filled() && is_same_path(&it.target, path));
        let is_undeclared = paths.is_some_and(|it| !it.paths.iter().any(|other| is_same_path(other, path)));
        // A single replica waits for its first file, and an empty mount gets a copy of it.
        is_renamed
            || has_earlier_data
            || (is_undeclared && DataView::of_spec(state, id, next).mount_over(path).is_none())
            || (!next.mode.is_single() && (mount.is_some() || !next.task.placement.allows(node)))
    };
    let mut nodes = state.tasks_of(live.id).filter(|task| runs(task)).filter_map(|task| state.node(task.node?));
    let node = nodes.find(|node| state.unwritten_paths(node, live.id).any(|path| is_lost(node, path)))?;
    Some(format!("the anonymous volume of service {} on node {}", live.spec.name, node.description.hostname))
}
