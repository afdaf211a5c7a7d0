//! Tests Raft on a real disk: restarts, `kill -9`, snapshots and a full disk.
#![expect(clippy::disallowed_methods, reason = "owns the clock, starts tasks and damages files")]

use std::assert_matches;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command as Process, Stdio};
use std::time::Instant;

use raft::eraftpb::SnapshotMetadata;
use skep_proto::model::{Cluster, Meta, Node};
use skep_proto::seal::NodeKey;

use super::*;
use crate::fixture::records::{node, node_id, transaction};
use crate::raft::disk::{snapshot, wal};
use crate::raft::snapshot::index_of;
use crate::store::{Change, ProposeError, State, Transaction};

/// Maximum time that a test waits for an expected state.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Environment variable that contains the raft directory for a child process.
const CHILD_DIR: &str = "SKEP_TEST_RAFT_DIR";

async fn start_raft(dir: &Path) -> (Store, Raft) {
    let (store, proposals) = Store::new();
    let raft = Raft::start(dir, StartMode::Create, store.clone(), proposals, (RaftOptions::default(), None)).unwrap();
    let mut leadership = raft.leadership();
    let leads = leadership.wait_for(|leadership| leadership.is_leader);
    drop(tokio::time::timeout(TIMEOUT, leads).await.expect("a single voter leads at once").unwrap());
    (store, raft)
}

fn with_node(number: u128) -> Transaction {
    transaction(1, vec![Change::PutNode(Box::new(node(number)))])
}

async fn until(mut holds: impl FnMut() -> bool, what: &str) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < TIMEOUT, "{what}");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let mut last = 0;
    for round in 0..3u128 {
        let (store, raft) = start_raft(temp.path()).await;
        assert_eq!(store.read().nodes().count() as u128, round);
        let index = store.propose(with_node(round)).await.unwrap();
        assert!(index > last && store.read().node(node_id(round)).unwrap().meta.version == index);
        let refused = store.propose(with_node(round)).await;
        assert_matches!(refused, Err(ProposeError::Refused(_)));
        last = raft.status().applied;
        raft.shutdown().await;
        assert_eq!(store.propose(with_node(99)).await, Err(ProposeError::NotLeader));
    }
}

#[tokio::test]
async fn raft_options_of_the_cluster_survive_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let (store, raft) = start_raft(temp.path()).await;
    assert_eq!(raft.options(), RaftOptions::default());
    let wanted = RaftTiming { heartbeat: Duration::from_millis(50), election: Duration::from_millis(700) };
    let mut world = crate::fixture::World::new(0);
    world.create_cluster(5);
    let mut founded = Cluster::clone(world.state.cluster().unwrap());
    (founded.meta, founded.spec.raft) = (Meta::default(), wanted);
    store.propose(transaction(1, vec![Change::PutCluster(Box::new(founded))])).await.unwrap();
    raft.shutdown().await;
    let (_, raft) = start_raft(temp.path()).await;
    assert_eq!(raft.options(), wanted.into());
    raft.shutdown().await;
}

#[tokio::test]
async fn raft_cannot_restart_after_an_interrupted_join() {
    let temp = tempfile::tempdir().unwrap();
    for mode in [StartMode::Join, StartMode::Resume] {
        let (store, proposals) = Store::new();
        match Raft::start(temp.path(), mode, store, proposals, (RaftOptions::default(), None)) {
            Ok(raft) => {
                assert_eq!(mode, StartMode::Join);
                raft.shutdown().await;
            }
            Err(error) => assert!(mode == StartMode::Resume && matches!(error, RaftError::Empty { .. }), "{error}"),
        }
    }
    let founded = tempfile::tempdir().unwrap();
    start_raft(founded.path()).await.1.shutdown().await;
    start_raft(founded.path()).await.1.shutdown().await;
}

#[tokio::test]
async fn concurrent_proposers_get_their_own_answers() {
    let temp = tempfile::tempdir().unwrap();
    let (store, raft) = start_raft(temp.path()).await;
    let propose = |number: u128| {
        let store = store.clone();
        tokio::spawn(async move { store.propose(with_node(number % 250)).await })
    };
    let answers = futures_util::future::join_all((0..500).map(propose)).await;
    let made = answers.iter().filter(|answer| matches!(answer, Ok(Ok(_)))).count();
    let refused = answers.iter().filter(|answer| matches!(answer, Ok(Err(ProposeError::Refused(_))))).count();
    assert_eq!((made, refused), (250, 250));
    raft.shutdown().await;
}

#[tokio::test]
async fn oversized_proposal_is_refused() {
    let temp = tempfile::tempdir().unwrap();
    let (store, raft) = start_raft(temp.path()).await;
    let mut huge = node(1);
    huge.certificate = "x".repeat(33 << 20);
    let refused = store.propose(transaction(1, vec![Change::PutNode(Box::new(huge))])).await;
    assert_matches!(refused, Err(ProposeError::TooLarge { .. }));
    let mut large = node(1);
    large.certificate = "x".repeat(20 << 20);
    store.propose(transaction(1, vec![Change::PutNode(Box::new(large))])).await.unwrap();
    raft.shutdown().await;
    let (store, raft) = start_raft(temp.path()).await;
    assert_eq!(store.read().node(node_id(1)).unwrap().certificate.len(), 20 << 20);
    raft.shutdown().await;
}

/// Makes changes until a snapshot exists, and then makes one more change. After a restart, the
/// state must contain all changes.
#[tokio::test]
async fn entries_after_a_snapshot_survive_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let (store, raft) = start_raft(temp.path()).await;
    let large = |number: u128| {
        let node = Node { certificate: "x".repeat(8 << 20), ..node(number) };
        transaction(1, vec![Change::PutNode(Box::new(node))])
    };
    let (started, mut made) = (Instant::now(), 0);
    while raft.status().snapshot <= 1 {
        assert!(started.elapsed() < TIMEOUT * 3, "no snapshot after {made} entries");
        made += 1;
        store.propose(large(made)).await.unwrap();
    }
    store.propose(with_node(made + 1)).await.unwrap();
    let snapshot = raft.status().snapshot;
    // Allow for entries that were added while the snapshot was written (many, on a slow disk).
    let behind = store.read().index() - snapshot;
    assert!(raft.status().log_bytes < (behind + 1) * (9 << 20), "entries in the snapshot are not counted");
    raft.shutdown().await;
    let (store, raft) = start_raft(temp.path()).await;
    assert_eq!(store.read().nodes().count() as u128, made + 1);
    assert_eq!(store.read().node(node_id(made)).unwrap().certificate.len(), 8 << 20);
    // On a slow disk, the member may have finished another snapshot before it stopped.
    assert!(raft.status().snapshot >= snapshot);
    raft.shutdown().await;
    flip_the_middle_of_the_newest_snapshot(temp.path(), snapshot);
    let (store, proposals) = Store::new();
    let refused =
        Raft::start(temp.path(), StartMode::Resume, store, proposals, (RaftOptions::default(), None)).map(drop);
    assert_matches!(refused, Err(RaftError::Snapshot { .. }));
}

/// Flips a bit in the newest snapshot. First checks that every snapshot file is complete and has an
/// index of at least `oldest`. There can be several files, because the previous snapshot is not
/// deleted if a new one finishes during shutdown.
fn flip_the_middle_of_the_newest_snapshot(dir: &Path, oldest: u64) {
    let files: Vec<_> = std::fs::read_dir(dir.join("snap")).unwrap().map(|file| file.unwrap().path()).collect();
    let index = |file: &Path| index_of(file.file_name()?.to_str()?);
    assert!(files.iter().all(|file| index(file) >= Some(oldest)), "old files must be deleted: {files:?}");
    let newest = files.iter().max().unwrap();
    let mut bytes = std::fs::read(newest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(newest, bytes).unwrap();
}

/// Prints every acknowledged write until the process is killed.
#[test]
#[ignore = "the next test runs it in a child process"]
fn child_process_writes_until_it_is_killed() {
    let Ok(dir) = std::env::var(CHILD_DIR) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let (store, _raft) = start_raft(Path::new(&dir)).await;
        let from = store.read().nodes().count() as u128;
        let writers = (0..8u128).map(|writer| acknowledge(store.clone(), from + writer));
        futures_util::future::join_all(writers.map(tokio::spawn)).await;
    });
}

/// Creates every eighth node, starting with number `from`, and prints each acknowledged write.
async fn acknowledge(store: Store, from: u128) {
    let mut number = from;
    loop {
        if store.propose(with_node(number)).await.is_ok() {
            let mut out = std::io::stdout().lock();
            writeln!(out, "made {number}").unwrap();
            out.flush().unwrap();
        }
        number += 8;
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_sigkill() {
    let temp = tempfile::tempdir().unwrap();
    let mut acknowledged = std::collections::BTreeSet::new();
    for round in 0..12 {
        let mut child = Process::new(std::env::current_exe().unwrap())
            .args(["--exact", "raft::run::tests::child_process_writes_until_it_is_killed", "--ignored", "--nocapture"])
            .env(CHILD_DIR, temp.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let numbers = |line: String| line.strip_prefix("made ").and_then(|number| number.parse::<u128>().ok());
        let wanted = 50 + round * 37;
        acknowledged.extend(lines.by_ref().filter_map(numbers).take(wanted));
        child.kill().unwrap();
        acknowledged.extend(lines.filter_map(numbers));
        child.wait().unwrap();
        let (store, raft) = start_raft(temp.path()).await;
        let there: std::collections::BTreeSet<u128> = store.read().nodes().map(|node| node.id.bits()).collect();
        let lost: Vec<_> = acknowledged.difference(&there).collect();
        assert!(lost.is_empty(), "round {round} lost {lost:?}");
        raft.shutdown().await;
    }
    assert!(acknowledged.len() > 1000);
}

/// A small separate file system. Only root can mount it.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Option<Self> {
        let temp = tempfile::tempdir().unwrap();
        let mount =
            Process::new("mount").args(["-t", "tmpfs", "-o", "size=16m", "skep-test"]).arg(temp.path()).status();
        mount.is_ok_and(|status| status.success()).then_some(Self(temp))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Process::new("umount").arg("-l").arg(self.0.path()).status());
    }
}

impl SmallDisk {
    /// Fills the disk with one file, and returns the path of this file.
    fn fill(&self) -> PathBuf {
        let path = self.0.path().join("ballast");
        let mut file = std::fs::File::create(&path).unwrap();
        while Write::write_all(&mut file, &[1; 4096]).is_ok() {}
        path
    }
}

#[tokio::test]
async fn manager_with_a_full_disk_accepts_only_removals() {
    let Some(disk) = SmallDisk::mount() else {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot mount a small file system");
        println!("SKIP: needs to mount a small file system");
        return;
    };
    let dir = disk.0.path().join("raft");
    let (store, raft) = start_raft(&dir).await;
    for number in 0..=1 {
        store.propose(with_node(number)).await.unwrap();
    }
    let ballast = disk.fill();
    let mut big = node(2);
    big.certificate = "x".repeat(3 << 20);
    let refused = store.propose(transaction(1, vec![Change::PutNode(Box::new(big))])).await;
    assert_matches!(&refused, Err(ProposeError::ReadOnly(why)) if why.contains("No space left"));
    assert!(store.read().node(node_id(0)).is_some() && raft.leadership().borrow().is_leader, "reads go on");
    let remove = |number| Change::RemoveNode { node: node_id(number), if_version: version(&store, number) };
    // The member needs a moment to create its new log file.
    let end = Instant::now() + Duration::from_secs(10);
    while let Err(error) = store.propose(transaction(1, vec![remove(1)])).await {
        assert!(Instant::now() < end, "a removal is refused: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let refused = store.propose(with_node(3)).await;
    assert_matches!(&refused, Err(ProposeError::ReadOnly(why)) if why.contains("No space left"));
    assert!(raft.status().read_only.is_some_and(|why| why.contains("no new services")));
    raft.shutdown().await;
    let (store, raft) = start_raft(&dir).await;
    assert!(store.read().node(node_id(0)).is_some(), "the member starts although the disk is full");
    std::fs::remove_file(ballast).unwrap();
    until(|| raft.status().read_only.is_none(), "the member to accept writes again").await;
    store.propose(with_node(4)).await.unwrap();
    raft.shutdown().await;
    let (store, raft) = start_raft(&dir).await;
    let there: Vec<u128> = store.read().nodes().map(|node| node.id.bits()).collect();
    assert_eq!(there, [0, 4], "refused nodes do not exist, and removed nodes are gone");
    raft.shutdown().await;
}

#[tokio::test]
async fn removal_succeeds_immediately_after_the_disk_fills_up() {
    let Some(disk) = SmallDisk::mount() else {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot mount a small file system");
        println!("SKIP: needs to mount a small file system");
        return;
    };
    let dir = disk.0.path().join("raft");
    let (store, raft) = start_raft(&dir).await;
    store.propose(with_node(0)).await.unwrap();
    disk.fill();
    // The log file has less than a megabyte of space left, so writing the second node needs the
    // space of the reserve file.
    for number in [1, 2] {
        let mut large = node(number);
        large.certificate = "x".repeat(600 << 10);
        store.propose(transaction(1, vec![Change::PutNode(Box::new(large))])).await.unwrap();
    }
    let removal = Change::RemoveNode { node: node_id(1), if_version: version(&store, 1) };
    store.propose(transaction(1, vec![removal])).await.unwrap();
    assert_matches!(store.propose(with_node(3)).await, Err(ProposeError::ReadOnly(_)));
    raft.shutdown().await;
    let (store, raft) = start_raft(&dir).await;
    assert_eq!(store.read().nodes().map(|node| node.id.bits()).collect::<Vec<_>>(), [0, 2]);
    raft.shutdown().await;
}

fn version(store: &Store, number: u128) -> u64 {
    store.read().node(node_id(number)).unwrap().meta.version
}

#[tokio::test]
async fn old_data_key_cannot_decrypt_the_log_after_autolock_is_enabled() {
    let temp = tempfile::tempdir().unwrap();
    let (store, raft) = start_raft(temp.path()).await;
    store.propose(with_node(1)).await.unwrap();
    let path = temp.path().join("key");
    let clear = std::fs::read(&path).unwrap();
    let node_key = NodeKey::new([7; 32]);
    raft.handle().set_key_sealed(node_key.clone(), true).await.unwrap();
    store.propose(with_node(2)).await.unwrap();
    // A key file with exactly one sealed key has 68 bytes.
    until(|| std::fs::metadata(&path).unwrap().len() == 68, "the old key to be removed").await;
    store.propose(with_node(3)).await.unwrap();
    raft.handle().set_key_sealed(node_key.clone(), true).await.unwrap();
    raft.shutdown().await;
    let home = || RaftHome { dir: temp.path().to_owned(), node_key: Some(node_key.clone()) };
    let open = |home: RaftHome| {
        let (store, proposals) = Store::new();
        let raft = Raft::start(home, StartMode::Resume, store.clone(), proposals, (RaftOptions::default(), None));
        raft.map(|raft| (store, raft))
    };
    let (store, raft) = open(home()).unwrap();
    until(|| store.read().nodes().count() == 3, "all nodes to be restored").await;
    raft.shutdown().await;
    std::fs::write(&path, &clear).unwrap();
    let dir = RaftDir::open(temp.path(), StartMode::Resume, None).unwrap();
    let refused = snapshot::read_newest(&dir).unwrap_err().to_string();
    assert!(refused.contains("not written with this manager's key"), "{refused}");
    let refused = wal::RecoveredLog::read(&dir, true).unwrap_err().to_string();
    assert!(refused.contains("not the one that wrote the log"), "{refused}");
}

#[tokio::test]
async fn interrupted_key_change_is_finished_after_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let (store, raft) = start_raft(temp.path()).await;
    store.propose(with_node(1)).await.unwrap();
    raft.shutdown().await;
    let (path, node_key) = (temp.path().join("key"), NodeKey::new([7; 32]));
    // Simulate a crash right after the key was replaced: skip all later steps.
    let dir = RaftDir::open(temp.path(), StartMode::Resume, Some(&node_key)).unwrap();
    assert!(dir.set_key_sealed(&node_key, true).unwrap());
    drop(dir);
    assert_eq!(std::fs::metadata(&path).unwrap().len(), 100);
    for _ in 0..2 {
        let (store, proposals) = Store::new();
        let home = RaftHome { dir: temp.path().to_owned(), node_key: Some(node_key.clone()) };
        let raft =
            Raft::start(home, StartMode::Resume, store.clone(), proposals, (RaftOptions::default(), None)).unwrap();
        until(|| store.read().node(node_id(1)).is_some(), "the earlier node to be restored").await;
        let mut leadership = raft.leadership();
        leadership.wait_for(|leadership| leadership.is_leader).await.unwrap();
        drop(store.propose(with_node(2)).await);
        until(|| std::fs::metadata(&path).unwrap().len() == 68, "the old key to be removed").await;
        raft.shutdown().await;
    }
}

#[tokio::test]
async fn failed_snapshot_leaves_no_file() {
    let temp = tempfile::tempdir().unwrap();
    let dir = RaftDir::open(temp.path(), StartMode::Create, None).unwrap();
    let (store, _proposals) = Store::new();
    drop(store.apply(1, vec![with_node(1)]));
    let (state, metadata) = (store.snapshot(), SnapshotMetadata { index: 1, term: 1, ..Default::default() });
    store.install(State::default());
    let written = snapshot::write(&dir, &metadata, state);
    assert_matches!(written, Err(RaftError::SnapshotReplaced(_)));
    assert_eq!(std::fs::read_dir(temp.path().join("snap")).unwrap().count(), 0);
}

/// Sends the command that makes the Raft thread panic, then waits until the process ends.
#[tokio::test]
#[ignore = "the next test runs it in a child process"]
async fn child_process_triggers_a_raft_thread_panic() {
    let Ok(dir) = std::env::var(CHILD_DIR) else { return };
    let (_store, raft) = start_raft(Path::new(&dir)).await;
    raft.handle().commands().send(RaftCommand::Panic).await.unwrap();
    tokio::time::sleep(TIMEOUT).await;
}

#[test]
fn process_exits_when_the_raft_thread_panics() {
    let (temp, started) = (tempfile::tempdir().unwrap(), Instant::now());
    let child = Process::new(std::env::current_exe().unwrap())
        .args(["--exact", "raft::run::tests::child_process_triggers_a_raft_thread_panic", "--ignored"])
        .env(CHILD_DIR, temp.path())
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&child.stderr);
    assert!(error.contains("the Raft thread panicked: on purpose"), "{error}");
    assert_eq!((child.status.code(), started.elapsed() < TIMEOUT), (Some(1), true));
}
