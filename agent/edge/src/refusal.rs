//! The reasons for which the edge ends a request itself, with their status codes.

use http::StatusCode;

/// The text goes to the client and into the access log. It never contains a part of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EdgeRefusal {
    #[error("the request needs exactly one valid host")]
    BadHost,
    #[error("the path is ambiguous")]
    BadPath,
    #[error("the body of the request is incomplete or has an unknown encoding")]
    BadBody,
    #[error("the request is not valid HTTP; a URL must percent-encode \", <, >, ` and bytes that are not UTF-8")]
    Unreadable,
    #[error("the head of the request is too large")]
    LargeHead,
    #[error("this site needs a user name and a password")]
    NoPassword,
    #[error("this site does not allow the client's address")]
    NotAllowed,
    #[error("no route matches this host and path")]
    NoRoute,
    #[error("the method CONNECT is not supported")]
    Connect,
    #[error("the client was silent for too long")]
    SilentClient,
    #[error("the body of the request is larger than the route allows")]
    TooLarge,
    #[error("too many passwords wait for their check")]
    TooManyPasswords,
    #[error("no task of the service accepts connections on the route's port")]
    Unreachable,
    #[error("the connection to the task ended without a complete response")]
    BrokenResponse,
    #[error("the service has no ready task")]
    NoTask,
    #[error("too many requests wait for the service")]
    Overloaded,
    #[error("the route is paused")]
    Paused,
    #[error("the settings of the route are invalid")]
    BadRoute,
    #[error("the task was silent for longer than the route's timeout")]
    SilentTask,
}

impl EdgeRefusal {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::BadHost | Self::BadPath | Self::BadBody | Self::Unreadable => StatusCode::BAD_REQUEST,
            Self::LargeHead => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::NoPassword => StatusCode::UNAUTHORIZED,
            Self::NotAllowed => StatusCode::FORBIDDEN,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::Connect => StatusCode::METHOD_NOT_ALLOWED,
            Self::SilentClient => StatusCode::REQUEST_TIMEOUT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooManyPasswords => StatusCode::TOO_MANY_REQUESTS,
            Self::Unreachable | Self::BrokenResponse => StatusCode::BAD_GATEWAY,
            Self::NoTask | Self::Overloaded | Self::BadRoute | Self::Paused => StatusCode::SERVICE_UNAVAILABLE,
            Self::SilentTask => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}
