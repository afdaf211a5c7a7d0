//! The wait for the rise of an old state.

use super::super::Topics;
use super::Store;
use crate::feature::OLDEST;

impl Store {
    /// Returns whether the state is below the oldest level at which this version works.
    pub fn awaits_rise(&self) -> bool {
        self.levels().current.is_some_and(|level| level < OLDEST)
    }

    /// Waits until the state has a level at which this version works.
    pub async fn until_risen(&self) {
        let mut subscription = self.subscribe_to(Topics { cluster: true, ..Topics::NONE });
        while self.awaits_rise() {
            subscription.changed().await;
        }
    }
}
