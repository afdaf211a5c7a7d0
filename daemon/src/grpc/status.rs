//! Chooses the gRPC code and the message for each error of the local service. The message contains
//! the whole chain of causes.

use std::error::Error;

use skep_engine::container::ContainerError;
use skep_image::ImageError;
use skep_image::registry::RegistryError;
use skep_network::mesh::MeshError;
use skep_proto::chain::chain;
use skep_proto::reason::Reason;
use tonic::{Code, Status};

use crate::membership::AlreadyAMember;

/// Maximum length of an error message in characters. Longer messages are truncated, because the
/// gRPC transport accepts at most 16 KiB. A message can be that long if it quotes text from an
/// archive or an image.
const MESSAGE_LEN_MAX: usize = 1_000;

/// Returns a status with this code and the whole chain of causes.
fn with_code(code: Code, error: &(dyn Error + 'static)) -> Status {
    Status::new(code, truncate(&format!("failed to {}", chain(error))))
}

fn truncate(sentence: &str) -> String {
    match sentence.char_indices().nth(MESSAGE_LEN_MAX) {
        None => sentence.to_owned(),
        Some((end, _)) => format!("{}…", &sentence[..end]),
    }
}

/// Returns the status for invalid input of the caller.
pub(crate) fn invalid(error: &(dyn Error + 'static)) -> Status {
    with_code(Code::InvalidArgument, error)
}

/// Converts an error of a container to a gRPC status.
pub(crate) fn container_status(error: &ContainerError) -> Status {
    let code = match error {
        ContainerError::NotFound { .. } => Code::NotFound,
        ContainerError::Ambiguous { .. } => Code::InvalidArgument,
        _ => Code::FailedPrecondition,
    };
    with_code(code, error)
}

/// Converts an image store error to a gRPC status.
pub(crate) fn image_status(error: &ImageError) -> Status {
    let code = match error {
        ImageError::NotFound { .. } => Code::NotFound,
        _ => Code::FailedPrecondition,
    };
    with_code(code, error)
}

/// Converts an error of the network between the nodes to a gRPC status.
pub(crate) fn mesh_status(error: &MeshError) -> Status {
    with_code(Code::Internal, error)
}

/// Converts a registry error to a gRPC status.
pub(crate) fn registry_status(error: &RegistryError) -> Status {
    with_code(if error.is_not_found() { Code::NotFound } else { Code::FailedPrecondition }, error)
}

/// Converts an error from a swarm operation to a gRPC status.
pub(crate) fn membership_status(error: &anyhow::Error) -> Status {
    let texts: Vec<String> = error.chain().map(message).collect();
    let mut sentence = texts.join(": ");
    if !error.chain().any(|part| part.is::<Status>()) {
        sentence.insert_str(0, "failed to ");
    }
    let status = Status::failed_precondition(sentence);
    if error.is::<AlreadyAMember>() { Reason::AlreadyAMember.add_to(status) } else { status }
}

fn message(error: &(dyn Error + 'static)) -> String {
    error.downcast_ref::<Status>().map_or_else(|| error.to_string(), |status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_a_swarm_twice_gives_a_specific_reason_code() {
        let reason = |error: anyhow::Error| Reason::of(&membership_status(&error));
        assert_eq!(reason(AlreadyAMember.into()), Some(Reason::AlreadyAMember));
        assert_eq!(reason(anyhow::anyhow!("find the swarm again")), None);
    }

    #[test]
    fn long_message_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate("short"), "short");
        let long = "ä".repeat(MESSAGE_LEN_MAX + 1);
        assert_eq!(truncate(&long).chars().count(), MESSAGE_LEN_MAX + 1);
        assert!(truncate(&long).ends_with("ä…"));
    }
}
