//! Starts a job at the times that its schedule specifies.

use std::time::Duration;

use skep_proto::model::{JobStatus, MissedRuns, Moment, RunCause, Schedule};

use super::super::view::PlannerView;

/// A scheduled start counts as missed if no leader has handled it within this time. An election
/// takes much less time.
const MISSED_AFTER: Duration = Duration::from_secs(60);

/// Largest expected difference between the clocks of two leaders. If a new leader has a slow clock,
/// the stored time of the next run seems too late. The leader recomputes that time only if the
/// error exceeds this limit, so that no run is repeated.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(3600);

/// Starts or skips the run that is due, and sets the time of the next run.
pub(super) fn advance(view: &PlannerView<'_>, status: &mut JobStatus) {
    let (spec, now) = (&view.service.spec, view.now);
    let Some(schedule) = &spec.job.schedule else { return };
    match status.next_run_at {
        Some(due) if due <= now => {
            let is_skipped = schedule.missed == MissedRuns::Skip && is_missed(schedule, due, now);
            let missed = is_skipped.then(|| "the cluster had no leader at that time".to_owned());
            match missed.or_else(|| status.obstacle(spec.job.concurrency)) {
                Some(reason) => (status.skipped, status.last_skip) = (status.skipped + 1, Some((due, reason))),
                None => status.begin_run((spec, view.service.spec_version), RunCause::Schedule, now),
            }
        }
        Some(due) if !is_too_far(schedule, due, now) => return,
        Some(_) | None => {}
    }
    status.next_run_at = schedule.next_after(now);
}

/// Returns whether every scheduled time between `due` and now was missed.
fn is_missed(schedule: &Schedule, due: Moment, now: Moment) -> bool {
    let earliest = now - MISSED_AFTER;
    due <= earliest && schedule.next_after(earliest).is_none_or(|latest| latest > now)
}

fn is_too_far(schedule: &Schedule, due: Moment, now: Moment) -> bool {
    let latest_now = now + CLOCK_ERROR_MAX;
    due > latest_now && schedule.next_after(latest_now).is_some_and(|next| next < due)
}
