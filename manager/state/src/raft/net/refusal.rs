//! Errors that tell another manager why it cannot take part in the Raft group: its epoch is
//! outdated, or the feature levels are incompatible.

use skep_proto::model::ClusterEpoch;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::feature::IncompatibleLevels;
use crate::proof::{attach, attached};
use crate::store::EpochClaim;

/// Response header that contains the current epoch of the cluster.
const EPOCH_HEADER: &str = "skep-epoch";

/// Returns the gRPC error for a sender with an outdated epoch. The error contains the current epoch
/// and a signed proof of it.
pub(super) fn superseded(ours: ClusterEpoch, proof: &str) -> Status {
    let text = "failed to accept the message: the cluster has a new epoch without the sender, which must join again";
    let mut status = Status::new(Code::FailedPrecondition, text);
    let number = ours.0.to_string().parse().expect("digits are a header");
    status.metadata_mut().insert(EPOCH_HEADER, number);
    attach(status.metadata_mut(), proof);
    status
}

/// Extracts the current epoch and its signed proof from an "outdated epoch" error. Returns `None`
/// if the request failed for another reason.
pub(super) fn epoch_of(status: &Status) -> Option<EpochClaim> {
    let epoch = status.metadata().get(EPOCH_HEADER)?.to_str().ok()?.parse().ok().map(ClusterEpoch)?;
    Some(EpochClaim { epoch, managers: Vec::new(), proof: attached(status.metadata()) })
}

/// Response header that marks an error as caused by incompatible feature levels.
const LEVEL_HEADER: &str = "skep-feature-level";

/// Returns the error for a sender that has an incompatible feature level.
pub(super) fn incompatible_levels(error: &IncompatibleLevels) -> Status {
    let mut status = Status::new(Code::FailedPrecondition, format!("failed to {error}"));
    status.metadata_mut().insert(LEVEL_HEADER, MetadataValue::from_static("incompatible"));
    status
}

/// Returns the error message if a request was refused because of incompatible versions. Returns
/// `None` if it failed for another reason.
pub(super) fn incompatibility(status: &Status) -> Option<&str> {
    status.metadata().get(LEVEL_HEADER).map(|_| status.message())
}

#[cfg(test)]
mod tests {
    use skep_proto::model::FeatureLevel;

    use super::*;

    #[test]
    fn error_about_an_outdated_epoch_contains_the_current_epoch() {
        let claim = EpochClaim { epoch: ClusterEpoch(7), managers: Vec::new(), proof: "signed\n".to_owned() };
        assert_eq!(epoch_of(&superseded(ClusterEpoch(7), "signed\n")), Some(claim));
        assert_eq!(epoch_of(&Status::unavailable("later")), None);
    }

    #[test]
    fn error_message_explains_incompatible_feature_levels() {
        let error = IncompatibleLevels::Other { level: FeatureLevel(2), newest: FeatureLevel(1) };
        assert!(incompatibility(&incompatible_levels(&error)).unwrap().contains("too old for feature level 2"));
        assert_eq!(incompatibility(&Status::failed_precondition("something else")), None);
    }
}
