//! Targets that fail or lie at each call in turn.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use skep_backup::*;
use tokio_util::sync::CancellationToken;

use crate::bed::*;

/// Each rule gets the number of calls since the fault began. The first one is the same as a crash.
const RULES: [fn(usize) -> Option<Fault>; 4] = [
    |_| Some(Fault::Refuse),
    |since| (since == 0).then_some(Fault::Refuse),
    |since| (since == 0).then_some(Fault::LoseAnswer),
    |since| (since == 0).then_some(Fault::Lie),
];

/// Runs `operation` on the same target with each fault at each call, and `verify` after each run.
async fn at_every_call<T>(bed: &Bed, operation: impl AsyncFn() -> T, verify: impl AsyncFn(T)) {
    bed.sh("cp -a target before");
    for (number, rule) in RULES.into_iter().enumerate() {
        for first in 0.. {
            bed.sh("rm -r target; cp -a before target");
            let calls = Arc::new(AtomicUsize::new(0));
            let counter = calls.clone();
            bed.set_faults(move |verb, name| {
                let fault = counter.fetch_add(1, Ordering::SeqCst).checked_sub(first).and_then(rule);
                fault.inspect(|_| println!("rule {number} at call {first}: {verb} {name}"))
            });
            let outcome = operation().await;
            bed.set_faults(|_, _| None);
            verify(outcome).await;
            if calls.load(Ordering::SeqCst) <= first {
                assert!(first > 5);
                break;
            }
        }
    }
}

/// Takes three snapshots and forgets the first. Returns the others with their files.
async fn history(bed: &Bed) -> Vec<(ContentId, Vec<String>)> {
    let mut kept = Vec::new();
    bed.write("stays", 10_000);
    for _ in 0..3 {
        bed.write("changes", 20_000);
        kept.push((bed.snapshot().await.unwrap().id, bed.describe("data")));
    }
    bed.repository.forget(&[kept.remove(0).0]).await.unwrap();
    kept
}

#[tokio::test]
async fn capture_leaves_only_complete_snapshots() {
    let bed = Bed::new().await;
    bed.write("file", 70_000);
    let verify = async |outcome: Outcome<SnapshotInfo>| {
        let listed = bed.repository.snapshots().await.unwrap_or_default().snapshots;
        assert!(outcome.iter().all(|snapshot| listed.contains(snapshot)));
        for snapshot in listed {
            bed.assert_is_current(snapshot.id).await;
        }
        let next = bed.snapshot().await.unwrap().id;
        bed.prune(next).await.unwrap();
        bed.assert_is_current(next).await;
        bed.check().await.unwrap();
    };
    at_every_call(&bed, async || bed.snapshot().await, verify).await;
}

#[tokio::test]
async fn prune_harms_no_snapshot() {
    let bed = Bed::new().await;
    let kept = history(&bed).await;
    let verify = async |_| {
        for _ in 0..2 {
            for (id, files) in &kept {
                assert_eq!(bed.restored(*id).await.unwrap(), *files);
            }
            bed.check().await.unwrap();
            assert!(bed.prune(kept[1].0).await.unwrap().stored_bytes < 60_000);
        }
    };
    at_every_call(&bed, async || bed.prune(kept[1].0).await, verify).await;
}

#[tokio::test]
async fn restic_accepts_a_repository_after_crashes_at_every_call() {
    if lacks(&["restic"]) {
        return;
    }
    let bed = Bed::new().await;
    let newest = history(&bed).await[1].0;
    let crash_after = |mut calls: i32| {
        bed.set_faults(move |_, _| {
            calls -= 1;
            (calls < 0).then_some(Fault::Refuse)
        });
    };
    for calls in 0..100 {
        if calls < 40 {
            bed.write("changes", 1000);
            crash_after(calls);
            let _ = bed.snapshot().await;
        }
        crash_after(calls);
        let _ = bed.prune(newest).await;
    }
    bed.set_faults(|_, _| None);
    bed.prune(bed.snapshot().await.unwrap().id).await.unwrap();
    run(&mut bed.restic("check --read-data"));
}

#[tokio::test]
async fn restore_is_right_or_fails() {
    let bed = Bed::new().await;
    let (id, files) = history(&bed).await.remove(0);
    let last = RefCell::new(None);
    let verify = async |outcome: Outcome<Vec<String>>| {
        assert!(outcome.iter().all(|found| *found == files));
        last.replace(Some(outcome));
    };
    at_every_call(&bed, async || bed.restored(id).await, verify).await;
    // No fault has reached the last round.
    last.take().unwrap().unwrap();
}

#[tokio::test]
async fn running_restore_outlasts_the_usual_retries() {
    let bed = Bed::new().await;
    let id = history(&bed).await[1].0;
    let mut outage = 0..5;
    bed.set_faults(move |_, name| (name.contains("data/") && outage.next().is_some()).then_some(Fault::Disconnect));
    bed.assert_is_current(id).await;
}

#[tokio::test]
async fn prune_notices_any_snapshot_that_the_list_lacks() {
    let bed = Bed::new().await;
    let older = history(&bed).await[0].0;
    let newest = bed.snapshot().await.unwrap().id;
    // A folder does not list a symbolic link, but reads through it.
    for hidden in [older, newest] {
        bed.sh(&format!("mv target/db/snapshots/{hidden} .; ln -s $PWD/{hidden} target/db/snapshots"));
        let error = bed.prune(newest).await.unwrap_err().to_string();
        assert!(error.contains(&format!("does not list the snapshot {}", hidden.short())), "{error}");
    }
}

#[tokio::test]
async fn listing_that_hides_an_older_snapshot_is_noticed() {
    let bed = Bed::new().await;
    let hidden = history(&bed).await[0].0;
    bed.repository.check_listing().await.unwrap();
    bed.sh(&format!("mv target/db/snapshots/{hidden} .; ln -s $PWD/{hidden} target/db/snapshots"));
    assert!(bed.repository.check_listing().await.is_err());
}

#[tokio::test]
async fn repository_is_cleared_only_without_snapshots_and_stays_usable() {
    let bed = Bed::new().await;
    let ids = Vec::from_iter(history(&bed).await.into_iter().map(|(id, _)| id));
    assert!(bed.repository.clear(&Meter::default()).await.is_err());
    bed.repository.forget(&ids).await.unwrap();
    bed.repository.clear(&Meter::default()).await.unwrap();
    assert_eq!(bed.repository.stored_bytes().await.unwrap(), 0);
    bed.assert_is_current(bed.snapshot().await.unwrap().id).await;
}

#[tokio::test]
async fn prune_removes_only_what_was_marked_long_enough_ago() {
    let bed = Bed::new().await;
    let newest = [history(&bed).await[1].0];
    let prune = async |grace| bed.repository.prune(&newest, grace, &Meter::default()).await.unwrap().deleted_packs;
    assert_eq!(prune(Duration::from_nanos(1)).await, 0);
    assert_eq!(prune(Duration::from_secs(3600)).await, 0);
    assert_eq!(prune(Duration::from_nanos(1)).await, 2);
}

#[tokio::test]
async fn failed_target_does_not_stop_the_other_and_catches_up() {
    let bed = Bed::new().await;
    let other = Bed::new().await;
    let both =
        || CaptureVolume { repositories: vec![other.repository.clone(), bed.repository.clone()], ..bed.volume() };
    for part in ["config", "data/", "index/", "snapshots/", "none"] {
        bed.write(&part[..4], 1000);
        other.set_faults(move |_, name| name.contains(part).then_some(Fault::Refuse));
        let results =
            capture(request(vec![both()], scripted(|_| Ok(()))), &Meter::default()).await.unwrap().snapshots.remove(0);
        bed.assert_is_current(results[1].clone().unwrap().id).await;
        assert_eq!(results[0].is_ok(), part == "none");
    }
    let id = other.repository.snapshots().await.unwrap().snapshots[0].id;
    assert_eq!(other.restored(id).await.unwrap(), bed.describe("data"));
}

#[tokio::test]
async fn cancellation_ends_a_hanging_call() {
    let bed = Bed::new().await;
    let cancel = CancellationToken::new();
    let meter = Meter::new(cancel.clone());
    bed.set_faults(move |_, name| name.contains("data/").then(|| cancel.cancel()).map(|()| Fault::Hang));
    let ended = tokio::time::timeout(Duration::from_secs(60), capture(request(vec![bed.volume()], None), &meter));
    assert_eq!(ended.await.unwrap().unwrap_err().kind(), RepoErrorKind::Cancelled);
}

#[tokio::test]
async fn writer_that_lost_its_lock_stores_no_snapshot() {
    let bed = Bed::new().await;
    let locks = bed.path("target/db/locks");
    let pause = scripted(move |_| {
        sh(&locks, "rm -f ./*");
        Ok(())
    });
    assert_eq!(take(bed.volume(), pause).await.unwrap_err().kind(), RepoErrorKind::Locked);
    assert_eq!(bed.count().await, 0);
}

#[tokio::test]
async fn unmounted_folder_is_not_taken_as_empty() {
    let bed = Bed::new().await;
    let id = bed.snapshot().await.unwrap().id;
    bed.sh("mv target elsewhere; mkdir target");
    for error in [bed.snapshot().await.err(), bed.prune(id).await.err(), bed.repository.snapshots().await.err()] {
        assert!(error.unwrap().to_string().contains("mount the target's disk"));
    }
    assert_eq!(bed.sh("ls -A target"), "");
}

#[tokio::test]
async fn full_target_recovers_through_forget_and_prune() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "12M");
    let target = Bed::inside(&disk.path()).await;
    let mut bed = Bed::new().await;
    bed.repository = target.repository.clone();
    let mut ids = Vec::new();
    for _ in 0..2 {
        bed.write("file", 4_000_000);
        ids.push(bed.snapshot().await.unwrap().id);
    }
    bed.write("file", 4_000_000);
    assert!(bed.snapshot().await.unwrap_err().to_string().contains("No space left"));
    bed.repository.forget(&ids[..1]).await.unwrap();
    bed.prune(ids[1]).await.unwrap();
    bed.assert_is_current(bed.snapshot().await.unwrap().id).await;
}

#[tokio::test]
async fn readers_write_nothing() {
    let bed = Bed::new().await;
    let id = history(&bed).await[1].0;
    let before = bed.describe("target");
    Repository::with_password(bed.storage.clone(), "db", PASSWORD).await.unwrap().snapshots().await.unwrap();
    bed.assert_is_current(id).await;
    bed.check().await.unwrap();
    assert_eq!(bed.describe("target"), before);
}

#[tokio::test]
async fn probe_refuses_a_lying_target() {
    let bed = Bed::new().await;
    for lying in ["put", "get", "list"] {
        bed.set_faults(move |verb, _| (verb == lying).then_some(Fault::Lie));
        assert_eq!(probe(bed.storage.clone()).await.unwrap_err().kind(), RepoErrorKind::Damaged);
    }
}
