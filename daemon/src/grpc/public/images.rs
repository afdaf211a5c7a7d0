//! Resolves image names to digests for gRPC clients, as the command line does for itself. With a
//! digest, all tasks run the same content, and the nodes can copy a local image from each other.

use http::Request;
use http_body_util::Full;
use prost::Message;
use skep_image::parse_reference;
use skep_proto::client::{PinnedImages, pin_images};
use skep_proto::derived::{DERIVED_OFFSET, field_content};
use skep_proto::pb;
use skep_proto::pb::local_client::LocalClient;
use tonic::Status;
use tonic::body::Body;

use super::caller::{CallerChannel, InnerServices};
use super::replies::{encoded, first_message, map_messages, read_request};
use crate::gate::ResponseFuture;

pub(super) const CREATE_SERVICE: &str = "/skep.v1.Control/CreateService";
pub(super) const UPDATE_SERVICE: &str = "/skep.v1.Control/UpdateService";

/// The field that all requests with specs have in common.
#[derive(Message)]
struct ZerosField {
    #[prost(enumeration = "pb::Zeros", tag = "540")]
    zeros: i32,
}

// Numbers of fields. Most requests need no lookup, and are passed on without decoding them.
const SPEC_OF_CREATE: u32 = 1;
const SPEC_OF_UPDATE: u32 = 3;
const CONTAINER_OF_SPEC: [u32; 2] = [3, 1];
const IMAGE: u32 = 1;
const IMAGE_DIGEST: u32 = 16;
const MOUNTS_AND_STEPS: [u32; 2] = [17, 180];
const WARNINGS_OF_REPLY: u32 = 2;

/// Passes a call of CreateService or UpdateService on. Pins its images first, if the spec needs that.
pub(super) async fn call_with_digest(inner: InnerServices, request: Request<Body>) -> Result<ResponseFuture, Status> {
    let (mut head, body) = request.into_parts();
    let body = read_request(body).await?;
    let (message, is_new) = (first_message(&body).unwrap_or_default(), head.uri.path() == CREATE_SERVICE);
    let images = match needs_digest(message, is_new) {
        Some(true) => PinnedImages::All,
        _ if has_unpinned_images(message, is_new) == Some(true) => PinnedImages::Others,
        _ => return Ok(inner(Request::from_parts(head, Body::new(Full::new(body))))),
    };
    head.headers.remove(http::header::CONTENT_LENGTH);
    let channel = CallerChannel::new(inner.clone(), head.headers.clone());
    let (body, warnings) = Box::pin(pinned(&channel, message, is_new, images)).await?;
    Ok(map_messages(inner(Request::from_parts(head, body)), move |reply, out| {
        out.extend(reply);
        prost::encoding::string::encode_repeated(WARNINGS_OF_REPLY, &warnings, out);
    }))
}

/// Returns whether a mount or a pre-start step names an image without a digest.
fn has_unpinned_images(request: &[u8], is_new: bool) -> Option<bool> {
    let spec = field_content(request, &[if is_new { SPEC_OF_CREATE } else { SPEC_OF_UPDATE }])?;
    let container = field_content(spec, &CONTAINER_OF_SPEC)?;
    MOUNTS_AND_STEPS.iter().find_map(|number| field_content(container, &[*number]))?;
    Some(!pb::ContainerSpec::decode(container).ok()?.unpinned_images_mut().is_empty())
}

fn needs_digest(request: &[u8], is_new: bool) -> Option<bool> {
    let spec = field_content(request, &[if is_new { SPEC_OF_CREATE } else { SPEC_OF_UPDATE }])?;
    spec_needs_digest(spec, request)
}

/// Returns whether the client has changed the image in a spec from a reply, or wants the defaults.
pub(super) fn spec_needs_digest(spec: &[u8], request: &[u8]) -> Option<bool> {
    let container = field_content(spec, &CONTAINER_OF_SPEC)?;
    let text = |number| field_content(container, &[number]).filter(|text| !text.is_empty());
    let wants_defaults = || match ZerosField::decode(request).map(|field| field.zeros()) {
        Ok(pb::Zeros::Unspecified) => pb::ServiceSpec::decode(spec).is_ok_and(|spec| !spec.is_complete()),
        zeros => zeros == Ok(pb::Zeros::Default),
    };
    let has_other_image = text(DERIVED_OFFSET + IMAGE).is_some_and(|resolved| Some(resolved) != text(IMAGE));
    Some(has_other_image || (text(IMAGE_DIGEST).is_none() && wants_defaults()))
}

/// Returns the body of the request with new digests, and the warnings about them.
async fn pinned(
    channel: &CallerChannel,
    message: &[u8],
    is_new: bool,
    images: PinnedImages,
) -> Result<(Body, Vec<String>), Status> {
    let malformed = |error: prost::DecodeError| Status::invalid_argument(error.to_string());
    let mut warnings = Vec::new();
    let body = if is_new {
        let mut request = pb::CreateServiceRequest::decode(message).map_err(malformed)?;
        warnings = pin(channel, request.spec.get_or_insert_default(), images, request.registry_login.as_ref()).await?;
        encoded(&request)
    } else {
        let mut request = pb::UpdateServiceRequest::decode(message).map_err(malformed)?;
        let spec = request.spec.get_or_insert_default();
        if images == PinnedImages::All || has_other_images(channel, &request.r#ref, spec).await? {
            warnings = pin(channel, spec, images, request.registry_login.as_ref()).await?;
        }
        encoded(&request)
    };
    Ok((body, warnings))
}

/// Returns whether an update changes the images of mounts or steps. A new digest would replace the tasks.
async fn has_other_images(channel: &CallerChannel, service: &str, spec: &pb::ServiceSpec) -> Result<bool, Status> {
    let stored = channel.control().get_service(pb::RefRequest { r#ref: service.to_owned() }).await?.into_inner();
    let stored = stored.service.and_then(|service| service.spec).unwrap_or_default();
    Ok(container(spec).zip(container(&stored)).is_some_and(|(new, old)| new.other_images().ne(old.other_images())))
}

/// Pins the images of a spec. A client that looks up the container's image itself causes no call to a registry.
async fn pin(
    channel: &CallerChannel,
    spec: &mut pb::ServiceSpec,
    images: PinnedImages,
    login: Option<&pb::RegistryLogin>,
) -> Result<Vec<String>, Status> {
    let own = container(spec).and_then(|container| registry(&container.image));
    let pinning = pin_images(vec![(spec, images)], |mut asked| {
        asked.credentials = login.filter(|_| registry(&asked.reference) == own).map(credentials);
        asked.local_only = images == PinnedImages::Others;
        resolve(channel.clone(), asked)
    });
    pinning.await
}

pub(super) fn registry(image: &str) -> Option<String> {
    Some(parse_reference(image).ok()?.registry().to_owned())
}

pub(super) fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

pub(crate) fn credentials(login: &pb::RegistryLogin) -> pb::RegistryCredentials {
    let pb::RegistryLogin { username, password, identity_token } = login.clone();
    pb::RegistryCredentials { username, password, identity_token }
}

/// Returns the current digest or id of an image. It is empty if the image is unknown.
pub(super) async fn resolve(
    channel: CallerChannel,
    lookup: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, Status> {
    Ok(LocalClient::new(channel.link()).resolve_image(lookup).await?.into_inner())
}
