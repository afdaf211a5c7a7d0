//! Decides when a failed snapshot is tried again, and tells users how to end the failure.
//!
//! The delay follows from the cost of the attempt: its pause, and the time for which it has read. An attempt that
//! the outage of a node has ended is no failure, so the snapshot is still due when that node returns.

use std::time::Duration;

use skep_common::duration::go_duration;
use skep_common::terminal::quote;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode, PAUSE_MAX, policy_label};
use skep_proto::model::repository::RepositoryState;
use skep_proto::model::{Moment, NodeId, NodeState};
use skep_proto::pb;

use super::coverage::CoveredCopy;
use super::pace;
use skep_manager_state::store::State;

/// Delay after the first failure. It grows fourfold, up to the period that the cost of the attempt allows.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The longest delay after a failure that has nothing to do with the pause.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);

/// The delay may grow to this many times the duration of the attempt. Its work was in vain, so it counts more than
/// in the pace.
const WORK_FACTOR: u32 = 30;

/// The same for its pause.
const PAUSE_FACTOR: u32 = 300;

/// After this many failures in a row, their cause is not a passing one.
pub(super) const FAILURES_LASTING: u32 = 3;

/// Minimum time between two attempts, if they keep using up the longest allowed pause, or the room of a holder.
pub(super) const OVERRUN_DELAY: Duration = Duration::from_secs(24 * 3_600);

/// The end of the last attempt, as far as it concerns the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastAttempt {
    Succeeded,
    /// It has used up the longest allowed pause.
    Overran,
    /// The node has read the files, and has found that no allowed pause is long enough.
    Declined,
    Failed,
}

impl LastAttempt {
    fn of(status: &pb::RepositoryStatus, policy: &BackupPolicy) -> Self {
        let pauses = policy.mode == CaptureMode::Pause;
        if !status.has_failures() {
            Self::Succeeded
        } else if pauses && Duration::from_millis(status.pause_ms) >= policy.max_pause * 9 / 10 {
            Self::Overran
        } else if pauses && Duration::from_millis(status.needed_pause_ms) >= policy.max_pause {
            Self::Declined
        } else {
            Self::Failed
        }
    }
}

/// Returns whether the schedule or a retry asks for a snapshot.
pub(super) fn is_due(status: &pb::RepositoryStatus, policy: &BackupPolicy, now: Moment) -> bool {
    let (RepositoryState::Saved { tried_at } | RepositoryState::Failing { tried_at, .. }) = status.state() else {
        return true;
    };
    // A time in the future comes from a leader with a wrong clock.
    if tried_at > now + RETRY_DELAY {
        return true;
    }
    let scheduled = policy.next_after(tried_at);
    let work = Duration::from_millis(status.work_ms).saturating_mul(WORK_FACTOR);
    let pause = Duration::from_millis(status.pause_ms).saturating_mul(PAUSE_FACTOR);
    let affordable = work.max(pause).clamp(pace::intended_period(policy), RETRY_DELAY_MAX);
    let growth = 4_u32.pow(status.failures.saturating_sub(1).min(5));
    let due_at = match LastAttempt::of(status, policy) {
        LastAttempt::Overran if status.failures >= FAILURES_LASTING => scheduled.max(tried_at + OVERRUN_DELAY),
        LastAttempt::Overran if policy.is_for_recovery && policy.schedule.is_none() => {
            tried_at + pace::intended_period(policy)
        }
        LastAttempt::Succeeded | LastAttempt::Overran => scheduled,
        LastAttempt::Declined => {
            // Each attempt uploads changes that no snapshot keeps.
            let retry_at = tried_at + (affordable * growth).min(OVERRUN_DELAY);
            if policy.schedule.is_some() { retry_at.max(scheduled) } else { retry_at }
        }
        LastAttempt::Failed => scheduled.min(tried_at + (RETRY_DELAY * growth).min(affordable)),
    };
    due_at <= now
}

/// Returns the number of failures for which the holder may be to blame. Each other holder would get a whole copy.
pub(super) fn holder_failures(status: &pb::RepositoryStatus) -> u32 {
    if status.needed_pause_ms > 0 { 0 } else { status.failures }
}

/// Returns whether a member of the swarm is down. A removed node cannot return.
pub(super) fn is_down(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.status.state == NodeState::Down)
}

/// Returns whether the node of a job or the holder of one of its repositories is down.
pub(super) fn has_met_outage(state: &State, job: &pb::BackupJob, repository: &pb::JobRepository) -> bool {
    is_down(state, job.node_id()) || NodeId::from_bytes(&repository.holder).is_ok_and(|holder| is_down(state, holder))
}

/// Shows a repository as failing while its snapshot waits for the node of the data.
pub(super) fn show_outage(state: &State, copy: &CoveredCopy<'_>, status: &mut pb::RepositoryStatus, now: Moment) {
    let node = state.node(copy.last_node(state)).filter(|node| node.status.state == NodeState::Down);
    let Some(node) = node else { return };
    let is_overdue = (1..=now.0).contains(&status.overdue_at);
    if status.error.is_empty() && (is_overdue || is_due(status, &copy.policy, now)) {
        let name = &node.description.hostname;
        status.error = format!("node {name} is down");
        status.advice = format!("start node {name}; the snapshot then follows by itself");
        status.failures = 1;
    }
}

/// Returns the commands that give a volume its snapshot, if its pause is too long.
pub(super) fn pause_advice(copy: &CoveredCopy<'_>, volume: &str, status: &pb::RepositoryStatus) -> Option<String> {
    let needed = Duration::from_millis(status.needed_pause_ms);
    let needs_longer_pause = copy.policy.mode == CaptureMode::Pause && needed >= copy.policy.max_pause;
    if !status.has_failures() || !needs_longer_pause {
        return None;
    }
    let without_pause = "set `tar_command` for a database or `mode: live` for other files in x-skep.backup";
    if needed >= PAUSE_MAX {
        return Some(without_pause.to_owned());
    }
    // The data grows, and the speed of its disk varies.
    let doubled = Duration::from_secs((status.needed_pause_ms * 2).div_ceil(1_000));
    let limit = go_duration(doubled.clamp(BackupPolicy::default().max_pause, PAUSE_MAX));
    let is_kept = |setting: &&str| !setting.is_empty() && !setting.starts_with("max_pause");
    let others = copy.policy_text().split(';').map(str::trim).filter(is_kept);
    let settings: Vec<String> = others.map(str::to_owned).chain([format!("max_pause={limit}")]).collect();
    let label = quote(&format!("{}={}", policy_label(&copy.claim.target), settings.join("; ")));
    let lasting = if copy.claim.stack.is_empty() {
        String::new()
    } else {
        format!(", and keep it for the next deploy with `max_pause: {limit}` in x-skep.backup of the volume")
    };
    Some(format!(
        "allow the pause with `skep service update --label-add {label} {}`, run `skep volume snapshot create {}`\
         {lasting}; to avoid the pause instead, {without_pause}",
        copy.spec.name,
        quote(volume)
    ))
}
