//! Checks where tasks are placed: placement rules, priorities, and the volumes of slots.
//!
//! Most of these invariants check a scheduler plan against the state at planning time. They cannot
//! use the state at commit time, because labels and other tasks can change in between.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::data::DataBindings;
use skep_manager::data::NeededData;
use skep_manager::store::{Change, State};
use skep_proto::model::{
    Availability, DesiredState, Mode, Moment, Node, NodeId, Revision, Service, ServiceId, Slot, Task, TaskId, TaskState,
};

use super::super::agent::SimAgent;
use super::super::data::is_database;
use super::super::scenarios::Scenarios;
use super::convergence::{fits, has_room_on, possible_nodes};
use super::{InvariantChecker, Verdict, violated};

/// Checks the changes that the scheduler has planned at the time `now`.
pub(crate) fn check_schedule(state: &State, changes: &[Change], now: Moment, seen: &mut Scenarios) -> Verdict {
    let (mut placed, mut victims) = (BTreeMap::<NodeId, Vec<ServiceId>>::new(), Vec::new());
    for change in changes {
        if let Change::PreemptTask { task, .. } = change {
            seen.count("preemptions");
            victims.extend(state.task(*task));
        }
        let Change::Assign(placements) = change else { continue };
        for placement in placements {
            let (Some(task), Some(node)) = (state.task(placement.task), state.node(placement.node)) else { continue };
            let Some((service, revision)) = spec_of(state, task) else { continue };
            let neighbors = placed.entry(node.id).or_insert_with(|| services_on(state, node.id));
            seen.count_if(!revision.task.placement.affinities.is_empty(), "placements with an anti-affinity");
            invariant_placement_follows_the_rules(state, (service, revision, task), node, neighbors)?;
            neighbors.push(service.id);
            if let Some(home) = data_node(state, task).filter(|_| stays_on_its_node(revision)) {
                seen.count(if home == node.id { "tasks returned to their volumes" } else { "volume moves" });
                let leaves =
                    |home| invariant_task_leaves_its_volumes_only_if_allowed(state, task, (home, node.id), now);
                leaves(home).or_else(|violation| last_written_node(state, task).map_or(Err(violation), leaves))?;
            }
        }
    }
    invariant_preemption_stops_only_what_it_may(state, &victims)
}

/// Returns whether each slot has volumes that no operator moves. `data.rs` checks the databases.
fn stays_on_its_node(revision: &Revision) -> bool {
    revision.task.has_slot_volumes() && !is_database(&revision.task)
}

fn spec_of<'a>(state: &'a State, task: &Task) -> Option<(&'a Service, &'a Revision)> {
    let service = state.service(task.service)?;
    Some((&**service, &**service.revision_of(task)?))
}

/// Returns the service of each live task on a node.
pub(super) fn services_on(state: &State, node: NodeId) -> Vec<ServiceId> {
    state.tasks_on(node).filter(|task| task.holds_resources() && task.is_live()).map(|task| task.service).collect()
}

/// Returns whether the constraints and the anti-affinities allow a new task of a global service on a
/// node.
pub(super) fn allows_global_task(state: &State, service: &Service, node: &Node) -> bool {
    let mut others = services_on(state, node.id);
    others.retain(|other| *other != service.id);
    service.current().task.placement.allows(node) && accepts_neighbors(state, (service, service.current()), &others)
}

/// Returns whether a task may share a node with tasks of the services in `others`. Checks the
/// replica limit per node. Also checks the anti-affinity rules, both of the task's own service and
/// of the other services.
pub(super) fn accepts_neighbors(
    state: &State,
    (service, revision): (&Service, &Revision),
    others: &[ServiceId],
) -> bool {
    let placement = &revision.task.placement;
    let copies = others.iter().filter(|other| **other == service.id).count();
    let avoids = |other: &Service| {
        placement.avoided_services().any(|name| name == other.spec.name.as_str())
            || other.spec.task.placement.avoided_services().any(|name| name == service.spec.name.as_str())
    };
    placement.max_replicas_per_node.is_none_or(|max| u32::try_from(copies).is_ok_and(|copies| copies < max))
        && !others.iter().filter_map(|id| state.service(*id)).any(|other| !other.removing && avoids(other))
}

/// A placement must respect constraints, limits and anti-affinities. Users rely on these rules to
/// keep tasks apart, or near their data. A paused node takes only the new version of one of its own tasks.
fn invariant_placement_follows_the_rules(
    state: &State,
    (service, revision, task): (&Service, &Revision, &Task),
    node: &Node,
    neighbors: &[ServiceId],
) -> Verdict {
    let old = task.replaces.and_then(|id| state.task(id)).filter(|old| old.spec_version != task.spec_version);
    let is_update = node.spec.availability == Availability::Pause && old.is_some_and(|old| old.node == Some(node.id));
    let is_allowed = (node.accepts_tasks() || is_update) && revision.task.placement.allows(node);
    if is_allowed && accepts_neighbors(state, (service, revision), neighbors) {
        return Ok(());
    }
    let details = format!("a task of {} is placed on {:?} beside {neighbors:?}", service.id, (node.id, &node.spec));
    violated("placement_follows_the_rules", details)
}

/// Returns the node that holds the volumes for this pending task.
fn data_node(state: &State, task: &Task) -> Option<NodeId> {
    let slot = || state.slot(task.service, task.slot).filter(|other| other.status.state >= TaskState::Assigned);
    let last = match task.replaces {
        Some(id) => slot().find(|other| other.id == id),
        None => slot().filter(|other| other.desired != DesiredState::Remove).last(),
    };
    let node = last?.node?;
    slot().any(|other| other.node == Some(node) && other.status.running_since.is_some()).then_some(node)
}

/// Returns the node of the newest task of a slot that has run. It differs from [`data_node`] only after an allowed
/// move: the replaced task is then on the former node, while the slot has written last on this one.
fn last_written_node(state: &State, task: &Task) -> Option<NodeId> {
    state.slot(task.service, task.slot).filter(|other| other.status.running_since.is_some()).last()?.node
}

/// A task may move away from the node with its volumes only if that node is unavailable. The task
/// must also have waited for `volume_move_after`. Moves are restricted because the task starts with
/// empty volumes on the new node.
fn invariant_task_leaves_its_volumes_only_if_allowed(
    state: &State,
    task: &Task,
    (home, chosen): (NodeId, NodeId),
    now: Moment,
) -> Verdict {
    let Some(placement) = spec_of(state, task).map(|(_, revision)| &revision.task.placement) else { return Ok(()) };
    let is_away = state.node(home).is_none_or(|node| node.must_evict_tasks() || !placement.allows(node));
    let has_waited = placement.volume_move_after.is_some_and(|after| now.since(task.meta.created_at) >= after);
    if chosen == home || (is_away && has_waited) {
        return Ok(());
    }
    let details = format!("task {} is placed on {chosen}, but its data is on {home}", task.id);
    violated("task_leaves_its_volumes_only_if_allowed", details)
}

fn priority(state: &State, service: ServiceId) -> u32 {
    state.service(service).map_or(0, |service| service.spec.task.placement.priority)
}

fn minimum(state: &State, service: ServiceId) -> usize {
    match state.service(service).map(|service| (service.spec.mode, service.spec.min_available)) {
        Some((Mode::Replicated { replicas }, least)) => usize::try_from(least.of(replicas)).unwrap_or(usize::MAX),
        _ => 0,
    }
}

/// A task may be preempted only to make room for a pending task with a higher priority. Tasks of a
/// global service must never be preempted. A preemption must also leave each service with its
/// minimum number of running tasks.
fn invariant_preemption_stops_only_what_it_may(state: &State, victims: &[&Task]) -> Verdict {
    for victim in victims {
        let is_lower =
            state.unassigned().any(|((other, _), _)| priority(state, other) > priority(state, victim.service));
        let runs = |task: &&Task| task.is_live() && task.status.state == TaskState::Running;
        let stays = |task: &&Task| victims.iter().all(|other| other.id != task.id);
        let left: BTreeSet<Slot> =
            state.tasks_of(victim.service).filter(runs).filter(stays).map(|it| it.slot).collect();
        if !is_lower || matches!(victim.slot, Slot::Node(_)) || left.len() < minimum(state, victim.service) {
            return violated("preemption_stops_only_what_it_may", format!("{victim:?} is stopped; {left:?} remain"));
        }
    }
    Ok(())
}

/// The node on which each slot with volumes has run.
#[derive(Debug, Default)]
pub(super) struct VolumeChecker {
    slots: BTreeMap<(ServiceId, Slot), NodeId>,
    /// The machine on which a program of a service has first used a volume.
    volumes: BTreeMap<(ServiceId, String), NodeId>,
    /// The services for which a user has asked for several replicas on one volume name.
    with_copies: BTreeSet<ServiceId>,
}

impl InvariantChecker {
    /// Checks the data on which a program has started.
    pub(crate) fn record_data_use(&mut self, agent: &SimAgent, task: TaskId) -> Verdict {
        self.data.record_start(agent, task, &mut self.scenarios)?;
        let data = agent.executor.containers.get(&task).and_then(|container| container.data.as_ref());
        let Some(data) = data.filter(|data| data.is_guarded && !data.is_database) else { return Ok(()) };
        let volume = (data.service, data.source.clone());
        self.scenarios.count_if(self.volumes.volumes.contains_key(&volume), "programs started on their data");
        let verdict = self.volumes.invariant_task_never_starts_without_its_data(agent.node, &volume);
        // A node that was frozen starts a replaced task before it hears of that.
        if self.tasks.get(&task).is_some_and(|seen| !seen.desired.is_live()) { Ok(()) } else { verdict }
    }
}

impl VolumeChecker {
    /// Notes whether a service has a copy of its volume on each node.
    pub(super) fn record_service(&mut self, service: &Service) {
        if !service.spec.mode.is_single() && !service.spec.task.has_slot_volumes() {
            self.with_copies.insert(service.id);
        }
    }

    /// A task never starts without its data unless a user allowed it, with `--start-without-data` or with
    /// several replicas. This check uses the machines, and not the state of the managers. So it also
    /// covers programs that failed before the managers heard of them.
    pub(super) fn invariant_task_never_starts_without_its_data(
        &mut self,
        node: NodeId,
        volume: &(ServiceId, String),
    ) -> Verdict {
        match *self.volumes.entry(volume.clone()).or_insert(node) {
            home if home == node || self.with_copies.contains(&volume.0) => Ok(()),
            home => violated("task_never_starts_without_its_data", format!("{volume:?} is on {home}, not on {node}")),
        }
    }

    /// Unless the spec allows a move, all tasks of a slot must run on the node that has its data.
    /// This also holds after the earlier tasks were deleted, for example by scaling down.
    pub(super) fn invariant_slot_stays_with_its_volumes(&mut self, state: &State, task: &Task) -> Verdict {
        let (Some((_, revision)), Some(node)) = (spec_of(state, task), task.node) else { return Ok(()) };
        if !stays_on_its_node(revision) || revision.task.placement.volume_move_after.is_some() {
            return Ok(());
        }
        match *self.slots.entry((task.service, task.slot)).or_insert(node) {
            home if home == node => Ok(()),
            home => violated("slot_stays_with_its_volumes", format!("task {} runs on {node}, not on {home}", task.id)),
        }
    }
}

/// Checks the placements in a converged cluster. `now` is the time of the leader.
pub(super) fn check_converged(state: &State, now: Moment) -> Verdict {
    for task in state.tasks().filter(|task| task.is_live()) {
        let Some(spec) = spec_of(state, task).filter(|(service, _)| !service.spec.mode.is_job()) else { continue };
        if task.status.state == TaskState::Pending {
            invariant_task_waits_for_no_lower_priority(state, spec, task)?;
            invariant_slot_moves_after_its_waiting_time(state, spec.0, task, now)?;
        } else {
            invariant_task_leaves_a_node_that_violates_its_constraints(state, spec, task)?;
        }
    }
    Ok(())
}

/// A task must not stay pending if preempting lower-priority tasks would free enough resources.
fn invariant_task_waits_for_no_lower_priority(state: &State, spec: (&Service, &Revision), task: &Task) -> Verdict {
    let own = priority(state, task.service);
    if own == 0 || task.is_move {
        return Ok(());
    }
    let may_stop = |other: &Task| {
        matches!(other.slot, Slot::Replica(_))
            && priority(state, other.service) < own
            && minimum(state, other.service) == 0
    };
    match possible_nodes(state, spec.0, task).find(|node| fits(state, spec, node, may_stop)) {
        Some(node) => {
            violated("task_waits_for_no_lower_priority", format!("task {} could run on {}", task.id, node.id))
        }
        None => Ok(()),
    }
}

/// If the spec allows a slot to move without its volumes, the slot must move once its waiting time
/// is over.
fn invariant_slot_moves_after_its_waiting_time(state: &State, service: &Service, task: &Task, now: Moment) -> Verdict {
    let is_free = state.volume_binding(service, task).is_some_and(|binding| !binding.holds(now));
    let needs = state.data_needs(service, task, now);
    let nodes = state.nodes().map(|node| &**node).filter(|node| needs.lacking(node).is_none());
    if is_free && has_room_on(state, service, task, nodes) {
        return violated("slot_moves_after_its_waiting_time", format!("task {} still waits", task.id));
    }
    Ok(())
}

/// A task must leave an active node that no longer satisfies its constraints after a label change.
/// Single-writer tasks are exempt, because `min_available` can forbid stopping them.
fn invariant_task_leaves_a_node_that_violates_its_constraints(
    state: &State,
    (service, revision): (&Service, &Revision),
    task: &Task,
) -> Verdict {
    let node = task.node.and_then(|node| state.node(node));
    let node = node.filter(|node| node.spec.availability == Availability::Active && !node.must_evict_tasks());
    let is_allowed = |node: &Node| revision.task.placement.allows(node) || service.spec.task.placement.allows(node);
    if node.is_none_or(|node| is_allowed(node)) || revision.task.is_single_writer() {
        return Ok(());
    }
    violated("task_leaves_a_node_that_violates_its_constraints", format!("task {} is on {:?}", task.id, task.node))
}
