//! Stores what a node says about the tracking of writes, and since when it has made doubtful copies.

use skep_proto::model::Moment;
use skep_proto::pb;

use super::jobs::short;

/// Returns the state of a volume after the report on a job that began at `started_at`.
///
/// A node that has found a wrong copy tracks nothing, so the snapshot of the job that reports it is sound.
pub(super) fn after_report(
    stored: Option<&pb::WriteTracking>,
    reported: &pb::WriteTracking,
    started_at: Moment,
) -> Option<pb::WriteTracking> {
    let stored = stored.cloned().unwrap_or_default();
    let (mut doubtful_since, mut doubtful_until) = (stored.doubtful_since, stored.doubtful_until);
    if reported.doubtful_since > 0 && stored.fault.is_empty() {
        doubtful_since = if doubtful_since > 0 { doubtful_since } else { reported.doubtful_since };
        doubtful_until = started_at.0;
    }
    let next = pb::WriteTracking {
        is_active: reported.is_active,
        obstacle: short(&reported.obstacle),
        fault: short(&reported.fault),
        fault_note: short(&reported.fault_note),
        doubtful_since,
        doubtful_until,
    };
    (next != pb::WriteTracking::default()).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubt_ends_with_the_first_report_of_a_mismatch_and_outlasts_its_note() {
        let active = pb::WriteTracking { is_active: true, ..Default::default() };
        let ended = |doubtful_since| pb::WriteTracking { fault: "f".into(), doubtful_since, ..Default::default() };
        let mut record = pb::VolumeBackup::default();
        for (reported, started_at, doubtful) in [
            (pb::WriteTracking::default(), 10, vec![]),
            (active.clone(), 20, vec![]),
            (ended(15), 30, vec![20]),
            (ended(15), 40, vec![20]),
            (active, 50, vec![20]),
            (ended(45), 60, vec![20, 30, 40, 50]),
        ] {
            record.tracking = after_report(record.tracking.as_ref(), &reported, Moment(started_at));
            let found = Vec::from_iter((10..=60).step_by(10).filter(|time| record.is_doubtful(*time)));
            assert_eq!(found, doubtful, "{started_at}");
            assert_eq!(record.tracking.is_some(), started_at > 10);
        }
    }
}
