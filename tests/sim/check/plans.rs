//! Checks the plans of the orchestrator and of the autoscaler.
//!
//! These invariants concern timing and ordering, so they check each plan against the state and the
//! clock at planning time. They cannot use the committed state, because that state does not include
//! the leader's clock. The committed state also does not show which reports arrived after the plan
//! was made.

use std::time::Duration;

use skep_manager::store::{Change, State};
use skep_proto::model::rollout::BACKOFF_RESET_AFTER;
use skep_proto::model::{
    Availability, DesiredState, Mode, Moment, Node, RestartCondition, Service, Slot, SlotFailures, SpecOutcome, Task,
    TaskState, UpdateState,
};

use super::super::scenarios::Scenarios;
use super::convergence::{is_current, is_paused};
use super::{Verdict, violated};

/// One transaction of the orchestrator, with the inputs of its plan.
struct PlannedStep<'a> {
    state: &'a State,
    service: &'a Service,
    changes: &'a [Change],
    now: Moment,
}

/// Checks one transaction that the orchestrator has planned at the time `now`.
pub(crate) fn check_plan(state: &State, changes: &[Change], now: Moment, seen: &mut Scenarios) -> Verdict {
    let service = changes.iter().find_map(|change| match change {
        Change::CreateTask(task) => state.service(task.service),
        Change::SetUpdateStatus { service, .. } => state.service(*service),
        _ => None,
    });
    let Some(service) = service.filter(|service| !service.spec.mode.is_job()) else { return Ok(()) };
    let step = PlannedStep { state, service, changes, now };
    for new in step.new_tasks() {
        let Some(old) = new.replaces.and_then(|old| state.task(old)) else { continue };
        if step.is_restart(old, new) {
            seen.count("restarts");
            step.invariant_restart_follows_the_policy(old, new)?;
            step.invariant_restart_waits_for_its_backoff(old, new)?;
        } else if !old.status.state.has_ended_by_itself() {
            seen.count_if(step.healthy_node(old).is_none(), "moves without an attempt");
            invariant_move_uses_no_restart_attempt(old, new)?;
            step.invariant_drain_stops_a_writer_first(old, new)?;
        }
    }
    let updated = step.updated_slots();
    if !updated.is_empty() {
        seen.count("update steps");
        seen.count_if(service.rollout().start_first, "start-first steps");
        step.invariant_update_waits_for_monitor_time_and_delay(&updated)?;
        step.invariant_start_first_keeps_the_old_task(&updated)?;
    }
    if step.completes_update() {
        seen.count("updates completed");
        step.invariant_update_completes_only_when_its_tasks_are_proven()?;
    }
    if step.new_tasks().any(|task| task.is_move) {
        seen.count("rebalancing moves");
        step.invariant_rebalancing_starts_first_and_keeps_its_rate()?;
    }
    Ok(())
}

impl<'a> PlannedStep<'a> {
    fn new_tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.changes
            .iter()
            .filter_map(|change| if let Change::CreateTask(task) = change { Some(&**task) } else { None })
    }

    fn stops(&self, old: &Task) -> bool {
        self.changes.iter().any(|change| match change {
            Change::SetDesired { task, desired, .. } => *task == old.id && !desired.is_live(),
            _ => false,
        })
    }

    /// Returns the node of a task, unless the task must leave this node.
    fn healthy_node(&self, task: &Task) -> Option<&'a Node> {
        self.state.node(task.node?).filter(|node| !node.must_evict_tasks()).map(|node| &**node)
    }

    fn running_tasks(&self, slot: Slot) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.state.slot(self.service.id, slot).filter(|task| task.is_live() && task.status.state == TaskState::Running)
    }

    /// Returns whether the new task restarts a program that has exited. Returns false while an
    /// update is paused, because the new task may then be restoring an earlier spec.
    fn is_restart(&self, old: &Task, new: &Task) -> bool {
        let has_exited = matches!(old.status.state, TaskState::Complete | TaskState::Failed);
        has_exited && old.spec_version == new.spec_version && self.stops(old) && !is_paused(self.service)
    }

    /// Returns the slots in which the update replaces a running task.
    fn updated_slots(&self) -> Vec<Slot> {
        let is_update = matches!(self.changes.first(), Some(Change::SetUpdateStatus { .. }));
        let runs = |slot: &Slot| self.running_tasks(*slot).any(|task| self.healthy_node(task).is_some());
        self.new_tasks().filter(|_| is_update).map(|task| task.slot).filter(runs).collect()
    }

    fn completes_update(&self) -> bool {
        let was_complete = self.service.update_status.as_ref().is_some_and(|it| it.state == UpdateState::Completed);
        let completes = |change: &Change| match change {
            Change::SetUpdateStatus { status: Some(it), .. } => {
                it.state == UpdateState::Completed && it.failure.is_none()
            }
            _ => false,
        };
        !was_complete && self.changes.iter().any(completes)
    }

    /// Returns whether a task has run for less than the given time. Returns false if the start time
    /// is in the future, which happens if a previous leader's clock was fast.
    fn is_younger(&self, task: &Task, span: Duration) -> bool {
        task.status.running_since.is_some_and(|since| since <= self.now && self.now < since + span)
    }

    /// A program may run again only if the restart condition and the limit of attempts allow it.
    /// Each restart must be counted, or the limit would never be reached.
    fn invariant_restart_follows_the_policy(&self, old: &Task, new: &Task) -> Verdict {
        let Some(policy) = self.service.revision_of(old).map(|revision| revision.task.restart) else { return Ok(()) };
        let is_wanted = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => old.status.state == TaskState::Failed,
            RestartCondition::Any => true,
        };
        let is_counted = policy.max_attempts.filter(|_| policy.window.is_none()).is_none_or(|max| {
            let attempts = old.restarts.len() + 1;
            new.restarts.len() == attempts && u32::try_from(attempts).is_ok_and(|attempts| attempts <= max)
        });
        if is_wanted && is_counted {
            return Ok(());
        }
        violated("restart_follows_the_policy", format!("{old:?} is restarted as {new:?} with {policy:?}"))
    }

    /// A crash loop must not overload its node. So each failure shortly after the start increases
    /// the restart delay. A success resets the delay.
    fn invariant_restart_waits_for_its_backoff(&self, old: &Task, new: &Task) -> Verdict {
        let Some(policy) = self.service.revision_of(old).map(|revision| revision.task.restart) else { return Ok(()) };
        let failures = match old.status.state {
            TaskState::Failed if old.status.run_time() < BACKOFF_RESET_AFTER => old.failures.in_a_row + 1,
            TaskState::Failed => 1,
            _ => 0,
        };
        let waits =
            new.desired == DesiredState::Ready && new.start_after == Some(self.now + policy.delay_after(failures));
        if waits && new.failures.in_a_row == failures {
            return Ok(());
        }
        violated("restart_waits_for_its_backoff", format!("{new:?} follows {failures} failures at {:?}", self.now))
    }

    /// After a new task starts, the update must wait for the monitor time and the update delay
    /// before it continues. Otherwise, if the new program crashes after a second, the update could
    /// replace all old tasks before it notices the crash.
    fn invariant_update_waits_for_monitor_time_and_delay(&self, updated: &[Slot]) -> Verdict {
        let (service, config) = (self.service, self.service.rollout());
        let status = service.update_status.as_ref().filter(|it| it.replaces && it.state == UpdateState::Updating);
        let is_watched = |task: &&Task| {
            let is_delayed = status.is_some_and(|status| task.meta.created_at >= status.started_at);
            let span = if is_delayed { config.monitor.max(config.delay) } else { config.monitor };
            let suits = |node: &Node| node.accepts_tasks() && service.current().task.placement.allows(node);
            // A slot that has already failed does not block the update.
            let has_failed = task.failures.in_update != SlotFailures::default().in_update;
            let runs = (task.desired, task.status.state) == (DesiredState::Running, TaskState::Running);
            let is_new = runs && self.is_younger(task, span) && is_current(self.state, service, task);
            is_new && !has_failed && self.healthy_node(task).is_some_and(suits)
        };
        let watched =
            self.state.slots(service.id).filter_map(|(_, tasks)| tasks.last().copied()).filter(is_watched).count();
        if config.parallelism == 0 || u32::try_from(watched + updated.len()).is_ok_and(|it| it <= config.parallelism) {
            return Ok(());
        }
        let details = format!("{updated:?} of {} are updated beside {watched} new tasks, with {config:?}", service.id);
        violated("update_waits_for_monitor_time_and_delay", details)
    }

    /// With `start-first`, the old task must still run when its successor is created. Otherwise the
    /// slot would have no task for a while.
    fn invariant_start_first_keeps_the_old_task(&self, updated: &[Slot]) -> Verdict {
        let serving = |slot: &Slot| self.running_tasks(*slot).find(|task| self.healthy_node(task).is_some());
        let must_stay = |old: &&Task| self.service.rollout().start_first && !self.service.is_single_writer(old);
        match updated.iter().filter_map(serving).filter(must_stay).find(|old| self.stops(old)) {
            Some(old) => violated("start_first_keeps_the_old_task", format!("task {} is stopped", old.id)),
            None => Ok(()),
        }
    }

    /// With `stop-first`, a task that mounts anything writable must stop before its replacement
    /// starts. Otherwise a drain would give shared storage two writers.
    fn invariant_drain_stops_a_writer_first(&self, old: &Task, new: &Task) -> Verdict {
        let node = old.node.and_then(|node| self.state.node(node));
        let is_drained = node.is_some_and(|it| it.spec.availability == Availability::Drain && it.has_contact());
        let writes = self.service.revision_of(old).is_some_and(|it| it.task.writable_mounts().next().is_some());
        let stops_first = !self.service.spec.update.start_first && old.spec_version == new.spec_version;
        if is_drained && writes && stops_first && old.holds_resources() && new.desired == DesiredState::Running {
            return violated("drain_stops_a_writer_first", format!("task {} starts beside {}", new.id, old.id));
        }
        Ok(())
    }

    /// An update may be marked completed only after every task has run with the new spec for the
    /// monitor time, or one has and the time is the default. Only replicas that existed before may lack a node,
    /// if as many run as before or a node is closed. CLI commands rely on this rule, because they report a completed update as a
    /// success (exit code 0).
    fn invariant_update_completes_only_when_its_tasks_are_proven(&self) -> Verdict {
        let slots = self.state.slots(self.service.id).filter(|(slot, _)| matches!(slot, Slot::Replica(_)));
        let heads = Vec::from_iter(slots.filter_map(|(_, tasks)| tasks.into_iter().rfind(|it| it.desired.is_live())));
        let (service, monitor) = (self.service, self.service.rollout().monitor);
        let runs = |task: &Task| task.status.state == TaskState::Running && is_current(self.state, service, task);
        let earlier = || service.history.past.iter();
        let has_passed = !service.has_written_monitor()
            && (self.state.tasks_of(service.id).any(|task| runs(task) && !self.is_younger(task, monitor))
                || earlier().any(|it| it.outcome == SpecOutcome::Completed && it.spec.task == service.spec.task));
        let has_existed = earlier()
            .any(|it| matches!(it.spec.mode, Mode::Replicated { replicas } if replicas as usize >= heads.len()));
        let running = heads.iter().filter(|task| runs(task)).count();
        let is_whole = service.update_status.as_ref().is_some_and(|it| running >= it.running as usize);
        let has_lost_node = self.state.nodes().any(|node| !node.accepts_tasks());
        let is_proven = |task: &Task| match task.node {
            None => has_existed && (is_whole || has_lost_node),
            Some(_) => runs(task) && (has_passed || !self.is_younger(task, monitor)),
        };
        match heads.iter().find(|task| !is_proven(task)) {
            Some(task) => {
                violated("update_completes_only_when_its_tasks_are_proven", format!("{task:?} at {:?}", self.now))
            }
            None => Ok(()),
        }
    }

    /// Rebalancing must start the new task before it stops the old one, because an optional move
    /// must not cause downtime. It must also respect the rebalance interval and the update
    /// parallelism.
    fn invariant_rebalancing_starts_first_and_keeps_its_rate(&self) -> Verdict {
        let (spec, moves) = (&self.service.spec, self.new_tasks().count());
        let last = self.service.placement_status.last_move.as_ref().map(|last| last.at).filter(|at| *at <= self.now);
        let is_due =
            spec.task.placement.rebalance_every.is_some_and(|every| last.is_none_or(|at| at + every <= self.now));
        let is_narrow =
            spec.update.parallelism == 0 || u32::try_from(moves).is_ok_and(|it| it <= spec.update.parallelism);
        let mut olds = self.new_tasks().filter_map(|new| self.state.task(new.replaces?));
        if is_due && is_narrow && !olds.any(|old| self.stops(old)) {
            return Ok(());
        }
        let details = format!("{moves} tasks of {} move at {:?}, after {last:?}", self.service.id, self.now);
        violated("rebalancing_starts_first_and_keeps_its_rate", details)
    }
}

/// A reboot, a lost node or a drain is not a program failure. If it counted as a restart attempt, a
/// healthy service could reach its restart limit.
fn invariant_move_uses_no_restart_attempt(old: &Task, new: &Task) -> Verdict {
    if new.restarts.len() <= old.restarts.len() && new.failures.in_a_row <= old.failures.in_a_row {
        return Ok(());
    }
    violated("move_uses_no_restart_attempt", format!("{old:?} is replaced by {new:?}"))
}

/// The autoscaler may scale down only if the replica count has been unchanged for the whole quiet
/// period, as seen by the current leader. Otherwise a short drop in load or a leader change could
/// remove tasks that the service still needs.
pub(crate) fn invariant_autoscaler_scales_down_only_after_the_quiet_period(
    service: &Service,
    replicas: u32,
    watched_for: Duration,
) -> Verdict {
    let is_down = matches!(service.spec.mode, Mode::Replicated { replicas: had } if replicas < had);
    if is_down && service.spec.autoscale.as_ref().is_none_or(|settings| watched_for < settings.quiet) {
        let details = format!("{} is scaled to {replicas} after {watched_for:?}", service.id);
        return violated("autoscaler_scales_down_only_after_the_quiet_period", details);
    }
    Ok(())
}
