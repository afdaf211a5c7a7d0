//! Plans and deploys a stack from the Compose text of a request.

use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use skep_compose::Stack;
use skep_image::parse_reference;
use skep_manager::limits::REQUEST_BYTES_MAX;
use skep_proto::client::{LOOKUPS_MAX, PinnedImages, pin_images};
use skep_proto::pb;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::caller::CallerChannel;
use super::images::{container, credentials, resolve};
use super::project::{self, with_client_paths};
use super::stack_images::confirm_digests;
use super::{short, wait};

/// Maximum number of notices, and of problems, in a reply. Further ones are left out.
const TEXTS_MAX: usize = 500;

/// Projects are read one after the other, because each may use the whole memory limit of the parser.
static READER: Semaphore = Semaphore::const_new(1);

pub(super) async fn deploy(
    channel: &CallerChannel,
    request: pb::DeployComposeRequest,
) -> Result<pb::DeployComposeReply, Status> {
    check_caller(channel, &request.name).await?;
    let (name, timeout_ms, is_dry, detaches) =
        (request.name.clone(), request.timeout_ms, request.dry_run, request.detach);
    let begun = Box::pin(begin(channel, request)).await;
    if begun.is_err() && !is_dry {
        // The error of the deploy matters more than one of this call.
        drop(channel.control().note_failed_deploy(pb::RefRequest { r#ref: name.clone() }).await);
    }
    let mut reply = begun?;
    if let Some(plan) = reply.plan.as_ref().filter(|_| !is_dry && !detaches) {
        let awaited = pb::WaitForStackRequest { name, revision: plan.revision, timeout_ms, until_removed: false };
        reply.notices.extend(wait::for_stack(channel, &awaited, &plan.steps).await?.warnings);
    }
    Ok(reply)
}

/// Reads a project, and returns when the managers have accepted or planned it.
async fn begin(channel: &CallerChannel, request: pb::DeployComposeRequest) -> Result<pb::DeployComposeReply, Status> {
    let mut reports = channel.control().watch_stack(pb::RefRequest { r#ref: request.name.clone() }).await?.into_inner();
    let base = reports.message().await?.map(|progress| progress.base());
    drop(reports);
    let (mut stack, request) = read(request, deployed(channel).await?).await?;
    let (spec, prune, no_rollback) = (Some(std::mem::take(&mut stack.spec)), request.prune, request.no_rollback);
    let pb::DeployComposeRequest { allow_new_data, allow_second_writer, .. } = request;
    let mut deploy =
        pb::DeployStackRequest { spec, prune, no_rollback, allow_new_data, allow_second_writer, ..Default::default() };
    deploy.open_orders = std::mem::take(&mut stack.open_orders);
    deploy.allow_new_data_for.clone_from(&request.allow_new_data_for);
    deploy.no_judge = request.no_judge;
    deploy.note.clone_from(&request.note);
    deploy.commit.clone_from(&request.commit);
    confirm_digests(channel, &deploy).await;
    // The managers must accept the stack before any tag is looked up.
    let mut plan = channel.control().get_stack_plan(deploy.clone()).await?.into_inner();
    let problems = problems(&stack, &plan);
    if !request.dry_run && !problems.is_empty() {
        let code =
            if plan.problems.iter().any(|it| it.denied) { Code::PermissionDenied } else { Code::InvalidArgument };
        return Err(Status::new(code, short(&problems.join("\n"))));
    }
    let mut notices = texts(stack.remarks.notices.iter().map(ToString::to_string));
    drop(stack);
    if plan.problems.iter().all(|problem| problem.missing) {
        notices.extend(resolve_images(channel, &request, &mut deploy).await?);
        deploy.base = base.filter(|_| !request.dry_run);
        let mut control = channel.control();
        let reply =
            if request.dry_run { control.get_stack_plan(deploy).await } else { control.deploy_stack(deploy).await };
        plan = reply?.into_inner();
    }
    Ok(pb::DeployComposeReply { plan: Some(plan), notices, problems })
}

/// Asks for the plan of an empty stack, so that a caller without the right cannot occupy the parser.
async fn check_caller(channel: &CallerChannel, name: &str) -> Result<(), Status> {
    let spec = Some(pb::StackSpec { name: name.to_owned(), ..Default::default() });
    match channel.control().get_stack_plan(pb::DeployStackRequest { spec, ..Default::default() }).await {
        Err(status) if status.code() != Code::InvalidArgument => Err(status),
        _ => Ok(()),
    }
}

/// Returns the services that the caller may see.
async fn deployed(channel: &CallerChannel) -> Result<Vec<pb::ServiceSpec>, Status> {
    let entries = channel.control().list_services(pb::ListServicesRequest::default()).await?.into_inner();
    entries.try_filter_map(|entry| std::future::ready(Ok(entry.service.and_then(|it| it.spec)))).try_collect().await
}

async fn read(
    request: pb::DeployComposeRequest,
    services: Vec<pb::ServiceSpec>,
) -> Result<(Stack, pb::DeployComposeRequest), Status> {
    let permit = READER.acquire().await;
    let reading = tokio::task::spawn_blocking(move || {
        // The thread holds the permit, because it continues if the client disconnects.
        let _permit = permit;
        let stack = project::read(&request, &services)?;
        if stack.spec.encoded_len() > REQUEST_BYTES_MAX {
            let (name, max) = (&request.name, REQUEST_BYTES_MAX >> 20);
            return Err(format!(
                "read stack {name}: its services, secrets and configs have more than {max} MiB; split it"
            ));
        }
        Ok((stack, request))
    });
    let read = reading.await.map_err(|error| Status::internal(format!("failed to read the Compose file: {error}")))?;
    read.map_err(|why| Status::invalid_argument(format!("failed to {}", with_client_paths(short(&why)))))
}

fn problems(stack: &Stack, plan: &pb::StackPlan) -> Vec<String> {
    let located = plan.problems.iter().map(|problem| {
        let place = stack.place_of(problem).map(|place| format!(" ({place})")).unwrap_or_default();
        format!("failed to deploy {}{place}: failed to {}", problem.subject, problem.message)
    });
    texts(stack.remarks.missing.iter().map(|remark| format!("failed to read {remark}")).chain(located))
}

fn texts(messages: impl Iterator<Item = String>) -> Vec<String> {
    messages.take(TEXTS_MAX).map(|message| with_client_paths(short(&message))).collect()
}

/// Adds the digests and the registry logins to a deploy. Returns the warnings about the images.
async fn resolve_images(
    channel: &CallerChannel,
    request: &pb::DeployComposeRequest,
    deploy: &mut pb::DeployStackRequest,
) -> Result<Vec<String>, Status> {
    let login = |image: &str| request.registry_logins.get(parse_reference(image).ok()?.registry());
    let mut pinned = Vec::new();
    for spec in deploy.spec.iter_mut().flat_map(|stack| &mut stack.services).flat_map(|it| &mut it.spec) {
        let login = container(spec).and_then(|container| login(&container.image));
        deploy.registry_logins.extend(login.map(|login| (spec.name.clone(), login.clone())));
        pinned.push((spec, PinnedImages::All));
    }
    let pinning = pin_images(pinned, |mut asked| {
        asked.credentials = login(&asked.reference).map(credentials);
        asked.local_only = request.no_resolve_image;
        asked.dry_run = request.dry_run;
        resolve(channel.clone(), asked)
    });
    let remarks = pinning.await?;
    let specs: Vec<_> = deploy.spec.iter().flat_map(|it| &it.services).filter_map(|it| it.spec.clone()).collect();
    let checks = stream::iter(specs).map(|spec| async move {
        let asked = spec.image_volumes_request();
        let (credentials, asks_registry) = (login(&asked.reference).map(credentials), !request.no_resolve_image);
        let asked = pb::ListImageVolumesRequest { credentials, asks_registry, ..asked };
        let reply = pb::local_client::LocalClient::new(channel.link()).list_image_volumes(asked).await;
        (spec, reply.map(tonic::Response::into_inner).unwrap_or_default())
    });
    let mut unmounted = Vec::new();
    for (spec, image) in checks.buffered(LOOKUPS_MAX).collect::<Vec<_>>().await {
        unmounted.extend(spec.image_volume_warnings(&image.paths));
        deploy.describe_image(&spec.name, &image);
    }
    Ok([remarks, unmounted].concat())
}
