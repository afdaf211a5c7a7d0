//! A snapshot equals the files in the pause, whatever programs do before and after it.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use skep_backup::*;
use tokio_util::sync::CancellationToken;

use crate::bed::*;

/// Returns a pause that follows a script, which changes files after the pre-copy.
fn after_script(folder: PathBuf, script: &'static str) -> Option<Arc<dyn Pause>> {
    scripted(move |call| {
        if call % 4 == FREEZE {
            sh(&folder, script);
        }
        Ok(())
    })
}

#[tokio::test]
async fn all_volumes_equal_their_trees_in_the_pause() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "64M");
    let beds = [Bed::inside(&disk.path()).await, Bed::new().await];
    for bed in &beds {
        for name in ["grows", "shrinks", "vanishes", "a", "b", "same-time", "becomes-folder", "stays"] {
            bed.write(name, 200_000);
        }
    }
    let_files_settle();
    let roots = beds.each_ref().map(|bed| bed.path("data"));
    let (sender, trees) = mpsc::channel();
    let pause = scripted(move |call| {
        for root in &roots {
            if call == FREEZE {
                sh(
                    root,
                    "seq 30000 >> grows; truncate -s 70000 shrinks; rm vanishes becomes-folder; mkdir becomes-folder
                    mv a c; mv b a; mv c b; truncate -s 1M new; touch -r same-time new
                    echo changed 1<> same-time; touch -r new same-time",
                );
                sender.send(describe(root)).unwrap();
            } else if call == THAW {
                sh(root, "echo later | tee grows new stays; rm a");
            }
        }
        Ok(())
    });
    let report = capture(request(beds.iter().map(Bed::volume).collect(), pause), &Meter::default()).await.unwrap();
    for (bed, snapshots) in beds.iter().zip(report.snapshots) {
        assert_eq!(bed.restored(snapshots[0].clone().unwrap().id).await.unwrap(), trees.recv().unwrap());
        bed.assert_is_current(bed.snapshot().await.unwrap().id).await;
    }
}

#[tokio::test]
async fn old_file_has_the_name_and_the_metadata_of_the_pause() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "64M");
    let bed = Bed::inside(&disk.path()).await;
    bed.sh(r#"cd data; mkdir folder; seq 5 | tee folder/inside mode owner marked kept linked first "$(printf 'x\377')"
        ln first second; python3 -c 'import os; os.setxattr("kept", "trusted.note", b"1")'"#);
    let_files_settle();
    let script = r#"mv folder moved; chmod 600 mode; chown 7 owner; ln linked again
        python3 -c 'import os; os.setxattr("marked", "trusted.note", b"2")'"#;
    bed.assert_is_current(take(bed.volume(), after_script(bed.path("data"), script)).await.unwrap().id).await;
}

#[tokio::test]
async fn store_into_a_dirty_mapped_page_is_noticed() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "64M");
    for bed in [Bed::inside(&disk.path()).await, Bed::new().await] {
        // The last file comes after the change from single syncs to one sync of the filesystem.
        bed.sh("cd data; seq -f m%g 300 | xargs touch; echo 0 | tee a z");
        let script = "import mmap, os, sys
maps = [mmap.mmap(os.open(name, os.O_RDWR), 0) for name in 'az']
for _ in sys.stdin:
    for pages in maps: pages[0] += 1
    print(flush=True)";
        let mut command = Command::new("python3");
        command.args(["-c", script]).current_dir(bed.path("data")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut python = Running(command.spawn().unwrap());
        let mut answers = BufReader::new(python.0.stdout.take().unwrap()).lines();
        let mut store = move |call| {
            if call == FREEZE {
                writeln!(python.0.stdin.as_ref().unwrap()).unwrap();
                answers.next().unwrap().unwrap();
            }
            Ok(())
        };
        store(FREEZE).unwrap();
        let_files_settle();
        bed.assert_is_current(take(bed.volume(), scripted(store)).await.unwrap().id).await;
    }
}

#[tokio::test]
async fn unchanged_file_is_not_read_again() {
    use rustix::fs::inotify;
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "64M");
    let bed = Bed::inside(&disk.path()).await;
    bed.write("file", 100_000);
    let_files_settle();
    bed.snapshot().await.unwrap();
    let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&events, bed.path("data/file"), inotify::WatchFlags::ACCESS).unwrap();
    assert_eq!(bed.snapshot().await.unwrap().added_bytes, 0);
    rustix::io::read(&events, &mut [0_u8; 1024]).unwrap_err();
    // The cache must not hide the file from a target that has lost it.
    bed.sh("rm -r target/db/data");
    bed.assert_is_current(bed.snapshot().await.unwrap().id).await;
}

#[tokio::test]
async fn changed_page_costs_one_piece() {
    let bed = Bed::new().await;
    bed.write("table", 3_000_000);
    bed.snapshot().await.unwrap();
    bed.sh("echo row | dd of=data/table bs=8k seek=100 conv=notrunc");
    assert!((65_536..72_000).contains(&bed.snapshot().await.unwrap().added_bytes));
}

#[tokio::test]
async fn pause_uses_no_target() {
    static IS_PAUSED: AtomicBool = AtomicBool::new(false);
    let bed = Bed::new().await;
    bed.set_faults(|_, _| IS_PAUSED.load(Ordering::SeqCst).then_some(Fault::Refuse));
    let root = bed.path("data");
    let pause = scripted(move |call| {
        if call < THAW {
            sh(&root, "head -c 9M /dev/urandom > file");
        }
        IS_PAUSED.store(call % 2 == 0, Ordering::SeqCst);
        Ok(())
    });
    take(bed.volume(), pause).await.unwrap();
}

#[tokio::test]
async fn expired_pause_is_tried_once_more() {
    for (expiries, snapshots) in [(1, 1), (2, 0)] {
        let bed = Bed::new().await;
        let expired = RepoError::new(RepoErrorKind::PauseExpired, "expired");
        let pause =
            scripted(move |call| if call % 4 == THAW && call / 4 < expiries { Err(expired.clone()) } else { Ok(()) });
        assert_eq!(usize::from(take(bed.volume(), pause).await.is_ok()), snapshots);
        assert_eq!(bed.count().await, snapshots);
    }
}

/// No machine reads this file in 10 ms.
const LARGE_TABLE: &str = "yes | head -c 256M > data/table";

/// Takes a snapshot with short pauses, and runs `script` at the start of the real one. Returns the result and the
/// number of freezes. Each pre-copy has one, in which nothing is read.
async fn with_short_pause(bed: &Bed, limit_ms: u64, script: &'static str) -> (Outcome<SnapshotInfo>, usize) {
    let (root, (sender, calls)) = (bed.path(""), mpsc::channel());
    let pause = limited(Duration::from_millis(limit_ms), move |call| {
        if call == FREEZE {
            sh(&root, script);
        }
        sender.send(call).unwrap();
        Ok(())
    });
    (take(bed.volume(), pause).await, calls.try_iter().count() / 2)
}

#[tokio::test]
async fn pause_that_cannot_succeed_does_not_begin() {
    let bed = Bed::new().await;
    bed.sh(LARGE_TABLE);
    let (result, freezes) = with_short_pause(&bed, 2, "").await;
    let kind = result.unwrap_err().kind();
    assert!(matches!(kind, RepoErrorKind::PauseTooLong(needed) if needed > Duration::from_millis(10)), "{kind:?}");
    assert_eq!(freezes, 2);
}

#[tokio::test]
async fn overrun_is_not_repeated_for_the_same_files() {
    let bed = Bed::new().await;
    let (result, freezes) = with_short_pause(&bed, 20, LARGE_TABLE).await;
    assert!(matches!(result.unwrap_err().kind(), RepoErrorKind::PauseTooLong(_)));
    assert_eq!(freezes, 3);
}

#[tokio::test]
async fn slow_upload_prevents_no_pause() {
    let bed = Bed::new().await;
    bed.write("table", 1_000_000);
    let mut delay = Some(Duration::from_secs(3));
    bed.set_faults(move |verb, name| {
        if verb == "put" && name.contains("data/") {
            std::thread::sleep(delay.take().unwrap_or_default());
        }
        None
    });
    bed.assert_is_current(with_short_pause(&bed, 2_000, "").await.0.unwrap().id).await;
}

#[tokio::test]
async fn file_that_is_cloned_prevents_no_pause() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("xfs", "400M");
    let bed = Bed::inside(&disk.path()).await;
    bed.sh(LARGE_TABLE);
    let (root, (sender, calls)) = (bed.path(""), mpsc::channel());
    let pause = limited(Duration::from_millis(10), move |call| {
        sh(&root, "touch data/table");
        sender.send(call).unwrap();
        Ok(())
    });
    let is_stored = take(bed.volume(), pause).await.is_ok();
    // A slow clone can overrun, but then the real pause has begun.
    assert!(is_stored || calls.try_iter().count() > 4);
}

#[tokio::test]
async fn cancellation_thaws_and_leaves_no_snapshot_or_lock() {
    let bed = Bed::new().await;
    let cancel = CancellationToken::new();
    let meter = Meter::new(cancel.clone());
    let (sender, calls) = mpsc::channel();
    let pause = scripted(move |call| {
        if call == FREEZE {
            cancel.cancel();
        }
        sender.send(call).unwrap();
        Ok(())
    });
    assert_eq!(capture(request(vec![bed.volume()], pause), &meter).await.unwrap_err().kind(), RepoErrorKind::Cancelled);
    assert_eq!(calls.try_iter().last(), Some(THAW));
    assert_eq!((bed.count().await, &*bed.sh("ls target/db/locks")), (0, ""));
}

#[tokio::test]
async fn unreadable_file_fails_all_volumes() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "64M");
    let healthy = Bed::new().await;
    let broken = Bed::inside(&disk.path()).await;
    broken.write("file", 100_000);
    broken.sh(r#"file=${PWD##*/}/data/file; cd ../..; mount -o remount,ro disk; cp image damaged; umount -l disk
        debugfs -w -R "clri $file" damaged; mount -o loop damaged disk"#);
    let error = capture(request(vec![healthy.volume(), broken.volume()], None), &Meter::default()).await.unwrap_err();
    assert!(error.to_string().contains("data/file: "), "{error}");
    assert_eq!(healthy.count().await + broken.count().await, 0);
}

/// Returns a bed on a disk that one file fills to about 80%, and the bed of its target.
async fn nearly_full(disk: &Disk) -> (Bed, Bed) {
    let mut bed = Bed::inside(&disk.path()).await;
    let target = Bed::new().await;
    bed.repository = target.repository.clone();
    bed.sh("fallocate -l $(($(df -B1 --output=avail . | tail -1) - 45000000)) ballast; yes | head -c 36M > data/table");
    (bed, target)
}

const REWRITE: &str = "yes $RANDOM$RANDOM | head -c 36M 1<> data/table";

#[tokio::test]
async fn spool_leaves_room_for_the_application() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("ext4", "64M");
    let (bed, _target) = nearly_full(&disk).await;
    take(bed.volume(), after_script(bed.path(""), "echo row 1<> data/table")).await.unwrap();
    let root = bed.path("");
    let pause = scripted(move |call| {
        sh(&root, if call % 4 == FREEZE { REWRITE } else { "test $(df -k --output=avail . | tail -1) -gt 3000" });
        Ok(())
    });
    assert_eq!(take(bed.volume(), pause).await.unwrap_err().kind(), RepoErrorKind::SpoolFull);
}

#[tokio::test]
async fn clones_need_no_spool() {
    if lacks(&["root"]) {
        return;
    }
    let disk = Disk::new("xfs", "320M");
    let (bed, target) = nearly_full(&disk).await;
    let id = take(bed.volume(), after_script(bed.path(""), REWRITE)).await.unwrap().id;
    assert_eq!(target.restored(id).await.unwrap(), bed.describe("data"));
}
