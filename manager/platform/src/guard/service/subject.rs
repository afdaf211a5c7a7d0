//! Finds the object of a call that is refused before its request is decoded.
//!
//! Only the name is read, because a decoded request can need far more memory than its bytes, and the
//! caller may have no valid token.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use prost::Message;
use prost_types::FileDescriptorSet;
use skep_proto::derived::field_content;
use skep_proto::pb;
use tonic::body::Body;

use super::body::PREFIX_LEN;
use skep_manager_state::limits::REQUEST_BYTES_MAX;

/// Maximum time for which a refusal waits for the request. Its record then names no object.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

/// The kind of object of each method, and the numbers of the fields that lead to its name.
static NAME_FIELDS: LazyLock<BTreeMap<String, (&str, Vec<u32>)>> = LazyLock::new(|| {
    let files = descriptors();
    let methods = files.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
    let rows = methods.filter_map(|method| {
        let (kind, path) = name_field(method.name())?;
        Some((method.name().to_owned(), (kind, field_numbers(&files, method.input_type(), path)?)))
    });
    rows.collect()
});

/// Returns the object that a request names, as in `service web`, for the audit log.
pub async fn named_object(request: http::Request<Body>) -> Option<String> {
    let (kind, field) = NAME_FIELDS.get(request.uri().path().rsplit('/').next()?)?;
    let reading = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect();
    let body = tokio::time::timeout(READ_TIME_MAX, reading).await.ok()?.ok()?.to_bytes();
    let name = str::from_utf8(field_content(body.get(PREFIX_LEN..)?, field)?).ok()?;
    // A client may have sent a token in place of a name. The secret begins after this length.
    Some(format!("{kind} {name:.64}"))
}

/// Returns the kind of object that a call changes, and the field of its request that has the name.
fn name_field(method: &str) -> Option<(&'static str, &'static str)> {
    Some(match method {
        "CreateService" => ("service", "spec.name"),
        "CreateObject" => ("object", "spec.name"),
        "GetStackPlan" | "DeployStack" => ("stack", "spec.name"),
        "UpdateObject" | "RemoveObject" | "AddObjectVersion" => ("object", "ref"),
        "RunJob" | "ControlUpdate" | "RebindData" => ("service", "ref"),
        "DeployCompose" | "GetRollbackPlan" | "RollbackStack" => ("stack", "name"),
        "RemoveStack" | "NoteFailedDeploy" => ("stack", "ref"),
        "ListStackVolumes" => ("stack", "stack"),
        "UpdateNode" | "RemoveNode" => ("node", "ref"),
        "CreateApiToken" => ("token", "name"),
        "RemoveApiToken" => ("token", "ref"),
        "CreateLoginRule" => ("token", "rule.name"),
        "MoveVolumes" | "RemoveClusterVolume" | "RestoreClusterVolume" => ("volume", "volume"),
        "RemoveClusterImage" => ("image", "repository"),
        "RetryCertificate" => ("host", "host"),
        "PauseRoutes" | "ResumeRoutes" => ("routes of", "ref"),
        "GetTunnelTarget" => ("task", "ref"),
        _ if method.ends_with("Service") => ("service", "ref"),
        _ => return None,
    })
}

fn descriptors() -> FileDescriptorSet {
    FileDescriptorSet::decode(pb::DESCRIPTORS).expect("the build has encoded them")
}

/// Returns the number of each field on a path such as `spec.name`, which begins in the message
/// with this full name.
fn field_numbers<'a>(files: &'a FileDescriptorSet, mut type_name: &'a str, path: &str) -> Option<Vec<u32>> {
    let mut numbers = Vec::new();
    for name in path.split('.') {
        let short_name = type_name.strip_prefix(".skep.v1.")?;
        let message = files.file.iter().flat_map(|file| &file.message_type).find(|it| it.name() == short_name)?;
        let field = message.field.iter().find(|field| field.name() == name)?;
        numbers.push(field.number().unsigned_abs());
        type_name = field.type_name();
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    async fn object_of(method: &str, message: impl Message) -> Option<String> {
        let body = Full::new(bytes::Bytes::from([vec![0; PREFIX_LEN], message.encode_to_vec()].concat()));
        named_object(http::Request::post(format!("/skep.v1.{method}")).body(Body::new(body)).unwrap()).await
    }

    #[test]
    fn each_row_of_the_table_names_an_existing_field() {
        let files = descriptors();
        for method in files.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method) {
            assert_eq!(NAME_FIELDS.contains_key(method.name()), name_field(method.name()).is_some(), "{method:?}");
        }
    }

    #[tokio::test]
    async fn name_is_found_at_any_depth() {
        let rule = Some(pb::LoginRule { name: "ci".to_owned(), ..Default::default() });
        let creation = pb::CreateLoginRuleRequest { rule, ..Default::default() };
        assert_eq!(object_of("Rights/CreateLoginRule", creation).await.unwrap(), "token ci");
        let word = pb::RefRequest { r#ref: "web".to_owned() };
        assert_eq!(object_of("Control/RemoveService", word.clone()).await.unwrap(), "service web");
        assert_eq!(object_of("Control/GetCluster", word).await, None);
    }
}
