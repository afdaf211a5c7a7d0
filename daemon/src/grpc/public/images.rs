//! Resolves image names to digests for gRPC clients, as the command line does for itself. With a
//! digest, all tasks run the same content, and the nodes can copy a local image from each other.
//!
//! A request is encoded again only if a digest changes. Otherwise its bytes pass as they are, with the
//! fields that this version does not know.

use http::Request;
use http_body_util::Full;
use prost::Message;
use skep_image::parse_reference;
use skep_proto::client::{PinnedImages, pin_images};
use skep_proto::pb;
use skep_proto::pb::local_client::LocalClient;
use tonic::Status;
use tonic::body::Body;

use super::caller::{CallerChannel, InnerServices};
use super::replies::{encoded, first_message, map_messages, read_request};
use super::resolved;
use crate::gate::ResponseFuture;

pub(super) const CREATE_SERVICE: &str = "/skep.v1.Control/CreateService";
pub(super) const UPDATE_SERVICE: &str = "/skep.v1.Control/UpdateService";

/// The result of the lookups for one request.
#[derive(Default)]
struct PinnedRequest {
    /// The new body, if the spec has changed.
    body: Option<Body>,
    /// A reply with only the warnings. Protobuf merges it with the reply that it is appended to.
    warnings: Vec<u8>,
}

/// Passes a call of CreateService or UpdateService on. Pins its images first, if the spec needs that.
pub(super) async fn call_with_digest(inner: InnerServices, request: Request<Body>) -> Result<ResponseFuture, Status> {
    let (mut head, body) = request.into_parts();
    head.headers.remove(http::header::CONTENT_LENGTH);
    let sent = read_request(body).await?;
    let message = first_message(&sent).unwrap_or_default();
    let channel = CallerChannel::new(inner.clone(), head.headers.clone());
    let PinnedRequest { body, warnings } = match head.uri.path() {
        CREATE_SERVICE => Box::pin(pin_creation(&channel, message)).await?,
        _ => Box::pin(pin_update(&channel, message)).await?,
    };
    let response = inner(Request::from_parts(head, body.unwrap_or_else(|| Body::new(Full::new(sent)))));
    if warnings.is_empty() {
        return Ok(response);
    }
    Ok(map_messages(response, move |reply, out| out.extend(reply.iter().chain(&warnings))))
}

/// Pins the images of a new service. The leader answers a malformed request.
async fn pin_creation(channel: &CallerChannel, message: &[u8]) -> Result<PinnedRequest, Status> {
    let mut request = pb::CreateServiceRequest::decode(message).unwrap_or_default();
    let zeros = request.zeros();
    let Some(spec) = request.spec.as_deref_mut() else { return Ok(PinnedRequest::default()) };
    let Some(images) = open_images(spec, &resolved::in_creation(message), zeros) else {
        return Ok(PinnedRequest::default());
    };
    let before = spec.clone();
    let warnings = pin(channel, spec, images, request.registry_login.as_ref()).await?;
    let warnings = pb::CreateServiceReply { warnings, ..Default::default() }.encode_to_vec();
    Ok(PinnedRequest { body: (*spec != before).then(|| encoded(&request)), warnings })
}

/// Does the same for an update.
async fn pin_update(channel: &CallerChannel, message: &[u8]) -> Result<PinnedRequest, Status> {
    let mut request = pb::UpdateServiceRequest::decode(message).unwrap_or_default();
    let zeros = request.zeros();
    let Some(spec) = request.spec.as_mut() else { return Ok(PinnedRequest::default()) };
    let Some(images) = open_images(spec, &resolved::in_update(message), zeros) else {
        return Ok(PinnedRequest::default());
    };
    if images == PinnedImages::Others && !has_other_images(channel, &request.r#ref, spec).await? {
        return Ok(PinnedRequest::default());
    }
    let before = spec.clone();
    let warnings = pin(channel, spec, images, request.registry_login.as_ref()).await?;
    let warnings = pb::ServiceReply { warnings, ..Default::default() }.encode_to_vec();
    Ok(PinnedRequest { body: (*spec != before).then(|| encoded(&request)), warnings })
}

/// Returns which images of a spec need a lookup.
fn open_images(spec: &mut pb::ServiceSpec, resolved_image: &str, zeros: pb::Zeros) -> Option<PinnedImages> {
    if needs_digest(spec, resolved_image, zeros) {
        return Some(PinnedImages::All);
    }
    let has_unpinned_images = !spec.task.as_mut()?.container.as_mut()?.unpinned_images_mut().is_empty();
    has_unpinned_images.then_some(PinnedImages::Others)
}

/// Returns whether the client has changed the image in a spec from a reply, or wants the defaults.
pub(super) fn needs_digest(spec: &pb::ServiceSpec, resolved_image: &str, zeros: pb::Zeros) -> bool {
    let Some(container) = container(spec) else { return false };
    let has_other_image = !resolved_image.is_empty() && resolved_image != container.image;
    let wants_defaults = zeros == pb::Zeros::Default || (zeros == pb::Zeros::Unspecified && !spec.is_complete());
    has_other_image || (container.image_digest.is_empty() && wants_defaults)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use parking_lot::Mutex;

    use super::super::replies::empty_reply;
    use super::super::resolved::tests::with_text;
    use super::*;

    /// The field 349 with the value 1, which a newer client may send.
    const UNKNOWN_FIELD: [u8; 3] = [0xe8, 0x15, 1];

    fn framed(message: &[u8]) -> Bytes {
        [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat().into()
    }

    /// Returns the number of lookups, and the body that the leader gets. Each lookup finds no digest.
    async fn passed_on(path: &'static str, body: Bytes) -> (usize, Bytes) {
        let calls = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&calls);
        let inner: InnerServices = Arc::new(move |request| {
            seen.lock().push(request.into_body());
            Box::pin(std::future::ready(Ok(empty_reply())))
        });
        let request = Request::post(path).body(Body::new(Full::new(body))).unwrap();
        call_with_digest(inner, request).await.unwrap().await.unwrap();
        let last = calls.lock().pop().unwrap();
        let lookups = calls.lock().len();
        (lookups, read_request(last).await.unwrap())
    }

    #[tokio::test]
    async fn request_keeps_its_bytes_unless_a_digest_changes() {
        for (path, name) in [(CREATE_SERVICE, "CreateServiceRequest"), (UPDATE_SERVICE, "UpdateServiceRequest")] {
            let field = |field, text| with_text(name, &format!("spec.task.container.{field}"), text);
            let unpinned = [field("image", "web:2"), UNKNOWN_FIELD.into()].concat();
            let pinned = [unpinned.clone(), field("image_digest", "sha256:1")].concat();
            let returned = |image| [pinned.clone(), field("resolved_image", image)].concat();
            for (message, lookups, is_same) in [
                (unpinned.clone(), 1, true),
                (pinned.clone(), 0, true),
                (returned("web:2"), 0, true),
                (returned("web:1"), 1, false),
                (vec![0xff], 0, true),
            ] {
                let (count, body) = passed_on(path, framed(&message)).await;
                assert_eq!((count, body == framed(&message)), (lookups, is_same), "{path} {message:?}");
            }
        }
    }
}
