//! Counts how often each interesting situation occurs. An invariant proves nothing if the situation
//! that it checks never occurs. So a test with many seeds fails if any situation in [`REQUIRED`] is
//! missing.

use std::collections::BTreeMap;

/// The situations that must occur in the default seeds.
pub(crate) const REQUIRED: [&str; 48] = [
    "autoscaler steps",
    "autoscaler steps down",
    "backups restored",
    "boots without the disk",
    "complete runs",
    "databases renamed",
    "databases started on their rows",
    "dependencies met",
    "files delivered",
    "files refused",
    "files replaced in a running task",
    "health checks failed",
    "health checks passed",
    "levels raised",
    "machines joined again",
    "moves without an attempt",
    "network changes sent",
    "peers kept in a new session",
    "placements with an anti-affinity",
    "preemptions",
    "programs started on their data",
    "rebalancing moves",
    "recoveries cancelled",
    "recoveries of several volumes",
    "restarts",
    "rollbacks",
    "scheduled runs",
    "secret versions",
    "secret versions that roll",
    "changes after their dependencies",
    "snapshots stored",
    "stack deploys",
    "stack deploys completed",
    "stack deploys that prune",
    "stack rollbacks",
    "stack rollbacks after a failure",
    "stacks removed",
    "standbys taken",
    "start-first steps",
    "tasks returned to their volumes",
    "update steps",
    "updates completed",
    "volume moves",
    "volumes kept in a prune",
    "volumes moved with their rows",
    "volumes recovered",
    "volumes restored",
    "ways out taken",
];

/// Number of times that each situation has occurred.
#[derive(Debug, Default)]
pub(crate) struct Scenarios(pub(crate) BTreeMap<&'static str, u64>);

impl Scenarios {
    pub(crate) fn count(&mut self, name: &'static str) {
        *self.0.entry(name).or_default() += 1;
    }

    pub(crate) fn count_if(&mut self, is_reached: bool, name: &'static str) {
        if is_reached {
            self.count(name);
        }
    }
}
