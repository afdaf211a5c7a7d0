//! Decides when to call former managers, and interprets their replies. A former manager is one that
//! was excluded when a cluster recovery started a new epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_proto::model::{ClusterEpoch, Moment};

/// Initial retry delay for a former manager that did not answer. The delay doubles after each call,
/// so that a machine that is gone for good causes few calls. The delay is capped at one minute, so
/// that a returning machine learns of the new epoch within a minute, even years later.
const RETRY_DELAY: DoublingDelay = DoublingDelay { first: Duration::from_secs(1), max: Duration::from_secs(60) };

/// The retry schedule: for each address, the time of the next call and the last backoff delay.
#[derive(Debug, Default)]
pub struct CallSchedule(BTreeMap<String, (Moment, Duration)>);

/// How the epoch of another manager compares with the epoch of this manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochRelation {
    /// The other manager has the same epoch, and need not be called again.
    Same,
    /// The other manager has a later epoch, so our epoch is outdated.
    Later(ClusterEpoch),
    /// The other manager has an earlier epoch, or no state yet. It must be called again until it
    /// has joined our epoch.
    Earlier,
}

impl CallSchedule {
    /// Returns the addresses of the former managers that must be called now.
    #[must_use]
    pub fn due(&self, former: &[String], now: Moment) -> Vec<String> {
        former.iter().filter(|address| self.at(address) <= now).cloned().collect()
    }

    /// Returns the time of the next call, or `None` if there is no address.
    #[must_use]
    pub fn wake_at(&self, former: &[String]) -> Option<Moment> {
        former.iter().map(|address| self.at(address)).min()
    }

    /// Schedules the next call to this address, with backoff. The calls repeat until that manager
    /// has joined the current epoch.
    pub(crate) fn postpone(&mut self, address: &str, now: Moment) {
        let wait = self.0.get(address).map_or(RETRY_DELAY.first, |(_, wait)| RETRY_DELAY.after(*wait));
        self.0.insert(address.to_owned(), (now + wait, wait));
    }

    fn at(&self, address: &str) -> Moment {
        self.0.get(address).map_or(Moment(0), |(at, _)| *at)
    }
}

impl EpochRelation {
    /// Compares the epoch of another manager with ours.
    #[must_use]
    pub fn of(theirs: Option<ClusterEpoch>, ours: ClusterEpoch) -> Self {
        match theirs {
            Some(theirs) if theirs == ours => Self::Same,
            Some(theirs) if theirs > ours => Self::Later(theirs),
            _ => Self::Earlier,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_former_manager_is_retried_with_backoff() {
        let former = ["a:1".to_owned(), "b:1".to_owned()];
        let (mut calls, mut now) = (CallSchedule::default(), Moment(0));
        assert_eq!(calls.due(&former, now), former);
        let mut waits = Vec::new();
        for _ in 0..9 {
            calls.postpone("a:1", now);
            assert_eq!(calls.due(&former, now), ["b:1"], "the other address is not delayed");
            let next = calls.wake_at(&former[..1]).unwrap();
            waits.push(next.since(now).as_secs());
            now = next;
            assert_eq!(calls.due(&former, now), former);
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(calls.wake_at(&[]), None);
    }

    #[test]
    fn epoch_of_a_peer_is_classified_as_older_equal_or_newer() {
        for (theirs, means) in [
            (None, EpochRelation::Earlier),
            (Some(ClusterEpoch(4)), EpochRelation::Earlier),
            (Some(ClusterEpoch(5)), EpochRelation::Same),
            (Some(ClusterEpoch(6)), EpochRelation::Later(ClusterEpoch(6))),
        ] {
            assert_eq!(EpochRelation::of(theirs, ClusterEpoch(5)), means);
        }
    }
}
