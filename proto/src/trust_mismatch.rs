//! Detects a trust mismatch: a manager is reachable, but one side does not accept the other side's
//! certificate.
//!
//! A mismatch occurs if the cluster's root certificate was replaced while one of the machines was
//! offline. Callers must distinguish a mismatch from an unreachable manager, because retries do not
//! fix a mismatch: an operator must act. Both agents and managers use this check, although they
//! connect in different ways.

use std::error::Error;
use std::io;
use std::iter::successors;

use rustls::{AlertDescription, CertificateError, OtherError};

/// Skep's own reasons for rejecting a manager's certificate, in addition to the standard TLS
/// errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustMismatch {
    /// The peer claims to be a manager of this swarm, but the two sides trust different root
    /// certificates.
    #[error("a manager of this swarm answers, but one of the two does not know the other's root certificate")]
    Root,
    /// The peer belongs to another swarm or is not a manager.
    #[error("the node that answers is not a manager of this swarm")]
    Swarm,
}

impl From<TrustMismatch> for rustls::Error {
    fn from(why: TrustMismatch) -> Self {
        Self::InvalidCertificate(CertificateError::Other(OtherError(std::sync::Arc::new(why))))
    }
}

/// A [`TrustMismatch::Root`] error that includes the peer's certificate. The certificate tells the
/// caller which root certificate the peer uses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", TrustMismatch::Root)]
pub struct UntrustedManager {
    /// The certificate in DER.
    pub certificate: Vec<u8>,
}

impl From<UntrustedManager> for rustls::Error {
    fn from(why: UntrustedManager) -> Self {
        Self::InvalidCertificate(CertificateError::Other(OtherError(std::sync::Arc::new(why))))
    }
}

/// Returns the peer's certificate if the connection failed with an [`UntrustedManager`] error.
#[must_use]
pub fn untrusted_manager<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a UntrustedManager> {
    successors(Some(error), |&error| error.source()).find_map(|error| match typed(error)? {
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(why))) => why.downcast_ref(),
        _ => None,
    })
}

/// Finds the TLS error in `error`, even if it is wrapped in an I/O error. Returns `None` if there
/// is no TLS error.
fn typed<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    error.downcast_ref().or(inner.and_then(|inner| inner.downcast_ref()))
}

/// Returns whether the connection failed with [`TrustMismatch::Root`].
#[must_use]
pub fn is_trust_mismatch(error: &(dyn Error + 'static)) -> bool {
    successors(Some(error), |&error| error.source()).any(|error| {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        error.downcast_ref() == Some(&TrustMismatch::Root)
            || typed(error).is_some_and(is_tls_mismatch)
            || inner.is_some_and(|inner| is_alert_text(&inner.to_string()))
    })
}

/// The TLS alerts that a server sends when it rejects our certificate. They arrive only after we
/// have verified the server's identity.
const ALERTS: [AlertDescription; 2] = [AlertDescription::UnknownCA, AlertDescription::DecryptError];

fn is_tls_mismatch(error: &rustls::Error) -> bool {
    match error {
        rustls::Error::AlertReceived(alert) => ALERTS.contains(alert),
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(why))) => {
            why.downcast_ref() == Some(&TrustMismatch::Root) || why.is::<UntrustedManager>()
        }
        _ => false,
    }
}

/// Returns whether `text` is the message of one of the [`ALERTS`]. Comparing text is the only
/// option: in TLS 1.3 these alerts arrive after HTTP/2 has started, and the HTTP/2 library discards
/// the error type.
fn is_alert_text(text: &str) -> bool {
    ALERTS.iter().any(|alert| rustls::Error::AlertReceived(*alert).to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("reach a manager")]
    struct ConnectFailure(#[source] io::Error);

    #[test]
    fn unknown_root_certificate_is_detected_as_a_trust_mismatch() {
        let outer = |error: rustls::Error| ConnectFailure(io::Error::new(io::ErrorKind::InvalidData, error));
        for alert in ALERTS.map(rustls::Error::AlertReceived) {
            let as_text = ConnectFailure(io::Error::new(io::ErrorKind::InvalidData, alert.to_string()));
            assert!(is_trust_mismatch(&as_text) && is_trust_mismatch(&outer(alert)), "{as_text:?}");
        }
        assert!(is_trust_mismatch(&outer(TrustMismatch::Root.into())) && is_trust_mismatch(&TrustMismatch::Root));
        let shown = UntrustedManager { certificate: vec![1, 2] };
        let error = outer(shown.clone().into());
        assert!(is_trust_mismatch(&error));
        assert_eq!(
            (untrusted_manager(&error), untrusted_manager(&outer(TrustMismatch::Root.into()))),
            (Some(&shown), None)
        );
        assert!(!is_trust_mismatch(&outer(TrustMismatch::Swarm.into())));
        assert!(!is_trust_mismatch(&outer(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure))));
        assert!(!is_trust_mismatch(&outer(CertificateError::Expired.into())));
        assert!(!is_trust_mismatch(&ConnectFailure(io::Error::from(io::ErrorKind::ConnectionRefused))));
    }
}
