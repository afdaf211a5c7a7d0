//! The simulated containers of a machine. They survive a restart of the agent, but not a power cut.
//!
//! The simulated executor can do everything that the real executor may do. An executor step, such
//! as starting a container, can fail or be slow. If the agent dies during a step, the step may or
//! may not take effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_agent::order::{Exited, Fault, FaultKind, Recovered, Started, TaskOrder};
use skep_agent::task::TaskInput;
use skep_proto::model::disconnect::WATCHDOG_DELAY;
use skep_proto::model::{HealthTest, ServiceId, TaskId};
use skep_proto::pb;
use skep_runtime::Watchdog;
use skep_runtime::watchdog::WatchdogAction;

use super::context::SimContext;
use super::data::{DataDisk, TaskData};
use super::queue::SimEvent;
use super::time::{BootClock, MS, Micros, SECOND, micros};

/// Image of a program that runs until it is stopped.
pub(crate) const STEADY: &str = "steady";
/// Image of a program that fails after some time.
pub(crate) const CRASHING: &str = "crashing";
/// Image of a program that succeeds after some time.
pub(crate) const ENDING: &str = "ending";
/// Name of an image that does not exist.
pub(crate) const MISSING: &str = "missing";

/// The state of a container.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Phase {
    Created,
    Running,
    Ended(Exited),
}

#[derive(Clone, Debug)]
pub(crate) struct FakeContainer {
    pub(crate) phase: Phase,
    image: String,
    has_health_check: bool,
    /// The secrets and configs.
    pub(crate) files: Vec<pb::TaskFile>,
    /// Set if the task is a single writer: no other task of its slot may run at the same time.
    pub(crate) single: Option<SingleWriter>,
    /// Uptime at which the watchdog kills the container. Set after the watchdog has sent the stop
    /// signal.
    kill_at: Option<Duration>,
    pub(crate) data: Option<TaskData>,
}

impl FakeContainer {
    /// Returns a running container with these secrets and configs, for the tests of the invariants.
    pub(crate) fn running_with(files: Vec<pb::TaskFile>) -> Self {
        let image = STEADY.to_owned();
        Self { phase: Phase::Running, image, has_health_check: false, files, single: None, kill_at: None, data: None }
    }
}

/// The slot of a single writer, and the watchdog of its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SingleWriter {
    pub(crate) slot: (ServiceId, u32),
    watchdog: Watchdog,
}

#[derive(Clone, Debug)]
enum ExecutorStep {
    Prepare(Box<TaskOrder>),
    Start,
    /// The second phase of starting a task: waiting for the first health check result.
    AwaitHealth,
    Stop,
    Remove,
}

/// Whether a finished step has started a program.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StepOutcome {
    Started,
    Other,
}

/// The containers of a machine, and the unfinished steps of its agent.
#[derive(Debug)]
pub(crate) struct FakeExecutor {
    agent: usize,
    /// Incarnation of the agent that uses this executor.
    pub(crate) incarnation: u32,
    pub(crate) containers: BTreeMap<TaskId, FakeContainer>,
    pub(crate) disk: DataDisk,
    steps: BTreeMap<u64, (TaskId, ExecutorStep)>,
    steps_started: u64,
    awaited: BTreeSet<TaskId>,
    /// The tasks whose start the agent has cancelled.
    cancelled: BTreeSet<TaskId>,
    /// Time at which each task passed its health check. For a task without a health check, this is
    /// its start time.
    pub(crate) healthy: BTreeMap<TaskId, Micros>,
    pub(crate) clock: BootClock,
    /// Uptime at which the agent last refreshed the watchdogs.
    pub(crate) watchdog_refreshed_at: Option<Duration>,
}

impl FakeExecutor {
    pub(crate) fn new(agent: usize) -> Self {
        let (containers, steps, awaited) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        Self {
            agent,
            incarnation: 0,
            containers,
            disk: DataDisk::default(),
            steps,
            steps_started: 0,
            awaited,
            cancelled: BTreeSet::new(),
            healthy: BTreeMap::new(),
            clock: BootClock::default(),
            watchdog_refreshed_at: None,
        }
    }

    /// Returns whether no step is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.steps.is_empty()
    }

    pub(crate) fn prepare(&mut self, ctx: &mut SimContext, order: TaskOrder) {
        let delay = ctx.rng.delay(30 * MS, 3 * SECOND);
        self.schedule_step(ctx, order.task, ExecutorStep::Prepare(Box::new(order)), delay);
    }

    pub(crate) fn start(&mut self, ctx: &mut SimContext, task: TaskId) {
        let delay = ctx.rng.delay(10 * MS, SECOND);
        self.schedule_step(ctx, task, ExecutorStep::Start, delay);
    }

    /// Cancels the wait for a health check. Other steps just continue, because a cancelled step is
    /// allowed to succeed.
    pub(crate) fn cancel(&mut self, ctx: &mut SimContext, task: TaskId) {
        self.cancelled.insert(task);
        let waits =
            self.steps.iter().find(|(_, (own, step))| *own == task && matches!(step, ExecutorStep::AwaitHealth));
        if let Some((step, _)) = waits {
            ctx.schedule_in(MS, SimEvent::StepFinished(self.agent, self.incarnation, *step));
        }
    }

    /// Returns the task of a step if the step needs secrets or configs.
    pub(crate) fn task_that_needs_files(&self, step: u64) -> Option<TaskId> {
        let (task, ExecutorStep::Prepare(order)) = self.steps.get(&step)? else { return None };
        order.template.spec.container.files().next().map(|_| *task)
    }

    /// Stops a container. The program ends within its grace period.
    pub(crate) fn stop(&mut self, ctx: &mut SimContext, task: TaskId, grace: Duration) {
        let grace = micros(grace);
        let delay = if ctx.rng.chance(200) { grace } else { ctx.rng.delay(50 * MS, SECOND).min(grace) };
        self.schedule_step(ctx, task, ExecutorStep::Stop, delay + MS);
    }

    pub(crate) fn remove(&mut self, ctx: &mut SimContext, task: TaskId) {
        let delay = ctx.rng.delay(5 * MS, SECOND);
        self.schedule_step(ctx, task, ExecutorStep::Remove, delay);
    }

    fn schedule_step(&mut self, ctx: &mut SimContext, task: TaskId, step: ExecutorStep, delay: Micros) {
        self.steps_started += 1;
        self.steps.insert(self.steps_started, (task, step));
        ctx.schedule_in(delay, SimEvent::StepFinished(self.agent, self.incarnation, self.steps_started));
    }

    /// Records that the agent waits for a task to exit. Reports the exit at once if the task is not
    /// running.
    pub(crate) fn wait(&mut self, ctx: &mut SimContext, task: TaskId) {
        self.awaited.insert(task);
        if self.containers.get(&task).is_none_or(|container| container.phase != Phase::Running) {
            self.report_exit(ctx, task);
        }
    }

    fn report_exit(&mut self, ctx: &mut SimContext, task: TaskId) {
        if self.awaited.remove(&task) {
            let delay = ctx.rng.delay(MS, 100 * MS);
            ctx.schedule_in(delay, SimEvent::ExitReported(self.agent, self.incarnation, task));
        }
    }

    /// Returns the exit status of a task.
    pub(crate) fn exit_of(&self, task: TaskId) -> Exited {
        match self.containers.get(&task).map(|container| &container.phase) {
            Some(Phase::Ended(exit)) => exit.clone(),
            _ => Exited { code: 255, oom: false, error: Some("the container is gone".into()) },
        }
    }

    /// Finishes an executor step and returns its result. Returns `None` if the step was dropped
    /// because the agent's process ended. The result has no `TaskInput` while the task waits for
    /// its health check.
    pub(crate) fn finish_step(
        &mut self,
        ctx: &mut SimContext,
        step: u64,
        files: Option<Vec<pb::TaskFile>>,
    ) -> Option<(TaskId, Option<TaskInput>, StepOutcome)> {
        let (task, step) = self.steps.remove(&step)?;
        let failed = ctx.rng.chance(ctx.faults.step_failures);
        let kind = ctx.rng.pick(&[FaultKind::Task, FaultKind::Node, FaultKind::Temporary]).unwrap_or(FaultKind::Task);
        let fault = failed.then(|| Fault { kind, reason: "injected failure".into() });
        let input = match step {
            ExecutorStep::Prepare(order) => TaskInput::Prepared(self.create_container(ctx, &order, files, fault)),
            ExecutorStep::Start => {
                let (input, outcome) = self.finish_start(ctx, task, fault);
                return Some((task, input, outcome));
            }
            ExecutorStep::AwaitHealth => self.check_health(ctx, task, failed),
            ExecutorStep::Stop => TaskInput::Stopped(self.stop_container(ctx, task, fault)),
            ExecutorStep::Remove => TaskInput::Removed(self.remove_container(task, fault)),
        };
        Some((task, Some(input), StepOutcome::Other))
    }

    /// Starts the program, unless it is already running. It can already be running if the previous
    /// agent process died while waiting for the health check.
    fn finish_start(
        &mut self,
        ctx: &mut SimContext,
        task: TaskId,
        fault: Option<Fault>,
    ) -> (Option<TaskInput>, StepOutcome) {
        let checked = self.containers.get(&task).filter(|container| container.has_health_check);
        let (has_check, is_started) = (checked.is_some(), checked.is_some_and(|it| it.phase != Phase::Created));
        if !is_started {
            let result = self.start_container(ctx, task, fault);
            if result.is_err() {
                return (Some(TaskInput::Started(result)), StepOutcome::Other);
            }
            if !has_check {
                self.healthy.insert(task, ctx.now);
                return (Some(TaskInput::Started(result)), StepOutcome::Started);
            }
        }
        let delay = if self.cancelled.contains(&task) { MS } else { ctx.rng.delay(SECOND, 8 * SECOND) };
        self.schedule_step(ctx, task, ExecutorStep::AwaitHealth, delay);
        (None, if is_started { StepOutcome::Other } else { StepOutcome::Started })
    }

    /// Ends the wait for the first health check. The executor stops an unhealthy program.
    fn check_health(&mut self, ctx: &mut SimContext, task: TaskId, has_failed: bool) -> TaskInput {
        if self.cancelled.contains(&task) {
            return TaskInput::Started(Err(Fault { kind: FaultKind::Task, reason: "cancelled".into() }));
        }
        if let Some(container) = self.containers.get_mut(&task).filter(|it| it.phase == Phase::Running) {
            let is_unhealthy = has_failed || (container.image == CRASHING && !ctx.faults.is_off && ctx.rng.chance(500));
            ctx.scenarios.count(if is_unhealthy { "health checks failed" } else { "health checks passed" });
            if !is_unhealthy {
                self.healthy.insert(task, ctx.now);
                return TaskInput::Started(Ok(start_info(task)));
            }
            container.phase = Phase::Ended(Exited { code: 137, oom: false, error: Some("unhealthy".into()) });
        }
        TaskInput::EndedAtStart(self.exit_of(task))
    }

    fn create_container(
        &mut self,
        ctx: &mut SimContext,
        order: &TaskOrder,
        files: Option<Vec<pb::TaskFile>>,
        fault: Option<Fault>,
    ) -> Result<(), Fault> {
        let image = order.template.spec.container.image.clone();
        if image == MISSING && !ctx.faults.is_off {
            return Err(Fault { kind: FaultKind::Task, reason: "no such image".into() });
        }
        fault.map_or(Ok(()), Err)?;
        let single = single_writer(order);
        let spec = &order.template.spec.container;
        if files.is_none() && spec.files().next().is_some() {
            return Err(Fault { kind: FaultKind::Temporary, reason: "no manager has sent the files".into() });
        }
        let (files, has_health_check) = (files.unwrap_or_default(), spec.health.test != HealthTest::Inherit);
        let data = TaskData::of(order);
        data.iter().try_for_each(|data| self.disk.mount(&mut ctx.rng, data).map(drop))?;
        let container =
            FakeContainer { phase: Phase::Created, image, has_health_check, files, single, kill_at: None, data };
        self.containers.insert(order.task, container);
        Ok(())
    }

    fn start_container(&mut self, ctx: &mut SimContext, task: TaskId, fault: Option<Fault>) -> Result<Started, Fault> {
        let missing = Fault { kind: FaultKind::Node, reason: "no such container".into() };
        let container = self.containers.get_mut(&task).ok_or(missing)?;
        fault.map_or(Ok(()), Err)?;
        let uptime = self.clock.uptime(ctx.now);
        if container.single.is_some_and(|single| !single.watchdog.is_fresh(self.watchdog_refreshed_at, uptime)) {
            return Err(Fault { kind: FaultKind::Temporary, reason: "the watchdog was not refreshed".into() });
        }
        if let Some(data) = &container.data {
            let copy = self.disk.mount(&mut ctx.rng, data)?;
            // A database writes its rows later. Other programs leave one file.
            if !data.is_database {
                copy.rows = vec![0];
            }
        }
        container.phase = Phase::Running;
        if container.single.is_some() {
            ctx.schedule_in(0, SimEvent::CheckWatchdog(self.agent, task));
        }
        if container.image != STEADY && !ctx.faults.is_off {
            let lifetime = ctx.rng.between(50 * MS, 8 * SECOND);
            ctx.schedule_in(lifetime, SimEvent::ProgramExit(self.agent, task));
        }
        Ok(start_info(task))
    }

    fn stop_container(
        &mut self,
        ctx: &mut SimContext,
        task: TaskId,
        fault: Option<Fault>,
    ) -> Result<Option<Exited>, Fault> {
        fault.map_or(Ok(()), Err)?;
        let Some(container) = self.containers.get_mut(&task) else { return Ok(None) };
        let exit = match &container.phase {
            Phase::Created => return Ok(None),
            Phase::Ended(exit) => exit.clone(),
            Phase::Running => Exited { code: 143, oom: false, error: None },
        };
        container.phase = Phase::Ended(exit.clone());
        self.report_exit(ctx, task);
        Ok(Some(exit))
    }

    fn remove_container(&mut self, task: TaskId, fault: Option<Fault>) -> Result<(), Fault> {
        fault.map_or(Ok(()), Err)?;
        self.containers.remove(&task);
        Ok(())
    }

    /// Simulates the watchdog in the shim of a container. It also works while the agent is down.
    pub(crate) fn check_watchdog(&mut self, ctx: &mut SimContext, task: TaskId) {
        let (refreshed_at, uptime) = (self.watchdog_refreshed_at, self.clock.uptime(ctx.now));
        let running = self.containers.get_mut(&task).filter(|container| container.phase == Phase::Running);
        let Some(container) = running else { return };
        let Some(single) = container.single else { return };
        match single.watchdog.next_action(refreshed_at, container.kill_at, uptime) {
            WatchdogAction::Wait(at) => {
                ctx.schedule_at(self.clock.timer_time(ctx.now, at), SimEvent::CheckWatchdog(self.agent, task))
            }
            WatchdogAction::Stop(at) => {
                container.kill_at = Some(at);
                ctx.schedule_at(self.clock.timer_time(ctx.now, at), SimEvent::CheckWatchdog(self.agent, task));
                if ctx.rng.chance(500) {
                    ctx.schedule_in(micros(single.watchdog.grace) / 2, SimEvent::ProgramExit(self.agent, task));
                }
            }
            WatchdogAction::Kill => {
                container.phase = Phase::Ended(Exited { code: 137, oom: false, error: Some("watchdog".into()) });
                self.report_exit(ctx, task);
            }
        }
    }

    /// Lets a program exit by itself. This also works while the agent is down.
    pub(crate) fn end_program(&mut self, ctx: &mut SimContext, task: TaskId) {
        let Some(container) = self.containers.get_mut(&task).filter(|c| c.phase == Phase::Running) else { return };
        let code = if container.image == ENDING { 0 } else { 1 };
        container.phase = Phase::Ended(Exited { code, oom: false, error: None });
        self.report_exit(ctx, task);
    }

    /// Simulates the end of the agent's process. Each unfinished executor step is either completed
    /// or dropped, at random. If a completed step starts a task, the id of that task is returned.
    pub(crate) fn stop_daemon(&mut self, ctx: &mut SimContext) -> Vec<TaskId> {
        self.awaited.clear();
        let steps: Vec<u64> = self.steps.keys().copied().collect();
        let mut started = Vec::new();
        for step in steps {
            if ctx.rng.chance(500) {
                let outcome = self.finish_step(ctx, step, None);
                started.extend(outcome.filter(|(.., outcome)| *outcome == StepOutcome::Started).map(|(task, ..)| task));
            }
        }
        self.steps.clear();
        self.cancelled.clear();
        started
    }

    /// Simulates a power loss, which ends all programs. At random, either all containers or none of
    /// them still exist after the reboot.
    pub(crate) fn power_cut(&mut self, ctx: &mut SimContext) {
        self.awaited.clear();
        self.steps.clear();
        self.cancelled.clear();
        let is_kept = ctx.rng.chance(500);
        let lost = Exited { code: 255, oom: false, error: Some("the machine was restarted".into()) };
        self.containers.retain(|_, container| {
            if container.phase == Phase::Running {
                container.phase = Phase::Ended(lost.clone());
            }
            is_kept
        });
    }

    /// Returns the containers that the agent finds after a restart.
    pub(crate) fn recover(&self) -> Vec<(TaskId, Recovered)> {
        let found = |(id, container): (&TaskId, &FakeContainer)| {
            let found = match &container.phase {
                Phase::Created => Recovered::Created,
                Phase::Running if self.healthy.contains_key(id) => Recovered::Running(start_info(*id)),
                Phase::Running => Recovered::Starting(start_info(*id)),
                Phase::Ended(exit) => Recovered::Exited(exit.clone()),
            };
            (*id, found)
        };
        self.containers.iter().map(found).collect()
    }
}

fn single_writer(order: &TaskOrder) -> Option<SingleWriter> {
    let spec = &order.template.spec;
    let after = spec.on_disconnect.stops_after()? + WATCHDOG_DELAY;
    let watchdog = Watchdog { after, grace: spec.container.stop_grace };
    (order.slot > 0).then_some(SingleWriter { slot: (order.template.service, order.slot), watchdog })
}

fn start_info(task: TaskId) -> Started {
    let pid = u32::try_from(task.bits() % 30_000).unwrap_or(0) + 2;
    Started { pid, container_id: task.to_string(), ports: Vec::new() }
}
