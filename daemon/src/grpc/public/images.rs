//! Resolves image names to digests for gRPC clients, as the command line does for itself. With a
//! digest, all tasks run the same content, and the nodes can copy a local image from each other.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use prost::Message;
use skep_manager::limits::REQUEST_BYTES_MAX;
use skep_proto::derived::{DERIVED_OFFSET, field_content};
use skep_proto::pb;
use skep_proto::pb::local_client::LocalClient;
use tonic::Status;
use tonic::body::Body;

use super::caller::{CallerChannel, InnerServices};
use super::replies::{first_message, put_message};
use crate::gate::ResponseFuture;

pub(super) const CREATE_SERVICE: &str = "/skep.v1.Control/CreateService";
pub(super) const UPDATE_SERVICE: &str = "/skep.v1.Control/UpdateService";

// Numbers of fields. Most requests need no lookup, and are passed on without decoding them.
const SPEC_OF_CREATE: u32 = 1;
const SPEC_OF_UPDATE: u32 = 3;
const MODES_OF_SPEC: [u32; 4] = [4, 5, 9, 10];
const CONTAINER_OF_SPEC: [u32; 2] = [3, 1];
const IMAGE: u32 = 1;
const IMAGE_DIGEST: u32 = 16;

/// Passes a call of CreateService or UpdateService on. Sets the digest first, if the spec needs one.
pub(super) fn call_with_digest(inner: InnerServices, request: http::Request<Body>) -> ResponseFuture {
    Box::pin(async move {
        let (mut head, body) = request.into_parts();
        let Ok(mut body) = Limited::new(body, REQUEST_BYTES_MAX).collect().await.map(|body| body.to_bytes()) else {
            let text =
                format!("failed to read the request: it is incomplete, or has more than {REQUEST_BYTES_MAX} bytes");
            return Ok(Status::out_of_range(text).into_http());
        };
        let (message, is_new) = (first_message(&body).unwrap_or_default(), head.uri.path() == CREATE_SERVICE);
        if needs_digest(message, is_new) == Some(true) {
            head.headers.remove(http::header::CONTENT_LENGTH);
            let channel = CallerChannel::new(inner.clone(), head.headers.clone());
            body = match Box::pin(with_digest(&channel, message, is_new)).await {
                Ok(body) => body,
                Err(status) => return Ok(status.into_http()),
            };
        }
        inner(http::Request::from_parts(head, Body::new(Full::new(body)))).await
    })
}

/// Returns whether the client has changed the image in a spec from a reply, or wants the defaults.
fn needs_digest(request: &[u8], is_new: bool) -> Option<bool> {
    let spec = field_content(request, &[if is_new { SPEC_OF_CREATE } else { SPEC_OF_UPDATE }])?;
    let container = field_content(spec, &CONTAINER_OF_SPEC)?;
    let text = |number| field_content(container, &[number]).filter(|text| !text.is_empty());
    let has_mode = MODES_OF_SPEC.iter().any(|mode| field_content(spec, &[*mode]).is_some());
    let has_other_image = text(DERIVED_OFFSET + IMAGE).is_some_and(|resolved| Some(resolved) != text(IMAGE));
    Some(has_other_image || (is_new && !has_mode && text(IMAGE_DIGEST).is_none()))
}

/// Returns the body of the request with a new digest.
async fn with_digest(channel: &CallerChannel, message: &[u8], is_new: bool) -> Result<Bytes, Status> {
    let malformed = |error: prost::DecodeError| Status::invalid_argument(error.to_string());
    let message = if is_new {
        let mut request = pb::CreateServiceRequest::decode(message).map_err(malformed)?;
        set_digest(channel, request.spec.as_deref_mut(), request.registry_login.as_ref()).await?;
        request.encode_to_vec()
    } else {
        let mut request = pb::UpdateServiceRequest::decode(message).map_err(malformed)?;
        set_digest(channel, request.spec.as_mut(), request.registry_login.as_ref()).await?;
        request.encode_to_vec()
    };
    let mut body = Vec::new();
    put_message(&mut body, |body| body.extend(message));
    Ok(body.into())
}

async fn set_digest(
    channel: &CallerChannel,
    spec: Option<&mut pb::ServiceSpec>,
    login: Option<&pb::RegistryLogin>,
) -> Result<(), Status> {
    if let Some(container) = spec.and_then(container) {
        container.image_digest = resolve(channel, lookup(&container.image, login)).await?.content;
    }
    Ok(())
}

pub(super) fn container(spec: &mut pb::ServiceSpec) -> Option<&mut pb::ContainerSpec> {
    spec.task.as_mut()?.container.as_mut()
}

pub(super) fn lookup(image: &str, login: Option<&pb::RegistryLogin>) -> pb::ResolveImageRequest {
    let credentials = login.cloned().map(|pb::RegistryLogin { username, password, identity_token }| {
        pb::RegistryCredentials { username, password, identity_token }
    });
    pb::ResolveImageRequest { reference: image.to_owned(), credentials, ..Default::default() }
}

/// Returns the current digest or id of an image. It is empty if the image is unknown.
pub(super) async fn resolve(
    channel: &CallerChannel,
    lookup: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, Status> {
    Ok(LocalClient::new(channel.clone()).resolve_image(lookup).await?.into_inner())
}
