//! Tests of change notifications, the leader state and snapshots.

use std::assert_matches;

use futures_util::FutureExt;

use super::*;
use crate::fixture::records::{create, node, node_id, service, service_id, task, task_id, transaction};
use crate::store::{Change, ObservedStatus, TaskPlacement, Topics, testing};
use skep_proto::model::{Moment, TaskState};

/// Returns a store with one node, one service, and one task on the node.
fn with_assigned_task() -> Store {
    let (store, _) = Store::new();
    let made =
        [Change::PutNode(Box::new(node(1))), create(service(1, "web")), Change::CreateTask(Box::new(task(1, 1, 1)))];
    apply(&store, made.into());
    apply(&store, vec![Change::Assign(vec![TaskPlacement { task: task_id(1), if_version: 1, node: node_id(1) }])]);
    store
}

fn apply(store: &Store, changes: Vec<Change>) {
    let index = store.read().index() + 1;
    assert!(store.apply(index, vec![transaction(index, changes)])[0].is_ok());
}

fn seen(state: TaskState) -> TaskStatus {
    TaskStatus::new(state, Moment(5), "seen")
}

fn reported(state: TaskState) -> Vec<Change> {
    vec![Change::Report(vec![ObservedStatus { task: task_id(1), node: Some(node_id(1)), status: seen(state) }])]
}

#[test]
fn subscriber_receives_all_unread_changes_in_one_notification() {
    let store = with_assigned_task();
    let mut subscription = store.subscribe();
    assert!(subscription.changed().now_or_never().is_none());
    apply(&store, vec![Change::PutNode(Box::new(node(2)))]);
    apply(&store, reported(TaskState::Running));
    let changed = subscription.changed().now_or_never().unwrap();
    assert_eq!((changed.nodes.len(), changed.services.len()), (1, 1));
    assert!(subscription.changed().now_or_never().is_none());
    store.install(State::default());
    assert!(subscription.changed().now_or_never().unwrap().all);
}

#[test]
fn subscription_does_not_report_changes_of_other_topics() {
    let store = with_assigned_task();
    let mut nodes = store.subscribe_to(Topics { nodes: true, ..Topics::NONE });
    let mut services = store.subscribe_to(Topics { services: true, ..Topics::NONE });
    apply(&store, reported(TaskState::Running));
    assert!(nodes.changed().now_or_never().is_none());
    let changed = services.changed().now_or_never().unwrap();
    assert_eq!((changed.services.len(), changed.nodes.len(), changed.scheduling), (1, 0, false));
    apply(&store, vec![Change::PutNode(Box::new(node(2)))]);
    assert_eq!(nodes.changed().now_or_never().unwrap().nodes, [node_id(2)].into());
    store.install(State::default());
    assert!(nodes.take().all && services.take().all);
}

#[test]
fn changes_of_other_services_do_not_wake_a_service_watcher() {
    let store = with_assigned_task();
    let (mut of_service, mut of_other) = (store.watch_service(service_id(1)), store.watch_service(service_id(2)));
    let mut of_node = store.watch_node(node_id(1));
    for watch in [&mut of_service, &mut of_other, &mut of_node] {
        assert!(watch.changed().now_or_never().is_some() && watch.changed().now_or_never().is_none());
    }
    apply(&store, reported(TaskState::Running));
    let woken = [&mut of_service, &mut of_other, &mut of_node].map(|watch| watch.changed().now_or_never().is_some());
    assert_eq!(woken, [true, false, false]);
    let second = store.watch_node(node_id(1));
    assert_eq!(store.inner.nodes.keys(), 1);
    drop(of_node);
    assert_eq!(store.inner.nodes.keys(), 1, "another watcher remains");
    drop(second);
    assert_eq!(store.inner.nodes.keys(), 0);
}

#[test]
fn committed_task_status_replaces_an_earlier_in_memory_status() {
    let store = with_assigned_task();
    let shown = |store: &Store| {
        let state = store.read();
        store.leader_state().status(state.task(task_id(1)).unwrap()).state
    };
    let mut watch = store.watch_service(service_id(1));
    assert!(watch.changed().now_or_never().is_some(), "the first call returns immediately");
    store.update_statuses(vec![(task_id(1), seen(TaskState::Starting)), (task_id(9), seen(TaskState::Ready))]);
    assert!(watch.changed().now_or_never().is_some());
    store.update_statuses(vec![(task_id(1), seen(TaskState::Preparing))]);
    assert!(watch.changed().now_or_never().is_none(), "an earlier state is ignored");
    assert_eq!(shown(&store), TaskState::Starting);
    apply(&store, reported(TaskState::Running));
    assert_eq!((shown(&store), store.leader_state().status_count()), (TaskState::Running, 0));
}

#[test]
fn service_watcher_is_notified_when_the_waiting_reason_changes() {
    let (store, _) = Store::new();
    let mut watch = store.watch_service(service_id(1));
    assert!(watch.changed().now_or_never().is_some(), "the first call returns immediately");
    let why = |text: &str| vec![((service_id(1), 1, None), crate::store::PlacementWait::NoSuitableNode(text.into()))];
    for (waiting, wakes) in [(why("no node"), true), (why("no node"), false), (why("no room"), true), (vec![], true)] {
        store.set_waiting_reasons(waiting);
        assert_eq!(watch.changed().now_or_never().is_some(), wakes);
    }
    let group = (service_id(1), 1, None);
    assert_eq!(store.leader_state().wait_of(&group), None);
    store.set_waiting_reasons(why("no node"));
    assert_eq!(store.leader_state().wait_of(&group).map(crate::store::PlacementWait::text), Some("no node"));
}

#[tokio::test]
async fn store_without_raft_applies_proposals_in_order() {
    let store = testing::start();
    for number in 1..=3u8 {
        assert_eq!(
            store.propose(transaction(1, vec![Change::PutNode(Box::new(node(number.into())))])).await,
            Ok(number.into())
        );
    }
    let again = store.propose(transaction(1, vec![Change::PutNode(Box::new(node(1)))])).await;
    assert_matches!(again, Err(ProposeError::Refused(Refusal::Exists(_))));
}

#[test]
fn proposals_are_refused_when_the_queue_is_full() {
    let (store, _receiver) = Store::new();
    let proposals: Vec<_> = (0..=PROPOSALS_MAX).map(|_| store.propose_all(vec![]).now_or_never()).collect();
    assert_eq!(proposals.last().unwrap(), &Some(Err(ProposeError::Busy)));
    assert!(proposals[..PROPOSALS_MAX].iter().all(Option::is_none));
}

/// Number of tasks. It is large enough for several snapshot chunks.
const TASKS: u32 = 1_200;

fn large() -> Store {
    let (store, _) = Store::new();
    apply(&store, vec![create(service(1, "web"))]);
    let tasks = (1..=TASKS).map(|number| Change::CreateTask(Box::new(task(number.into(), 1, number))));
    apply(&store, tasks.collect());
    store
}

fn tasks(chunks: Vec<Result<skep_proto::pb::SnapshotChunk, SnapshotReplaced>>) -> Result<usize, SnapshotReplaced> {
    chunks.into_iter().try_fold(0, |count, chunk| Ok(count + chunk?.tasks.len()))
}

#[test]
fn snapshot_reader_fails_if_the_state_is_replaced() {
    let chunks = large().snapshot().count();
    assert!(chunks > 3);
    for read in 0..=chunks {
        let store = large();
        let mut past = store.snapshot();
        let mut seen: Vec<_> = past.by_ref().take(read).collect();
        store.install(State::default());
        seen.extend(past);
        let whole = if read == chunks { Ok(TASKS as usize) } else { Err(SnapshotReplaced) };
        assert_eq!(tasks(seen), whole, "replaced after {read} of {chunks} chunks");
    }
}

#[test]
fn failed_backup_does_not_affect_a_later_snapshot() {
    let chunks = large().snapshot().count();
    for read in 0..=chunks {
        let store = large();
        let backup = store.snapshot();
        let installed = std::mem::take(&mut *large().inner.state.write());
        store.install(installed);
        let mut snapshot = store.snapshot();
        let mut seen: Vec<_> = snapshot.by_ref().take(read).collect();
        assert_eq!(tasks(backup.collect()), Err(SnapshotReplaced), "the backup must not continue with another state");
        seen.extend(snapshot);
        assert_eq!(tasks(seen), Ok(TASKS as usize), "the backup ended after {read} of {chunks} chunks");
    }
}
