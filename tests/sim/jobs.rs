//! Turns some of the user's new services into jobs.

use std::time::Duration;

use skep_proto::model::{ConcurrencyPolicy, MinAvailable, MissedRuns, Mode, Schedule, ServiceSpec, Zone};

use super::executor::{CRASHING, ENDING, MISSING};
use super::rng::SimRng;

/// Turns the spec into a job with random limits, and sometimes with a schedule.
pub(crate) fn make_job(rng: &mut SimRng, spec: &mut ServiceSpec) {
    let number = |rng: &mut SimRng, low, high| u32::try_from(rng.between(low, high)).unwrap_or(1);
    spec.mode = match spec.mode {
        Mode::Global => Mode::GlobalJob,
        _ => Mode::ReplicatedJob { max_concurrent: number(rng, 1, 2), total_completions: number(rng, 1, 3) },
    };
    rng.pick(&[ENDING, ENDING, ENDING, CRASHING, MISSING]).unwrap_or(ENDING).clone_into(&mut spec.task.container.image);
    (spec.min_available, spec.autoscale) = (MinAvailable::default(), None);
    (spec.update.start_first, spec.rollback.start_first) = (false, false);
    spec.task.restart.max_delay = Duration::from_secs(8);
    spec.job.backoff_limit = rng.chance(400).then(|| number(rng, 0, 3));
    spec.job.history = Some(number(rng, 1, 3));
    if rng.chance(500) {
        spec.job.time_limit = rng.chance(400).then(|| Duration::from_secs(rng.between(2, 20)));
        return;
    }
    // The policy `Replace` gets a long schedule period, because the cluster must stay converged for
    // some time at the end of a simulation. No period is a whole number of seconds, because the
    // final checks run once a second. Otherwise every job run could coincide with a check.
    let (concurrency, cron) = match rng.below(3) {
        0 => (ConcurrencyPolicy::Replace, "@every 28700ms"),
        1 if !spec.task.is_single_writer() && spec.mode != Mode::GlobalJob => {
            (ConcurrencyPolicy::Allow, "@every 2300ms")
        }
        _ => (ConcurrencyPolicy::Forbid, "@every 3700ms"),
    };
    let missed = if rng.chance(500) { MissedRuns::Skip } else { MissedRuns::RunOnce };
    spec.job.concurrency = concurrency;
    spec.job.schedule = Some(Schedule { cron: cron.parse().expect("a valid period"), zone: Zone::default(), missed });
}
