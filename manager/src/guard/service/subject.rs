//! Finds the object of a call that is refused before its request is decoded.

use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use skep_proto::derived::field_content;
use tonic::body::Body;

use super::body::PREFIX_LEN;
use crate::limits::REQUEST_BYTES_MAX;

/// Maximum time for which a refusal waits for the request. Its record then names no object.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

/// Returns the object that a request names, as in `service web`, for the audit log.
pub async fn named_object(request: http::Request<Body>) -> Option<String> {
    let (kind, field) = name_field(request.uri().path().rsplit('/').next()?)?;
    let reading = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect();
    let body = tokio::time::timeout(READ_TIME_MAX, reading).await.ok()?.ok()?.to_bytes();
    let name = str::from_utf8(field_content(body.get(PREFIX_LEN..)?, field)?).ok()?;
    // A client may have sent a token in place of a name. The secret begins after this length.
    Some(format!("{kind} {name:.64}"))
}

/// Returns the kind of object that a call changes, and the numbers of the fields that lead to its name.
fn name_field(method: &str) -> Option<(&'static str, &'static [u32])> {
    Some(match method {
        "CreateService" => ("service", &[1, 1]),
        "CreateObject" => ("object", &[1, 1]),
        "GetStackPlan" | "DeployStack" => ("stack", &[1, 1]),
        "UpdateObject" | "RemoveObject" | "AddObjectVersion" => ("object", &[2]),
        "RunJob" | "ControlUpdate" | "RebindData" => ("service", &[1]),
        "DeployCompose" | "GetRollbackPlan" | "RollbackStack" | "RemoveStack" | "ListStackVolumes" => ("stack", &[1]),
        "UpdateNode" | "RemoveNode" => ("node", &[1]),
        "CreateApiToken" | "RemoveApiToken" => ("token", &[1]),
        "CreateLoginRule" => ("token", &[1, 7]),
        "MoveVolumes" | "RemoveClusterVolume" | "RestoreClusterVolume" => ("volume", &[1]),
        "RemoveClusterImage" => ("image", &[1]),
        "RetryCertificate" => ("host", &[1]),
        "PauseRoutes" | "ResumeRoutes" => ("routes of", &[1]),
        "GetTunnelTarget" => ("task", &[1]),
        _ if method.ends_with("Service") => ("service", &[1]),
        _ => return None,
    })
}
