//! Starts new epochs from complete, damaged and unfinished raft directories.
#![expect(clippy::disallowed_methods, reason = "creates and damages directories")]

use std::assert_matches;
use std::time::Duration;

use raft::eraftpb::HardState;

use super::*;
use crate::fixture::records::{node, node_id, transaction};
use crate::raft::record::LogRecord;
use crate::raft::{Raft, RaftOptions};
use crate::store::Change;

/// Maximum time that a test waits for an expected state.
const TIMEOUT: Duration = Duration::from_secs(20);

fn put_node(number: u128) -> Transaction {
    transaction(1, vec![Change::PutNode(Box::new(node(number)))])
}

/// Creates the directory of a follower. The log has two entries, but only the first entry is
/// known to be committed.
fn follower(path: &Path) -> u64 {
    let dir = RaftDir::open(path, StartMode::Create, None).unwrap();
    let mut wal = wal::Wal::begin(&dir, wal::RecoveredLog::read(&dir, false).unwrap()).unwrap();
    let entry = |index, number| {
        let data = codec::encode(&[put_node(number)]).into();
        Entry { index, term: 4, data, ..Entry::default() }
    };
    let hard_state = HardState { term: 4, commit: 2, ..HardState::default() };
    wal.append(&dir, &LogRecord { hard_state, entries: vec![entry(2, 1), entry(3, 2)] }).unwrap();
    dir.member.raft_id
}

fn start_new_epoch(path: &Path) -> Result<(), RaftError> {
    let home = RaftHome::from(path);
    RecoveredState::read(&home)?.create_dir(&home, |_, _| Some(put_node(9)))
}

async fn start_raft(path: &Path) -> (Store, Raft) {
    let (store, proposals) = Store::new();
    let raft = Raft::start(path, StartMode::Resume, store.clone(), proposals, (RaftOptions::default(), None)).unwrap();
    let mut leadership = raft.leadership();
    let leads = leadership.wait_for(|leadership| leadership.is_leader);
    drop(tokio::time::timeout(TIMEOUT, leads).await.expect("a single voter leads at once").unwrap());
    (store, raft)
}

#[tokio::test]
async fn new_epoch_keeps_all_entries_of_the_old_log() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("manager");
    let old = follower(&path);
    start_new_epoch(&path).unwrap();
    let (store, raft) = start_raft(&path).await;
    let status = raft.status();
    assert_ne!(status.raft_id, old);
    assert!(status.applied > INDEX_GAP && status.term > 4, "{status:?}");
    for number in [1, 2, 9] {
        assert!(store.read().node(node_id(number)).is_some(), "{number}");
    }
    store.propose(put_node(10)).await.unwrap();
    raft.shutdown().await;
    start_new_epoch(&path).unwrap_err();
    let (store, raft) = start_raft(&path).await;
    assert!(store.read().node(node_id(10)).is_some(), "a failed attempt changes nothing");
    raft.shutdown().await;
    assert!(temp.path().join("manager.before/member").exists());
    assert!(!temp.path().join("manager.new").exists());
}

#[test]
fn failure_to_start_a_new_epoch_leaves_the_raft_directory_unchanged() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("manager");
    assert_matches!(start_new_epoch(&path), Err(RaftError::Empty { .. }));
    follower(&path);
    let locked = RaftDir::open(&path, StartMode::Resume, None).unwrap();
    assert_matches!(start_new_epoch(&path), Err(RaftError::Locked { .. }));
    drop(locked);
    let home = RaftHome::from(&*path);
    let refused = RecoveredState::read(&home).unwrap().create_dir(&home, |_, _| None);
    assert_matches!(refused, Err(RaftError::UnknownNode { .. }));
    let before = fs::read(path.join("member")).unwrap();
    fs::write(path.join("key"), [1; 32]).unwrap();
    let error = start_new_epoch(&path).unwrap_err().to_string();
    assert!(error.contains("key"), "{error}");
    assert_eq!(fs::read(path.join("member")).unwrap(), before);
    assert!(!sibling_dirs(&path).iter().any(|sibling| sibling.exists()));
}

#[test]
fn starting_a_new_epoch_cleans_up_after_an_interrupted_attempt() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("manager");
    let old = follower(&path);
    fs::create_dir_all(temp.path().join("manager.new/snap")).unwrap();
    fs::write(temp.path().join("manager.new/key"), b"half").unwrap();
    start_new_epoch(&path).unwrap();
    let now = RaftDir::open(&path, StartMode::Resume, None).unwrap();
    assert_ne!(now.member.raft_id, old);
    let before = RaftDir::open(&temp.path().join("manager.before"), StartMode::Resume, None).unwrap();
    assert_eq!(before.member.raft_id, old);
}
