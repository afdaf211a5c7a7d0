//! Maps each error of the platform to a gRPC status code.

use tonic::{Code, Status};

use crate::backups::SnapshotError;
use crate::certificates::CertificateCallError;
use crate::follow::FollowError;
use crate::guard::{GuardError, LoginError};
use crate::history::HistoryError;
use crate::images::ClusterImageError;
use crate::routes::{PauseError, UnknownRoute};
use crate::volumes::{MoveError, VolumeRequestError};
use skep_manager_state::status::{propose_code, status};
use skep_manager_swarm::requests::ApiError;
use skep_manager_swarm::requests::lookup::LookupError;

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
