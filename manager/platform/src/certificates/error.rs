//! Errors of the calls of users, and of orders.

use std::time::Duration;

use skep_manager_state::store::ProposeError;

/// A call about certificates that failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateCallError {
    /// The text never quotes the value, which may be a credential.
    #[error("set --acme-{flag}: {rule}")]
    Setting { flag: &'static str, rule: &'static str },
    #[error("order a certificate for {0}: no route with TLS has this host; see `skep route ls`")]
    NoHost(String),
    #[error("order a certificate for {host}: {reason}")]
    NotNow { host: String, reason: String },
    #[error(transparent)]
    Write(#[from] ProposeError),
}

/// The reason why an order has given no certificate. The kind decides about the next try.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum OrderFailure {
    /// The same order can succeed in a moment.
    #[error("{0}")]
    Temporary(String),
    /// The CA has forgotten the order, so a new one can succeed.
    #[error("{0}")]
    Lost(String),
    #[error("the CA does not know the account of this swarm")]
    NoAccount,
    /// The CA has not found the answer to its challenge. It counts such failures.
    #[error("{0}")]
    Unproven(String),
    /// The same request would fail again.
    #[error("{0}")]
    Rejected(String),
    /// The order of a wildcard waits for its self-check, which has the whole reason.
    #[error("")]
    Held,
    /// The CA asks for a pause, for this name or for all.
    #[error("{reason}")]
    Limited { reason: String, wait: Duration, is_for_all: bool },
}
