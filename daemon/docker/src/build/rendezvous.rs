//! Lets calls find each other by an id. The calls of one build arrive in any order.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;

/// Maximum time between two calls that belong together. After it, the id counts as unknown.
pub(super) const ARRIVAL_TIME_MAX: Duration = Duration::from_secs(15);

/// Values by their ids.
#[derive(Debug)]
pub(crate) struct Rendezvous<T>(watch::Sender<HashMap<String, T>>);

/// Withdraws a value when it is dropped.
pub(super) struct Offered<T> {
    values: watch::Sender<HashMap<String, T>>,
    id: String,
}

impl<T> Default for Rendezvous<T> {
    fn default() -> Self {
        Self(watch::Sender::default())
    }
}

impl<T: Clone> Rendezvous<T> {
    pub(super) fn offer(&self, id: &str, value: T) -> Offered<T> {
        self.0.send_modify(|values| drop(values.insert(id.to_owned(), value)));
        Offered { values: self.0.clone(), id: id.to_owned() }
    }

    /// Waits until a value is offered.
    pub(super) async fn find(&self, id: &str) -> Option<T> {
        let mut values = self.0.subscribe();
        let found = tokio::time::timeout(ARRIVAL_TIME_MAX, values.wait_for(|values| values.contains_key(id))).await;
        found.ok()?.ok()?.get(id).cloned()
    }
}

impl<T> Drop for Offered<T> {
    fn drop(&mut self) {
        self.values.send_modify(|values| drop(values.remove(&self.id)));
    }
}
