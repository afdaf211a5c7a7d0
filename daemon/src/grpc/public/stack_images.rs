//! Pins the images of hand-written specs in a stack. The specs of the command line pass unchanged.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use http::Request;
use http_body_util::Full;
use prost::Message;
use skep_proto::client::{LOOKUPS_MAX, PinnedImages, pin_images};
use skep_proto::pb;
use tonic::Status;
use tonic::body::Body;

use super::caller::{CallerChannel, InnerServices};
use super::images::{container, credentials, needs_digest, registry, resolve};
use super::replies::{encoded, first_message, map_messages, read_request};
use super::resolved;
use crate::gate::ResponseFuture;

pub(super) const DEPLOY_STACK: &str = "/skep.v1.Control/DeployStack";
pub(super) const GET_STACK_PLAN: &str = "/skep.v1.Control/GetStackPlan";

/// A remark about an image, for the step of a service.
struct ImageNotice {
    service: String,
    text: String,
}

/// Passes a call of DeployStack or GetStackPlan on. Pins the images first, if a spec needs that.
pub(super) async fn call_with_digests(inner: InnerServices, request: Request<Body>) -> Result<ResponseFuture, Status> {
    let (mut head, body) = request.into_parts();
    head.headers.remove(http::header::CONTENT_LENGTH);
    let channel = CallerChannel::new(inner.clone(), head.headers.clone());
    let (body, notices) = Box::pin(pinned(&channel, body, head.uri.path() == GET_STACK_PLAN)).await?;
    let response = inner(Request::from_parts(head, body));
    if notices.is_empty() {
        return Ok(response);
    }
    Ok(map_messages(response, move |reply, out| add_notices(reply, &notices, out)))
}

fn specs(request: &pb::DeployStackRequest) -> Vec<&pb::ServiceSpec> {
    request.spec.iter().flat_map(|stack| &stack.services).flat_map(|service| &service.spec).collect()
}

/// Returns for each service of a request whether it needs a digest.
fn open_services(request: &pb::DeployStackRequest, message: &[u8]) -> Vec<bool> {
    let is_open = |(service, resolved_image): (&pb::StackService, String)| {
        service.spec.as_ref().is_some_and(|spec| needs_digest(spec, &resolved_image, request.zeros()))
    };
    request.spec.iter().flat_map(|stack| &stack.services).zip(resolved::in_deploy(message)).map(is_open).collect()
}

/// Returns the body for the leader, which also answers a malformed request.
async fn pinned(channel: &CallerChannel, body: Body, is_plan: bool) -> Result<(Body, Vec<ImageNotice>), Status> {
    let body = read_request(body).await?;
    let message = first_message(&body).unwrap_or_default();
    let Ok(mut request) = pb::DeployStackRequest::decode(message) else {
        return Ok((Body::new(Full::new(body)), Vec::new()));
    };
    let is_open = open_services(&request, message);
    let is_hand_written = is_open.contains(&true);
    if is_plan || is_hand_written {
        confirm_digests(channel, &request).await;
    }
    if !is_hand_written {
        return Ok((Body::new(Full::new(body)), Vec::new()));
    }
    let before = request.spec.clone();
    let notices = pin(channel, &mut request, is_open, is_plan).await?;
    // Encoding drops the fields that this version does not know.
    Ok((if request.spec == before { Body::new(Full::new(body)) } else { encoded(&request) }, notices))
}

/// Lets a token name the digests of public images that other stacks have copied. A registry is asked
/// only about a digest that the leader would refuse. If that fails, the refusal follows.
pub(super) async fn confirm_digests(channel: &CallerChannel, request: &pb::DeployStackRequest) {
    let Some(stack) = request.spec.as_ref().filter(|_| channel.has_token()) else { return };
    let own = format!("{}/", stack.name);
    let mut names = BTreeSet::new();
    for container in specs(request).into_iter().filter_map(container) {
        let images = container.other_images().chain([container.image.as_str()]);
        names.extend(images.filter(|name| name.contains('@') && !name.starts_with(&own)).map(str::to_owned));
    }
    let lookups = stream::iter(names).map(|reference: String| {
        let scope = pb::ImageScope::Published.into();
        let asked = pb::ResolveImageRequest { reference, scope, local_only: true, dry_run: true, ..Default::default() };
        resolve(channel.clone(), asked)
    });
    lookups.buffer_unordered(LOOKUPS_MAX).count().await;
}

async fn pin(
    channel: &CallerChannel,
    request: &mut pb::DeployStackRequest,
    is_open: Vec<bool>,
    dry_run: bool,
) -> Result<Vec<ImageNotice>, Status> {
    let pb::StackSpec { name, services, .. } = request.spec.get_or_insert_default();
    let stack = name.clone();
    let mut images = Vec::new();
    let mut logins = BTreeMap::new();
    let mut open = Vec::new();
    for (service, is_open) in services.iter_mut().zip(is_open) {
        let Some(spec) = service.spec.as_mut().filter(|_| is_open) else { continue };
        let image = container(spec).map(|it| it.image.clone()).unwrap_or_default();
        logins.extend(registry(&image).zip(request.registry_logins.get(&spec.name).map(credentials)));
        images.push((spec.name.clone(), image));
        open.push((spec, PinnedImages::All));
    }
    let pinning = pin_images(open, |mut asked| {
        asked.credentials = registry(&asked.reference).and_then(|registry| logins.get(&registry).cloned());
        asked.stack.clone_from(&stack);
        asked.dry_run = dry_run;
        resolve(channel.clone(), asked)
    });
    let mut notices = Vec::new();
    for text in pinning.await? {
        let named = images.iter().find(|(_, image)| text.contains(image.as_str())).or(images.first());
        notices.extend(named.map(|(service, _)| ImageNotice { service: service.clone(), text }));
    }
    Ok(notices)
}

fn add_notices(reply: &[u8], notices: &[ImageNotice], out: &mut Vec<u8>) {
    let Ok(mut plan) = pb::StackPlan::decode(reply) else { return out.extend(reply) };
    for ImageNotice { service, text } in notices {
        if let Some(step) = plan.steps.iter_mut().find(|step| step.kind == "service" && step.name == *service) {
            let separator = if step.notice.is_empty() { "" } else { "; " };
            step.notice += &format!("{separator}{text}");
        }
    }
    out.extend(plan.encode_to_vec());
}
