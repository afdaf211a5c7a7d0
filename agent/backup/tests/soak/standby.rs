//! The same writers beside a standby, which must equal the tree in the last pause.

use std::fs;
use std::path::PathBuf;

use skep_backup::*;

use crate::bed::{Disk, lacks};
use crate::pause::WriterPause;
use crate::standby_bed::{StandbyBed, is_late};
use crate::tree::Tree;
use crate::{TURN, number, writers};

/// Each end loses its memory after this number of rounds.
const PRIMARY_ROUNDS: u64 = 13;
const STANDBY_ROUNDS: u64 = 5;

#[tokio::test]
async fn tracked_standby_equals_its_moments_with_ext4() {
    soak("ext4", Some(Trackers::eager)).await;
}

#[tokio::test]
async fn tracked_standby_equals_its_moments_with_xfs() {
    soak("xfs", Some(Trackers::eager)).await;
}

#[tokio::test]
async fn compared_standby_equals_its_moments() {
    soak("ext4", None).await;
}

async fn soak(filesystem: &str, trackers: Option<fn(PathBuf) -> Trackers>) {
    let (rounds, seed) = (number("SKEP_SOAK_ROUNDS", 30), number("SKEP_SOAK_SEED", 1));
    if writers::serve(seed) || lacks(&["root", "tracefs"]) {
        return;
    }
    let _turn = TURN.lock().await;
    let (disk, other) = (Disk::new(filesystem, "512M"), tempfile::tempdir_in("/dev/shm").unwrap());
    let (volume, trackers) = (disk.path().join("data"), trackers.map(|new| new(other.path().into())));
    fs::create_dir(&volume).unwrap();
    let pause = WriterPause::start(&volume, seed);
    let mut bed = StandbyBed::new(volume, other.path().join("standby"), other.path().join("work"), trackers.clone());
    let (mut read_bytes, mut volume_bytes) = (0, 0);
    for number in 1..=rounds {
        pause.prepare(number);
        let meter = Meter::default();
        while let Err(error) = bed.round(pause.clone(), &meter).await {
            assert!(is_late(&error) && bed.counter < 20 * number, "round {number}: {error}");
        }
        let round = std::mem::take(&mut pause.0.lock().round);
        let faults = round.reference.differences(&Tree::read(&bed.tree()));
        assert!(
            faults.is_empty(),
            "{}round {number} is wrong:\n{}",
            pause.0.lock().writers.history(),
            faults.join("\n")
        );
        assert_eq!(bed.moment(), Some(bed.counter));
        (read_bytes, volume_bytes) = (read_bytes + meter.bytes(), volume_bytes + round.reference.bytes());
        if number.is_multiple_of(PRIMARY_ROUNDS) {
            bed.restart_primary();
        } else if number.is_multiple_of(STANDBY_ROUNDS) {
            bed.link.restart();
        }
    }
    if let Some(trackers) = trackers {
        assert_eq!(trackers.status(other.path()), Tracking::Unneeded, "the audit has ended the tracking");
        // A tracker that reads everything is always right, so such a run proves nothing.
        assert!(read_bytes < volume_bytes / 2, "the rounds have read {read_bytes} of {volume_bytes}");
    }
}
