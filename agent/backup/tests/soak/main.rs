//! Tests that a snapshot with tracked writes equals its moment, while five processes write.
//!
//! Each round takes a snapshot, restores it, and compares it with the tree in the last pause. The
//! writers change few pieces in a round, because a change that is noticed hides a missed one nearby.
//! A seed fixes the changes of each writer, but not their timing.
//!
//! | variable | meaning |
//! |---|---|
//! | `SKEP_SOAK_ROUNDS`, `SKEP_SOAK_SEED` | The number of rounds, and the seed. |
//! | `SKEP_SOAK_FOLDER` | An empty folder, in place of a new filesystem on a loop device. |
#![cfg(test)]

#[expect(dead_code, reason = "the other test program uses the rest")]
#[path = "../snapshots/bed.rs"]
mod bed;
mod content;
mod names;
mod pause;
mod standby;
#[path = "../snapshots/standby_bed.rs"]
mod standby_bed;
mod sys;
mod tree;
mod writers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

use skep_backup::*;

use bed::{Bed, Disk, lacks, run, tool};
use pause::{RoundState, WriterPause};
use tree::{Tree, read_bytes};

/// The system's allocator would map and fault the buffers of each round again.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The old snapshots are pruned after this number of rounds, which keeps the rounds quick.
const PRUNE_ROUNDS: u64 = 25;
/// The tracker checks itself beside the writers after this number of rounds.
const CHECK_ROUNDS: u64 = 7;
/// The totals are printed this often, so that a slow machine shows progress.
const REPORT_PERIOD: Duration = Duration::from_secs(3);

/// The count of the bytes read belongs to the whole process.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[tokio::test]
async fn tracked_snapshots_equal_their_moments_on_ext4() {
    soak("ext4").await;
}

#[tokio::test]
async fn tracked_snapshots_equal_their_moments_on_xfs() {
    soak("xfs").await;
}

fn number(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |text| text.parse().unwrap())
}

async fn soak(filesystem: &str) {
    let (rounds, seed) = (number("SKEP_SOAK_ROUNDS", 30), number("SKEP_SOAK_SEED", 1));
    if writers::serve(seed) || lacks(&["root", "tracefs"]) {
        return;
    }
    let _turn = TURN.lock().await;
    let disk;
    let folder = if let Some(folder) = env::var_os("SKEP_SOAK_FOLDER") {
        folder.into()
    } else {
        disk = Disk::new(filesystem, "512M");
        disk.path()
    };
    let mut soak = Soak::new(&folder, seed).await;
    let mut reported = Instant::now();
    for number in 1..=rounds {
        soak.round(number).await;
        if number % PRUNE_ROUNDS == 0 || number == rounds {
            soak.prune().await;
        }
        if number == rounds || reported.elapsed() > REPORT_PERIOD {
            reported = Instant::now();
            println!("soak: {filesystem}, seed {seed}, {number} rounds: {:?}, {:?}", soak.status(), soak.totals);
        }
    }
    soak.finish(rounds).await;
}

#[derive(Debug, Default)]
struct Totals {
    freezes: u64,
    rounds_without_freeze: u64,
    /// The bytes that the captures have read, and the sum of the volume's sizes. Both lack the first
    /// round, and those beside a check.
    read_bytes: u64,
    volume_bytes: u64,
}

struct Soak {
    bed: Bed,
    volume: PathBuf,
    work: PathBuf,
    pause: Arc<WriterPause>,
    trackers: Trackers,
    check: Option<tokio::task::JoinHandle<()>>,
    snapshots: Vec<ContentId>,
    totals: Totals,
}

impl Soak {
    async fn new(folder: &Path, seed: u64) -> Self {
        let volume = folder.join("data");
        fs::create_dir(&volume).unwrap();
        let pause = WriterPause::start(&volume, seed);
        Self {
            bed: Bed::new().await,
            volume,
            work: folder.join("work"),
            pause,
            trackers: Trackers::eager(folder.to_owned()),
            check: None,
            snapshots: Vec::new(),
            totals: Totals::default(),
        }
    }

    fn status(&self) -> Tracking {
        self.trackers.status(&self.work)
    }

    async fn round(&mut self, number: u64) {
        self.pause.prepare(number);
        let is_alone = self.check.as_ref().is_none_or(|check| check.is_finished());
        let source = CaptureSource::Directory(self.volume.clone().into());
        let volume = CaptureVolume { source, work: self.work.clone(), ..self.bed.volume() };
        let request = bed::request(vec![volume], Some(self.pause.clone()));
        let request = CaptureRequest { trackers: Some(self.trackers.clone()), ..request };
        let start = read_bytes();
        let report = capture(request, &Meter::default()).await;
        let read = read_bytes() - start;
        let id = report.unwrap().snapshots[0][0].clone().unwrap().id;
        self.snapshots.push(id);
        if number.is_multiple_of(CHECK_ROUNDS) {
            self.start_check().await;
        }

        let round = std::mem::take(&mut self.pause.0.lock().round);
        self.compare(id, &round).await;
        // A capture ends a check, so only every other check is left to it.
        if number.is_multiple_of(2 * CHECK_ROUNDS) {
            self.join_check().await;
        }
        self.totals.freezes += round.freezes;
        self.totals.rounds_without_freeze += u64::from(round.freezes == 0);
        if number > 1 && is_alone {
            self.totals.read_bytes += read - round.reference_bytes;
            self.totals.volume_bytes += round.reference.bytes();
        }
    }

    async fn compare(&self, id: ContentId, round: &RoundState) {
        let restored = self.bed.path("restored");
        self.bed.repository.restore(id, &restored, &Meter::default()).await.unwrap();
        let mut faults = round.reference.differences(&Tree::read(&restored));
        fs::remove_dir_all(restored).unwrap();
        faults.extend(self.wrong_status());
        if !faults.is_empty() {
            let history = self.pause.0.lock().writers.history();
            panic!("{history}round {} with {} freezes is wrong:\n{}", round.number, round.freezes, faults.join("\n"));
        }
    }

    fn wrong_status(&self) -> Option<String> {
        match self.status() {
            Tracking::Active { .. } => None,
            status => Some(format!("the status is {status:?}")),
        }
    }

    /// Starts a check, which may last into the next rounds.
    async fn start_check(&mut self) {
        self.join_check().await;
        self.pause.0.lock().stir("beside a check", 2);
        let (trackers, work) = (self.trackers.clone(), self.work.clone());
        self.check = Some(tokio::spawn(async move { trackers.check(work).await }));
    }

    async fn join_check(&mut self) {
        if let Some(check) = self.check.take() {
            check.await.unwrap();
        }
    }

    async fn prune(&mut self) {
        let newest = self.snapshots.pop().unwrap();
        self.bed.repository.forget(&self.snapshots).await.unwrap();
        self.bed.prune(newest).await.unwrap();
        self.snapshots = vec![newest];
    }

    async fn finish(mut self, rounds: u64) {
        self.join_check().await;
        assert_eq!(self.wrong_status(), None);
        if tool("restic").exists() {
            run(&mut self.bed.restic("check --read-data"));
        }
        // A tracker that reads everything is always right, so such a run proves nothing.
        let Totals { read_bytes, volume_bytes, .. } = self.totals;
        let is_confident = matches!(self.status(), Tracking::Active { doubts } if u64::from(doubts) <= 1 + rounds / 20);
        assert!(is_confident, "the tracker has doubted too often");
        assert!((1..volume_bytes / 2).contains(&read_bytes), "the captures have read {read_bytes}");
    }
}
