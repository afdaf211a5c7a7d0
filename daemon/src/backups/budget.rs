//! Decides which snapshots make room on a holder. The functions do no I/O.
//!
//! Two limits apply: the budget of the volume, and the room on its holder. The room that the pinned snapshots and
//! the next one leave is shared out, so that a trim frees enough for many snapshots.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_backup::{RepositorySpace, TrimGoal};
use skep_proto::pb::{self, SnapshotCause as Cause, TrimRule};

use super::retention::PROTECTED_MS;

/// The budget is this many times the largest snapshot, but at least the minimum.
const BUDGET_FACTOR: u64 = 3;
pub(super) const BUDGET_BYTES_MIN: u64 = 2_000_000_000;

/// The shares of the usable room: for older snapshots, for these and unused data after a trim, and for the growth
/// until the next trim.
const HISTORY_PERCENT: u64 = 60;
const TRIMMED_PERCENT: u64 = 75;
const GROWTH_PERCENT: u64 = 20;

/// Each release with a migration adds a snapshot. Only this many of them come on top of the budget.
const JOBS_ASKED: usize = 3;

/// Expired data goes after this time, even if the repository hardly grows.
const UNTRIMMED_MAX: Duration = Duration::from_secs(3_600);

/// The claim of a snapshot to its room. The weakest one is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// No lack of room removes it.
    Pinned,
    /// A user has asked for it. It does not count against the budget, and goes only if snapshots fail otherwise.
    Asked,
    Spare,
}

/// Returns the moments that must stay: the newest one, and the last one before the volume has lost most of its data.
pub(super) fn pinned_moments(all: &[pb::VolumeSnapshot]) -> impl Iterator<Item = (u64, u64)> {
    let largest = all.iter().map(|it| it.size_bytes).max().unwrap_or(0);
    let large = all.iter().filter(|it| it.files > 0 && it.size_bytes > largest / 2);
    [all.iter().map(|it| it.order()).max(), large.map(|it| it.order()).max()].into_iter().flatten()
}

/// Returns the snapshots in the order in which they get room.
pub(super) fn ranked<'a>(
    all: &'a [pb::VolumeSnapshot],
    pinned: &BTreeSet<(u64, u64)>,
    rule: TrimRule,
    now: u64,
) -> Vec<(Standing, &'a pb::VolumeSnapshot)> {
    let later_jobs = |it: &pb::VolumeSnapshot| {
        all.iter().filter(|other| other.cause() == Cause::Job && other.order() > it.order()).count()
    };
    let standing = |it: &pb::VolumeSnapshot| match it.cause() {
        Cause::Unspecified => Standing::Pinned,
        _ if pinned.contains(&it.order()) => Standing::Pinned,
        _ if rule != TrimRule::Budget => Standing::Asked,
        Cause::Schedule => Standing::Spare,
        Cause::Job if later_jobs(it) >= JOBS_ASKED => Standing::Spare,
        _ if now.saturating_sub(it.created_at) < PROTECTED_MS => Standing::Asked,
        _ => Standing::Spare,
    };
    let mut ranked = Vec::from_iter(all.iter().map(|it| (standing(it), it)));
    ranked.sort_by_key(|(standing, it)| (*standing, std::cmp::Reverse(it.order())));
    ranked
}

/// Returns the budget of a volume. It does not shrink with the volume while a larger snapshot exists.
pub(super) fn budget_bytes(all: &[pb::VolumeSnapshot], bytes_min: u64) -> u64 {
    all.iter().map(|it| it.size_bytes.saturating_mul(BUDGET_FACTOR)).fold(bytes_min, u64::max)
}

/// A repository on its holder, after an attempt to take a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RoomFacts {
    pub(super) space: RepositorySpace,
    /// The bytes that the holder still accepts, or lacks if negative. A holder of the last release does not tell.
    pub(super) room_bytes: Option<i64>,
    /// The bytes that the next snapshot will probably add.
    pub(super) next_bytes: u64,
    /// After a refusal: the bytes by which the volume is larger than its last snapshot.
    pub(super) grown_bytes: u64,
    /// The number of the last attempts that have found no room, up to two.
    pub(super) refusals: u32,
}

/// The result of the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TrimPlan {
    /// The number of the ranked snapshots that stay.
    pub(super) kept: usize,
    pub(super) goal: TrimGoal,
}

impl RoomFacts {
    fn headroom(&self) -> u64 {
        self.next_bytes.saturating_add(self.next_bytes / 4)
    }

    /// Returns the size at which the repository would fill its holder.
    fn capacity(&self) -> u64 {
        self.room_bytes.map_or(u64::MAX, |room| self.space.stored_bytes.saturating_add_signed(room))
    }

    /// Returns whether a trim is worth reading all trees.
    pub(super) fn is_trim_due(&self) -> bool {
        let RepositorySpace { stored_bytes, trim_above_bytes, untrimmed } = self.space;
        let is_tight = stored_bytes.saturating_add(self.headroom()) > self.capacity();
        self.refusals > 0 || is_tight || stored_bytes > trim_above_bytes || untrimmed >= UNTRIMMED_MAX
    }

    /// Plans a trim. `usage` has each ranked snapshot with the bytes that it needs beside those before it.
    pub(super) fn plan(&self, budget: u64, usage: &[(Standing, u64)]) -> TrimPlan {
        let sum = |wanted: Standing| usage.iter().filter(|(it, _)| *it == wanted).map(|(_, bytes)| bytes).sum::<u64>();
        let (pinned, asked, stored) = (sum(Standing::Pinned), sum(Standing::Asked), self.space.stored_bytes);
        // After the trim for the first refusal, the unused data is the part of the second attempt that has fitted.
        let is_pressed = self.refusals > 1 && self.space.untrimmed < 2 * UNTRIMMED_MAX;
        let fitted = if is_pressed { stored.saturating_sub(pinned + asked + sum(Standing::Spare)) } else { 0 };
        let wanted = self.headroom().max(2 * fitted).max(self.grown_bytes);
        // If the next snapshot does not even fit beside the pinned ones, no loss of history would help.
        let can_fit = self.capacity() >= pinned.saturating_add(wanted);
        let (capacity, headroom) = if can_fit { (self.capacity(), wanted) } else { (u64::MAX, self.headroom()) };
        let limit = budget.saturating_add(asked).min(capacity);
        let usable = limit.saturating_sub(headroom).saturating_sub(pinned + asked);
        let share = |percent: u64| usable / 100 * percent;
        let (mut kept, mut used) = (0, 0_u64);
        for (standing, bytes) in usage {
            let fits_holder = used + bytes <= capacity - headroom;
            let stays = match standing {
                Standing::Pinned => true,
                Standing::Asked => fits_holder || !is_pressed,
                // The budget alone never leaves a single snapshot.
                Standing::Spare => fits_holder && (kept < 2 || used + bytes <= pinned + asked + share(HISTORY_PERCENT)),
            };
            if !stays {
                break;
            }
            (kept, used) = (kept + 1, used + bytes);
        }
        let stored_bytes = used.max(used.min(pinned + asked) + share(TRIMMED_PERCENT));
        // A repository above its budget needs some room to get below it.
        let peak_bytes = if stored < limit { limit } else { stored.saturating_add(budget / 20) }.min(self.capacity());
        TrimPlan { kept, goal: TrimGoal { stored_bytes, peak_bytes, growth_bytes: share(GROWTH_PERCENT) } }
    }
}

#[cfg(test)]
mod tests {
    use Standing::{Asked, Pinned, Spare};

    use super::*;

    const DAY_MS: u64 = 24 * 3_600_000;

    /// Returns snapshots with these causes, days and sizes. Their counters and ids are their positions.
    fn listed(snapshots: &[(Cause, u64, u64)]) -> Vec<pb::VolumeSnapshot> {
        let snapshot = |(counter, &(cause, day, size_bytes)): (u64, &(Cause, u64, u64))| pb::VolumeSnapshot {
            id: counter.to_string(),
            counter,
            cause: cause.into(),
            created_at: day * DAY_MS,
            files: size_bytes.min(1),
            size_bytes,
            ..Default::default()
        };
        (1..).zip(snapshots).map(snapshot).collect()
    }

    #[test]
    fn newest_snapshot_and_the_last_large_one_outrank_those_of_users_and_these_the_scheduled_ones() {
        use Cause::{Job, Schedule, Unspecified, User};
        use TrimRule::{Budget, Keep};
        type Case = (TrimRule, &'static [(Cause, u64, u64)], &'static str);
        let cases: [Case; 7] = [
            (Budget, &[(Job, 29, 9), (Job, 29, 9), (Job, 29, 9), (Job, 30, 9)], "Pinned4 Asked3 Asked2 Spare1"),
            (Budget, &[(Schedule, 30, 9), (Schedule, 30, 9), (Schedule, 30, 9)], "Pinned3 Spare2 Spare1"),
            (Keep, &[(Schedule, 30, 9), (Schedule, 30, 9)], "Pinned2 Asked1"),
            (Budget, &[(User, 22, 9), (Job, 23, 9), (Schedule, 29, 9), (User, 30, 9)], "Pinned4 Asked2 Spare3 Spare1"),
            (Budget, &[(Unspecified, 1, 9), (Schedule, 30, 9)], "Pinned2 Pinned1"),
            (Budget, &[(Schedule, 1, 9), (Schedule, 2, 8), (Schedule, 3, 0)], "Pinned3 Pinned2 Spare1"),
            (Budget, &[(Schedule, 1, 9), (Schedule, 2, 4), (Schedule, 3, 4)], "Pinned3 Pinned1 Spare2"),
        ];
        for (rule, snapshots, expected) in cases {
            let all = listed(snapshots);
            let ranked = ranked(&all, &pinned_moments(&all).collect(), rule, 30 * DAY_MS);
            let words = Vec::from_iter(ranked.iter().map(|(standing, it)| format!("{standing:?}{}", it.id)));
            assert_eq!(words.join(" "), expected, "{snapshots:?}");
        }
    }

    #[test]
    fn budget_does_not_shrink_with_its_volume() {
        for (sizes, expected) in [([1, 1], 2_000_000_000), ([4_000_000_000, 0], 12_000_000_000)] {
            assert_eq!(
                budget_bytes(&listed(&sizes.map(|size| (Cause::Schedule, 1, size))), BUDGET_BYTES_MIN),
                expected
            );
        }
    }

    fn facts(stored_bytes: u64, room_bytes: Option<i64>, next_bytes: u64, refusals: u32) -> RoomFacts {
        let space = RepositorySpace { stored_bytes, trim_above_bytes: 9_000, untrimmed: Duration::ZERO };
        RoomFacts { space, room_bytes, next_bytes, grown_bytes: 0, refusals }
    }

    #[test]
    fn trim_waits_for_growth_or_an_hour_unless_the_holder_is_nearly_full() {
        let space = RepositorySpace { untrimmed: UNTRIMMED_MAX, ..facts(1, None, 0, 0).space };
        for (facts, expected) in [
            (facts(9_000, Some(500), 400, 0), false),
            (facts(9_001, None, 400, 0), true),
            (facts(9_000, Some(499), 400, 0), true),
            (facts(9_000, None, 0, 1), true),
            (RoomFacts { space, ..RoomFacts::default() }, true),
        ] {
            assert_eq!(facts.is_trim_due(), expected, "{facts:?}");
        }
    }

    #[test]
    fn oldest_snapshots_go_only_as_far_as_that_helps() {
        const SCHEDULED: &[(Standing, u64)] = &[(Pinned, 2_000), (Spare, 2_000), (Spare, 2_000), (Spare, 2_000)];
        const ASKED: &[(Standing, u64)] = &[(Pinned, 2_000), (Asked, 9_000), (Asked, 9_000), (Spare, 2_000)];
        const REWRITTEN: &[(Standing, u64)] = &[(Pinned, 4_000), (Spare, 4_000), (Spare, 4_000)];
        for (name, facts, usage, expected) in [
            ("the budget", facts(11_000, None, 240, 0), SCHEDULED, 3),
            ("asked snapshots come on top of it", facts(22_000, None, 240, 0), ASKED, 4),
            ("each snapshot is all new", facts(12_000, None, 4_000, 0), REWRITTEN, 2),
            ("a tight holder", facts(8_000, Some(-1_000), 240, 0), SCHEDULED, 2),
            ("a holder with room for one", facts(8_000, Some(-5_000), 240, 1), SCHEDULED, 1),
            ("a holder on which none fits", facts(8_000, Some(-6_500), 240, 2), &SCHEDULED[..3], 3),
            ("the first refusal", facts(22_000, Some(-3_000), 240, 1), ASKED, 3),
            ("the second refusal", facts(22_000, Some(-3_000), 240, 2), ASKED, 2),
            ("a large snapshot that keeps failing", facts(25_000, Some(0), 0, 2), ASKED, 2),
            ("an import that cannot fit", RoomFacts { grown_bytes: 30_000, ..facts(25_000, Some(0), 0, 2) }, ASKED, 4),
        ] {
            assert_eq!(facts.plan(12_000, usage).kept, expected, "{name}");
        }
    }

    #[test]
    fn growth_after_a_trim_stays_within_the_budget() {
        let goal = facts(11_000, None, 240, 0).plan(12_000, &[(Pinned, 2_000), (Spare, 5_000)]).goal;
        assert_eq!(goal, TrimGoal { stored_bytes: 9_275, peak_bytes: 12_000, growth_bytes: 1_940 });
    }
}
