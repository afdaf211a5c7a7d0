//! Checks the settings of rollbacks and of the autoscaler.

use skep_proto::model::{Autoscale, FailureAction, Mode, ServiceSpec};

use super::Invalid;

pub(super) fn check(spec: &ServiceSpec) -> Result<(), Invalid> {
    if spec.rollback.failure_action == FailureAction::Rollback {
        let rule = "a rollback cannot be rolled back; use pause or continue";
        return Err(Invalid::Text { field: "the failure action of rollbacks", text: "rollback".to_owned(), rule });
    }
    spec.autoscale.as_ref().map_or(Ok(()), |settings| autoscale(spec, settings))
}

fn autoscale(spec: &ServiceSpec, settings: &Autoscale) -> Result<(), Invalid> {
    let refuse = |rule| Err(Invalid::Autoscale { rule });
    let Mode::Replicated { replicas } = spec.mode else { return refuse("only replicated services have replicas") };
    if settings.cpu_percent.is_none() && settings.memory_percent.is_none() && settings.metric.is_none() {
        return refuse("it has no target; use --scale-cpu, --scale-memory or --scale-metric");
    }
    if settings.memory_percent.is_some()
        && spec.task.reservations.memory_bytes == 0
        && spec.task.limits.memory_bytes == 0
    {
        return refuse("a percentage of memory needs --reserve-memory or --limit-memory");
    }
    let (reserved, limits) = (&spec.task.reservations, &spec.task.limits);
    if exceeds_limit(settings.cpu_percent, reserved.nano_cpus, limits.nano_cpus) {
        return refuse("a task cannot reach --scale-cpu, because --limit-cpu is lower; lower the percentage");
    }
    if exceeds_limit(settings.memory_percent, reserved.memory_bytes, limits.memory_bytes) {
        return refuse("a task cannot reach --scale-memory, because --limit-memory is lower; lower the percentage");
    }
    if settings.bounded(replicas) != replicas {
        return Err(Invalid::Replicas { replicas, min: settings.min_replicas, max: settings.max_replicas });
    }
    Ok(())
}

/// Returns whether a target is above the limit. The target is a percentage of the reservation, or
/// else of the limit. An amount of 0 means that it is not set.
fn exceeds_limit(percent: Option<u32>, reserved: u64, limit: u64) -> bool {
    let base = if reserved == 0 { limit } else { reserved };
    limit != 0 && percent.is_some_and(|percent| u128::from(base) * u128::from(percent) > u128::from(limit) * 100)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::validate::tests::replicated;

    /// A change that makes a spec invalid.
    type Mistake = fn(&mut ServiceSpec, &mut Autoscale);

    #[test]
    fn failed_rollback_cannot_trigger_another_rollback() {
        let mut spec = replicated(1);
        spec.rollback.failure_action = FailureAction::Rollback;
        assert!(check(&spec).unwrap_err().to_string().contains("use pause or continue"));
    }

    #[test]
    fn invalid_autoscaler_settings_are_refused() {
        let cases: [(Mistake, &str); 8] = [
            (|_, _| {}, ""),
            (|spec, _| spec.mode = Mode::Global, "only replicated"),
            (|_, settings| settings.cpu_percent = None, "no target"),
            (|_, settings| settings.memory_percent = Some(50), "--reserve-memory"),
            (|spec, it| (spec.task.limits.memory_bytes, it.memory_percent) = (20 << 20, Some(150)), "cannot reach"),
            (|spec, it| (spec.task.limits.nano_cpus, it.cpu_percent) = (100_000_000, Some(200)), "cannot reach"),
            (|spec, it| (spec.task.reservations.nano_cpus, it.cpu_percent) = (100_000_000, Some(200)), ""),
            (
                |_, settings| settings.min_replicas = 3,
                "run 2 replicas: the service scales automatically between 3 and 4",
            ),
        ];
        for (mistake, words) in cases {
            let (cpu_percent, quiet) = (Some(70), Duration::ZERO);
            let mut settings =
                Autoscale { min_replicas: 1, max_replicas: 4, cpu_percent, memory_percent: None, metric: None, quiet };
            let mut spec = replicated(2);
            mistake(&mut spec, &mut settings);
            let error = autoscale(&spec, &settings).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(words) && error.is_empty() == words.is_empty(), "{error}");
        }
    }
}
