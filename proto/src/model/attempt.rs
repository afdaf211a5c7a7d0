//! A machine's attempt to join a cluster. The attempt is identified by a secret that only this
//! machine knows.
//!
//! The secret makes it safe to retry a join request. The id of the new node is a digest of the
//! secret. If the answer is lost, the machine repeats the request with the same secret and gets the
//! same node id. No other machine can join with this id, because the id does not reveal the secret.
//! After the node has connected, the secret is no longer needed.

use std::fmt;

use sha2::{Digest, Sha256};

use super::id::NodeId;

/// Length of the secret in bytes.
pub const ATTEMPT_LEN: usize = 32;

/// Domain separation string. It is hashed together with the secret, so that the digest differs from
/// all other digests in Skep.
const PURPOSE: &[u8] = b"skep join attempt";

/// The secret of one join attempt. `Debug` does not print it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct JoinAttempt([u8; ATTEMPT_LEN]);

impl JoinAttempt {
    /// Creates a join attempt from random bytes. They must come from a cryptographic random
    /// generator.
    #[must_use]
    pub const fn new(secret: [u8; ATTEMPT_LEN]) -> Self {
        Self(secret)
    }

    /// Creates a join attempt from stored or received bytes. Returns `None` if the length is wrong.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the secret as bytes, for storage or a message.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        self.0.to_vec()
    }

    /// Returns the id of the node that this attempt creates.
    ///
    /// # Panics
    /// Never: the digest is longer than an id.
    #[must_use]
    pub fn node(self) -> NodeId {
        let digest: [u8; 32] = Sha256::new().chain_update(PURPOSE).chain_update(self.0).finalize().into();
        let half = digest.first_chunk().expect("a digest has 32 bytes, which is more than 16");
        NodeId::new(u128::from_be_bytes(*half))
    }
}

impl fmt::Debug for JoinAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinAttempt(of {})", self.node())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_is_derived_from_the_join_attempt_id() {
        let (first, second) = (JoinAttempt::new([0x5a; ATTEMPT_LEN]), JoinAttempt::new([0x5b; ATTEMPT_LEN]));
        assert_eq!(JoinAttempt::from_bytes(&first.to_bytes()), Some(first));
        assert_eq!(first.node(), JoinAttempt::new([0x5a; ATTEMPT_LEN]).node());
        assert_ne!(first.node(), second.node());
        assert_eq!(JoinAttempt::from_bytes(&[1; ATTEMPT_LEN - 1]), None);
        let shown = format!("{first:?}");
        assert!(
            shown.contains(&first.node().to_string()) && !shown.contains("90") && !shown.contains("5a5a"),
            "{shown}"
        );
    }
}
