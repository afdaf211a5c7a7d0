//! The state of the snapshots that one volume has in one target.
//!
//! The stored form writes an absent time as 0. Only this file reads that.

use super::Moment;
use crate::pb::{self, BackupFailure};

/// The result of the last attempt to take a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryState {
    /// No attempt counts, so the next one is due. The data is new, has moved or was restored, or its target has changed.
    Untried,
    /// The last attempt has stored a snapshot.
    Saved {
        /// The end of the attempt.
        tried_at: Moment,
    },
    /// The last attempt has failed.
    Failing {
        /// The end of the attempt.
        tried_at: Moment,
        /// Number of the failed attempts since the last success.
        failures: u32,
        /// The cause of its error.
        failure: BackupFailure,
    },
}

fn moment(unix_ms: u64) -> Option<Moment> {
    (unix_ms > 0).then_some(Moment(unix_ms))
}

impl pb::RepositoryStatus {
    /// Returns the result of the last attempt.
    #[must_use]
    pub fn state(&self) -> RepositoryState {
        match (moment(self.tried_at), self.failures) {
            (None, _) => RepositoryState::Untried,
            (Some(tried_at), 0) => RepositoryState::Saved { tried_at },
            (Some(tried_at), failures) => RepositoryState::Failing { tried_at, failures, failure: self.failure() },
        }
    }

    /// Returns whether the volume gets further snapshots in this target.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        moment(self.wanted_since).is_some()
    }

    /// Returns whether the target has a snapshot of the volume.
    #[must_use]
    pub fn has_snapshot(&self) -> bool {
        moment(self.saved_at).is_some()
    }

    /// Returns whether an attempt has failed since the last success.
    #[must_use]
    pub fn has_failures(&self) -> bool {
        self.failures > 0
    }

    /// Returns whether no snapshot exists, because the holder has had no room for the first one.
    #[must_use]
    pub fn is_too_large(&self) -> bool {
        !self.has_snapshot() && self.failure() == BackupFailure::HolderFull
    }

    /// Makes the next snapshot due at once.
    pub fn make_due(&mut self) {
        self.tried_at = 0;
    }

    /// Ends the further snapshots in this target.
    pub fn stop_wanting(&mut self) {
        self.wanted_since = 0;
    }

    /// Forgets the snapshots, because they are out of reach.
    pub fn forget_snapshots(&mut self) {
        self.saved_at = 0;
        self.snapshot.clear();
    }

    /// Forgets the failed attempts.
    pub fn forget_failures(&mut self) {
        self.failures = 0;
        self.needed_pause_ms = 0;
        self.error.clear();
        self.set_failure(BackupFailure::Unspecified);
    }
}
