//! A tracked directory costs what was written, and each doubt leads to a right copy. `tests/soak` has random writers.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};

use skep_backup::*;

use crate::bed::*;

const PIECE: u64 = 64 << 10;

/// A volume on a disk of its own, whose target is elsewhere.
struct TrackedBed {
    bed: Bed,
    target: Bed,
    trackers: Trackers,
    disk: Disk,
}

/// The cost of a snapshot.
#[derive(Debug, PartialEq, Eq)]
struct SnapshotCost {
    /// The bytes that were read outside the pause.
    read: u64,
    has_frozen: bool,
}

impl TrackedBed {
    async fn new(kind: &str, trackers: fn(std::path::PathBuf) -> Trackers) -> Option<Self> {
        if lacks(&["root", "tracefs"]) {
            return None;
        }
        let disk = Disk::new(kind, "600M");
        let (mut bed, target) = (Bed::inside(&disk.path()).await, Bed::new().await);
        bed.repository = target.repository.clone();
        Some(Self { trackers: trackers(target.path("")), bed, target, disk })
    }

    fn status(&self) -> Tracking {
        self.trackers.status(&self.target.path("work"))
    }

    async fn check(&self) {
        self.trackers.check(self.target.path("work")).await;
    }

    async fn capture(&self, pause: Option<Arc<dyn Pause>>, meter: &Meter) -> Outcome<SnapshotInfo> {
        let volume = CaptureVolume { work: self.target.path("work"), ..self.bed.volume() };
        let request = CaptureRequest { trackers: Some(self.trackers.clone()), ..request(vec![volume], pause) };
        capture(request, meter).await?.snapshots[0][0].clone()
    }

    /// Takes a snapshot, and runs `script` at the start of its first pause. The copy must equal the files.
    async fn snapshot_after(&self, mut script: impl FnMut() + Send + 'static) -> SnapshotCost {
        let (meter, (sender, calls)) = (Meter::default(), mpsc::channel());
        let pause = scripted(move |call| {
            if call == 0 {
                script();
            }
            sender.send(call).unwrap();
            Ok(())
        });
        let id = self.capture(pause, &meter).await.unwrap().id;
        assert_eq!(self.target.restored(id).await.unwrap(), self.bed.describe("data"));
        SnapshotCost { read: meter.bytes(), has_frozen: calls.try_iter().count() > 0 }
    }

    async fn snapshot(&self) -> SnapshotCost {
        self.snapshot_after(|| ()).await
    }

    /// Runs a script in the instance of tracefs that traces the disk. An ended one may still be there, but is off.
    fn in_trace(&self, script: &str) -> String {
        self.bed.sh(&format!(
            r#"filter="dev == $(( $(stat -c '%Hd << 20 | %Ld' .) )) "; mkdir -p trace
            unshare -m bash -ec 'mount -t tracefs none trace
                for found in $(grep -lsF "$0" trace/instances/skep-*/events/block/block_rq_complete/filter); do
                    instance=${{found%/events/*}}
                    if grep -qsx 1 $instance/tracing_on; then (cd $instance; {script}); fi
                done' "$filter""#
        ))
    }
}

const SCATTER: &str =
    "for page in $(seq 0 48 959); do head -c 8k /dev/urandom | dd of=data/table bs=8k seek=$page conv=notrunc; done";

#[tokio::test]
async fn changed_pages_cost_their_pieces_and_rest_costs_nothing() {
    for kind in ["ext4", "xfs"] {
        let Some(it) = TrackedBed::new(kind, Trackers::eager).await else { return };
        it.bed.write("table", 8 << 20);
        assert_eq!(it.snapshot().await, SnapshotCost { read: 8 << 20, has_frozen: true });
        it.bed.sh(SCATTER);
        assert_eq!(it.snapshot().await, SnapshotCost { read: 20 * PIECE, has_frozen: true }, "{kind}");
        it.bed.sh("mkdir data/moved; mv data/table data/moved");
        assert_eq!(it.snapshot().await, SnapshotCost { read: 0, has_frozen: true }, "{kind}");
        it.check().await;
        assert_eq!(it.snapshot().await, SnapshotCost { read: 0, has_frozen: false }, "{kind}");
        assert_eq!(it.status(), Tracking::Active { doubts: 0 });
    }
}

#[tokio::test]
async fn changes_just_before_the_pause_are_in_the_copy() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    for name in ["grows", "shrinks", "vanishes", "a", "b", "same-time", "becomes-folder", "linked", "punched"] {
        it.bed.write(name, 200_000);
    }
    it.bed.sh("mkdir -p data/deep/er; seq 9 > data/deep/er/file; ln data/a outside");
    it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap();
    it.bed.sh("touch data/wakes");
    let root = it.bed.path("data");
    let script =
        "seq 30000 >> grows; truncate -s 70000 shrinks; rm vanishes becomes-folder; mkdir -p becomes-folder/new
        mv a c; mv b a; mv c b; truncate -s 1M new; touch -r same-time new; echo changed 1<> same-time
        touch -r new same-time; mv deep/er becomes-folder/new; chmod 700 deep; ln -s nowhere deep/link
        ln linked brief; echo changed 1<> brief; rm brief; fallocate -p -o 4k -l 128k punched
        echo changed 1<> ../outside; rm ../outside";
    it.snapshot_after(move || drop(sh(&root, script))).await;
    assert_eq!(it.status(), Tracking::Active { doubts: 0 });
}

#[tokio::test]
async fn write_through_a_new_name_outside_the_directory_is_noticed() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.write("file", 200_000);
    it.snapshot().await;
    it.bed.sh("ln data/file outside; echo changed 1<> outside; rm outside");
    assert_eq!(it.snapshot().await, SnapshotCost { read: PIECE, has_frozen: true });
}

#[tokio::test]
async fn store_into_a_mapping_from_before_the_tracker_is_noticed() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.write("mapped", 200_000);
    let script = "import ctypes, os, sys
mmap = ctypes.CDLL(None).mmap
mmap.restype = ctypes.POINTER(ctypes.c_uint8)
file = os.open('mapped', os.O_RDWR); pages = mmap(None, 200000, 3, 1, file, ctypes.c_long(0)); os.close(file)
for _ in sys.stdin:
    pages[100000] += 1
    print(flush=True)";
    let mut command = Command::new("python3");
    command.args(["-c", script]).current_dir(it.bed.path("data")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = Running(command.spawn().unwrap());
    let mut answers = BufReader::new(python.0.stdout.take().unwrap()).lines();
    let mut store = move || {
        writeln!(python.0.stdin.as_ref().unwrap()).unwrap();
        answers.next().unwrap().unwrap();
    };
    store();
    it.snapshot().await;
    it.snapshot().await;
    store();
    it.snapshot_after(store).await;
    assert_eq!(it.status(), Tracking::Active { doubts: 0 });
}

#[tokio::test]
async fn pause_opens_only_the_touched_files() {
    use rustix::fs::inotify;
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.sh("mkdir data/old data/new; seq 300 | split -l 1 - data/old/");
    it.snapshot().await;
    let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&events, it.bed.path("data/old"), inotify::WatchFlags::ALL_EVENTS).unwrap();
    it.bed.write("new/upload", 4_000);
    assert_eq!(it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap().files, 301);
    rustix::io::read(&events, &mut [0_u8; 1024]).unwrap_err();
}

#[tokio::test]
async fn each_entry_of_a_changed_directory_is_current_in_later_snapshots() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.sh("mkdir -p data/a/in data/b; seq 50 | split -l 1 - data/a/; ln data/a/ab data/b/link");
    it.bed.write("a/large", 5 << 20);
    for script in [
        "",
        "echo more >> a/ab; rm a/aa a/bx; echo new > a/a; echo new > a/zz",
        "echo row 1<> a/large; chmod 600 a/ac; echo deep > a/in/file",
        "truncate -s 1k a/large; truncate -s 5M a/ad; mv a/in b",
        "mv a/ae a/af; rm -r b/in; mkdir b/in",
    ] {
        it.bed.sh(&format!("cd data; {script}"));
        it.snapshot().await;
    }
    let totals = it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap();
    assert_eq!(totals.files.to_string(), it.bed.sh("find data -type f | wc -l").trim());
}

#[tokio::test]
async fn each_doubt_leads_to_a_whole_read() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.write("table", 1 << 20);
    it.snapshot().await;
    let write = "head -c 8k /dev/urandom | dd of=$OLDPWD/data/table bs=8k seek=20 conv=notrunc,fsync";
    let off_for_a_moment = format!("echo 0 > tracing_on; {write}; echo 1 > tracing_on");
    let unknown_line = format!("{write}; echo text > trace_marker");
    for (doubts, script) in (1..).zip([off_for_a_moment, unknown_line]) {
        it.in_trace(&script);
        assert!(it.snapshot().await.read >= 1 << 20, "{script}");
        assert_eq!(it.status(), Tracking::Active { doubts });
    }
    sh(&it.disk.path().join(".."), "sync -f disk; umount disk; cp image copy; mount -o loop copy disk");
    it.bed.sh("echo changed 1<> data/table");
    assert_eq!(it.snapshot().await.read, 1 << 20);
    assert_eq!(it.status(), Tracking::Active { doubts: 3 });
}

#[tokio::test]
async fn other_writes_hide_no_gap_in_the_trace() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.write("table", 1 << 20);
    it.snapshot().await;
    it.in_trace("echo 0 > tracing_on; echo row | dd of=$OLDPWD/data/table conv=notrunc,fsync; echo 1 > tracing_on");
    let script = "import os, time
file = os.open('other', os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
while os.pwrite(file, bytes(8192), 0): time.sleep(0.002)";
    let _writer = Running(Command::new("python3").args(["-c", script]).current_dir(it.bed.path("")).spawn().unwrap());
    wait_until("the other writes have begun", || it.bed.path("other").exists());
    it.snapshot().await;
    assert_eq!(it.status(), Tracking::Active { doubts: 1 });
}

#[tokio::test]
async fn missed_write_ends_the_tracking_until_its_note_is_deleted() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.write("table", 10 << 20);
    it.snapshot().await;
    // A write to the file behind the loop device passes the trace by.
    it.bed.sh(r#"sync -f .; block=$(debugfs -R "bmap ${PWD##*/}/data/table 2000" ../../image)
        echo missed | dd of=../../image bs=$(stat -fc %S .) seek=$block conv=notrunc; dd if=data/table iflag=nocache count=0"#);
    it.check().await;
    let Tracking::Ended(mismatch) = it.status() else { panic!("{:?}", it.status()) };
    assert!(mismatch.text.ends_with("data/table") && mismatch.doubtful_since.is_some(), "{mismatch:?}");
    it.snapshot().await;
    assert_eq!(Trackers::new(it.target.path("")).status(&it.target.path("work")), it.status());
    wait_until("the trace has ended", || it.in_trace("pwd").is_empty());
    std::fs::remove_file(mismatch.note).unwrap();
    it.snapshot().await;
    assert_eq!(it.status(), Tracking::Active { doubts: 0 });
}

#[tokio::test]
async fn changes_outlast_expired_pauses_and_failed_uploads() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.write("table", 1 << 20);
    it.bed.sh("truncate -s 300k data/hole");
    it.snapshot().await;
    let root = it.bed.path("");
    let expired = scripted(move |call| {
        sh(&root, &format!("echo {call} | dd of=data/table bs=64k seek={} conv=notrunc", call % 16));
        if call % 2 == 1 { Err(RepoError::new(RepoErrorKind::PauseExpired, "expired")) } else { Ok(()) }
    });
    it.bed.sh("touch data/wakes");
    it.capture(expired, &Meter::default()).await.unwrap_err();
    it.snapshot().await;
    it.bed.sh("echo row | dd of=data/table bs=64k seek=9 conv=notrunc");
    it.target.set_faults(|verb, name| (verb == "put" && name.contains("data/")).then_some(Fault::Refuse));
    it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap_err();
    it.target.set_faults(|_, _| None);
    assert_eq!(it.snapshot().await.read, PIECE);
    it.target.sh("rm -r target/db/data");
    assert_eq!(it.snapshot().await.read, 1 << 20);
    assert_eq!(it.status(), Tracking::Active { doubts: 0 });
}

#[tokio::test]
async fn tracking_begins_when_the_busy_files_outgrow_the_comparison() {
    let Some(it) = TrackedBed::new("ext4", Trackers::new).await else { return };
    it.bed.sh("yes | head -c 130M > data/table; echo 1 > data/log");
    let_files_settle();
    for script in ["", "echo 2 >> data/log"] {
        it.bed.sh(script);
        it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap();
        assert_eq!((it.status(), &*it.in_trace("pwd")), (Tracking::Unneeded, ""));
    }
    it.bed.sh("echo row 1<> data/table");
    it.snapshot().await;
    assert_eq!(it.status(), Tracking::Active { doubts: 0 });
}

#[tokio::test]
async fn tracker_cuts_a_huge_volume_like_the_comparison() {
    let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
    it.bed.sh("mkdir data/a data/c");
    it.bed.write("c/late", 2 << 20);
    it.bed.sh("truncate -s 65G data/b");
    it.bed.write("a/early", 2 << 20);
    it.bed.snapshot().await.unwrap();
    assert_eq!(it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap().added_bytes, 0);
}

#[tokio::test]
async fn tracking_begins_for_many_files() {
    let Some(it) = TrackedBed::new("ext4", Trackers::new).await else { return };
    it.bed.sh("cd data; seq 10001 | xargs touch");
    it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap();
    assert_eq!(it.status(), Tracking::Active { doubts: 0 });
}

#[tokio::test]
async fn directory_that_cannot_be_tracked_is_compared() {
    let journal = TrackingObstacle::MountOption("data=journal".into());
    for (script, obstacle) in [
        ("mount -t tmpfs none data", TrackingObstacle::Filesystem),
        ("mkdir data/inner; mount -t tmpfs none data/inner; seq 9 > data/inner/file", TrackingObstacle::InnerMount),
        ("truncate -s 32M fs; mkfs.ext4 -q fs; tune2fs -o journal_data fs; mount -o loop fs data", journal),
    ] {
        let Some(it) = TrackedBed::new("ext4", Trackers::eager).await else { return };
        it.bed.sh(script);
        it.bed.write("table", 200_000);
        it.snapshot().await;
        assert_eq!(it.status(), Tracking::Impossible(obstacle));
    }
}

#[tokio::test]
async fn snapshot_neither_fills_nor_empties_the_page_cache() {
    for trackers in [Trackers::eager, Trackers::new] {
        let Some(it) = TrackedBed::new("ext4", trackers).await else { return };
        it.bed.write("cold", 1_000_000);
        it.bed.write("hot", 1_000_000);
        it.bed.sh("sync -f .; dd if=data/cold iflag=nocache count=0");
        let_files_settle();
        let cached = || it.bed.sh("fincore -nr -o PAGES data/cold data/hot");
        it.capture(scripted(|_| Ok(())), &Meter::default()).await.unwrap();
        it.check().await;
        assert_eq!(cached(), "0\n245");
    }
}
