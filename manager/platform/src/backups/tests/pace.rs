//! Tests the pace that follows from the costs of the last snapshots.

use skep_proto::model::backup_policy::BackupPolicy;

use super::automatic::unattended;
use super::*;
use crate::backups::pace;

/// Returns the pace after snapshots with these seconds of work and milliseconds of pause.
fn pace_after(costs: &[(u64, u64)], policy: &BackupPolicy) -> String {
    let mut record = pb::VolumeBackup::default();
    for &(work_s, pause_ms) in costs {
        pace::note_cost(&mut record, pb::SnapshotCost { work_ms: work_s * 1_000, pause_ms });
    }
    pace::of(&record, policy).to_string()
}

#[test]
fn only_the_usual_cost_slows_the_pace() {
    let (cheap, import, frozen) = ((1, 20), (900, 9_000), (10, 4_000));
    for (costs, is_for_recovery, expected) in [
        (&[][..], false, "every 5 minutes"),
        (&[(45, 250); 5], false, "every 5 minutes"),
        (&[import], false, "every 5 minutes"),
        (&[cheap, import, cheap, cheap, import], false, "every 5 minutes"),
        (&[frozen; 3], false, "every 16 minutes, because each snapshot pauses the services for 4s"),
        (&[frozen, frozen, frozen, frozen, cheap, cheap, cheap], false, "every 5 minutes"),
        (&[(100, 1_300); 5], false, "every 9 minutes, because each snapshot takes 1m40s"),
        (&[import; 5], false, "every hour, because each snapshot takes 15m0s"),
        (&[(12, 250), import, (12, 250)], true, "every minute"),
        (&[(45, 250); 5], true, "every 4 minutes, because each snapshot takes 45s"),
        (&[(3, 800); 5], true, "every 4 minutes, because each snapshot pauses the services for 800ms"),
    ] {
        assert_eq!(pace_after(costs, &BackupPolicy { is_for_recovery, ..Default::default() }), expected, "{costs:?}");
    }
    let written = BackupPolicy { is_for_recovery: true, .."schedule=@every 2m".parse().unwrap() };
    assert_eq!(pace_after(&[import; 5], &written), "@every 2m");
}

#[test]
fn large_database_keeps_five_minutes_from_start_to_start_whatever_it_adds() {
    let mut world = unattended("");
    // No hourly snapshot falls into the next 50 minutes.
    world.now.0 = world.now.0.next_multiple_of(3_600_000);
    for _ in 0..10 {
        let mut job = lead(&mut world).remove(0);
        job.volumes[0].repositories[0].added_bytes = 240_000_000;
        world.wait(Duration::from_secs(45));
        finish(&mut world, pb::BackupJob { pause_ms: 250, ..job });
        world.wait(Duration::from_secs(254));
        assert_eq!(lead(&mut world), []);
        world.wait(Duration::from_secs(1));
    }
}

#[test]
fn bucket_alone_is_hourly() {
    for (mut world, expected) in [(database(""), "every hour"), (unattended(""), "every 5 minutes")] {
        work(&mut world, "");
        let record = world.state.volume_backup(NAMES[0]).unwrap();
        assert_eq!(pace::shown(&world.state, record, &BackupPolicy::default()).unwrap().to_string(), expected);
    }
}
