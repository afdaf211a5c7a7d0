//! Machine-readable reasons why a call was refused. The gRPC status contains the reason in its
//! metadata. The status also contains a message for users. Programs ignore this message, so its
//! wording can be changed.

use tonic::Status;
use tonic::metadata::MetadataValue;

/// Name of the metadata entry that contains the reason.
const REASON_HEADER: &str = "skep-reason";

/// The reason why a call was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The call requires a manager, but the receiving node is not (or no longer) a manager.
    NotAManager,
    /// The call is only allowed outside a swarm, but the receiving node is an active swarm member.
    AlreadyAMember,
    /// The change for which the call has waited cannot converge.
    Failed,
    /// The change for which the call has waited was rolled back.
    RolledBack,
    /// A later change has converged instead of the change for which the call has waited.
    Replaced,
}

impl Reason {
    const ALL: [Self; 5] = [Self::NotAManager, Self::AlreadyAMember, Self::Failed, Self::RolledBack, Self::Replaced];

    fn name(self) -> &'static str {
        match self {
            Self::NotAManager => "not-a-manager",
            Self::AlreadyAMember => "already-a-member",
            Self::Failed => "failed",
            Self::RolledBack => "rolled-back",
            Self::Replaced => "replaced",
        }
    }

    /// Adds this reason to a gRPC status.
    #[must_use]
    pub fn add_to(self, mut status: Status) -> Status {
        status.metadata_mut().insert(REASON_HEADER, MetadataValue::from_static(self.name()));
        status
    }

    /// Reads the reason from a gRPC status. Returns `None` if the status has no known reason.
    #[must_use]
    pub fn of(status: &Status) -> Option<Self> {
        let name = status.metadata().get(REASON_HEADER)?;
        Self::ALL.into_iter().find(|reason| name == reason.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_status_contains_the_reason_for_the_refusal() {
        let sent = |status: Status| Status::from_header_map(status.into_http::<()>().headers()).unwrap();
        let refused = sent(Reason::NotAManager.add_to(Status::permission_denied("no")));
        assert_eq!((Reason::of(&refused), refused.message()), (Some(Reason::NotAManager), "no"));
        assert_eq!(Reason::of(&sent(Status::permission_denied("not-a-manager"))), None);
    }
}
