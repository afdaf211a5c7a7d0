//! Decides which lines a reader still needs, and which nodes must send them.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{NodeId, NodeState, ServiceId, Slot, Task, TaskId, TaskState};
use skep_proto::pb;

use crate::store::{LeaderState, State};

/// Maximum number of agent errors that are remembered for one reader. The limit keeps an agent from
/// filling the manager's memory.
const AGENT_ERRORS_MAX: usize = 1024;

/// Stores which logs one reader wants, and which lines the reader has already received.
#[derive(Clone, Debug, Default)]
pub struct ReadProgress {
    /// The reader wants the logs of all tasks of these services.
    pub services: Vec<ServiceId>,
    /// The reader also wants the logs of these tasks.
    pub tasks: Vec<TaskId>,
    /// Options of the reader's request.
    options: pb::LogOptions,
    /// Tasks that need no new subscription, because theirs is open or has ended successfully.
    subscribed: BTreeSet<TaskId>,
    /// Tasks whose lines cannot be read at the moment.
    missing: BTreeSet<TaskId>,
    /// For each task, the last line that the reader got.
    positions: BTreeMap<TaskId, ReadPosition>,
    /// Tasks whose names were sent to the reader.
    announced: BTreeSet<TaskId>,
    /// Errors of agents that were sent to the reader.
    agent_errors: BTreeSet<String>,
    /// Tasks that existed when the reader started. Any later task's log is read from its beginning.
    /// `None` before the first call of [`ReadProgress::next`].
    initial_tasks: Option<BTreeSet<TaskId>>,
}

/// How far a reader has read a task's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReadPosition {
    /// Time of the last line that the reader got.
    at: u64,
    /// Number of received lines whose timestamp equals `at`.
    lines: usize,
    /// Number of duplicate lines that must still be skipped. After a failure, the task's log is
    /// read again from the timestamp [`ReadPosition::at`]. So the node resends lines with this
    /// timestamp that the reader already has. `None` if the log is not being read again.
    skip: Option<usize>,
}

/// A subscription that the caller must send to a node.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedSubscription {
    /// The node.
    pub node: NodeId,
    /// The tasks whose logs are needed.
    pub tasks: Vec<TaskId>,
    /// Which lines the node must send.
    pub options: pb::LogOptions,
}

/// The subscriptions that the reader needs next, and warnings about nodes that are down.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NextSubscriptions {
    /// Subscriptions for the nodes that are up.
    pub subscriptions: Vec<PlannedSubscription>,
    /// Warnings for the reader.
    pub warnings: Vec<String>,
}

/// The reason for a subscription. It determines which lines the node must send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SubscriptionKind {
    /// The task existed when the reader started.
    Initial,
    /// The task was created after the reader had started, so the reader wants all lines.
    NewTask,
    /// A previous subscription has failed.
    Resumed,
}

impl ReadProgress {
    /// Creates the read progress for a new log reader.
    #[must_use]
    pub fn new(services: Vec<ServiceId>, tasks: Vec<TaskId>, options: pb::LogOptions) -> Self {
        Self { services, tasks, options: default_streams(options), ..Self::default() }
    }

    /// Returns whether the reader also wants all future lines.
    #[must_use]
    pub fn follows(&self) -> bool {
        self.options.follow
    }

    /// Returns whether there will be no more lines, because the services are removed and the tasks
    /// have ended.
    #[must_use]
    pub fn is_over(&self, state: &State) -> bool {
        self.services.iter().all(|&id| state.service(id).is_none()) && unfinished(state, self.tasks.clone()).is_empty()
    }

    /// Records an error of an agent, and returns whether the reader has not seen it yet. A failed
    /// subscription is retried, so the same error can arrive many times.
    pub(crate) fn is_new_error(&mut self, error: &str) -> bool {
        if self.agent_errors.len() >= AGENT_ERRORS_MAX {
            self.agent_errors.clear();
        }
        self.agent_errors.insert(error.to_owned())
    }

    /// Returns a subscription for each task that has no subscription yet, or whose subscription has
    /// failed. Only `leader` knows the tasks that have started but are not healthy yet.
    pub(crate) fn next(&mut self, state: &State, leader: &LeaderState) -> NextSubscriptions {
        let mut wanted: BTreeMap<(NodeId, SubscriptionKind), Vec<TaskId>> = BTreeMap::new();
        let mut down: BTreeMap<NodeId, usize> = BTreeMap::new();
        let unsubscribed = self.unsubscribed(state, leader);
        self.initial_tasks.get_or_insert_with(|| unsubscribed.keys().copied().collect());
        for (task, node) in unsubscribed {
            if is_up(state, node) {
                wanted.entry((node, self.kind(task))).or_default().push(task);
            } else if self.missing.insert(task) {
                *down.entry(node).or_default() += 1;
            }
        }
        let subscriptions = wanted.into_iter().map(|((node, kind), tasks)| self.subscribe(node, kind, tasks)).collect();
        let warnings = down.into_iter().map(|(node, tasks)| missing_message(state, node, tasks, "is down")).collect();
        NextSubscriptions { subscriptions, warnings }
    }

    fn unsubscribed(&self, state: &State, leader: &LeaderState) -> BTreeMap<TaskId, NodeId> {
        let of_services = self.services.iter().flat_map(|&id| state.slots(id)).flat_map(|(_, tasks)| tasks);
        let selected = self.tasks.iter().filter_map(|&id| state.task(id));
        let new = |task: &&Task| has_logs(task, leader) && !self.subscribed.contains(&task.id);
        of_services.chain(selected).filter(new).filter_map(|task| Some((task.id, task.node?))).collect()
    }

    fn kind(&self, task: TaskId) -> SubscriptionKind {
        let is_initial = self.initial_tasks.as_ref().is_some_and(|tasks| tasks.contains(&task));
        match (self.positions.contains_key(&task), is_initial) {
            (true, _) => SubscriptionKind::Resumed,
            (false, true) => SubscriptionKind::Initial,
            (false, false) => SubscriptionKind::NewTask,
        }
    }

    fn subscribe(&mut self, node: NodeId, kind: SubscriptionKind, tasks: Vec<TaskId>) -> PlannedSubscription {
        self.subscribed.extend(&tasks);
        let options = match kind {
            SubscriptionKind::Initial => self.options,
            SubscriptionKind::NewTask => pb::LogOptions { tail: -1, ..self.options },
            SubscriptionKind::Resumed => pb::LogOptions { tail: -1, since: self.resume_time(&tasks), ..self.options },
        };
        PlannedSubscription { node, tasks, options }
    }

    /// Returns the time from which the logs of these tasks must be read again. Lines that the
    /// reader already has will be skipped when they arrive again.
    fn resume_time(&mut self, tasks: &[TaskId]) -> u64 {
        for task in tasks {
            self.positions.entry(*task).and_modify(|position| position.skip = Some(position.lines));
        }
        tasks.iter().filter_map(|task| self.positions.get(task)).map(|position| position.at).min().unwrap_or(0)
    }

    /// Marks the logs of these tasks as missing, because their subscription has failed.
    /// [`ReadProgress::next`] then subscribes to them again. Returns the number of newly marked
    /// tasks.
    pub(crate) fn mark_missing(&mut self, tasks: &[TaskId]) -> usize {
        self.subscribed.retain(|task| !tasks.contains(task));
        tasks.iter().filter(|task| self.missing.insert(**task)).count()
    }

    /// Undoes [`ReadProgress::mark_missing`] for these tasks, because their node has started to
    /// answer. Returns how many of the tasks had been marked as missing.
    pub(crate) fn mark_available(&mut self, tasks: &[TaskId]) -> usize {
        tasks.iter().filter(|task| self.missing.remove(task)).count()
    }

    /// Removes the lines that the reader already has.
    #[must_use]
    pub(crate) fn without_duplicates(&mut self, lines: Vec<pb::LogLine>) -> Vec<pb::LogLine> {
        lines.into_iter().filter(|line| self.is_new(line)).collect()
    }

    fn is_new(&mut self, line: &pb::LogLine) -> bool {
        let Ok(task) = TaskId::from_bytes(&line.task) else { return true };
        let position = self.positions.entry(task).or_default();
        let is_duplicate = match &mut position.skip {
            Some(_) if line.at < position.at => true,
            Some(left) if line.at == position.at && *left > 0 => {
                *left -= 1;
                true
            }
            _ => false,
        };
        if !is_duplicate {
            let lines = if line.at == position.at { position.lines + 1 } else { 1 };
            *position = ReadPosition { at: line.at, lines, skip: None };
        }
        !is_duplicate
    }

    /// Returns the task and node names for these lines. Omits the names that the reader already
    /// has.
    pub fn sources(&mut self, lines: &[pb::LogLine], state: &State) -> Vec<pb::LogSource> {
        let ids = lines.iter().filter_map(|line| TaskId::from_bytes(&line.task).ok());
        let new: BTreeSet<TaskId> = ids.filter(|id| !self.announced.contains(id)).collect();
        self.announced.extend(&new);
        new.into_iter().filter_map(|id| source(state, id)).collect()
    }
}

/// Selects stdout and stderr if the request selects neither of them.
fn default_streams(options: pb::LogOptions) -> pb::LogOptions {
    let none = !options.stdout && !options.stderr;
    pb::LogOptions { stdout: options.stdout || none, stderr: options.stderr || none, ..options }
}

/// Returns whether the node is up and can answer a subscription.
#[must_use]
pub fn is_up(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.status.state != NodeState::Down)
}

/// Returns the tasks that have not ended.
#[must_use]
pub fn unfinished(state: &State, mut tasks: Vec<TaskId>) -> Vec<TaskId> {
    tasks.retain(|&task| state.task(task).is_some_and(|task| !task.status.state.is_terminal()));
    tasks
}

/// Returns the message that tells the reader that a node has reconnected.
#[must_use]
pub(crate) fn reconnected_message(state: &State, node: NodeId) -> String {
    format!("node {} answers again; its logs continue", name(state, node))
}

fn name(state: &State, node: NodeId) -> String {
    state.node(node).map_or_else(|| node.to_string(), |node| node.description.hostname.clone())
}

/// Returns the warning that the logs of some tasks on a node are missing.
#[must_use]
pub(crate) fn missing_message(state: &State, node: NodeId, tasks: usize, why: &str) -> String {
    let name = name(state, node);
    let tasks = if tasks == 1 { "a task".to_owned() } else { format!("{tasks} tasks") };
    format!("incomplete logs: node {name} {why}; the logs of {tasks} are missing")
}

/// Returns whether the task's program runs now or has run before. A task is still `Starting` while
/// its program waits for the first successful health check.
fn has_logs(task: &Task, leader: &LeaderState) -> bool {
    task.node.is_some()
        && matches!(
            leader.status(task).state,
            TaskState::Starting | TaskState::Running | TaskState::Complete | TaskState::Shutdown | TaskState::Failed
        )
}

fn source(state: &State, id: TaskId) -> Option<pb::LogSource> {
    let task = state.task(id)?;
    let node = task.node.and_then(|node| state.node(node));
    Some(pb::LogSource {
        task: id.to_bytes(),
        service_name: state.service(task.service).map(|s| s.spec.name.to_string()).unwrap_or_default(),
        slot: match task.slot {
            Slot::Replica(number) => number,
            Slot::Node(_) => 0,
        },
        node: task.node.map(NodeId::to_bytes).unwrap_or_default(),
        node_name: node.map(|node| node.description.hostname.clone()).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, node_id, replicated};

    /// Returns a cluster with two nodes, and a service that has two running tasks.
    fn running() -> (World, ServiceId) {
        let mut world = World::new(2);
        let service = world.create(replicated(2));
        (1..=2).for_each(|slot| run(&mut world, service, slot));
        (world, service)
    }

    fn run(world: &mut World, service: ServiceId, slot: u32) {
        world.task(service, Slot::Replica(slot));
        world.place();
        world.run_agents();
    }

    fn follow(service: ServiceId, tail: i64) -> ReadProgress {
        ReadProgress::new(vec![service], Vec::new(), pb::LogOptions { follow: true, tail, ..Default::default() })
    }

    fn line(task: TaskId, at: u64, text: &str) -> pb::LogLine {
        pb::LogLine { task: task.to_bytes(), at, data: text.to_owned().into(), ..Default::default() }
    }

    fn texts(lines: &[pb::LogLine]) -> Vec<String> {
        lines.iter().map(|line| String::from_utf8_lossy(&line.data).into_owned()).collect()
    }

    #[test]
    fn log_reader_has_one_subscription_per_node() {
        let (world, service) = running();
        let mut progress = follow(service, 10);
        let next = progress.next(&world.state, &LeaderState::default());
        let tasks: usize = next.subscriptions.iter().map(|subscription| subscription.tasks.len()).sum();
        assert_eq!((tasks, next.warnings.len()), (2, 0));
        assert!(next.subscriptions.iter().all(|subscription| subscription.options.tail == 10));
        assert_eq!(progress.next(&world.state, &LeaderState::default()), NextSubscriptions::default());
    }

    #[test]
    fn log_of_a_new_task_is_read_from_the_first_line() {
        let (mut world, service) = running();
        let mut progress = follow(service, 0);
        progress.next(&world.state, &LeaderState::default());
        run(&mut world, service, 3);
        let next = progress.next(&world.state, &LeaderState::default());
        assert_eq!(
            next.subscriptions
                .iter()
                .map(|subscription| (subscription.tasks.len(), subscription.options.tail))
                .collect::<Vec<_>>(),
            [(1, -1)]
        );
    }

    #[test]
    fn interrupted_log_resumes_at_the_next_line() {
        let (world, service) = running();
        let mut progress = follow(service, -1);
        let first = progress.next(&world.state, &LeaderState::default()).subscriptions.remove(0);
        let task = first.tasks[0];
        let lines = |times: &[(u64, &str)]| times.iter().map(|(at, text)| line(task, *at, text)).collect::<Vec<_>>();
        assert_eq!(progress.without_duplicates(lines(&[(1, "a"), (2, "b"), (2, "c")])).len(), 3);
        progress.mark_missing(&first.tasks);
        assert!(!progress.missing.is_empty());
        let second = progress.next(&world.state, &LeaderState::default()).subscriptions.remove(0);
        assert_eq!((second.node, second.options.since, second.options.tail), (first.node, 2, -1));
        assert_eq!(progress.mark_available(&second.tasks), first.tasks.len());
        assert!(progress.missing.is_empty());
        let new_lines = progress.without_duplicates(lines(&[
            (1, "a"),
            (2, "b"),
            (2, "c"),
            (2, "d"),
            (3, "e"),
            (1, "clock set back"),
        ]));
        assert_eq!(texts(&new_lines), ["d", "e", "clock set back"]);
    }

    #[test]
    fn log_subscription_is_retried_if_no_line_arrived() {
        let (world, service) = running();
        let mut progress = follow(service, 0);
        let first = progress.next(&world.state, &LeaderState::default()).subscriptions.remove(0);
        progress.mark_missing(&first.tasks);
        assert_eq!(progress.next(&world.state, &LeaderState::default()).subscriptions, [first]);
    }

    #[test]
    fn log_reader_gets_one_warning_about_a_node_that_is_down() {
        let (mut world, service) = running();
        world.set_node_state(1, NodeState::Down);
        let mut progress = follow(service, -1);
        let next = progress.next(&world.state, &LeaderState::default());
        assert_eq!((next.subscriptions.len(), next.warnings.len()), (1, 1));
        assert_eq!(progress.next(&world.state, &LeaderState::default()), NextSubscriptions::default());
        world.set_node_state(1, NodeState::Ready);
        let next = progress.next(&world.state, &LeaderState::default());
        assert_eq!(next.subscriptions.iter().map(|subscription| subscription.node).collect::<Vec<_>>(), [node_id(1)]);
    }

    #[test]
    fn repeated_error_of_an_agent_is_shown_once() {
        let mut progress = ReadProgress::default();
        assert_eq!(["a", "b", "a"].map(|error| progress.is_new_error(error)), [true, true, false]);
    }
}
