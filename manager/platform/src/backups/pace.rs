//! Decides how often a volume without a written schedule gets snapshots.
//!
//! The leader intends a period, and lengthens it until the usual snapshot is affordable. The usual cost is a median,
//! because an import or a restart of the daemon makes single snapshots costly. The added bytes do not count: a longer
//! period only collects more of them.

use std::time::Duration;

use skep_proto::model::Moment;
use skep_proto::model::backup_policy::BackupPolicy;
use skep_proto::model::moment::millis;
use skep_proto::pb::{self, PaceLimit};

use skep_manager_state::store::State;

/// The intended period for a volume with `recover_after` that has no standby, in all its targets. Each period is a multiple of it.
const RECOVERY_PERIOD: Duration = Duration::from_secs(60);

/// The intended period on other nodes.
const NODES_PERIOD: Duration = Duration::from_secs(5 * 60);

/// The period of the default schedule, which applies to all targets whatever it costs.
const PERIOD_MAX: Duration = Duration::from_secs(3_600);

/// The period is at least this many times the usual duration. So five minutes allow one minute of work.
const WORK_FACTOR: u64 = 5;

/// The same for the pause. So one minute allows 250 ms, and five minutes allow 1.25 s.
const PAUSE_FACTOR: u64 = 240;

/// Number of snapshots whose median counts. Three of them change the pace.
const COSTS_MAX: usize = 5;

/// Adds the cost of a snapshot to a record, and forgets the oldest one.
pub(super) fn note_cost(record: &mut pb::VolumeBackup, cost: pb::SnapshotCost) {
    record.costs.push(cost);
    record.costs.drain(..record.costs.len().saturating_sub(COSTS_MAX));
}

/// Returns the medians of the last snapshots, if a majority of them exists. The missing ones count as free.
fn usual_cost(record: &pb::VolumeBackup) -> Option<pb::SnapshotCost> {
    if record.costs.is_empty() {
        // Below feature level 9, the managers store only the cost of the last snapshot.
        let last = record.repositories.iter().find(|it| it.work_ms > 0 && !it.has_failures())?;
        return Some(pb::SnapshotCost { work_ms: last.work_ms, pause_ms: last.pause_ms });
    }
    let median = |figure: fn(&pb::SnapshotCost) -> u64| {
        let mut figures = Vec::from_iter(record.costs.iter().map(figure));
        figures.sort_unstable();
        figures.into_iter().nth_back(COSTS_MAX / 2)
    };
    Some(pb::SnapshotCost { work_ms: median(|it| it.work_ms)?, pause_ms: median(|it| it.pause_ms)? })
}

/// Returns whether a recovery has nothing newer than the snapshots.
fn is_for_recovery(record: &pb::VolumeBackup, policy: &BackupPolicy) -> bool {
    policy.is_for_recovery && !record.current_standby().is_some_and(|it| it.is_filled)
}

/// Returns the period that the leader intends in the most frequent target, if the volume has no standby.
pub(super) fn intended_period(policy: &BackupPolicy) -> Duration {
    if policy.is_for_recovery { RECOVERY_PERIOD } else { NODES_PERIOD }
}

/// Returns the pace in the most frequent target that a volume can have.
pub(super) fn of(record: &pb::VolumeBackup, policy: &BackupPolicy) -> pb::SnapshotPace {
    if let Some(schedule) = &policy.schedule {
        return pb::SnapshotPace { schedule: schedule.to_string(), ..Default::default() };
    }
    let usual_cost = usual_cost(record);
    let cost = usual_cost.unwrap_or_default();
    let mut period_ms = millis(if is_for_recovery(record, policy) { RECOVERY_PERIOD } else { NODES_PERIOD });
    let mut limit = PaceLimit::None;
    for (needed_ms, cause) in [
        (cost.work_ms.saturating_mul(WORK_FACTOR), PaceLimit::Work),
        (cost.pause_ms.saturating_mul(PAUSE_FACTOR), PaceLimit::Pause),
    ] {
        if needed_ms > period_ms {
            (period_ms, limit) = (needed_ms, cause);
        }
    }
    pb::SnapshotPace {
        schedule: String::new(),
        period_ms: period_ms.min(millis(PERIOD_MAX)).next_multiple_of(millis(RECOVERY_PERIOD)),
        limit: limit.into(),
        usual_cost,
        is_for_recovery: is_for_recovery(record, policy),
    }
}

/// Returns whether a target gets snapshots between those of the schedule.
fn is_paced(record: &pb::VolumeBackup, target: &pb::BackupTarget, policy: &BackupPolicy) -> bool {
    policy.schedule.is_none() && (is_for_recovery(record, policy) || target.is_nodes())
}

/// Returns whether the pace asks for the next snapshot in a target. After a failure, `retry.rs` decides.
pub(super) fn is_due(record: &pb::VolumeBackup, target: &pb::BackupTarget, policy: &BackupPolicy, now: Moment) -> bool {
    let Some(status) = record.status(&target.name) else { return false };
    let has_period_passed = now.since(Moment(status.saved_at)) >= of(record, policy).period();
    is_paced(record, target, policy) && !status.has_failures() && has_period_passed
}

/// Returns the pace that a volume has in its present targets, or `None` if none of them takes snapshots.
pub(super) fn shown(state: &State, record: &pb::VolumeBackup, policy: &BackupPolicy) -> Option<pb::SnapshotPace> {
    let is_used = |it: &&pb::BackupTarget| it.is_active() && record.status(&it.name).is_some_and(|it| it.is_wanted());
    let has_paced_target = state.backup_targets().filter(is_used).map(|it| is_paced(record, it, policy)).max()?;
    let hourly = pb::SnapshotPace { period_ms: millis(PERIOD_MAX), ..Default::default() };
    Some(if has_paced_target || policy.schedule.is_some() { of(record, policy) } else { hourly })
}
