//! Wakes subscribers and watchers.
//!
//! A subscriber is a loop that receives all changes of certain topics. The changes are merged until
//! the subscriber reads them. A watcher receives the changes of one object. Watchers are indexed by
//! object id, so notifying one object's watchers stays fast even if many other objects are watched.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use skep_proto::model::TaskId;

use super::super::changed_objects::{ChangedObjects, Topics};
use super::recent_changes::{ChangedTasks, RecentChanges};

/// A cluster with fewer nodes gets each change at once.
const PAUSE_FROM_NODES: u32 = 50;

/// The pause grows by this time with each node.
const PAUSE_PER_NODE: Duration = Duration::from_micros(200);

/// The longest pause. After half a second without a connection, a stopping task assumes that all nodes
/// have learned of its stop.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Returns the minimum time between two updates for one node. With an ingress port or a route, many
/// changes concern all nodes. Without a pause, their updates could delay the heartbeats, and each node
/// that then counts as down would be a further change.
pub fn update_pause(nodes: usize) -> Duration {
    match u32::try_from(nodes).unwrap_or(u32::MAX) {
        ..PAUSE_FROM_NODES => Duration::ZERO,
        nodes => PAUSE_PER_NODE.saturating_mul(nodes).min(PAUSE_MAX),
    }
}

/// The changes that one subscriber has not read yet.
#[derive(Debug)]
struct Inbox {
    topics: Topics,
    changed: Mutex<ChangedObjects>,
    arrived: Notify,
}

/// All subscribers. There are only a few, so each change is merged into every inbox.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    inboxes: Mutex<Vec<Weak<Inbox>>>,
}

/// A subscription to some topics. Unread changes are merged into one set.
#[derive(Debug)]
pub struct Subscription {
    inbox: Arc<Inbox>,
}

impl Subscribers {
    pub(super) fn subscribe(this: &Arc<Self>, topics: Topics) -> Subscription {
        let inbox = Arc::new(Inbox { topics, changed: Mutex::default(), arrived: Notify::default() });
        this.inboxes.lock().push(Arc::downgrade(&inbox));
        Subscription { inbox }
    }

    /// Adds the changes to each inbox that has subscribed to their topics. Inboxes of dropped
    /// subscriptions are removed.
    pub(super) fn publish(&self, changed: &ChangedObjects) {
        self.inboxes.lock().retain(|inbox| {
            let Some(inbox) = inbox.upgrade() else { return false };
            if inbox.changed.lock().merge_topics(changed, inbox.topics) {
                inbox.arrived.notify_one();
            }
            true
        });
    }
}

impl Subscription {
    /// Returns the changes since the last call. Does not wait.
    pub fn take(&mut self) -> ChangedObjects {
        std::mem::take(&mut *self.inbox.changed.lock())
    }

    /// Waits until there are changes, and returns them.
    pub async fn changed(&mut self) -> ChangedObjects {
        loop {
            let changed = self.take();
            if !changed.is_empty() {
                return changed;
            }
            self.inbox.arrived.notified().await;
        }
    }
}

/// The watchers of each object, by the object's id. An entry exists as long as it has a watcher.
#[derive(Debug)]
pub(super) struct WatchRegistry<K> {
    entries: Mutex<BTreeMap<K, watch::Sender<RecentChanges>>>,
}

impl<K> Default for WatchRegistry<K> {
    fn default() -> Self {
        Self { entries: Mutex::new(BTreeMap::new()) }
    }
}

impl<K: Copy + Ord + Debug + Send + Sync + 'static> WatchRegistry<K> {
    pub(super) fn watch(this: &Arc<Self>, key: K) -> Watch {
        let mut receiver = this.entries.lock().entry(key).or_default().subscribe();
        receiver.mark_changed();
        let registry = Arc::clone(this);
        let unregister = Box::new(move || registry.unregister(key));
        Watch { receiver: Some(receiver), seen: None, paused_until: None, unregister }
    }

    fn unregister(&self, key: K) {
        let mut entries = self.entries.lock();
        if entries.get(&key).is_some_and(|entry| entry.receiver_count() == 0) {
            entries.remove(&key);
        }
    }

    /// Wakes the watchers of these objects. Iterates over the given keys or over all watched keys,
    /// whichever list is shorter.
    pub(super) fn wake(&self, keys: &BTreeSet<K>) {
        let entries = self.entries.lock();
        if keys.len() <= entries.len() {
            keys.iter().filter_map(|key| entries.get(key)).for_each(|entry| entry.send_modify(|_| {}));
        } else {
            entries.iter().filter(|(key, _)| keys.contains(key)).for_each(|(_, entry)| entry.send_modify(|_| {}));
        }
    }

    /// Wakes the watchers of these objects, and tells the watchers which tasks have changed.
    pub(super) fn wake_with_tasks(&self, keys: &BTreeSet<K>, tasks: &BTreeMap<K, Vec<TaskId>>) {
        let entries = self.entries.lock();
        let pause = update_pause(entries.len());
        for (key, entry) in keys.iter().filter_map(|key| Some((key, entries.get(key)?))) {
            entry.send_modify(|recent| {
                recent.add(tasks.get(key).map_or(&[], Vec::as_slice));
                recent.pause = pause;
            });
        }
    }

    /// Returns the number of watched objects.
    #[cfg(test)]
    pub(super) fn keys(&self) -> usize {
        self.entries.lock().len()
    }

    /// Wakes all watchers.
    pub(super) fn wake_all(&self) {
        self.entries.lock().values().for_each(|entry| entry.send_modify(RecentChanges::forget));
    }
}

/// Notifies one watcher when its object changes. Several changes between two calls are reported as
/// one.
pub struct Watch {
    /// The receiver of change notifications. It is an `Option` so that `drop` can release it first,
    /// before the registry checks for remaining receivers.
    receiver: Option<watch::Receiver<RecentChanges>>,
    /// The total number of changes at the time of the last call to [`Watch::changed_tasks`].
    seen: Option<u64>,
    paused_until: Option<Instant>,
    unregister: Box<dyn Fn() + Send + Sync>,
}

impl Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("receiver", &self.receiver).finish_non_exhaustive()
    }
}

impl Watch {
    /// Returns whether the object has changed since the last call. Does not wait.
    pub fn take(&mut self) -> bool {
        self.receiver.as_mut().is_some_and(|receiver| receiver.borrow_and_update().has_changed())
    }

    /// Returns the tasks that changed since the last call. Call this before reading the state, so
    /// that no change is lost: a task that changes in between is reported again by the next call.
    pub fn changed_tasks(&mut self) -> ChangedTasks {
        let Some(receiver) = &self.receiver else { return ChangedTasks::Unknown };
        let recent = receiver.borrow();
        let changed = recent.since(self.seen);
        self.seen = Some(recent.count());
        changed
    }

    /// Waits for the next change. The first call returns immediately. In a large cluster, the watcher
    /// of a node pauses for up to 250 ms between two changes.
    pub async fn changed(&mut self) {
        let Some(receiver) = &mut self.receiver else { return };
        if let Some(until) = self.paused_until {
            sleep_until(until).await;
            self.paused_until = None;
        }
        if receiver.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        let pause = receiver.borrow().pause;
        self.paused_until = (!pause.is_zero()).then(|| Instant::now() + pause);
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.receiver = None;
        (self.unregister)();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn watcher_pauses_between_two_changes_only_in_a_large_cluster() {
        for (nodes, pause_ms) in [(49_u32, 0), (500, 100), (5_000, 250)] {
            let registry = Arc::<WatchRegistry<u32>>::default();
            let mut watches: Vec<Watch> = (0..nodes).map(|node| WatchRegistry::watch(&registry, node)).collect();
            let begun = Instant::now();
            for _ in 0..2 {
                registry.wake_with_tasks(&[0].into(), &BTreeMap::new());
                watches[0].changed().await;
            }
            assert_eq!(begun.elapsed().as_millis(), pause_ms, "{nodes} nodes");
        }
    }
}
