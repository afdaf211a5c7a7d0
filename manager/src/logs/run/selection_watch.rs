//! Notifies a log reader when the selected services change.

use crate::logs::progress::ReadProgress;
use crate::store::{Store, Subscription, Watch};

/// Wakes the reader when the selected services may have new tasks. If the reader selected exactly
/// one service, only changes of this service wake the reader. Otherwise every change does.
pub(super) enum SelectionWatch {
    One(Watch),
    Any(Subscription),
}

impl SelectionWatch {
    pub(super) fn new(store: &Store, progress: &ReadProgress) -> Self {
        match (progress.services.as_slice(), progress.tasks.as_slice()) {
            ([one], []) => Self::One(store.watch_service(*one)),
            _ => Self::Any(store.subscribe()),
        }
    }

    pub(super) async fn next(&mut self) {
        match self {
            Self::One(watch) => watch.changed().await,
            Self::Any(subscription) => drop(subscription.changed().await),
        }
    }
}
