//! Decides which tasks must move to rebalance a replicated service. The API calls this module when
//! a user requests a rebalance. The orchestrator calls it for services with automatic rebalancing.
//!
//! The nodes are grouped into a tree, as in the scheduler. The tree has one level for each spread
//! preference, and the nodes are its leaves. A task moves between two sibling branches if their
//! task counts differ by at least two. Such a move does not change the task counts at higher
//! levels, so rebalancing always terminates.
//!
//! A move creates a new task on the target node, with the old task's id in its `replaces` field.
//! The orchestrator stops the old task once the new task has run for the update's monitoring
//! period. If the tasks must stop first, the new task waits for the end of the old one instead.

use std::cmp::Reverse;
use std::time::Duration;

use skep_proto::model::{
    DesiredState, Meta, Mode, Moment, MoveStatus, Node, NodeId, Seed, Service, Strategy, Task, TaskId, TaskState,
    TaskStatus, UpdateState, label_of,
};

use crate::data::DataIdentities;
use crate::data::FirstWrites;
use crate::data::{DataView, is_tied_to_data};
use crate::fit::NodeFit;
use crate::fit::ResolvedAffinity;
use skep_manager_state::store::{Change, State, Transaction};

/// Maximum number of moves that one call returns, because finding each move scans all nodes. A
/// later call returns the remaining moves.
pub const MOVES_MAX: usize = 256;

/// A running task, and the node to which the task should move.
#[derive(Clone, Copy, Debug)]
pub struct Move<'a> {
    /// The running task.
    pub task: &'a Task,
    /// The new node.
    pub to: NodeId,
}

/// One node, and the tasks that the service has on this node.
#[derive(Debug)]
struct Share<'a> {
    node: NodeId,
    /// The node's value for each spread preference.
    path: Vec<&'a str>,
    tasks: u64,
    /// Number of tasks that the node can still take.
    room: u64,
    /// Number of soft placement rules that the node violates.
    misses: usize,
    /// The tasks that may leave the node.
    movable: Vec<&'a Task>,
}

const STAYS_WITH_DATA: &str = "each of its tasks stays on the node that has its data";

/// Like [`obstacle`], but also knows whether the tasks have written files, and the nodes.
pub fn obstacle_in(state: &State, service: &Service) -> Option<&'static str> {
    let away = || state.away_neighbor(service).map(|_| "the daemon of a node on its networks is away; try again later");
    let bound = || state.has_local_data(service).then_some(STAYS_WITH_DATA);
    obstacle(service).or_else(bound).or_else(away)
}

/// Returns why the tasks of a service cannot be moved now, or `None` if they can.
#[must_use]
pub fn obstacle(service: &Service) -> Option<&'static str> {
    let task = &service.spec.task;
    let is_settled = service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Completed);
    let table = [
        (!matches!(service.spec.mode, Mode::Replicated { .. }), "only the tasks of a replicated service can move"),
        (task.placement.strategy == Strategy::Binpack, "its strategy is binpack, so its tasks should not be even"),
        (task.is_single_writer(), "its tasks must never run beside their replacements; drain a node instead"),
        (is_tied_to_data(service, service.current()), STAYS_WITH_DATA),
        (!is_settled, "its last change has not completed; see `skep service ps`"),
    ];
    table.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason)
}

/// Returns how many tasks of the service may move at the same time. This is the same limit as for a
/// rolling update. Tasks that stop first move one by one, because a service stores only one result.
#[must_use]
pub(crate) fn moves_at_once(service: &Service) -> usize {
    if service.moves_stop_first(&service.spec.task) {
        return 1;
    }
    usize::try_from(service.spec.update.parallelism)
        .ok()
        .filter(|limit| *limit != 0)
        .unwrap_or(MOVES_MAX)
        .min(MOVES_MAX)
}

/// Returns the number of unfinished moves. A move is unfinished while its old task should still
/// run, or while it [awaits its result](awaits_result_in).
#[must_use]
pub fn unfinished(state: &State, service: &Service) -> usize {
    let is_wanted = |task: &Task| task.desired.is_live();
    let has_old_task = |task: &Task| task.replaces.and_then(|old| state.task(old)).is_some_and(is_wanted);
    let moved = state.tasks_of(service.id).filter(|task| task.is_move && is_wanted(task));
    moved.filter(|task| has_old_task(task) || awaits_result_in(state, service, task)).count()
}

/// Returns whether this is the new task of a move that stops first, and the service has no result of
/// the move yet. A result is later than the creation of the task. A node reports the empty volume of an image
/// only while a task runs on it, so the times of the two tasks count too.
pub(crate) fn awaits_result_in(state: &State, service: &Service, new: &Task) -> bool {
    let old = new.replaces.and_then(|id| state.task(id));
    let has_followed = |since| old.is_some_and(|old| !old.holds_resources() && old.status.applied_at < since);
    let has_ended_early = |since| !new.is_live() && new.status.applied_at < since + service.rollout().monitor;
    let is_unproven = new.status.running_since.is_none_or(|since| has_followed(since) || has_ended_early(since));
    lacks_result(service, new) && (is_unproven || stops_first(state, service, new))
}

fn lacks_result(service: &Service, new: &Task) -> bool {
    service.placement_status.last_move.as_ref().is_some_and(|last| last.at <= new.meta.created_at)
}

/// Returns whether a task stops first in a move. With an empty local copy, it does so in any update order.
fn stops_first(state: &State, service: &Service, task: &Task) -> bool {
    service.moves_stop_first(&service.spec.task) || state.unbound_copy(task).is_some()
}

/// Like [`moves_at_once`], but also knows the data of the tasks.
pub fn moves_at_once_in(state: &State, service: &Service) -> usize {
    let is_stopping = state.tasks_of(service.id).any(|task| task.is_live() && stops_first(state, service, task));
    if is_stopping { 1 } else { moves_at_once(service) }
}

/// Returns at most `limit` moves, most important first. Nodes that became ready after the time
/// `ready_by` get no tasks.
#[must_use]
pub fn moves<'a>(state: &'a State, service: &'a Service, limit: usize, ready_by: Moment) -> Vec<Move<'a>> {
    let mut shares = shares(state, service, ready_by);
    let next = || {
        let (from, to) = uneven_pair(&shares, 0, 0)?;
        let task = shares[from].movable.pop()?;
        shares[from].tasks -= 1;
        shares[to].tasks += 1;
        shares[to].room -= 1;
        Some(Move { task, to: shares[to].node })
    };
    std::iter::from_fn(next).take(limit).collect()
}

/// Returns the transaction that begins these moves, or `None` if `moves` is empty.
#[must_use]
pub fn begin(state: &State, service: &Service, moves: &[Move<'_>], now: Moment, mut seed: Seed) -> Option<Transaction> {
    // Make sure that the new task sorts after all other tasks of its slot, even if this leader's
    // clock is behind.
    let newest =
        moves.iter().flat_map(|it| state.slot(service.id, it.task.slot)).map(|task| task.meta.created_at).max()?;
    let at = now.max(newest + Duration::from_millis(1));
    let new_task = |it: &Move<'_>| Task {
        id: TaskId::new(seed.draw()),
        meta: Meta { version: 0, created_at: at, updated_at: at },
        spec_version: service.spec_version,
        is_move: true,
        desired: if stops_first(state, service, it.task) { DesiredState::Ready } else { DesiredState::Running },
        node: Some(it.to),
        addresses: Box::default(),
        status: TaskStatus::new(TaskState::Pending, now, "pending task scheduling"),
        start_after: None,
        replaces: Some(it.task.id),
        ..it.task.clone()
    };
    let status = MoveStatus { at: now, error: String::new() };
    let record = Change::SetMoveStatus { service: service.id, if_version: service.meta.version, status };
    let tasks = moves.iter().map(new_task).map(|task| Change::CreateTask(Box::new(task)));
    Some(Transaction { changes: [record].into_iter().chain(tasks).collect(), at })
}

/// Returns all nodes, sorted by their position in the tree of spread preferences.
fn shares<'a>(state: &'a State, service: &'a Service, ready_by: Moment) -> Vec<Share<'a>> {
    let placement = &service.spec.task.placement;
    let neighbors = state.neighbors(service, placement);
    let data = DataView::of(state, service, service.current()).needs(None);
    let share = |node: &'a Node| {
        let is_open = node.status.since <= ready_by && data.lacking(node).is_none();
        let soft = neighbors.iter().filter(|rule| rule.is_soft && !state.satisfies(node.id, rule));
        Share {
            node: node.id,
            path: placement.spread.iter().map(|key| label_of(key, node)).collect(),
            tasks: state.usage(node.id).by_service.get(&service.id).copied().unwrap_or(0).into(),
            room: if is_open { room(state, service, node, &neighbors) } else { 0 },
            misses: soft.count() + placement.preferred.iter().filter(|rule| !rule.holds(node)).count(),
            movable: Vec::new(),
        }
    };
    let mut shares: Vec<Share<'a>> = state.nodes().map(|node| share(node)).collect();
    // Like the scheduler, choose only target nodes that violate the fewest soft rules. Never move a
    // task to a node that violates more rules than the task's current node.
    let best = shares.iter().filter(|share| share.room > 0).map(|share| share.misses).min().unwrap_or(0);
    shares.iter_mut().filter(|share| share.misses > best).for_each(|share| share.room = 0);
    for task in state.slots(service.id).filter_map(|(_, tasks)| movable(state, &tasks)) {
        let index = shares.binary_search_by_key(&task.node, |share| Some(share.node));
        if let Some(share) = index.ok().map(|index| &mut shares[index]).filter(|share| share.misses >= best) {
            share.movable.push(task);
        }
    }
    shares.sort_by(|a, b| a.path.cmp(&b.path));
    shares
}

/// Returns the slot's task if it can be moved. The task must be running on an active node, and must
/// be the slot's only live task.
fn movable<'a>(state: &State, tasks: &[&'a Task]) -> Option<&'a Task> {
    let mut wanted = tasks.iter().copied().filter(|task| task.desired.is_live());
    let task = wanted.next().filter(|_| wanted.next().is_none())?;
    let runs = task.status.state == TaskState::Running && task.desired == DesiredState::Running;
    (runs && state.node(task.node?)?.accepts_tasks()).then_some(task)
}

/// Returns how many more tasks of the service fit on the node.
fn room(state: &State, service: &Service, node: &Node, neighbors: &[ResolvedAffinity<'_>]) -> u64 {
    let (revision, usage, has) = (service.current(), state.usage(node.id), node.description.task_resources());
    let (needs, placement) = (&revision.task.reservations, &revision.task.placement);
    let ports = State::host_ports(&revision.ports);
    let is_suitable = node.accepts_tasks()
        && placement.allows(node)
        && neighbors.iter().all(|rule| rule.is_soft || state.satisfies(node.id, rule))
        && !ports.iter().any(|port| usage.host_ports.contains_key(port));
    let here = usage.by_service.get(&service.id).copied().unwrap_or(0);
    let limits = [
        (!is_suitable).then_some(0),
        (!ports.is_empty()).then_some(1),
        has.nano_cpus.saturating_sub(usage.nano_cpus).checked_div(needs.nano_cpus),
        has.memory_bytes.saturating_sub(usage.memory_bytes).checked_div(needs.memory_bytes),
        placement.max_replicas_per_node.map(|max| max.saturating_sub(here).into()),
    ];
    limits.into_iter().flatten().fold(state.room_for_units(node, revision, None), u64::min)
}

/// A branch of the node tree, as a tuple: (task count, index of its first node, its nodes).
type BalanceBranch<'s, 'a> = (u64, usize, &'s [Share<'a>]);

/// Groups the nodes into the branches of one tree level. Nodes are in the same branch if they have
/// the same label value for the spread preference at `level`. `first` is the index of `shares[0]`
/// in the list of all nodes.
fn branches<'s, 'a>(
    shares: &'s [Share<'a>],
    mut first: usize,
    level: usize,
) -> impl Iterator<Item = BalanceBranch<'s, 'a>> {
    shares.chunk_by(move |a, b| level < a.path.len() && a.path[level] == b.path[level]).map(move |nodes| {
        first += nodes.len();
        (nodes.iter().map(|share| share.tasks).sum(), first - nodes.len(), nodes)
    })
}

/// Returns the indexes of the source node and the target node of the next move. Uses the highest
/// level of the tree that is unbalanced.
fn uneven_pair(shares: &[Share<'_>], first: usize, level: usize) -> Option<(usize, usize)> {
    let (most, from) = fullest(shares, first, level)?;
    let (fewest, to) = emptiest(shares, first, level)?;
    if most >= fewest + 2 {
        return Some((from, to));
    }
    let mut deeper = branches(shares, first, level).filter(|(.., nodes)| nodes.len() > 1);
    deeper.find_map(|(_, first, nodes)| uneven_pair(nodes, first, level + 1))
}

/// Finds the fullest branch from which a task can be moved. Returns the branch's task count, and
/// the node that should lose a task.
fn fullest(shares: &[Share<'_>], first: usize, level: usize) -> Option<(u64, usize)> {
    let able = branches(shares, first, level).filter(|(.., nodes)| nodes.iter().any(|share| !share.movable.is_empty()));
    let (tasks, first, nodes) = able.min_by_key(|(tasks, ..)| Reverse(*tasks))?;
    Some((tasks, if nodes.len() == 1 { first } else { fullest(nodes, first, level + 1)?.1 }))
}

/// Finds the emptiest branch that can take another task. Returns the branch's task count, and the
/// node that should get the task.
fn emptiest(shares: &[Share<'_>], first: usize, level: usize) -> Option<(u64, usize)> {
    let able = branches(shares, first, level).filter(|(.., nodes)| nodes.iter().any(|share| share.room > 0));
    let (tasks, first, nodes) = able.min_by_key(|(tasks, ..)| *tasks)?;
    Some((tasks, if nodes.len() == 1 { first } else { emptiest(nodes, first, level + 1)?.1 }))
}
