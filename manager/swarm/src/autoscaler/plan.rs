//! Plans one round of the autoscaler: the new numbers of replicas, and the next measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Autoscale, Mode, Node, NodeId, Service, ServiceId, Task, TaskId, TaskState};
use skep_proto::pb;

use super::load::{self, ReplicaNeed, TaskLoad};
use skep_manager_state::store::{Change, State, UsageAnswers};

/// Time between two rounds. An agent must answer within this time.
pub const PERIOD: Duration = Duration::from_secs(3);

/// A service is scaled only after at least this many consecutive rounds ask for a change. A single
/// round may only show a short spike, such as a program's startup.
const ROUNDS_MIN: u32 = 2;

/// One scale-up step may add this many replicas or double the replica count, whichever is more. The
/// limit prevents one wrong measurement from filling the cluster with tasks.
const SCALE_UP_STEP: u32 = 4;

/// The data that the autoscaler keeps between two rounds.
#[derive(Debug, Default)]
pub struct Autoscaler {
    /// The measurements that the agents sent in the previous round. CPU usage is computed from the
    /// difference between two measurements.
    previous: UsageAnswers,
    trends: BTreeMap<ServiceId, Trend>,
}

/// A series of consecutive rounds that all want to scale up, or all want to scale down.
#[derive(Debug)]
struct Trend {
    /// The service's spec version and replica count during the trend.
    basis: (u64, u32),
    rounds: u32,
    /// The smallest change that any round in the trend asked for, that is, the needed replica count
    /// closest to the current count.
    need: ReplicaNeed,
}

/// The result of one round.
#[derive(Debug, Default)]
pub struct ScalePlan {
    /// The replica count changes. Each change is a separate transaction.
    pub changes: Vec<Change>,
    /// The tasks that each node must measure for the next round.
    pub requests: BTreeMap<NodeId, pb::UsageRequest>,
    /// A short description of each service's load, for users.
    pub loads: BTreeMap<ServiceId, String>,
}

impl Autoscaler {
    /// Returns the services that a round must plan.
    #[must_use]
    pub fn services(state: &State) -> Vec<ServiceId> {
        state
            .services()
            .filter(|service| service.spec.autoscale.is_some() && !service.removing)
            .map(|it| it.id)
            .collect()
    }

    /// Adds one service to the plan of this round.
    pub fn plan_service(&mut self, state: &State, id: ServiceId, answers: &UsageAnswers, plan: &mut ScalePlan) {
        let Some(service) = state.service(id) else { return };
        let (Some(settings), Mode::Replicated { replicas }) = (&service.spec.autoscale, service.spec.mode) else {
            return;
        };
        let (mut loads, mut error) = (Vec::new(), None);
        for (task, node) in running_tasks(state, service) {
            plan.requests.entry(node).or_default().tasks.push(probe(task, settings));
            let Some(usage) = answers.get(&task) else { continue };
            loads.push(task_load(usage, self.previous.get(&task)));
            error = error.or(Some(&usage.metric_error).filter(|error| !error.is_empty()));
        }
        let needs = load::needs(settings, &service.spec.task, replicas, &loads);
        let mut words: Vec<String> = needs.iter().map(|need| need.reason.clone()).collect();
        words.extend(error.map(|error| format!("a task does not serve the number: {error}")));
        plan.loads.insert(id, words.join("; "));
        let Some(need) = needs.into_iter().max_by_key(|need| need.replicas) else { return };
        let most = replicas.saturating_mul(2).max(replicas.saturating_add(SCALE_UP_STEP));
        let need = ReplicaNeed { replicas: settings.bounded(need.replicas.min(most)), ..need };
        if let Some(ReplicaNeed { replicas, reason }) = self.follow(service, (replicas, settings.quiet), need) {
            plan.changes.push(Change::ScaleService { service: id, if_version: service.meta.version, replicas, reason });
        }
    }

    /// Ends a round, and forgets the services that were not planned in it.
    pub fn end_round(&mut self, answers: UsageAnswers, plan: &ScalePlan) {
        self.previous = answers;
        self.trends.retain(|id, _| plan.loads.contains_key(id));
    }

    /// Records the replica count that this round needs. Returns a new replica count once enough
    /// consecutive rounds want to scale in the same direction. If the store refuses the change, the
    /// next round retries.
    fn follow(
        &mut self,
        service: &Service,
        (replicas, quiet): (u32, Duration),
        need: ReplicaNeed,
    ) -> Option<ReplicaNeed> {
        let (basis, direction) = ((service.spec_version, replicas), need.replicas.cmp(&replicas));
        let goes_on = |trend: &Trend| trend.basis == basis && trend.need.replicas.cmp(&replicas) == direction;
        let earlier = self.trends.remove(&service.id).filter(goes_on);
        if direction.is_eq() {
            return None;
        }
        let rounds = earlier.as_ref().map_or(1, |trend| trend.rounds.saturating_add(1));
        let is_closer = |earlier: &ReplicaNeed| earlier.replicas.abs_diff(replicas) < need.replicas.abs_diff(replicas);
        let need = earlier.map(|trend| trend.need).filter(is_closer).unwrap_or(need);
        let is_due = rounds >= ROUNDS_MIN && (direction.is_gt() || PERIOD.saturating_mul(rounds - 1) >= quiet);
        self.trends.insert(service.id, Trend { basis, rounds, need: need.clone() });
        is_due.then_some(need)
    }
}

/// Returns one running task of each slot, together with the task's node. A slot can have two
/// running tasks during an update.
fn running_tasks<'a>(state: &'a State, service: &Service) -> impl Iterator<Item = (TaskId, NodeId)> + use<'a> {
    let runs = |task: &&Task| {
        let node = task.node.and_then(|node| state.node(node));
        task.is_live() && task.status.state == TaskState::Running && node.is_some_and(|node| Node::has_contact(node))
    };
    state
        .slots(service.id)
        .filter_map(move |(_, tasks)| tasks.into_iter().find(runs).and_then(|task| Some((task.id, task.node?))))
}

fn probe(task: TaskId, settings: &Autoscale) -> pb::UsageProbe {
    let (metric_port, metric_path) =
        settings.metric.as_ref().map(|it| (it.port.into(), it.path.clone())).unwrap_or_default();
    pb::UsageProbe { task: task.to_bytes(), metric_port, metric_path }
}

fn task_load(usage: &pb::TaskUsage, previous: Option<&pb::TaskUsage>) -> TaskLoad {
    let nano_cpus = previous.and_then(|previous| {
        let used_ns = usage.cpu_ns.checked_sub(previous.cpu_ns)?;
        used_ns.saturating_mul(1000).checked_div(usage.uptime_ms.checked_sub(previous.uptime_ms)?)
    });
    TaskLoad { nano_cpus, memory_bytes: Some(usage.memory_bytes), metric_millis: usage.metric_millis }
}
