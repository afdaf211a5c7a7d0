//! Tests of jobs and their schedules.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{
    Availability, ConcurrencyPolicy, Constraint, DesiredState, JobRun, JobStatus, MissedRuns, Mode, Moment, NodeState,
    RestartCondition, RunState, Schedule, Seed, ServiceId, ServiceSpec, Slot, Task, TaskId, TaskState, Zone,
};

use super::super::job::read_slots;
use super::super::plan::plan;
use crate::fixture::{World, node_id, spec};
use crate::requests::service_progress::JobCount;
use crate::successors::view::PlannerView;

const MINUTE: Duration = Duration::from_secs(60);

fn job(max_concurrent: u32, total_completions: u32) -> ServiceSpec {
    spec(Mode::ReplicatedJob { max_concurrent, total_completions })
}

fn scheduled(concurrency: ConcurrencyPolicy, missed: MissedRuns) -> ServiceSpec {
    let mut spec = job(1, 1);
    spec.job.concurrency = concurrency;
    spec.job.schedule = Some(Schedule { cron: "*/5 * * * *".parse().unwrap(), zone: Zone::default(), missed });
    spec
}

/// Starts a job in a cluster that keeps no task history.
fn start(nodes: u32, spec: ServiceSpec) -> (World, ServiceId) {
    let mut world = World::new(nodes);
    world.create_cluster(0);
    let service = world.create(spec);
    world.settle(service);
    (world, service)
}

impl World {
    fn job(&self, service: ServiceId) -> &JobStatus {
        self.service(service).job_status.as_ref().unwrap()
    }

    fn last_run(&self, service: ServiceId) -> &JobRun {
        self.job(service).runs.last().unwrap()
    }

    fn run_states(&self, service: ServiceId) -> Vec<(u64, RunState)> {
        self.job(service).runs.iter().map(|run| (run.iteration, run.state)).collect()
    }

    /// Ends all tasks of the service that are running and should keep running.
    fn end_running(&mut self, service: ServiceId, state: TaskState) {
        let running = self.running(service).into_iter().filter(|task| task.is_live());
        let tasks: Vec<TaskId> = running.map(|task| task.id).collect();
        tasks.into_iter().for_each(|task| self.report(task, state));
        self.settle(service);
    }

    fn pass_time(&mut self, service: ServiceId, span: Duration) {
        self.wait(span);
        self.settle(service);
    }

    /// Advances the clock to the next scheduled run of the job.
    fn reach_next_run(&mut self, service: ServiceId) {
        self.now = self.job(service).next_run_at.unwrap();
        self.settle(service);
    }
}

#[test]
fn job_runs_each_slot_once_within_its_concurrency_limit() {
    let (mut world, service) = start(3, job(2, 5));
    for slots in [&[1, 2][..], &[3, 4], &[5]] {
        assert_eq!((world.live_slots(service), world.last_run(service).state), (slots.to_vec(), RunState::Running));
        let count = JobCount::of(&world.state, world.service(service)).unwrap();
        let expected = u32::try_from(slots.len()).unwrap();
        assert_eq!((count.running, count.desired, count.completed()), (expected, expected, slots[0] - 1));
        world.end_running(service, TaskState::Complete);
    }
    let run = world.last_run(service);
    assert_eq!((run.state, run.completed, run.total, run.failures), (RunState::Complete, 5, 5, 0));
    world.pass_time(service, 60 * MINUTE);
    assert_eq!((world.live_slots(service).len(), world.state.task_count()), (0, 5));
}

#[test]
fn planner_skips_the_finished_slots_of_a_large_job() {
    let mut spec = job(10, 100);
    (spec.job.history, spec.task.restart.delay) = (Some(2), Duration::ZERO);
    let (mut world, service) = start(2, spec);
    for run in 1..=4 {
        for first in (1..=100).step_by(10) {
            world.end_running(service, TaskState::Failed);
            assert_eq!(world.live_slots(service), (first..first + 10).collect::<Vec<_>>(), "run {run}");
            let view = PlannerView::new(&world.state, world.service(service), world.now, world.led_since);
            assert_eq!(read_slots(&view, world.job(service)).0.len(), 10, "run {run}");
            let count = JobCount::of(&world.state, world.service(service)).unwrap();
            assert_eq!((count.running, count.completed()), (10, first - 1), "run {run}");
            world.end_running(service, TaskState::Complete);
        }
        let last = world.last_run(service);
        assert_eq!((last.iteration, last.state, last.completed, last.failures), (run, RunState::Complete, 100, 100));
        assert_eq!(world.state.task_count(), 100 * world.job(service).runs.len());
        world.update(service, |spec| spec.task.force_update += 1);
        world.settle(service);
    }
    assert!(world.state.tasks().all(|task| world.job(service).run(task.job_iteration).is_some()));
    assert!(world.job(service).run(1).is_none());
}

#[test]
fn updated_job_runs_again_after_the_old_tasks_have_stopped() {
    let (mut world, service) = start(1, job(1, 1));
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    assert_eq!(world.run_states(service), [(1, RunState::Replaced), (2, RunState::Running)]);
    let old_and_new = [(DesiredState::Shutdown, TaskState::Running), (DesiredState::Ready, TaskState::Pending)];
    assert_eq!(world.slot_states(service, 1), old_and_new);
    world.settle(service);
    assert_eq!(world.running(service).iter().map(|task| task.job_iteration).collect::<Vec<_>>(), [2]);
}

/// Docker Swarm has no backoff for failed job tasks.
#[test]
fn failed_job_tasks_are_retried_up_to_the_backoff_limit() {
    let mut spec = job(1, 2);
    spec.job.backoff_limit = Some(2);
    let (mut world, service) = start(2, spec);
    for seconds in [5, 10] {
        world.end_running(service, TaskState::Failed);
        world.pass_time(service, Duration::from_secs(seconds - 1));
        assert!(world.running(service).is_empty(), "before {seconds} s");
        world.pass_time(service, Duration::from_secs(1));
    }
    world.end_running(service, TaskState::Failed);
    let run = world.last_run(service);
    assert_eq!((run.state, run.failures), (RunState::Failed, 3));
    assert!(run.message.starts_with("task web.1 on node n") && run.message.contains("back-off limit of 2"), "{run:?}");
    world.pass_time(service, 60 * MINUTE);
    assert_eq!((world.live_slots(service).len(), world.state.task_count()), (0, 1));
}

/// Docker Swarm gives a job slot a new task even after its restart limit.
#[test]
fn scheduled_run_gets_three_tries_unless_it_has_a_limit() {
    for (limit, expected) in [(None, RunState::Failed), (Some(9), RunState::Running)] {
        let mut spec = scheduled(ConcurrencyPolicy::Forbid, MissedRuns::RunOnce);
        spec.job.backoff_limit = limit;
        let (mut world, service) = start(2, spec);
        world.reach_next_run(service);
        for seconds in [5, 10, 0] {
            assert_eq!(world.last_run(service).state, RunState::Running);
            world.end_running(service, TaskState::Failed);
            world.pass_time(service, Duration::from_secs(seconds));
        }
        assert_eq!((world.last_run(service).state, world.last_run(service).failures), (expected, 3));
    }
}

#[test]
fn failed_slot_does_not_stop_the_other_job_slots() {
    let mut spec = job(1, 2);
    spec.task.restart.condition = RestartCondition::None;
    let (mut world, service) = start(1, spec);
    world.end_running(service, TaskState::Failed);
    assert_eq!(world.live_slots(service), [2]);
    world.end_running(service, TaskState::Complete);
    let run = world.last_run(service);
    assert_eq!((run.state, run.completed, run.failures), (RunState::Failed, 1, 1));
}

#[test]
fn job_is_stopped_at_its_time_limit() {
    let mut spec = job(2, 2);
    spec.job.time_limit = Some(MINUTE);
    let (mut world, service) = start(1, spec);
    assert_eq!(world.settle(service).wake_at, Some(world.now + MINUTE));
    world.pass_time(service, MINUTE);
    assert_eq!((world.last_run(service).state, world.running(service).len()), (RunState::Failed, 0));
}

#[test]
fn time_limits_of_a_job_are_not_extended_if_the_clock_is_set_back() {
    let mut spec = job(1, 1);
    (spec.job.time_limit, spec.job.remove_after) = (Some(MINUTE), Some(MINUTE));
    let mut world = World::new(1);
    world.create_cluster(0);
    world.wait(300 * MINUTE);
    let service = world.create(spec);
    world.settle(service);
    for _ in ["the time limit", "the removal"] {
        assert!(world.state.service(service).is_some());
        world.now = world.now - 60 * MINUTE;
        world.led_since = world.now;
        assert_eq!(world.settle(service).wake_at, Some(world.now + MINUTE));
        world.pass_time(service, MINUTE);
    }
    assert!(world.state.service(service).is_none());
}

#[test]
fn ended_job_is_removed_after_the_configured_time() {
    let mut spec = job(1, 1);
    spec.job.remove_after = Some(MINUTE);
    let (mut world, service) = start(1, spec);
    world.pass_time(service, 2 * MINUTE);
    world.end_running(service, TaskState::Complete);
    assert_eq!(world.settle(service).wake_at, Some(world.now + MINUTE));
    world.pass_time(service, MINUTE);
    assert!(world.state.service(service).is_none());
}

/// Docker Swarm's jobs do not react when a node is drained or goes down.
#[test]
fn losing_a_node_is_not_a_job_failure() {
    let losses: [fn(&mut World); 3] = [
        |world| world.set_node_state(1, NodeState::Down),
        |world| world.set_availability(1, Availability::Drain),
        |world| world.remove_node(1),
    ];
    for lose in losses {
        let mut spec = job(1, 1);
        (spec.job.backoff_limit, spec.task.restart.condition) = (Some(0), RestartCondition::None);
        let (mut world, service) = start(2, spec);
        lose(&mut world);
        world.settle(service);
        assert_eq!(world.head(service, 1).node, Some(node_id(2)));
        world.end_running(service, TaskState::Complete);
        assert_eq!((world.last_run(service).state, world.last_run(service).failures), (RunState::Complete, 0));
    }
}

#[test]
fn job_stops_the_replacement_if_the_original_task_succeeds() {
    let (mut world, service) = start(2, job(1, 1));
    let old = world.head(service, 1).id;
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    world.set_node_state(1, NodeState::Ready);
    world.report(old, TaskState::Complete);
    world.settle(service);
    assert_eq!((world.last_run(service).state, world.running(service).len()), (RunState::Complete, 0));
}

#[test]
fn job_concurrency_limit_includes_unneeded_replacement_tasks() {
    let (mut world, service) = start(2, job(1, 2));
    let old = world.head(service, 1).id;
    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    world.set_node_state(1, NodeState::Ready);
    world.report(old, TaskState::Complete);
    let late = plan(&world.state, service, (world.now, world.led_since), Seed::new(7));
    assert!(world.place(), "the replacement gets a node before the plan is applied");
    let results = world.state.apply(world.state.index() + 1, late.transactions, &mut world.changed);
    assert!(results[0].is_err());
    assert_eq!(world.live_slots(service), [1]);
    world.settle(service);
    assert_eq!(world.live_slots(service), [2]);
}

#[test]
fn job_task_leaves_a_node_that_no_longer_satisfies_the_constraints() {
    let mut spec = job(1, 1);
    spec.task.placement.constraints = vec![Constraint::new("node.labels.closed", false, "yes")];
    let (mut world, service) = start(2, spec);
    let before = world.head(service, 1).node.unwrap();
    let number = u32::try_from(before.bits()).unwrap();
    world.edit_node(number, |node| drop(node.spec.labels.insert("closed".into(), "yes".into())));
    world.settle(service);
    assert_eq!(world.head(service, 1).node, Some(node_id(3 - number)));
    assert_eq!((world.running(service).len(), world.last_run(service).failures), (1, 0));
}

#[test]
fn global_job_does_not_retry_on_a_removed_node() {
    for failure in [TaskState::Failed, TaskState::Rejected] {
        let (mut world, service) = start(2, spec(Mode::GlobalJob));
        let tasks: Vec<TaskId> = world.state.tasks().map(|task| task.id).collect();
        tasks.into_iter().for_each(|task| world.report(task, failure));
        world.remove_node(2);
        world.settle(service);
        world.pass_time(service, MINUTE);
        world.end_running(service, TaskState::Complete);
        let run = world.last_run(service);
        assert_eq!((run.state, run.completed, run.failures), (RunState::Complete, 1, 2), "{failure:?}");
    }
}

/// Unlike in Swarm, the job also runs on a node that returns.
#[test]
fn global_job_runs_once_on_every_node() {
    let (mut world, service) = start(3, spec(Mode::GlobalJob));
    world.set_availability(2, Availability::Drain);
    world.settle(service);
    world.set_node_state(3, NodeState::Down);
    let first = world.state.slot(service, Slot::Node(node_id(1))).next().unwrap().id;
    world.report(first, TaskState::Complete);
    world.settle(service);
    let run = world.last_run(service);
    assert_eq!((run.state, run.completed, run.total), (RunState::Complete, 1, 1));
    assert_eq!(run.message, "node n2 and 1 more are not available and have not completed the job");
    world.set_availability(2, Availability::Active);
    world.set_node_state(3, NodeState::Ready);
    world.settle(service);
    assert_eq!((world.last_run(service).state, world.running(service).len()), (RunState::Running, 2));
    world.end_running(service, TaskState::Complete);
    assert_eq!((world.run_states(service), world.last_run(service).completed), (vec![(1, RunState::Complete)], 3));
}

#[test]
fn global_job_does_not_report_a_node_that_was_drained_before_the_run() {
    let (mut world, service) = start(2, spec(Mode::GlobalJob));
    world.end_running(service, TaskState::Complete);
    world.set_availability(2, Availability::Drain);
    world.update(service, |spec| spec.task.force_update += 1);
    world.settle(service);
    world.end_running(service, TaskState::Complete);
    let run = world.last_run(service);
    assert_eq!((run.iteration, run.state, run.message.as_str()), (2, RunState::Complete, ""));
}

#[test]
fn global_job_accepts_a_late_success_from_a_recovered_node() {
    let (mut world, service) = start(2, spec(Mode::GlobalJob));
    let [first, second] = [1, 2].map(|node| world.state.tasks_on(node_id(node)).next().unwrap().id);
    world.set_node_state(2, NodeState::Down);
    world.report(first, TaskState::Complete);
    world.settle(service);
    world.set_node_state(2, NodeState::Ready);
    world.report(second, TaskState::Complete);
    world.settle(service);
    let run = world.last_run(service);
    assert_eq!((run.state, run.completed, run.total, run.message.as_str()), (RunState::Complete, 2, 2, ""));
}

#[test]
fn unschedulable_global_job_does_not_complete() {
    let mut spec = spec(Mode::GlobalJob);
    spec.task.placement.constraints = vec![Constraint::new("node.hostname", true, "nowhere")];
    let (world, service) = start(2, spec);
    assert_eq!(world.last_run(service).state, RunState::Running);
}

#[test]
fn concurrency_policy_decides_whether_runs_of_a_job_may_overlap() {
    use RunState::{Replaced, Running};
    let table = [
        (ConcurrencyPolicy::Forbid, vec![(1, Running)], 1, 1),
        (ConcurrencyPolicy::Replace, vec![(1, Replaced), (2, Running)], 1, 0),
        (ConcurrencyPolicy::Allow, vec![(1, Running), (2, Running)], 2, 0),
    ];
    for (policy, runs, running, skipped) in table {
        let (mut world, service) = start(1, scheduled(policy, MissedRuns::RunOnce));
        assert_eq!((world.state.task_count(), world.settle(service).wake_at), (0, Some(Moment(1_000_200_000))));
        world.reach_next_run(service);
        world.reach_next_run(service);
        let found = (world.run_states(service), world.running(service).len(), world.job(service).skipped);
        assert_eq!(found, (runs, running, skipped), "{policy:?}");
    }
}

#[test]
fn job_runs_at_most_once_after_missing_several_scheduled_runs() {
    let table = [(MissedRuns::RunOnce, 122, 1), (MissedRuns::Skip, 122, 0), (MissedRuns::Skip, 120, 1)];
    for (missed, minutes_late, runs) in table {
        let (mut world, service) = start(1, scheduled(ConcurrencyPolicy::Allow, missed));
        let due = world.job(service).next_run_at.unwrap();
        world.now = due + minutes_late * MINUTE;
        world.settle(service);
        let job = world.job(service);
        assert_eq!((job.runs.len(), job.skipped == 1), (runs, runs == 0), "{missed:?} after {minutes_late} minutes");
        assert_eq!(job.next_run_at, Some(due + 125 * MINUTE));
    }
}

#[test]
fn backward_clock_jump_does_not_disturb_the_job_schedule() {
    let (mut world, service) = start(1, scheduled(ConcurrencyPolicy::Allow, MissedRuns::RunOnce));
    world.reach_next_run(service);
    world.now = world.now - MINUTE;
    world.settle(service);
    world.pass_time(service, 2 * MINUTE);
    assert_eq!(world.job(service).runs.len(), 1);
    world.now = world.now - 3 * 24 * 60 * MINUTE;
    assert!(world.settle(service).wake_at.unwrap() <= world.now + 5 * MINUTE);
}

/// Docker Swarm has no scheduled jobs.
#[test]
fn updating_a_scheduled_job_does_not_start_a_run() {
    let mut spec = scheduled(ConcurrencyPolicy::Forbid, MissedRuns::RunOnce);
    spec.job.history = Some(2);
    let (mut world, service) = start(1, spec);
    for _ in 0..4 {
        world.reach_next_run(service);
        world.end_running(service, TaskState::Complete);
    }
    world.update(service, |spec| spec.task.force_update += 1);
    world.update(service, |spec| spec.job.schedule = None);
    world.pass_time(service, 60 * MINUTE);
    assert_eq!(world.run_states(service), [(3, RunState::Complete), (4, RunState::Complete)]);
    assert_eq!(world.state.tasks().map(|task| task.job_iteration).collect::<BTreeSet<_>>(), [3, 4].into());
}

/// Applies one random event. Returns whether the event caused the failure of a task that should be
/// running.
fn apply_event(world: &mut World, service: ServiceId, (kind, which): (u8, usize)) -> bool {
    let node = u32::try_from(which % 3 + 1).unwrap();
    let running: Vec<&Task> = world.running(service).into_iter().filter(|task| task.is_live()).collect();
    let task = running.get(which % running.len().max(1)).map(|task| task.id);
    match (kind, task) {
        (0..=3, _) => drop(world.plan_once(service)),
        (4 | 5, _) => drop(world.place()),
        (6 | 7, _) => drop(world.run_agents()),
        (8, Some(task)) => world.report(task, TaskState::Complete),
        (9, Some(task)) => world.report(task, TaskState::Failed),
        (10, _) => world.set_node_state(node, [NodeState::Ready, NodeState::Down][which / 3 % 2]),
        (11, _) => world.set_availability(node, [Availability::Active, Availability::Drain][which / 3 % 2]),
        _ => world.wait(Duration::from_secs(7)),
    }
    kind == 9 && task.is_some()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn job_completes_within_its_limits_after_random_events(
        most in 1_u32..4,
        total in 0_u32..7,
        is_global in any::<bool>(),
        events in prop::collection::vec((0_u8..13, 0_usize..600), 0..120),
    ) {
        let (mut world, service) = start(3, if is_global { spec(Mode::GlobalJob) } else { job(most, total) });
        let (mut failures, mut done, mut known) = (0, BTreeSet::new(), BTreeSet::new());
        for event in events {
            failures += u32::from(apply_event(&mut world, service, event));
            for task in world.state.tasks() {
                prop_assert!(!known.insert(task.id) || !done.contains(&task.slot), "a successful slot got a task");
            }
            done.extend(world.state.tasks().filter(|task| task.status.state == TaskState::Complete).map(|task| task.slot));
            let live = u32::try_from(world.state.tasks().filter(|task| task.is_live()).count()).unwrap();
            prop_assert!(is_global || live <= most);
        }
        for node in 1..=3 {
            world.set_node_state(node, NodeState::Ready);
            world.set_availability(node, Availability::Active);
        }
        for _ in 0..=total + 1 {
            world.pass_time(service, 60 * MINUTE);
            world.end_running(service, TaskState::Complete);
        }
        let (run, total) = (world.last_run(service), if is_global { 3 } else { total });
        prop_assert_eq!((run.state, run.completed), (RunState::Complete, total));
        prop_assert!(run.failures == failures || (is_global && run.failures < failures));
    }
}

#[test]
fn new_leader_waits_for_reports_before_it_enforces_the_time_limit() {
    for (has_succeeded, end) in [(true, RunState::Complete), (false, RunState::Failed)] {
        let mut spec = job(1, 1);
        spec.job.time_limit = Some(MINUTE);
        let (mut world, service) = start(1, spec);
        world.wait(2 * MINUTE);
        world.led_since = world.now;
        let due = world.settle(service).wake_at.unwrap();
        if has_succeeded {
            world.end_running(service, TaskState::Complete);
        }
        world.pass_time(service, due.since(world.now));
        assert_eq!(world.last_run(service).state, end);
    }
}

#[test]
fn tasks_of_a_run_agree_on_the_number_of_completions() {
    let mode = |total_completions| Mode::ReplicatedJob { max_concurrent: 1, total_completions };
    let spec = ServiceSpec { mode: mode(3), ..scheduled(ConcurrencyPolicy::Forbid, MissedRuns::Skip) };
    let (mut world, service) = start(1, spec);
    let current = |world: &World| {
        let version = world.running(service)[0].spec_version;
        (version, world.service(service).completions(version))
    };
    world.reach_next_run(service);
    world.update(service, |spec| spec.task.force_update += 1);
    world.end_running(service, TaskState::Complete);
    assert_eq!(current(&world), (2, Some(3)));
    world.update(service, |spec| spec.mode = mode(8));
    world.end_running(service, TaskState::Complete);
    assert_eq!(current(&world), (2, Some(3)));
    world.end_running(service, TaskState::Complete);
    world.reach_next_run(service);
    assert_eq!(current(&world), (3, Some(8)));
}
