//! Finds out which of two managers has an outdated root certificate when they reject each other's
//! certificates. The operator needs to know which manager to repair.

use std::collections::BTreeSet;
use std::error::Error;

use skep_proto::model::Moment;
use skep_proto::proof::is_signed;
use skep_proto::trust_mismatch::{is_trust_mismatch, untrusted_manager};

use super::Store;
use crate::caller::{MANAGER_OU, validity};

/// Which of two managers has the outdated root certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutdatedRoot {
    /// The other manager is outdated. Its certificate was signed by a root that our cluster has
    /// replaced. That manager missed the replacement, or its disk was restored from an old copy.
    Theirs,
    /// This manager is outdated, because it missed a replacement of the root. The other manager's
    /// certificate was signed by a newer root that this manager does not know.
    Ours,
}

impl Store {
    /// Returns which manager has an outdated root, after a connection or call to another manager
    /// has failed. Returns `None` if the call failed for another reason.
    #[must_use]
    pub fn outdated_root(&self, error: &(dyn Error + 'static)) -> Option<OutdatedRoot> {
        if !is_trust_mismatch(error) {
            return None;
        }
        let past = self.read().cluster().map(|cluster| cluster.past_roots.clone()).unwrap_or_default();
        let is_old = untrusted_manager(error).is_some_and(|shown| {
            // Validate the certificate as if the current time were the end of its validity period.
            // The certificate may already have expired, for example if the machine was restored
            // from an old copy. Only the signer matters here.
            let then = validity(&shown.certificate).map_or(0, |(_, until)| until);
            let then = Moment(u64::try_from(then).unwrap_or(0).saturating_mul(1_000));
            is_signed(MANAGER_OU, &shown.certificate, &past, then)
        });
        Some(if is_old { OutdatedRoot::Theirs } else { OutdatedRoot::Ours })
    }

    /// Records whether this manager or its peer `raft_id` has an outdated root certificate. If
    /// `why` is `None`, the record for that peer is cleared.
    pub(crate) fn set_trust_mismatch(&self, raft_id: u64, why: Option<OutdatedRoot>) {
        let mut trust_mismatch = self.inner.trust_mismatch.lock();
        match why {
            Some(why) => trust_mismatch.insert(raft_id, why),
            None => trust_mismatch.remove(&raft_id),
        };
    }

    /// Returns whether this manager has an outdated root.
    #[must_use]
    pub fn has_trust_mismatch(&self) -> bool {
        self.inner.trust_mismatch.lock().values().any(|why| *why == OutdatedRoot::Ours)
    }

    /// Returns the Raft ids of the managers that answer but have an outdated root.
    #[must_use]
    pub fn managers_with_outdated_root(&self) -> BTreeSet<u64> {
        let trust_mismatch = self.inner.trust_mismatch.lock();
        trust_mismatch.iter().filter(|(_, why)| **why == OutdatedRoot::Theirs).map(|(id, _)| *id).collect()
    }
}
