//! Stores the facts of the state in this manager's diary, and the times in which it had no leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_manager::history::DiaryKeeper;
use skep_manager::store::{ChangedObjects, Store, Topics};
use skep_manager::sys;
use skep_proto::model::Moment;
use skep_proto::pb::{DiaryEntry, DiaryKind};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::grpc::router::Router;
use crate::leader_contact::LeaderContact;

/// The least pause after each look at the state. The changes of this time are read together.
const PAUSE: Duration = Duration::from_millis(250);

/// Without changes, the loop looks this often for a new manager and at the contact with the leader.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// Appends entries to the diary. Returns whether they are stored.
pub(super) async fn append(router: &Router, entries: Vec<DiaryEntry>) -> bool {
    let history = Arc::clone(&router.local.membership.config().history.store);
    entries.is_empty() || matches!(spawn_blocking(move || history.add_entries(&entries)).await, Ok(Ok(())))
}

/// Returns the entries for the time before this daemon. No other manager sees a short stop, or a stop of all.
fn own_stop(router: &Router) -> Vec<DiaryEntry> {
    let config = router.local.membership.config();
    let Some((from, to)) = config.history.store.stopped_ms() else { return Vec::new() };
    let entry = |(at, is_end)| DiaryEntry {
        kind: DiaryKind::Outage.into(),
        subject: format!("daemon/{}", config.hostname),
        at,
        node: config.hostname.clone(),
        text: format!("the daemon of {} was not running", config.hostname),
        is_end,
        ..Default::default()
    };
    [(from, false), (to, true)].map(entry).into()
}

/// Keeps the diary whenever this node is a manager.
pub(super) async fn run(router: &Router) {
    append(router, own_stop(router)).await;
    let mut is_manager = router.gate.watch();
    while is_manager.wait_for(|is_manager| *is_manager).await.is_ok() {
        if let Some(store) = router.local.membership.store().await {
            follow(router, &store).await;
        }
        sleep(PAUSE).await;
    }
}

/// Follows one manager until it stops.
async fn follow(router: &Router, store: &Store) {
    let mut subscription = store.subscribe_to(Topics { services: true, nodes: true, objects: true, ..Topics::NONE });
    let mut keeper = DiaryKeeper::default();
    let everything = || ChangedObjects { all: true, ..Default::default() };
    let mut changed = everything();
    // A manager that has just started has no leader either, but has not lost one.
    let mut had_leader = None;
    let mut last_kill = Moment(0);
    while router.local.membership.store().await.is_some_and(|current| current.is_same(store)) {
        let began = Instant::now();
        let mut entries = keeper.news(&store.read(), &changed, sys::now());
        entries.extend(store.leader_state().kills_after(last_kill).into_iter().inspect(|it| last_kill = Moment(it.at)));
        // In a large swarm, the diary must take only a small share of the time.
        let pause = (began.elapsed() * 50).clamp(PAUSE, IDLE_TIME);
        let contact = *router.gate.contact().borrow();
        let has_leader = contact == LeaderContact::Present;
        if contact != LeaderContact::Interrupted && had_leader.unwrap_or(false) != has_leader {
            had_leader = Some(has_leader);
            let node = router.local.membership.config().hostname.clone();
            let (subject, text) = (format!("leader/{node}"), format!("manager {node} finds no leader"));
            let kind = DiaryKind::Outage.into();
            entries.push(DiaryEntry {
                kind,
                subject,
                at: sys::now().0,
                node,
                text,
                is_end: has_leader,
                ..Default::default()
            });
        }
        if append(router, entries).await {
            sleep(pause).await;
            changed = timeout(IDLE_TIME, subscription.changed()).await.unwrap_or_default();
        } else {
            // The state still has most facts when the disk has room again.
            sleep(IDLE_TIME).await;
            keeper = DiaryKeeper::default();
            last_kill = Moment(0);
            changed = everything();
        }
    }
}
