//! Errors of registries.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

pub use super::search::SearchError;
use crate::ImageError;

/// The error of a failed request to a registry.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// An image could not be pulled.
    #[error("pull {image}")]
    Pull {
        /// Name of the image.
        image: String,
        /// The cause of the failure. All callers that waited for the same pull share this value.
        #[source]
        source: Arc<Self>,
    },
    /// An image could not be pushed.
    #[error("push {image}")]
    Push {
        /// Name of the image.
        image: String,
        /// The cause.
        #[source]
        source: Box<Self>,
    },
    /// The registry does not allow this user to write to the repository.
    #[error(
        "write to {repository} on {server}: it refuses this; log in as a user who may push there (skep login){detail}"
    )]
    PushDenied {
        /// Name of the server.
        server: String,
        /// Path of the repository.
        repository: String,
        /// The error message of the registry in parentheses, or an empty text.
        detail: String,
    },
    /// The registry denies access. Its response does not reveal whether the image exists.
    #[error("find {repository} on {server}: it does not exist, or it needs a login (skep login){detail}")]
    Denied {
        /// Name of the server.
        server: String,
        /// Path of the repository.
        repository: String,
        /// The error message of the registry in parentheses, or an empty text.
        detail: String,
    },
    /// The registry does not have the content.
    #[error("find {what} on {server}: it does not exist there{detail}")]
    NotFound {
        /// Name of the server.
        server: String,
        /// The repository with the tag or digest.
        what: String,
        /// The error message of the registry in parentheses, or an empty text.
        detail: String,
    },
    /// The registry refuses the credentials.
    #[error("log in to {server}: it refuses this user name or password{detail}")]
    BadCredentials {
        /// Name of the server.
        server: String,
        /// The error message of the registry in parentheses, or an empty text.
        detail: String,
    },
    /// The server demands a client certificate, and has not got a valid one.
    #[error(
        "log in to {server}: it needs a client certificate that it trusts; store one as client.cert and client.key in /etc/docker/certs.d/{server}"
    )]
    ClientCertificate {
        /// Name of the server.
        server: String,
    },
    /// The registry refuses a pull, and the node's own login could not be read.
    #[error("the login of this node cannot be read ({reason})")]
    NodeLogin {
        /// Why the login could not be read.
        reason: String,
        /// The refusal of the registry.
        #[source]
        source: Box<Self>,
    },
    /// The registry's rate limit was reached, so it temporarily refuses all requests.
    #[error("ask {server}: it accepts no more requests{}; log in for a higher limit, or use a mirror", wait(*.retry_after))]
    TooManyRequests {
        /// Name of the server.
        server: String,
        /// The time after which the registry accepts requests again, if it is known.
        retry_after: Option<Duration>,
    },
    /// The registry answered with an error status that has no separate variant here.
    #[error("ask {server}: it answered with status {status}{detail}")]
    Status {
        /// Name of the server.
        server: String,
        /// The HTTP status.
        status: u16,
        /// The error message of the registry in parentheses, or an empty text.
        detail: String,
    },
    /// No connection to the server is possible.
    #[error("reach {server}: {reason}")]
    Unreachable {
        /// Name of the server.
        server: String,
        /// The causes, joined by colons.
        reason: String,
    },
    /// The connection broke, or no data arrived for too long.
    #[error("read the answer of {server}: {reason}")]
    Interrupted {
        /// Name of the server.
        server: String,
        /// The cause.
        reason: String,
    },
    /// The server's response violates the protocol.
    #[error("read the answer of {server}: {reason}")]
    Malformed {
        /// Name of the server.
        server: String,
        /// Description of the violation.
        reason: &'static str,
    },
    /// The credentials were not sent to the token service, because an attacker could intercept
    /// them.
    #[error(
        "send the password to {service}: {server} names this token service, but one of the two connections is not encrypted, so an attacker could get the password"
    )]
    UntrustedTokenService {
        /// The registry.
        server: String,
        /// URL of the token service.
        service: String,
    },
    /// The name does not refer to an image for the requested platform.
    #[error(transparent)]
    Search(#[from] SearchError),
    /// The image store refuses the content, or the disk is full.
    #[error(transparent)]
    Image(#[from] ImageError),
}

fn wait(retry_after: Option<Duration>) -> String {
    retry_after.map_or_else(String::new, |delay| format!(" for {} seconds", delay.as_secs()))
}

impl RegistryError {
    /// Returns whether the same request may succeed a moment later.
    pub(super) fn is_temporary(&self) -> bool {
        match self {
            Self::TooManyRequests { .. } | Self::Interrupted { .. } => true,
            Self::Status { status, .. } => super::retry::is_temporary(*status),
            _ => false,
        }
    }

    /// Returns how long the registry wants the client to wait before a retry.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::TooManyRequests { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Returns whether this machine caused the error. In this case, a request to another server
    /// would fail, too.
    pub(super) fn is_local(&self) -> bool {
        matches!(self, Self::Image(ImageError::NoSpace { .. } | ImageError::Disk { .. }))
    }

    /// Returns whether the registry is unreachable or has a temporary failure. Returns `false` if
    /// the registry has denied access or does not have the image.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Pull { source, .. } => source.is_unavailable(),
            Self::Unreachable { .. } => true,
            other => other.is_temporary(),
        }
    }

    /// Returns whether the registry has refused the login, or may need one.
    #[must_use]
    pub fn needs_login(&self) -> bool {
        match self {
            Self::Pull { source, .. } => source.needs_login(),
            Self::Denied { .. } | Self::BadCredentials { .. } | Self::NodeLogin { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the registry said that the image does not exist or that a login is needed.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        match self {
            Self::Pull { source, .. } => source.is_not_found(),
            Self::NotFound { .. } | Self::Denied { .. } => true,
            _ => false,
        }
    }
}

/// Returns an error and all its causes, outermost first.
pub(super) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

pub(super) fn with_causes(error: &(dyn Error + 'static)) -> String {
    causes(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

pub(super) fn innermost(error: &(dyn Error + 'static)) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}
