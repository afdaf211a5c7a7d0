//! Selects the features that a simulation run focuses on. Each run uses only some features, because
//! most bugs appear only after several requests for the same feature. A run is too short to send
//! that many requests for every feature.

use std::time::Duration;

use skep_manager::store::State;
use skep_proto::model::{Affinity, HealthTest, Mode, Mount, ServiceSpec};

use super::executor::STEADY;
use super::requests::{self, SimRequest};
use super::rng::SimRng;
use super::{data, jobs, secrets, stacks};

/// The seeds above this one have the workload with recoveries. Their runs are long, because the leader waits for
/// half a minute before each recovery. So they have their own range, from which a test takes fewer seeds.
pub(crate) const RECOVERY_SEEDS: u64 = 1_000_000_000;

/// The features that a run uses in addition to plain services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Workload {
    #[default]
    Plain,
    /// Jobs and schedules.
    Jobs,
    /// A stack with a network, a secret, dependencies and health checks.
    Stacks,
    /// Services with secrets, configs and health checks.
    Secrets,
    /// Priorities, anti-affinities, rebalancing, and volumes.
    Placement,
    /// Databases, and an operator who puts their data at risk.
    Data,
    /// A stack with snapshots that asks for recoveries, and an operator who loses its machines.
    Recovery,
}

impl Workload {
    pub(crate) fn of_seed(seed: u64) -> Self {
        if seed > RECOVERY_SEEDS {
            return Self::Recovery;
        }
        if let Ok(name) = std::env::var("SKEP_SIM_WORKLOAD") {
            assert_eq!(name, "data", "SKEP_SIM_WORKLOAD can only select the workload with databases");
            return Self::Data;
        }
        match seed % 8 {
            0 | 4 => Self::Jobs,
            1 | 5 => Self::Stacks,
            2 => Self::Secrets,
            3 | 7 => Self::Placement,
            _ if seed % 32 == 14 => Self::Plain,
            _ => Self::Data,
        }
    }

    /// Sometimes returns a request that is specific to this workload.
    pub(crate) fn request(self, rng: &mut SimRng, state: &State, number: u64) -> Option<SimRequest> {
        match self {
            Self::Stacks => stacks::random_request(rng, state).map(SimRequest::Stack),
            Self::Secrets => secrets::random_request(rng, state, number),
            Self::Placement => random_placement_request(rng, state, number),
            Self::Data => Some(data::random_request(rng, state)),
            Self::Recovery => Some(SimRequest::Read),
            Self::Plain | Self::Jobs => None,
        }
    }

    /// Adds the features of this workload to the spec of a new service.
    pub(crate) fn extend(self, rng: &mut SimRng, state: &State, spec: &mut ServiceSpec) {
        match self {
            Self::Jobs if rng.chance(800) => jobs::make_job(rng, spec),
            Self::Secrets => {
                secrets::add_reference(rng, state, spec);
                add_health_check(rng, spec);
            }
            Self::Placement => add_placement_rules(rng, state, spec),
            Self::Plain | Self::Jobs | Self::Stacks | Self::Data | Self::Recovery => {}
        }
    }
}

/// Gives half of all specs a health check.
pub(crate) fn add_health_check(rng: &mut SimRng, spec: &mut ServiceSpec) {
    if rng.chance(500) {
        spec.task.container.health.test = HealthTest::Shell("check".to_owned());
    }
}

/// Creates additional services, because the placement features need several services. Returns a
/// create request with a probability of 50%, and `None` otherwise. Always returns `None` if three
/// or more services exist.
fn random_placement_request(rng: &mut SimRng, state: &State, number: u64) -> Option<SimRequest> {
    (requests::services(state).count() < 3 && rng.chance(500)).then(|| super::user::random_creation(rng, state, number))
}

fn add_placement_rules(rng: &mut SimRng, state: &State, spec: &mut ServiceSpec) {
    let others: Vec<&str> = requests::services(state).map(|other| other.spec.name.as_str()).collect();
    if let Some(other) = rng.pick(&others).filter(|_| rng.chance(250)) {
        spec.task.placement.affinities = vec![Affinity { service: other.to_owned(), is_anti: true, is_soft: false }];
    }
    if spec.mode != Mode::Global && !spec.task.is_single_writer() && rng.chance(400) {
        return add_rebalancing(rng, state, spec);
    }
    // A reservation of 5 GiB allows only one such task per node, so the services compete for the
    // nodes.
    if rng.chance(500) {
        spec.task.reservations.memory_bytes = 5 << 30;
        spec.task.placement.priority = rng.pick(&[0, 1, 2]).unwrap_or(0);
    }
    if spec.mode != Mode::Global && rng.chance(600) {
        let names = ["data-{{.Task.Slot}}", "data-{{.Task.Slot}}", "{{.Service.Name}}", "common"];
        let (source, target) = (rng.pick(&names).unwrap_or_default().to_owned(), "/data".to_owned());
        if !source.contains(".Task.") {
            (spec.mode, spec.autoscale) = (Mode::Replicated { replicas: 1 }, None);
        }
        spec.task.container.mounts = vec![Mount { source, target, ..Mount::default() }];
        spec.task.placement.volume_move_after = rng.chance(500).then(|| Duration::from_secs(rng.below(3)));
    }
}

/// Configures a service so that rebalancing is needed after a node failure. The service gets as
/// many replicas as there are nodes. When a node fails, its task moves to another node. When the
/// failed node returns, it has no task while the other node has two.
fn add_rebalancing(rng: &mut SimRng, state: &State, spec: &mut ServiceSpec) {
    let replicas = u32::try_from(state.nodes().count()).unwrap_or(u32::MAX).min(8);
    spec.mode = Mode::Replicated { replicas };
    STEADY.clone_into(&mut spec.task.container.image);
    spec.update.monitor = Duration::from_millis(rng.between(1, 2_000));
    spec.task.placement.rebalance_every = Some(Duration::from_secs(rng.between(1, 3)));
}
