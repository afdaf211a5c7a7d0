//! Maps each error to a gRPC status code. The mapping is a top-level module, because it covers the
//! errors of all components. The gRPC message contains the whole error chain, so a user sees in one
//! line what failed and why.

use crate::net::NodeFailure;
use std::error::Error;

use skep_proto::chain::chain;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::reason::Reason;
use tonic::{Code, Status};

use crate::access::AccessError;
use crate::access::one_off::OneOffError;
use crate::api::ApiError;
use crate::api::lookup::LookupError;
use crate::backups::SnapshotError;
use crate::ca::CaError;
use crate::caller::CallerError;
use crate::certificates::CertificateCallError;
use crate::dispatcher::DispatchError;
use crate::follow::FollowError;
use crate::forward::ForwardError;
use crate::guard::{GuardError, LoginError};
use crate::history::HistoryError;
use crate::images::ClusterImageError;
use crate::membership::MembershipError;
use crate::routes::{PauseError, UnknownRoute};
use crate::store::{FileError, ProposeError, Refusal};
use crate::volumes::{MoveError, VolumeRequestError};

/// Creates a gRPC status. The message is shortened, because it can contain long input from the
/// caller, and gRPC sends the message in a header of limited size.
fn status(code: Code, error: &(dyn Error + 'static)) -> Status {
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

fn propose_code(error: &ProposeError) -> Code {
    match error {
        ProposeError::Refused(refusal) => refusal_code(refusal),
        ProposeError::NotLeader | ProposeError::ReadOnly(_) => Code::Unavailable,
        ProposeError::Forbidden(_) => Code::PermissionDenied,
        ProposeError::Busy => Code::ResourceExhausted,
        ProposeError::TooLarge { .. } => Code::InvalidArgument,
    }
}

impl From<CaError> for Status {
    fn from(error: CaError) -> Self {
        let code = match &error {
            CaError::NoCluster => Code::Unavailable,
            CaError::Token(_) | CaError::Request(_) | CaError::RequestLength { .. } | CaError::Convert(_) => {
                Code::InvalidArgument
            }
            CaError::Attempt => Code::InvalidArgument,
            CaError::UnknownAttempt => Code::NotFound,
            CaError::AlreadyConnected { .. } => Code::AlreadyExists,
            CaError::OtherSwarm | CaError::WrongSecret | CaError::Grant(_) => Code::PermissionDenied,
            CaError::NewRoot(_) | CaError::InvalidRoot(_) | CaError::IncompleteRoot => Code::InvalidArgument,
            CaError::CannotAbandon { .. } | CaError::NoRotation => Code::FailedPrecondition,
            CaError::Root(_) | CaError::Sign { .. } | CaError::Key(_) => Code::Internal,
            CaError::Caller(error) => return (*error).into(),
            CaError::Write(error) => propose_code(error),
        };
        status(code, &error)
    }
}

impl From<CertificateCallError> for Status {
    fn from(error: CertificateCallError) -> Self {
        let code = match &error {
            CertificateCallError::Setting { .. } => Code::InvalidArgument,
            CertificateCallError::NoHost(_) => Code::NotFound,
            CertificateCallError::NotNow { .. } => Code::FailedPrecondition,
            CertificateCallError::Write(error) => propose_code(error),
        };
        status(code, &error)
    }
}

impl From<DispatchError> for Status {
    fn from(error: DispatchError) -> Self {
        let code = match &error {
            DispatchError::Caller(error) => return (*error).into(),
            DispatchError::Hello | DispatchError::Message(_) | DispatchError::TooLarge { .. } => Code::InvalidArgument,
            DispatchError::ForeignTask { .. } => Code::PermissionDenied,
            DispatchError::Silent => Code::DeadlineExceeded,
            DispatchError::Broken => Code::Cancelled,
        };
        status(code, &error)
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let code = match &error {
            ApiError::Caller(error) => return (*error).into(),
            ApiError::Convert(_)
            | ApiError::Invalid(_)
            | ApiError::Object(_)
            | ApiError::Connection(_)
            | ApiError::OverlaySettings
            | ApiError::NoVersion { .. }
            | ApiError::Rename { .. } => Code::InvalidArgument,
            ApiError::Lookup(LookupError::None { .. }) => Code::NotFound,
            ApiError::Lookup(LookupError::Ambiguous { .. } | LookupError::Empty { .. }) => Code::InvalidArgument,
            ApiError::NoCluster => Code::Unavailable,
            ApiError::Stack { .. } | ApiError::NoExternalVolume { .. } => Code::InvalidArgument,
            ApiError::Rollout(_) => Code::FailedPrecondition,
            ApiError::Token(_) => Code::Internal,
            ApiError::TokenLife | ApiError::TokenUses { .. } | ApiError::TokenUnlimited => Code::InvalidArgument,
            ApiError::TokenGone => Code::Aborted,
            ApiError::TooManyTokens { .. } | ApiError::Backups => Code::ResourceExhausted,
            ApiError::KeyId(_) | ApiError::RaftTiming | ApiError::OtherData { .. } => Code::InvalidArgument,
            ApiError::NoUnlockKey { .. } => Code::NotFound,
            ApiError::NotDown { .. }
            | ApiError::NotPossible { .. }
            | ApiError::AutolockOff { .. }
            | ApiError::SingleWriters { .. }
            | ApiError::LiveSingleWriters { .. }
            | ApiError::NodeHasData { .. }
            | ApiError::NodeHasSnapshots { .. }
            | ApiError::RemoveManager { .. }
            | ApiError::RemoveVoter { .. }
            | ApiError::Replaced { .. }
            | ApiError::Demote { .. } => Code::FailedPrecondition,
            ApiError::Write(error) => propose_code(error),
        };
        status(code, &error)
    }
}

impl From<GuardError> for Status {
    fn from(error: GuardError) -> Self {
        let code = match &error {
            GuardError::Shape(_) | GuardError::UnknownToken | GuardError::Expired(_) | GuardError::LoginExpired(_) => {
                Code::Unauthenticated
            }
            GuardError::NotFound { answer, .. } => return ApiError::Lookup(answer.clone()).into(),
            GuardError::ForeignTask(_) => Code::NotFound,
            GuardError::Malformed => Code::InvalidArgument,
            GuardError::TooLarge(_) | GuardError::Streams(_) => Code::ResourceExhausted,
            _ => Code::PermissionDenied,
        };
        status(code, &error)
    }
}

impl From<LoginError> for Status {
    fn from(error: LoginError) -> Self {
        let code = match &error {
            LoginError::Rule(_) => Code::InvalidArgument,
            LoginError::Refused(_) | LoginError::UnknownKey => Code::Unauthenticated,
            // UNAVAILABLE would tell the client that the swarm has no leader.
            LoginError::Issuer { .. } => Code::FailedPrecondition,
            LoginError::Busy => Code::ResourceExhausted,
        };
        status(code, &error)
    }
}

impl From<ClusterImageError> for Status {
    fn from(error: ClusterImageError) -> Self {
        use ClusterImageError as E;
        let code = match &error {
            E::Name(_) | E::Id(_) | E::Parts { .. } => Code::InvalidArgument,
            E::NotFound { .. } => Code::NotFound,
            E::InUse { .. } | E::Copies { .. } | E::Node { .. } | E::Claim => Code::FailedPrecondition,
            E::Busy => Code::ResourceExhausted,
            E::Write(error) => propose_code(error),
        };
        status(code, &error)
    }
}

impl From<PauseError> for Status {
    fn from(error: PauseError) -> Self {
        let code = match error {
            PauseError::Unknown(_) => Code::NotFound,
            PauseError::TwoTexts(_) | PauseError::LargePage(_) => Code::InvalidArgument,
            PauseError::ManyPages(_) => Code::ResourceExhausted,
            PauseError::WholeStack { .. } | PauseError::LateNode(_) => Code::FailedPrecondition,
        };
        status(code, &error)
    }
}

impl From<UnknownRoute> for Status {
    fn from(error: UnknownRoute) -> Self {
        status(Code::NotFound, &error)
    }
}

impl From<HistoryError> for Status {
    fn from(error: HistoryError) -> Self {
        let code = match &error {
            HistoryError::Node(LookupError::None { .. }) | HistoryError::Unknown(_) | HistoryError::Revision { .. } => {
                Code::NotFound
            }
            HistoryError::Node(_) | HistoryError::Invalid(_) | HistoryError::Pattern { .. } => Code::InvalidArgument,
            HistoryError::Busy => Code::ResourceExhausted,
            HistoryError::Unpurged(_) => Code::FailedPrecondition,
        };
        status(code, &error)
    }
}

impl From<MoveError> for Status {
    fn from(error: MoveError) -> Self {
        let code = match &error {
            MoveError::Lookup(LookupError::None { .. }) => Code::NotFound,
            MoveError::Lookup(_) => Code::InvalidArgument,
            MoveError::TooFrequent => Code::ResourceExhausted,
            MoveError::Refused { .. } | MoveError::NotMoving { .. } => Code::FailedPrecondition,
            MoveError::Write(error) => propose_code(error),
        };
        status(code, &error)
    }
}

impl From<VolumeRequestError> for Status {
    fn from(error: VolumeRequestError) -> Self {
        let code = match &error {
            VolumeRequestError::Lookup(LookupError::None { .. }) | VolumeRequestError::Missing { .. } => Code::NotFound,
            VolumeRequestError::Lookup(_) => Code::InvalidArgument,
            VolumeRequestError::Refused { .. } => Code::FailedPrecondition,
            VolumeRequestError::Unconfirmed { .. } => Code::DeadlineExceeded,
        };
        status(code, &error)
    }
}

impl From<FollowError> for Status {
    fn from(error: FollowError) -> Self {
        let code = match error {
            FollowError::Write(error) => return ApiError::Write(error).into(),
            FollowError::Invalid(_) | FollowError::Variables(_) => Code::InvalidArgument,
            FollowError::Missing(_) | FollowError::Preview { .. } => Code::NotFound,
            FollowError::Refused(_) | FollowError::Cancel { .. } => Code::FailedPrecondition,
        };
        status(code, &error)
    }
}

impl From<SnapshotError> for Status {
    fn from(error: SnapshotError) -> Self {
        let code = match error {
            SnapshotError::Write(error) => return ApiError::Write(error).into(),
            SnapshotError::Invalid(_) => Code::InvalidArgument,
            SnapshotError::Missing(_) => Code::NotFound,
            SnapshotError::Refused(_) => Code::FailedPrecondition,
        };
        status(code, &error)
    }
}

impl From<AccessError> for Status {
    fn from(error: AccessError) -> Self {
        let code = match &error {
            AccessError::Caller(error) => return (*error).into(),
            AccessError::Id(_) | AccessError::NoStart => Code::InvalidArgument,
            AccessError::File(_) | AccessError::NotOnNode { .. } => Code::FailedPrecondition,
            AccessError::NoTask { .. } => Code::NotFound,
            AccessError::OtherImage { .. } => Code::FailedPrecondition,
            AccessError::TooManyCopies => Code::ResourceExhausted,
            AccessError::NoNetwork => Code::NotFound,
            AccessError::Attachment | AccessError::Secret(_) => Code::InvalidArgument,
            AccessError::NoPermit => Code::FailedPrecondition,
            AccessError::Write(error) => propose_code(error),
            AccessError::NoContainer { .. } => Code::OutOfRange,
            AccessError::Full { .. } | AccessError::TooFrequent => Code::ResourceExhausted,
            AccessError::Node { failure: NodeFailure::Refused(_), .. } => Code::FailedPrecondition,
            AccessError::Node { .. } | AccessError::Broken => Code::Unavailable,
        };
        status(code, &error)
    }
}

impl From<OneOffError> for Status {
    fn from(error: OneOffError) -> Self {
        let code = match &error {
            OneOffError::NoService(_) | OneOffError::Removed(_) => Code::NotFound,
            OneOffError::NoCommand => Code::InvalidArgument,
            OneOffError::NoPlace { .. } => Code::OutOfRange,
            OneOffError::NoNode(_)
            | OneOffError::Unconfined(_)
            | OneOffError::NoData { .. }
            | OneOffError::SecondServer(_)
            | OneOffError::Node { .. } => Code::FailedPrecondition,
        };
        status(code, &error)
    }
}

impl From<ForwardError> for Status {
    fn from(error: ForwardError) -> Self {
        let code = match &error {
            ForwardError::NewField { .. } => Code::FailedPrecondition,
            ForwardError::NoLeader(_)
            | ForwardError::OldLevel
            | ForwardError::Unreachable { .. }
            | ForwardError::StaleLeader { .. }
            | ForwardError::OutcomeUnknown { .. }
            | ForwardError::LeaderLost { .. }
            | ForwardError::LeaderChanged
            | ForwardError::NotLeading { .. }
            | ForwardError::Stopping => Code::Unavailable,
            ForwardError::TooManyCalls { .. } | ForwardError::TooLarge { .. } => Code::ResourceExhausted,
            ForwardError::Unfinished { .. } => Code::DeadlineExceeded,
            ForwardError::Broken => Code::Cancelled,
            ForwardError::LeadershipUnconfirmed(error) => propose_code(error),
            ForwardError::Caller(error) => return (*error).into(),
            ForwardError::CallerHeader { .. } => Code::PermissionDenied,
        };
        status(code, &error)
    }
}

impl From<MembershipError> for Status {
    fn from(error: MembershipError) -> Self {
        let code = match &error {
            MembershipError::Caller(error) => return (*error).into(),
            MembershipError::NoRaftId | MembershipError::Address { .. } => Code::InvalidArgument,
            MembershipError::Unreachable { .. }
            | MembershipError::Levels(_)
            | MembershipError::OtherMachine { .. }
            | MembershipError::NotIdentified { .. }
            | MembershipError::Demoted { .. }
            | MembershipError::Quorum(_) => Code::FailedPrecondition,
            MembershipError::Timeout { .. } => Code::DeadlineExceeded,
            MembershipError::NotLeader => Code::Unavailable,
            MembershipError::Write(error) => propose_code(error),
        };
        status(code, &error)
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::NodeId;

    use super::*;

    #[test]
    fn grpc_error_says_that_the_caller_is_not_a_manager() {
        let node = NodeId::new(7);
        let refused = Status::from(ApiError::Caller(CallerError::NotAManager { node }));
        assert_eq!((refused.code(), Reason::of(&refused)), (Code::PermissionDenied, Some(Reason::NotAManager)));
        let removed = Status::from(ForwardError::Caller(CallerError::Removed { node }));
        assert_eq!((removed.code(), Reason::of(&removed)), (Code::PermissionDenied, None));
    }
}
