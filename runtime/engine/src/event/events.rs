//! Keeps events and sends them to subscribers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::{Event, EventKind, KEPT_EVENTS_MAX};
use crate::now_ns;

/// Maximum number of events that are queued for a slow subscriber. If the queue is full, the
/// subscriber loses the oldest events.
const WAITING_EVENTS_MAX: usize = 4096;

/// The event log of this machine. Clones share the same log.
#[derive(Clone, Debug)]
pub struct Events {
    inner: Arc<Mutex<EventLog>>,
}

#[derive(Debug)]
struct EventLog {
    kept: VecDeque<Arc<Event>>,
    sender: broadcast::Sender<Arc<Event>>,
}

impl Default for Events {
    fn default() -> Self {
        let log = EventLog { kept: VecDeque::new(), sender: broadcast::channel(WAITING_EVENTS_MAX).0 };
        Self { inner: Arc::new(Mutex::new(log)) }
    }
}

impl Events {
    /// Publishes an event with the current time.
    pub fn publish(
        &self,
        kind: EventKind,
        action: impl Into<String>,
        id: impl Into<String>,
        attributes: BTreeMap<String, String>,
    ) {
        let mut log = self.inner.lock();
        let after_last = log.kept.back().map_or(0, |last| last.at_ns + 1);
        let event = Event { at_ns: now_ns().max(after_last), kind, action: action.into(), id: id.into(), attributes };
        let event = Arc::new(event);
        if log.kept.len() == KEPT_EVENTS_MAX {
            log.kept.pop_front();
        }
        log.kept.push_back(Arc::clone(&event));
        // Ignore an error, because it only means that there are no subscribers.
        let _ = log.sender.send(event);
    }

    /// Publishes an image event. `name` is the image name that the event is about. If the event is
    /// about the image itself rather than one of its names, pass the image id as `name`.
    pub fn publish_image(&self, action: &str, id: &str, name: &str, labels: &BTreeMap<String, String>) {
        let mut attributes = labels.clone();
        attributes.insert("name".to_owned(), name.to_owned());
        self.publish(EventKind::Image, action, id, attributes);
    }

    /// Subscribes to events. The subscriber first gets the stored events since `since_ns` (Unix
    /// nanoseconds), and then all new events. If `since_ns` is `None`, the subscriber gets only new
    /// events.
    #[must_use]
    pub fn subscribe(&self, since_ns: Option<u64>) -> EventSubscription {
        let log = self.inner.lock();
        let since_ns = since_ns.unwrap_or(u64::MAX);
        let kept = log.kept.iter().filter(|event| event.at_ns >= since_ns).cloned().collect();
        EventSubscription { kept, receiver: log.sender.subscribe() }
    }

    /// Returns the number of subscribers.
    #[must_use]
    pub fn subscribers(&self) -> usize {
        self.inner.lock().sender.receiver_count()
    }
}

/// One client's subscription to events.
#[derive(Debug)]
pub struct EventSubscription {
    kept: VecDeque<Arc<Event>>,
    receiver: broadcast::Receiver<Arc<Event>>,
}

impl EventSubscription {
    /// Returns the next stored event without waiting, or `None` if the client has seen all stored
    /// events.
    pub fn next_kept(&mut self) -> Option<Arc<Event>> {
        self.kept.pop_front()
    }

    /// Waits for the next event. Skips the events that a slow client has lost.
    pub async fn next(&mut self) -> Option<Arc<Event>> {
        if let Some(event) = self.kept.pop_front() {
            return Some(event);
        }
        loop {
            match self.receiver.recv().await {
                Ok(event) => return Some(event),
                Err(broadcast::error::RecvError::Lagged(count)) => {
                    tracing::warn!(count, "a client reads events too slowly and has lost some");
                }
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn subscriber_gets_stored_events_before_new_events() {
        let events = Events::default();
        let publish = |id: usize| events.publish(EventKind::Container, "start", id.to_string(), BTreeMap::new());
        (0..KEPT_EVENTS_MAX + 3).for_each(publish);
        let mut subscription = events.subscribe(Some(0));
        publish(9999);
        assert_eq!(subscription.next().await.unwrap().id, "3", "the oldest events are dropped");
        let (mut last, mut times) = (String::new(), Vec::new());
        for _ in 0..KEPT_EVENTS_MAX {
            let event = subscription.next().await.unwrap();
            (last, _) = (event.id.clone(), times.push(event.at_ns));
        }
        assert_eq!(last, "9999");
        assert!(times.is_sorted_by(|a, b| a < b), "all times differ");
    }
}
