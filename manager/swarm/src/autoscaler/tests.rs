//! Tests of the autoscaler's rounds with simulated measurements.

use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{Autoscale, MetricTarget, Mode, ServiceId, ServiceName, ServiceSpec, Slot, TaskId};
use skep_proto::pb;

use super::{Autoscaler, PERIOD, ScalePlan};
use crate::fixture::{World, replicated};
use skep_manager_state::store::UsageAnswers;

/// A cluster with an autoscaled service whose tasks start immediately.
struct ScaledWorld {
    world: World,
    service: ServiceId,
    autoscaler: Autoscaler,
    plan: ScalePlan,
    rounds: u64,
}

/// Returns settings for 2 to 20 replicas with a target of 10 for the metric. The scale-down delay
/// is five rounds.
fn settings() -> Autoscale {
    let metric = Some(MetricTarget { port: 80, path: "/queue".to_owned(), target_millis: 10_000 });
    Autoscale { min_replicas: 2, max_replicas: 20, cpu_percent: None, memory_percent: None, metric, quiet: 4 * PERIOD }
}

impl ScaledWorld {
    fn new(spec: ServiceSpec) -> Self {
        let mut world = World::new(2);
        world.create_cluster(5);
        let service = world.create(spec);
        let mut scaled =
            Self { world, service, autoscaler: Autoscaler::default(), plan: ScalePlan::default(), rounds: 0 };
        scaled.round(|_, _| None);
        scaled
    }

    fn with_metric(replicas: u32) -> Self {
        Self::new(ServiceSpec { autoscale: Some(settings()), ..replicated(replicas) })
    }

    fn replicas(&self) -> u32 {
        let Mode::Replicated { replicas } = self.world.service(self.service).spec.mode else {
            panic!("not replicated")
        };
        replicas
    }

    /// Answers the previous round's measurement requests, plans a round, and returns the new
    /// replica count. The callback `measure` is called with the task index and the round number.
    fn round(&mut self, measure: impl Fn(usize, u64) -> Option<pb::TaskUsage>) -> u32 {
        self.rounds += 1;
        let asked = self.plan.requests.values().flat_map(|request| &request.tasks).enumerate();
        let answers: UsageAnswers = asked
            .filter_map(|(place, probe)| Some((TaskId::from_bytes(&probe.task).unwrap(), measure(place, self.rounds)?)))
            .collect();
        self.fill_slots();
        self.plan = ScalePlan::default();
        for service in Autoscaler::services(&self.world.state) {
            self.autoscaler.plan_service(&self.world.state, service, &answers, &mut self.plan);
        }
        self.autoscaler.end_round(answers, &self.plan);
        self.world.apply(self.plan.changes.clone());
        self.replicas()
    }

    fn fill_slots(&mut self) {
        let (service, replicas) = (self.service, self.replicas());
        let surplus: Vec<TaskId> =
            self.world.state.tasks().filter(|it| it.slot > Slot::Replica(replicas)).map(|it| it.id).collect();
        surplus.into_iter().for_each(|task| self.world.remove_task(task));
        for slot in (1..=replicas).map(Slot::Replica) {
            if self.world.state.slot(service, slot).next().is_none() {
                self.world.task(service, slot);
            }
        }
        self.world.place();
        self.world.run_agents();
    }

    /// Runs a round in which the load `total` is divided among the measured tasks.
    fn round_with_load(&mut self, total: u64) -> u32 {
        let tasks: usize = self.plan.requests.values().map(|request| request.tasks.len()).sum();
        self.round(|_, _| Some(serving(total * 1000 / tasks as u64)))
    }
}

fn serving(millis: u64) -> pb::TaskUsage {
    pb::TaskUsage { metric_millis: Some(millis), ..pb::TaskUsage::default() }
}

/// Docker Swarm has no autoscaling.
#[test]
fn scaling_up_is_faster_than_scaling_down() {
    let mut scaled = ScaledWorld::with_metric(2);
    assert_eq!([50, 20, 50, 50, 50].map(|load| scaled.round_with_load(load)), [2, 2, 2, 5, 5]);
    let event = scaled.world.service(scaled.service).last_scale.clone().unwrap();
    assert_eq!((event.from, event.to, event.reason.as_str()), (2, 5, "/queue is 25 (target 10)"));
    assert_eq!(scaled.world.service(scaled.service).spec_version, 1);
    scaled.round_with_load(50);
    let loads = [0, 0, 0, 50, 0, 30, 0, 0, 0];
    assert_eq!(loads.map(|load| scaled.round_with_load(load)), [5, 5, 5, 5, 5, 5, 5, 5, 3], "the highest need counts");
}

#[test]
fn autoscaler_adds_only_a_limited_number_of_replicas_per_step() {
    let mut scaled = ScaledWorld::with_metric(2);
    assert_eq!([(); 6].map(|()| scaled.round_with_load(9_000)), [2, 6, 6, 12, 12, 20]);
}

#[test]
fn load_near_the_target_causes_no_scaling() {
    for load in [90, 110] {
        let mut scaled = ScaledWorld::with_metric(10);
        assert!((0..10).all(|_| scaled.round_with_load(load) == 10), "{load}");
    }
}

#[test]
fn missing_metrics_do_not_trigger_scaling() {
    let mut scaled = ScaledWorld::with_metric(6);
    let broken = pb::TaskUsage { metric_error: "connection refused".to_owned(), ..pb::TaskUsage::default() };
    assert!((0..10).all(|_| scaled.round(|_, _| Some(broken.clone())) == 6));
    let expected = "/queue is not known; a task does not serve the number: connection refused";
    assert_eq!(scaled.plan.loads[&scaled.service], expected);
    assert!((0..10).all(|_| scaled.round(|place, _| (place == 0).then(|| serving(50_000))) == 6), "one busy task");
    let idle = (0..5).map(|_| scaled.round(|place, _| (place == 0).then(|| serving(0))));
    assert_eq!(idle.last(), Some(5), "only the idle task is known to be needless");
}

#[test]
fn leader_change_restarts_the_scale_down_delay() {
    let mut scaled = ScaledWorld::with_metric(6);
    for _ in 0..3 {
        assert!((0..4).all(|_| scaled.round_with_load(0) == 6));
        scaled.autoscaler = Autoscaler::default();
    }
}

#[test]
fn autoscaler_follows_the_metric_that_needs_the_most_replicas() {
    let autoscale = Autoscale { cpu_percent: Some(50), memory_percent: Some(50), metric: None, ..settings() };
    let mut spec = ServiceSpec { autoscale: Some(autoscale), ..replicated(2) };
    (spec.task.reservations.nano_cpus, spec.task.limits.memory_bytes) = (200_000_000, 1000);
    let mut scaled = ScaledWorld::new(spec);
    // Each task uses a quarter of a CPU.
    let busy = |_, round: u64| {
        Some(pb::TaskUsage {
            uptime_ms: round * 1000,
            cpu_ns: round * 250_000_000,
            memory_bytes: 100,
            ..Default::default()
        })
    };
    assert_eq!([(); 3].map(|()| scaled.round(busy)), [2, 2, 5]);
    assert_eq!(scaled.plan.loads[&scaled.service], "CPU use is 125% (target 50%); memory use is 10% (target 50%)");
}

#[test]
fn agents_measure_only_tasks_of_autoscaled_services() {
    let mut scaled = ScaledWorld::with_metric(2);
    let other = scaled.world.create(ServiceSpec { name: ServiceName::new("other").unwrap(), ..replicated(1) });
    scaled.world.task(other, Slot::Replica(1));
    scaled.round_with_load(20);
    assert_eq!(scaled.plan.requests.values().map(|request| request.tasks.len()).sum::<usize>(), 2);
}

#[test]
fn rollback_keeps_the_autoscaled_replica_count() {
    let mut scaled = ScaledWorld::with_metric(2);
    scaled
        .world
        .update(scaled.service, |spec| spec.autoscale = Some(Autoscale { quiet: Duration::ZERO, ..settings() }));
    assert_eq!([50, 50].map(|load| scaled.round_with_load(load)), [2, 5]);
    scaled.world.apply(vec![crate::requests::rollout::rollback(scaled.world.service(scaled.service), None).unwrap()]);
    assert_eq!((scaled.replicas(), scaled.world.service(scaled.service).spec.autoscale.clone()), (5, Some(settings())));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn replicas_stay_within_their_bounds_for_any_measurement(values in prop::collection::vec(any::<Option<u64>>(), 1..20)) {
        let mut scaled = ScaledWorld::with_metric(3);
        for value in values {
            let replicas = scaled.round(|place, _| value.map(|value| serving(value >> (place * 3))));
            prop_assert!((2..=20).contains(&replicas));
        }
    }

    #[test]
    fn replica_count_stabilizes_under_constant_load(first in 2u32..=20, load in 0u64..300) {
        let mut scaled = ScaledWorld::with_metric(first);
        let last = (0..15).map(|_| scaled.round_with_load(load)).last().unwrap();
        prop_assert!((0..10).all(|_| scaled.round_with_load(load) == last));
        prop_assert!(last == 20 || load * 100 <= u64::from(last) * 10 * 110 + 100, "{last} replicas are too few");
    }
}
