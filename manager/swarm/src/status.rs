//! Maps each error of the swarm to a gRPC status code.

use tonic::{Code, Status};

use crate::access::AccessError;
use crate::access::one_off::OneOffError;
use crate::ca::CaError;
use crate::dispatcher::DispatchError;
use crate::forward::ForwardError;
use crate::membership::MembershipError;
use crate::requests::ApiError;
use crate::requests::lookup::LookupError;
use skep_manager_state::net::NodeFailure;
use skep_manager_state::status::{propose_code, status};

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
    use skep_proto::reason::Reason;

    use super::*;
    use skep_manager_state::caller::CallerError;

    #[test]
    fn grpc_error_says_that_the_caller_is_not_a_manager() {
        let node = NodeId::new(7);
        let refused = Status::from(ApiError::Caller(CallerError::NotAManager { node }));
        assert_eq!((refused.code(), Reason::of(&refused)), (Code::PermissionDenied, Some(Reason::NotAManager)));
        let removed = Status::from(ForwardError::Caller(CallerError::Removed { node }));
        assert_eq!((removed.code(), Reason::of(&removed)), (Code::PermissionDenied, None));
    }
}
