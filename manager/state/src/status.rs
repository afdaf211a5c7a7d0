//! Maps each error to a gRPC status code. The crates above have such a file for their own errors.
//! The gRPC message contains the whole error chain, so a user sees in one
//! line what failed and why.

use std::error::Error;

use skep_proto::chain::chain;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::reason::Reason;
use tonic::{Code, Status};

use crate::caller::CallerError;
use crate::store::{FileError, ProposeError, Refusal};

/// Creates a gRPC status. The message is shortened, because it can contain long input from the
/// caller, and gRPC sends the message in a header of limited size.
pub fn status(code: Code, error: &(dyn Error + 'static)) -> Status {
    Status::new(code, shorten(&format!("failed to {}", chain(error)), REASON_BYTES_MAX))
}

impl From<CallerError> for Status {
    fn from(error: CallerError) -> Self {
        let code = match error {
            CallerError::Anonymous => Code::Unauthenticated,
            CallerError::NoState => Code::Unavailable,
            CallerError::NotANode
            | CallerError::Unreviewed
            | CallerError::OtherCluster { .. }
            | CallerError::Removed { .. }
            | CallerError::Expired { .. }
            | CallerError::OtherKey { .. }
            | CallerError::NotAManager { .. } => Code::PermissionDenied,
        };
        match error {
            // Tag this error so that clients can recognize it. It occurs when a user calls a
            // manager that was demoted but does not know that yet.
            CallerError::NotAManager { .. } => Reason::NotAManager.add_to(status(code, &error)),
            _ => status(code, &error),
        }
    }
}

fn refusal_code(refusal: &Refusal) -> Code {
    match refusal {
        Refusal::Stale { .. } => Code::Aborted,
        Refusal::NoNode(_) | Refusal::NoService(_) | Refusal::NoTask(_) | Refusal::NoObject(_) => Code::NotFound,
        Refusal::Exists(_)
        | Refusal::NameTaken { .. }
        | Refusal::PortTaken { .. }
        | Refusal::ObjectExists { .. }
        | Refusal::ApiTokenExists(_) => Code::AlreadyExists,
        Refusal::File(FileError::InUse { .. } | FileError::VersionsFull { .. }) => Code::FailedPrecondition,
        Refusal::File(_) => Code::InvalidArgument,
        Refusal::ObjectsFull { .. } | Refusal::ApiTokensFull => Code::ResourceExhausted,
        Refusal::Token(_) | Refusal::NoToken => Code::PermissionDenied,
        Refusal::Immutable { .. } => Code::InvalidArgument,
        _ => Code::FailedPrecondition,
    }
}

/// Returns the code for a proposal that has failed.
#[must_use]
pub fn propose_code(error: &ProposeError) -> Code {
    match error {
        ProposeError::Refused(refusal) => refusal_code(refusal),
        ProposeError::NotLeader | ProposeError::ReadOnly(_) => Code::Unavailable,
        ProposeError::Forbidden(_) => Code::PermissionDenied,
        ProposeError::Busy => Code::ResourceExhausted,
        ProposeError::TooLarge { .. } => Code::InvalidArgument,
    }
}
