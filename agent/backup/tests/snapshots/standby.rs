//! A standby equals one moment of its volume, and costs what was written. `tests/soak` has random writers.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::{env, fs, thread};

use fastrand::Rng;
use skep_backup::*;

use crate::bed::*;
use crate::standby_bed::*;

/// The cost of the rounds that it took to reach one moment.
#[derive(Debug)]
struct RoundCost {
    read: u64,
    sent: u64,
    has_frozen: bool,
}

/// A volume, and its standby on another filesystem.
struct Pair {
    bed: Bed,
    other: Bed,
    standby: StandbyBed,
    _disk: Disk,
}

impl Pair {
    /// Returns a pair without a tracker, and one with.
    async fn both() -> Vec<Self> {
        [Self::new(None).await, Self::new(Some(Trackers::eager)).await].into_iter().flatten().collect()
    }

    async fn new(trackers: Option<fn(PathBuf) -> Trackers>) -> Option<Self> {
        if lacks(&["root", "tracefs"]) {
            return None;
        }
        let disk = Disk::new("ext4", "600M");
        let (bed, other) = (Bed::inside(&disk.path()).await, Bed::new().await);
        let trackers = trackers.map(|new| new(other.path("")));
        let standby = StandbyBed::new(bed.path("data"), other.path("standby"), other.path("work"), trackers);
        Some(Self { bed, other, standby, _disk: disk })
    }

    async fn try_round(&mut self) -> Outcome<RoundCost> {
        let (meter, (sender, calls)) = (Meter::default(), mpsc::channel());
        let pause = scripted(move |call| sender.send(call).map_err(|_| RepoError::cancelled())).unwrap();
        for _ in 0..20 {
            match self.standby.round(pause.clone(), &meter).await {
                Err(error) if is_late(&error) => {}
                result => {
                    let has_frozen = calls.try_iter().count() > 0;
                    return result.map(|_| RoundCost { read: meter.bytes(), sent: meter.sent_bytes(), has_frozen });
                }
            }
        }
        panic!("no round fits into its pause")
    }

    /// Runs a script in the volume, and then a round. The standby must equal the files.
    async fn after(&mut self, script: &str) -> RoundCost {
        sh(&self.bed.path("data"), script);
        let cost = self.try_round().await.unwrap();
        assert_eq!(self.copy(), self.bed.describe("data"), "{script}");
        assert_eq!(self.standby.moment(), Some(self.standby.counter));
        cost
    }

    fn copy(&self) -> Vec<String> {
        describe(&self.standby.tree())
    }
}

const EVERYTHING: &str = r"mkdir -p a/b/c d; echo one >a/b/c/f; ln a/b/c/f d/hard; ln -s /etc a/link; mkfifo pipe
    mknod null c 1 3; echo x >$'odd\xff\nname'; truncate -s 3M sparse; echo end >>sparse; chown 7:8 a/b d/hard
    chmod 4711 d/hard; chmod 1700 d; setcap cap_net_raw+p d/hard cap_net_raw+p sparse; touch -hd 2001-02-03 a/link";

#[tokio::test]
async fn standby_follows_every_kind_of_entry_and_change() {
    for mut pair in Pair::both().await {
        for script in [
            "",
            EVERYTHING,
            "echo two >>d/hard; setcap cap_kill+p d/hard; setcap -r sparse; chmod 755 .",
            "mv a x; mv d a; mv x d",
            "mv d/b top; mv d top/c/inner",
            "rm a/hard; ln top/c/f again; rm pipe; mkdir pipe; ln -sfn /tmp top/c/inner/link",
            "dd if=/dev/urandom of=sparse bs=5000 seek=100 count=9 conv=notrunc; fallocate -po 512K -l 8K sparse",
            "truncate -s 520001 sparse; truncate -s 2M sparse",
            "mv top/c kept; rm -r top again; mv kept ../outside",
            "echo three >../outside/f; mv ../outside back",
            "find . -mindepth 1 -delete",
        ] {
            pair.after(script).await;
        }
    }
}

#[tokio::test]
async fn random_renames_links_and_swaps_keep_the_standby_equal() {
    for (seed, mut pair) in (1..).zip(Pair::both().await) {
        let mut random = Rng::with_seed(seed);
        for _ in 0..60 {
            let mut path =
                || Vec::from_iter((0..random.usize(1..4)).map(|_| random.char('a'..='c').to_string())).join("/");
            let paths = Vec::from_iter((0..10).map(|_| (path(), path())));
            let line = |(from, to): (String, String)| match random.u8(..8) {
                0 | 1 => format!("mkdir -p {from}"),
                2 => format!("echo {to} >>{from}"),
                3 => format!("ln -fT {from} {to}"),
                4 => format!("mv -fT {from} {to}"),
                5 => format!("mv -T {from} swap && {{ mv -T {to} {from}; mv -T swap {to} || rm -r swap; }}"),
                6 => format!("mv -T {from} swap && mkdir {from} && mv swap {from}/a"),
                _ => format!("[ {from} = a ] || rm -r {from}"),
            };
            pair.after(&format!("set +e; {}; true", Vec::from_iter(paths.into_iter().map(line)).join("; "))).await;
        }
    }
}

#[tokio::test]
async fn changed_pages_cost_their_size_and_an_idle_volume_freezes_nobody() {
    const PAGES: u64 = 100 * 8192;
    let pages =
        "for page in $(seq 0 120 11999); do dd if=/dev/urandom of=table bs=8K seek=$page count=1 conv=notrunc; done";
    for (is_tracked, mut pair) in [false, true].into_iter().zip(Pair::both().await) {
        pair.bed.write("table", 100 << 20);
        assert!(pair.after("").await.sent > 100 << 20);
        let cost = pair.after(pages).await;
        // These tests audit all blocks in each round, with 8 bytes for each.
        assert!(cost.has_frozen && (PAGES..2 * PAGES).contains(&cost.sent), "{cost:?}");
        assert!(!is_tracked || cost.read < 3 * PAGES, "{cost:?}");
        assert!(pair.after("mkdir sub; mv table sub/moved").await.sent < PAGES / 2);
        assert!(!pair.after("cat sub/moved >/dev/null").await.has_frozen);

        pair.standby.link.restart();
        assert!(pair.after("echo new >new").await.sent < PAGES / 2);
        pair.standby.restart_primary();
        assert!(pair.after(&format!("rm new; cd sub; {}", pages.replace("table", "moved"))).await.sent < 2 * PAGES);
    }
}

#[tokio::test]
async fn large_volume_is_read_once_and_a_growing_one_gets_its_tracker_within_the_round() {
    const LARGE: &str = "head -c 1M /dev/urandom >part; for i in $(seq 140); do cat part; done >table";
    for (is_grown, reads_max) in [(false, 1), (true, 2)] {
        let Some(mut pair) = Pair::new(Some(Trackers::new)).await else { return };
        if is_grown {
            pair.after("touch small").await;
        }
        assert!(pair.after(LARGE).await.read <= reads_max * (142 << 20));
        assert!(pair.after("echo more >>table").await.read < 1 << 20);
    }
}

#[tokio::test]
async fn new_session_adopts_only_what_the_volume_still_has() {
    for mut pair in Pair::both().await {
        pair.after(&format!("{EVERYTHING}; head -c 99999 /dev/urandom >full")).await;
        pair.standby.restart_primary();
        pair.after("rm d/hard full; cp a/b/c/f d/hard; truncate -s 99999 full; ln -f sparse pipe; ln -sfn /tmp a/link")
            .await;
    }
}

#[tokio::test]
async fn single_file_and_skipped_paths_have_their_standby() {
    let Some(mut pair) = Pair::new(Some(Trackers::eager)).await else { return };
    pair.bed.sh("mkdir data/inner; echo a >data/inner/other; echo b >data/file");
    pair.standby.root.skipped = vec![pair.bed.path("data/inner")];
    pair.try_round().await.unwrap();
    assert_eq!(sh(&pair.standby.tree(), "ls"), "file");
    pair.standby.root = pair.bed.path("data/file").into();
    pair.try_round().await.unwrap();
    assert_eq!(pair.copy(), pair.bed.describe("data/file"));
}

#[tokio::test]
async fn moment_is_that_of_the_pause_and_a_failed_round_keeps_the_last_one() {
    for mut pair in Pair::both().await {
        pair.after("echo 1 >file").await;
        let (before, counter, root) = (pair.copy(), pair.standby.counter, pair.bed.path("data"));
        sh(&root, "echo 2 >>file; head -c 9M /dev/urandom >large");
        let interrupted = scripted(|call| if call % 2 == 1 { Err(RepoError::cancelled()) } else { Ok(()) });
        pair.standby.round(interrupted.unwrap(), &Meter::default()).await.unwrap_err();
        assert_eq!((pair.copy(), pair.standby.moment()), (before, Some(counter)));

        let writes = scripted(move |call| {
            fs::write(root.join("file"), ["frozen", "thawed"][call % 2]).unwrap();
            Ok(())
        })
        .unwrap();
        while let Err(error) = pair.standby.round(writes.clone(), &Meter::default()).await {
            assert!(is_late(&error) && pair.standby.counter < 30, "{error}");
        }
        assert_eq!(fs::read(pair.standby.tree().join("file")).unwrap(), b"frozen");
        pair.after("").await;
    }
}

#[tokio::test]
async fn damaged_standby_is_not_whole_until_it_is_mended() {
    let Some(mut pair) = Pair::new(Some(Trackers::eager)).await else { return };
    pair.bed.write("table", 1 << 20);
    pair.after("").await;
    sh(&pair.standby.tree(), "echo rot | dd of=table bs=1 seek=700000 conv=notrunc");
    assert!(pair.try_round().await.unwrap_err().to_string().contains("db/table is damaged"));
    assert_eq!(pair.standby.moment(), None);
    assert!(pair.after("").await.sent < 100_000);
}

#[tokio::test]
async fn missed_write_is_found_and_ends_the_tracking() {
    let Some(mut pair) = Pair::new(Some(Trackers::eager)).await else { return };
    pair.bed.write("table", 10 << 20);
    pair.after("").await;
    // A write to the file behind the loop device passes the trace by.
    pair.bed.sh(r#"sync -f .; block=$(debugfs -R "bmap ${PWD##*/}/data/table 2000" ../../image)
        echo missed | dd of=../../image bs=$(stat -fc %S .) seek=$block conv=notrunc; dd if=data/table iflag=nocache count=0"#);
    pair.try_round().await.unwrap();
    assert_ne!(pair.copy(), pair.bed.describe("data"));
    pair.after("").await;
    let Tracking::Ended(fault) = Trackers::new(pair.other.path("")).status(Path::new("")) else { panic!("it tracks") };
    assert!(fault.text.ends_with("data/table"), "{fault:?}");
}

#[tokio::test]
async fn standby_follows_no_link_that_has_taken_the_place_of_an_entry() {
    let Some(mut pair) = Pair::new(None).await else { return };
    pair.after("mkdir folder; echo 1 >folder/file; echo 1 >file").await;
    let outside = pair.other.path("outside");
    for (name, target) in [("folder", outside.clone()), ("file", outside.join("file"))] {
        sh(
            &pair.standby.tree(),
            &format!(
                "mkdir -p {0}; echo 0 >{0}/file; rm -r {name}; ln -s {1} {name}",
                outside.display(),
                target.display()
            ),
        );
        let before = describe(&outside);
        pair.bed.sh("echo 2 >>data/folder/file; echo 2 >>data/file; touch data/folder/new");
        pair.try_round().await.unwrap_err();
        assert_eq!(describe(&outside), before);
        pair.after("").await;
    }
}

#[tokio::test]
async fn full_disk_leaves_a_moment_and_the_round_goes_on_with_room() {
    let Some(mut pair) = Pair::new(None).await else { return };
    let disk = Disk::new("ext4", "40M");
    pair.standby = StandbyBed::new(pair.bed.path("data"), disk.path().join("standby"), pair.other.path("work"), None);
    pair.after("truncate -s 12M table").await;
    let before = pair.copy();
    // The journal fits, and its blocks then do not.
    sh(&disk.path(), "cat /dev/zero >filler || sync -f .; truncate -s -16M filler; sync -f .");
    pair.bed.sh("dd if=/dev/urandom of=data/table bs=1M count=12 conv=notrunc");
    assert_eq!(pair.try_round().await.unwrap_err().kind(), RepoErrorKind::HolderFull);
    let moment = pair.standby.link.folder.lock().close();
    assert!(moment.is_err() || pair.copy() == before, "{moment:?}");
    sh(&disk.path(), "rm filler; sync -f .");
    pair.after("").await;
}

/// The folder of a standby, beside which the file `request` has a call.
const KILLED_VARIABLE: &str = "SKEP_TEST_KILLED_STANDBY";

/// The calls that change a file, or make a change durable.
const CHANGING_CALLS: [&str; 18] = [
    "openat",
    "write",
    "pwrite64",
    "fallocate",
    "ftruncate",
    "fsync",
    "syncfs",
    "?rename",
    "?renameat",
    "?renameat2",
    "linkat",
    "?unlink",
    "unlinkat",
    "mkdirat",
    "symlinkat",
    "?lchown",
    "fchmodat",
    "utimensat",
];

#[tokio::test]
async fn kill_at_each_system_call_of_a_batch_leaves_one_of_two_moments() {
    let answer = |path: &Path| {
        let request = fs::read(path.with_file_name("request")).unwrap();
        StandbyFolder::new(path.into()).answer(&request, &|_, _| Ok(())).unwrap()
    };
    if let Some(path) = env::var_os(KILLED_VARIABLE) {
        return drop(answer(path.as_ref()));
    }
    let Some(mut pair) = Pair::new(None).await else { return };
    pair.after(
        "mkdir -p a/b d gone/deep; echo 1 >a/b/f; echo 2 >d/g; echo 3 >gone/deep/h; head -c 99999 /dev/urandom >table",
    )
    .await;
    pair.other.sh("cp -a standby before");
    let before = (Some(pair.standby.counter), pair.copy());
    pair.after(
        "mv a x; mv d a; mv x a/d; mv gone/deep/h a/g; rm -r gone; ln a/g hard; mkdir new; echo 4 >new/f; ln -s a link
        echo 5 >>a/d/b/f; fallocate -po 8K -l 8K table; truncate -s 50000 table",
    )
    .await;
    let after = (Some(pair.standby.counter), pair.copy());
    fs::write(pair.other.path("request"), pair.standby.link.requests.lock().last().unwrap()).unwrap();

    let (killed, mut outcomes) = (pair.other.path("killed"), [0, 0]);
    for call in CHANGING_CALLS {
        for count in 1.. {
            pair.other.sh("rm -rf killed; cp -a before killed");
            let mut command = Command::new("strace");
            command.args([
                "-fo/dev/null",
                &format!("-etrace={call}"),
                &format!("-einject={call}:signal=KILL:when={count}"),
            ]);
            command.arg(env::current_exe().unwrap()).args(["--exact", thread::current().name().unwrap()]);
            let status = command.env(KILLED_VARIABLE, &killed).stdout(Stdio::null()).status().unwrap();
            let mut folder = StandbyFolder::new(killed.clone());
            let found = (folder.close().unwrap().map(|it| it.counter), describe(&folder.tree(VOLUME)));
            assert!(found == before || found == after, "killed at {call} {count}: {found:#?}");
            outcomes[usize::from(found == after)] += 1;
            answer(&killed);
            assert_eq!(describe(&folder.tree(VOLUME)), after.1, "repeated after {call} {count}");
            if status.success() {
                break;
            }
            assert_eq!(status.code(), None, "strace has failed");
        }
    }
    assert!(outcomes[0] > 10 && outcomes[1] > 50, "{outcomes:?}");
}
