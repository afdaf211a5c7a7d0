//! Counts the restarts of tasks in the memory of each manager.

use std::collections::BTreeMap;

use skep_proto::model::{Moment, ServiceId};

use super::super::state::State;
use super::Store;
use crate::sys;

/// The restarts since the start of this manager, by service.
#[derive(Debug)]
pub(super) struct RestartCounts {
    /// A starting manager applies old entries again. Their restarts must not look like new ones.
    since: Moment,
    by_service: BTreeMap<ServiceId, u64>,
}

impl Default for RestartCounts {
    fn default() -> Self {
        Self { since: sys::now(), by_service: BTreeMap::new() }
    }
}

impl RestartCounts {
    pub(super) fn add(&mut self, state: &State, restarts: &[(ServiceId, Moment)]) {
        for (service, _) in restarts.iter().filter(|(_, at)| *at >= self.since) {
            *self.by_service.entry(*service).or_default() += 1;
        }
        if self.by_service.len() > state.service_count() {
            self.by_service.retain(|id, _| state.service(*id).is_some());
        }
    }
}

impl Store {
    /// Returns how many tasks of each service were restarted since this manager started.
    #[must_use]
    pub fn restarts(&self) -> BTreeMap<ServiceId, u64> {
        self.inner.restarts.lock().by_service.clone()
    }
}
