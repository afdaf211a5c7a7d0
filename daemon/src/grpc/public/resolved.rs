//! Reads `ContainerSpec.resolved_image` from requests.
//!
//! The types in `pb` have no derived fields (`skep_proto::derived`). So these messages repeat the way
//! to this one field, and a test compares them with the descriptors.

use prost::Message;

/// A `CreateServiceRequest` or a `StackService`.
#[derive(Message)]
struct SentService {
    #[prost(message, required, tag = "1")]
    spec: SentSpec,
}

#[derive(Message)]
struct SentUpdate {
    #[prost(message, required, tag = "3")]
    spec: SentSpec,
}

#[derive(Message)]
struct SentDeploy {
    #[prost(message, required, tag = "1")]
    spec: SentStack,
}

#[derive(Message)]
struct SentStack {
    #[prost(message, repeated, tag = "2")]
    services: Vec<SentService>,
}

#[derive(Message)]
struct SentSpec {
    #[prost(message, required, tag = "3")]
    task: SentTask,
}

#[derive(Message)]
struct SentTask {
    #[prost(message, required, tag = "1")]
    container: SentContainer,
}

#[derive(Message)]
struct SentContainer {
    #[prost(string, tag = "1001")]
    resolved_image: String,
}

/// Returns the field in a `CreateServiceRequest`, or an empty text.
pub(super) fn in_creation(request: &[u8]) -> String {
    SentService::decode(request).unwrap_or_default().spec.task.container.resolved_image
}

/// Returns the field in an `UpdateServiceRequest`, or an empty text.
pub(super) fn in_update(request: &[u8]) -> String {
    SentUpdate::decode(request).unwrap_or_default().spec.task.container.resolved_image
}

/// Returns the field for each service of a `DeployStackRequest`.
pub(super) fn in_deploy(request: &[u8]) -> Vec<String> {
    let services = SentDeploy::decode(request).unwrap_or_default().spec.services;
    services.into_iter().map(|service| service.spec.task.container.resolved_image).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use prost_types::FileDescriptorSet;
    use skep_proto::pb;

    use super::*;

    /// Encodes a message that has only a text in the field with this path.
    pub(in crate::grpc::public) fn with_text(message: &str, path: &str, text: &str) -> Vec<u8> {
        let files = FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap().file;
        let message = files.iter().flat_map(|file| &file.message_type).find(|it| it.name() == message).unwrap();
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        let field = message.field.iter().find(|field| field.name() == name).unwrap();
        let content = match field.type_name().strip_prefix(".skep.v1.") {
            Some(inner) => with_text(inner, rest, text),
            None => text.into(),
        };
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(field.number().unsigned_abs(), &content, &mut encoded);
        encoded
    }

    #[test]
    fn messages_have_the_numbers_of_the_descriptors() {
        let path = "spec.task.container.resolved_image";
        assert_eq!(in_creation(&with_text("CreateServiceRequest", path, "a")), "a");
        assert_eq!(in_update(&with_text("UpdateServiceRequest", path, "a")), "a");
        let services = ["a", "", "b"].map(|it| with_text("DeployStackRequest", &format!("spec.services.{path}"), it));
        assert_eq!(in_deploy(&services.concat()), ["a", "", "b"]);
    }
}
