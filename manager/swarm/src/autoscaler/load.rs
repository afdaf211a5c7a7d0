//! Computes how many replicas a service needs for its current load.
//!
//! The needed replica count is the total load of all tasks, divided by the target load of one task.
//! Some tasks have no measurement, because they start slowly or do not answer. Such a task must not
//! cause scaling. So it counts as idle when scaling up, and as fully loaded when scaling down.

use skep_proto::model::autoscale::millis_text;
use skep_proto::model::{Autoscale, TaskSpec};

/// The number of replicas does not change while the load is within this percentage of the target.
const TOLERANCE_PERCENT: u128 = 10;

/// One CPU in nano-CPUs.
const ONE_CPU: u64 = 1_000_000_000;

/// The measured load of one task. `None` means that the value was not measured.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaskLoad {
    pub(super) nano_cpus: Option<u64>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) metric_millis: Option<u64>,
}

/// The replica count that one kind of measurement, such as CPU usage, calls for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReplicaNeed {
    pub(super) replicas: u32,
    /// A short description of the measurement.
    pub(super) reason: String,
}

/// Returns the needed number of replicas for each load target of the service. The numbers are not
/// yet clamped to the minimum and maximum.
pub(super) fn needs(settings: &Autoscale, task: &TaskSpec, replicas: u32, loads: &[TaskLoad]) -> Vec<ReplicaNeed> {
    let first_set = |amounts: [u64; 3]| amounts.into_iter().find(|amount| *amount > 0).unwrap_or(1);
    let values = |of: fn(&TaskLoad) -> Option<u64>| loads.iter().filter_map(of).collect::<Vec<u64>>();
    let share = |name: &str, percent: u32, whole: u64, values: Vec<u64>| {
        let target = u128::from(whole) * u128::from(percent) / 100;
        need(name, replicas, (target, &values), |average| {
            format!("{}% (target {percent}%)", average * 100 / u128::from(whole))
        })
    };
    let cpu = settings.cpu_percent.map(|percent| {
        let whole = first_set([task.reservations.nano_cpus, task.limits.nano_cpus, ONE_CPU]);
        share("CPU use", percent, whole, values(|load| load.nano_cpus))
    });
    let memory = settings.memory_percent.map(|percent| {
        let whole = first_set([task.reservations.memory_bytes, task.limits.memory_bytes, 1]);
        share("memory use", percent, whole, values(|load| load.memory_bytes))
    });
    let metric = settings.metric.as_ref().map(|metric| {
        need(&metric.path, replicas, (metric.target_millis.into(), &values(|load| load.metric_millis)), |average| {
            let average = millis_text(u64::try_from(average).unwrap_or(u64::MAX));
            format!("{average} (target {})", millis_text(metric.target_millis))
        })
    });
    [cpu, memory, metric].into_iter().flatten().collect()
}

/// Returns the needed replica count for one load target. `describe` formats the average load for
/// users.
fn need(name: &str, replicas: u32, (target, values): (u128, &[u64]), describe: impl Fn(u128) -> String) -> ReplicaNeed {
    if values.is_empty() {
        return ReplicaNeed { replicas, reason: format!("{name} is not known") };
    }
    let (target, measured) = (target.max(1), values.len() as u128);
    let total: u128 = values.iter().copied().map(u128::from).sum();
    let at_most = total + u128::from(replicas).saturating_sub(measured) * target;
    let capacity = u128::from(replicas) * target;
    let needed = if total * 100 > capacity * (100 + TOLERANCE_PERCENT) {
        total.div_ceil(target)
    } else if at_most * 100 < capacity * (100 - TOLERANCE_PERCENT) {
        at_most.div_ceil(target)
    } else {
        replicas.into()
    };
    let reason = format!("{name} is {}", describe(total / measured));
    ReplicaNeed { replicas: u32::try_from(needed).unwrap_or(u32::MAX), reason }
}
