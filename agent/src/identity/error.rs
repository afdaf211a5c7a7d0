//! Errors of a node's identity.

use std::error::Error;
use std::path::PathBuf;

use skep_proto::tls::TlsError;

use crate::vault::VaultError;

/// The reason why a machine has no identity. These messages are shown to the user of `swarm join`.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// No manager could be reached.
    #[error(
        "reach a manager at {address}: check that a manager is there, not a worker, and that its port is open to this machine"
    )]
    Unreachable {
        /// Address of the manager, as HOST:PORT.
        address: String,
        /// The cause.
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    /// No address of a manager is known.
    #[error("get a certificate: no address of a manager is known")]
    NoManagers,
    /// The manager at this address belongs to another cluster.
    #[error(
        "join the swarm: the manager at {address} is not in the cluster of this token, or the swarm's root certificate was replaced \
         since; get a new token with `swarm join-token` there"
    )]
    WrongCluster {
        /// Address of the manager, as HOST:PORT.
        address: String,
    },
    /// The manager refuses the join, in most cases because of the token.
    #[error("join the swarm at {address}: {reason}")]
    NotAdmitted {
        /// Address of the manager, as HOST:PORT.
        address: String,
        /// The explanation from the manager.
        reason: String,
        /// Whether a repeated request would have the same result.
        is_final: bool,
    },
    /// The manager has rejected a request that prepares the join. If it rejects the join request
    /// itself, the error is `NotAdmitted`.
    #[error("join the swarm: the manager at {address} says: {reason}")]
    Refused {
        /// Address of the manager, as HOST:PORT.
        address: String,
        /// The explanation from the manager.
        reason: String,
    },
    /// The certificate is not a valid node certificate.
    #[error("read the node's certificate: {problem}")]
    Certificate {
        /// Description of the problem.
        problem: &'static str,
    },
    /// A file with a certificate is damaged.
    #[error(
        "read {path}: {problem}; restore it from a backup, or remove the node from the swarm with `skep swarm leave --force` and join again"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the problem.
        problem: &'static str,
    },
    /// The key, the certificate and the root certificate do not match.
    #[error("use the node's key and certificate for TLS")]
    Tls(#[from] TlsError),
    /// The node's private key is encrypted, and the vault cannot decrypt it.
    #[error(
        "use the node's key in {path}: it is encrypted, and the file `lock.json` in the data directory, which decrypts it, is missing or from another \
         machine; restore it from a backup, or remove the node from the swarm with `skep swarm leave --force`"
    )]
    Sealed {
        /// The file.
        path: PathBuf,
    },
    /// The vault cannot be used.
    #[error(transparent)]
    Vault(#[from] VaultError),
    /// The key or the signing request could not be created.
    #[error("create a key and a signing request")]
    Key(#[source] rcgen::Error),
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
}

impl IdentityError {
    /// Returns whether a repeated join request would fail in the same way.
    #[must_use]
    pub fn is_final(&self) -> bool {
        match self {
            Self::WrongCluster { .. } => true,
            Self::NotAdmitted { is_final, .. } => *is_final,
            _ => false,
        }
    }

    /// Returns whether the result of a join request is unknown, because the leader was changing or
    /// there was no leader.
    #[must_use]
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::NotAdmitted { is_final: false, .. })
    }

    /// Returns whether this error occurred before the join request reached a manager.
    #[must_use]
    pub fn is_before_request(&self) -> bool {
        self.is_final() || matches!(self, Self::Unreachable { .. } | Self::Refused { .. })
    }
}
