//! The `stack deploy`, `stack plan` and `stack rollback` commands.

use std::collections::BTreeMap;

use anyhow::{anyhow, ensure};
use clap::{Args, ValueEnum};
use prost::Message;
use skep_api::channel::DaemonChannel;
use skep_api::limits::{REQUEST_BYTES_MAX, STACK_PARTS_MAX};
use skep_compose::{Remark, Stack};
use skep_proto::client::{PinnedImages, pin_images};
use skep_proto::model::image::keep_pin;
use skep_proto::model::stack::DATA_STEP;
use skep_proto::model::stack::is_same_image_name;
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tonic::{Code, Status};

use super::builds::{StackBuilds, name_images, own_names};
use super::files::{FileFlags, refuse_remarks};
use super::follow::FollowedDeploy;
use super::notices::Notices;
use super::running::{RunningServices, container, image};
use super::travel::{self, TravellingFiles};
use super::{job_inputs, list, plan, wait};
use crate::connect::Daemon;
use crate::error;
use crate::exit::Exit;
use crate::format::units::binary_size;
use crate::output::{print, print_to_stderr};
use crate::service::history::network_names;
use crate::service::registry::{RegistryFlags, image_volumes};
use crate::wait::WaitFlags;

/// The value of `--allow-new-data` without a service.
const ALL_SERVICES: &str = "*";

/// Common flags of `stack deploy` and `stack plan`.
#[derive(Args, Clone, Debug)]
struct RequestFlags {
    #[command(flatten)]
    files: FileFlags,
    /// Build the images of the services that have a "build" section
    #[arg(long)]
    build: bool,
    /// Remove the services that are no longer in the files
    #[arg(long)]
    prune: bool,
    /// Let this service, or all, start without the data that it has used
    #[arg(long, value_name = "SERVICE", num_args = 0..=1, require_equals = true, default_missing_value = ALL_SERVICES, value_delimiter = ',')]
    allow_new_data: Vec<String>,
    /// Let services write data that a service outside the files writes
    #[arg(long)]
    allow_second_writer: bool,
    /// Query the registry to resolve image names to digests
    #[arg(long, value_enum, default_value = "always")]
    resolve_image: ResolveImage,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum ResolveImage {
    Always,
    Changed,
    Never,
}

/// Flags of `stack deploy`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DeployFlags {
    #[command(flatten)]
    request: RequestFlags,
    /// Send your registry logins to the nodes that run the services
    #[arg(long)]
    with_registry_auth: bool,
    /// Do not roll the stack back if a service fails
    #[arg(long)]
    no_rollback: bool,
    /// Let no failed request or probe fail this deploy
    #[arg(long)]
    no_judge: bool,
    /// Message for the history of the stack
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
}

/// Flags of `stack plan`.
#[derive(Args, Clone, Debug)]
pub(crate) struct PlanFlags {
    #[command(flatten)]
    request: RequestFlags,
    /// Name of the stack (default: COMPOSE_PROJECT_NAME, the key "name", or the folder of the first file)
    #[arg(value_name = "STACK")]
    stack: Option<String>,
}

/// Flags of `stack rollback`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackRollbackFlags {
    /// Revision from `skep stack history` (default: the one before the last release)
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
}

pub(super) async fn deploy(daemon: &Daemon, flags: &DeployFlags) -> anyhow::Result<Exit> {
    let applied = match Box::pin(begin_deploy(daemon, flags)).await {
        Ok(applied) => applied,
        Err(error) if is_refusal(&error) => {
            // The error of the deploy matters more than one of this call.
            drop(daemon.control().note_failed_deploy(pb::RefRequest { r#ref: flags.stack.clone() }).await);
            return Err(error);
        }
        Err(error) => return Err(error),
    };
    let exit = follow(daemon, ("deploy", &flags.stack), &applied, &flags.wait).await?;
    if exit == Exit::Done && !flags.wait.quiet {
        crate::backup_target::offer_key(daemon).await?;
    }
    Ok(exit)
}

/// Reads and builds a stack, and returns when the managers have accepted it.
async fn begin_deploy(daemon: &Daemon, flags: &DeployFlags) -> anyhow::Result<pb::StackPlan> {
    let begun = list::progress(daemon, &flags.stack).await;
    let mut notices = begun.as_ref().map(Notices::of).unwrap_or_default();
    let (stack, running, mut files) = flags.request.read(daemon, Some(&flags.stack), &mut notices).await?;
    refuse_remarks(&stack.remarks.missing)?;
    let commit = crate::git::commit_of(stack.folder.as_ref()).unwrap_or_default();
    let builds = StackBuilds::of(&stack, &running)?;
    let draft = flags.request.of(stack.spec.clone(), &files);
    check_size("deploy", &draft)?;
    // The plan has all problems, with their line numbers. The user must see them before any registry
    // is contacted or any image is made. Otherwise, the plan is needed only to explain a refusal.
    let checks_first = flags.request.resolve_image != ResolveImage::Never || flags.request.build || !files.is_empty();
    if checks_first {
        check(daemon, &stack, draft.clone()).await?;
    }
    let base = Some(begun?.base());
    let mut spec = stack.spec.clone();
    if let Some(ids) = builds.running_ids(&running).filter(|_| flags.request.files.keeps_builds(&flags.stack)) {
        builds.pin(&mut spec, &ids);
    } else {
        let built = builds.run(daemon, &mut spec, flags.wait.quiet).await;
        builds.name_withheld(&mut notices).and(built)?;
    }
    let images =
        resolve_images(daemon, &mut spec, (&builds, &running), (flags.request.resolve_image, false), &mut notices)
            .await?;
    refuse_remarks(&flags.request.unbuilt_images(&stack, &spec, &running))?;
    for files in &mut files {
        files.send(daemon, flags.wait.quiet).await?;
    }
    let note = flags.message.clone().unwrap_or_default();
    let request = pb::DeployStackRequest {
        no_rollback: flags.no_rollback,
        no_judge: flags.no_judge,
        note,
        commit,
        base,
        seen_notices: Some(notices.seen(&stack.spec)),
        unsent_files: flags
            .request
            .files
            .follower_input
            .iter()
            .flat_map(|_| FollowedDeploy::unsent_files(&stack))
            .collect(),
        ..flags.request.of(spec, &files)
    };
    let applied = send(daemon, flags, &stack, with_open_orders(request, &stack, &images)).await;
    if !checks_first && applied.as_ref().is_err_and(is_refusal) {
        check(daemon, &stack, draft).await?;
    }
    let applied = applied?;
    notices.name_orphans(&applied)?;
    Ok(applied)
}

/// Adds the registry logins to the request, and sends it to the managers.
async fn send(
    daemon: &Daemon,
    flags: &DeployFlags,
    stack: &Stack,
    mut request: pb::DeployStackRequest,
) -> anyhow::Result<pb::StackPlan> {
    let registry = RegistryFlags { with_registry_auth: flags.with_registry_auth, ..Default::default() };
    for service in &stack.spec.services {
        let login = registry.login(image(service.spec.as_ref()))?;
        request.registry_logins.extend(login.map(|login| (service.name().to_owned(), login)));
    }
    check_size("deploy", &request)?;
    Ok(control(daemon).deploy_stack(request).await?.into_inner())
}

/// Lets the managers choose the update orders that the files do not set.
fn with_open_orders(
    mut request: pb::DeployStackRequest,
    stack: &Stack,
    images: &BTreeMap<String, pb::ImageVolumes>,
) -> pb::DeployStackRequest {
    request.open_orders.clone_from(&stack.open_orders);
    images.iter().for_each(|(service, image)| request.describe_image(service, image));
    request
}

/// Returns a client that accepts large answers. A plan has the old and the new spec of each service.
fn control(daemon: &Daemon) -> ControlClient<DaemonChannel> {
    daemon.control().max_decoding_message_size(usize::MAX)
}

/// Fails if the managers would refuse the request because of its size.
fn check_size(verb: &str, request: &pb::DeployStackRequest) -> anyhow::Result<()> {
    let Some(pb::StackSpec { name, services, .. }) = &request.spec else { return Ok(()) };
    let (count, bytes) = (services.len(), request.encoded_len());
    ensure!(
        count <= STACK_PARTS_MAX,
        "{verb} stack {name}: it has {count} services, and the limit is {STACK_PARTS_MAX}; split it into several stacks"
    );
    ensure!(
        bytes <= REQUEST_BYTES_MAX,
        "{verb} stack {name}: its services, secrets and configs have {}, and the limit is {}; split it into several \
         stacks, or create large secrets and configs first and declare them external",
        binary_size(bytes as u64),
        binary_size(REQUEST_BYTES_MAX as u64)
    );
    Ok(())
}

/// Returns whether the error comes from the content of the request, and not from the connection.
fn is_refusal(error: &anyhow::Error) -> bool {
    let code = error.downcast_ref::<Status>().map(Status::code);
    !matches!(code, Some(Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown))
}

/// Fails if the managers find problems in the stack.
async fn check(daemon: &Daemon, stack: &Stack, request: pb::DeployStackRequest) -> anyhow::Result<()> {
    let daemon = &daemon.with_metadata(skep_proto::model::rights::PLAN_FOR_HEADER, "DeployStack");
    refuse_problems("deploy", stack, control(daemon).get_stack_plan(request).await?.get_ref().problems.iter())
}

pub(super) async fn plan(daemon: &Daemon, flags: &PlanFlags) -> anyhow::Result<()> {
    let mut notices = Notices::default();
    let (mut stack, running, files) = flags.request.read(daemon, flags.stack.as_deref(), &mut notices).await?;
    let (builds, mut spec) = (StackBuilds::of(&stack, &running)?, stack.spec.clone());
    let images =
        resolve_images(daemon, &mut spec, (&builds, &running), (flags.request.resolve_image, true), &mut notices)
            .await?;
    let preparation = builds.plan_lines() + &files.iter().map(TravellingFiles::plan_line).collect::<String>();
    let specs = spec.services.iter().flat_map(|it| &it.spec);
    let built: Vec<String> = specs.filter(|it| builds.makes(image(Some(it)))).map(|it| it.name.clone()).collect();
    let unbuilt = flags.request.unbuilt_images(&stack, &spec, &running);
    stack.remarks.missing.extend(unbuilt);
    let mut request = with_open_orders(flags.request.of(spec, &files), &stack, &images);
    // The next build may declare other volumes than the last one.
    request.volume_paths.retain(|service, _| !built.contains(service));
    check_size("plan", &request)?;
    let mut planned = control(daemon).get_stack_plan(request).await?.into_inner();
    refuse_problems("plan", &stack, planned.problems.iter().filter(|problem| !problem.missing))?;
    plan::name_networks(&mut planned, &stack.spec, &network_names(daemon).await?);
    print(&(preparation + &plan::describe(&stack, &planned)))
}

pub(super) async fn rollback(daemon: &Daemon, flags: &StackRollbackFlags) -> anyhow::Result<Exit> {
    let request = pb::RollbackStackRequest { name: flags.stack.clone(), revision: flags.to.unwrap_or(0) };
    let applied = control(daemon).rollback_stack(request).await?.into_inner();
    follow(daemon, ("roll back", &flags.stack), &applied, &flags.wait).await
}

impl RequestFlags {
    /// Reads the Compose files, and the files that travel with the stack.
    async fn read(
        &self,
        daemon: &Daemon,
        name: Option<&str>,
        notices: &mut Notices,
    ) -> anyhow::Result<(Stack, RunningServices, Vec<TravellingFiles>)> {
        let mut stack = self.files.stack(name, self.build, notices)?;
        let mut running = RunningServices::read(daemon, &stack).await?;
        running.is_for_follower = self.files.follower_input.is_some();
        name_images(daemon, &mut stack, &running).await?;
        if running.is_for_follower {
            own_names(&mut stack);
        }
        let files = travel::select(&mut stack, &running, notices)?;
        job_inputs::label_jobs(&mut stack, &running);
        Ok((stack, running, files))
    }

    fn of(&self, mut spec: pb::StackSpec, files: &[TravellingFiles]) -> pb::DeployStackRequest {
        files.iter().for_each(|files| files.mount(&mut spec));
        pb::DeployStackRequest {
            spec: Some(spec),
            prune: self.prune,
            allow_new_data: self.allow_new_data.iter().any(|it| it == ALL_SERVICES),
            allow_new_data_for: self.allow_new_data.iter().filter(|it| *it != ALL_SERVICES).cloned().collect(),
            allow_second_writer: self.allow_second_writer,
            ..Default::default()
        }
    }

    /// Returns a remark for each new service whose image was never built.
    fn unbuilt_images(&self, stack: &Stack, resolved: &pb::StackSpec, running: &RunningServices) -> Vec<Remark> {
        if self.build || self.resolve_image == ResolveImage::Never {
            return Vec::new();
        }
        let lacks_image = |spec: &&pb::ServiceSpec| {
            stack.unnamed_images.contains_key(&spec.name)
                && running.service(&spec.name).is_none()
                && container(spec).is_some_and(|container| container.image_digest.is_empty())
        };
        let remark = |spec: &pb::ServiceSpec| {
            let message = format!("the image of {} was not built yet; add --build", spec.name);
            Some(Remark { place: stack.places.get(&spec.name)?.clone(), message })
        };
        resolved.services.iter().flat_map(|service| &service.spec).filter(lacks_image).filter_map(remark).collect()
    }
}

fn refuse_problems<'a>(
    verb: &str,
    stack: &Stack,
    problems: impl Iterator<Item = &'a pb::StackProblem>,
) -> anyhow::Result<()> {
    error::all(plan::problem_texts(verb, stack, problems).into_iter().map(|text| anyhow!(text)).collect())
}

/// Prints the changes that the managers have made. Then waits until the deploy has succeeded or
/// failed.
async fn follow(
    daemon: &Daemon,
    (verb, name): (&str, &str),
    applied: &pb::StackPlan,
    flags: &WaitFlags,
) -> anyhow::Result<Exit> {
    if !flags.quiet {
        print(&plan::applied(name, applied))?;
    }
    for step in applied.steps.iter().filter(|step| !step.notice.is_empty()) {
        let level = if step.kind == DATA_STEP { "WARNING" } else { "NOTICE" };
        print_to_stderr(&format!("{level}: {}", step.notice))?;
    }
    if flags.detach {
        return Ok(Exit::Done);
    }
    wait::converge(daemon, (verb, name), applied, flags).await
}

/// Resolves each image name to its current digest or id, and stores the result in the specs. If the
/// lookup fails and the image name has not changed, the service keeps its previous digest.
/// Returns the volumes of the images by service name.
async fn resolve_images(
    daemon: &Daemon,
    stack: &mut pb::StackSpec,
    (builds, running): (&StackBuilds<'_>, &RunningServices),
    (when, dry_run): (ResolveImage, bool),
    notices: &mut Notices,
) -> anyhow::Result<BTreeMap<String, pb::ImageVolumes>> {
    let live = if when == ResolveImage::Always { Vec::new() } else { list::specs_of(daemon, &stack.name).await? };
    let kept = builds.kept(daemon, running, notices).await?;
    let is_unchanged = |spec: &pb::ServiceSpec| {
        let old = live.iter().find(|old| old.name == spec.name);
        kept.contains_key(&spec.name)
            || old.is_some_and(|old| is_same_image_name(&old.labels, image(Some(old)), image(Some(spec))))
    };
    let mut specs = Vec::new();
    for spec in stack.services.iter_mut().flat_map(|service| &mut service.spec) {
        let is_pinned = is_unchanged(spec) || builds.makes(image(Some(spec)));
        let Some(new) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { continue };
        if let Some(id) = kept.get(&spec.name) {
            new.image_digest.clone_from(id);
        }
        let old = live.iter().chain(&running.all).filter(|old| old.name == spec.name).filter_map(container);
        let stays = |old: &&str| when != ResolveImage::Always || kept.values().any(|id| old.ends_with(id));
        let old: Vec<&str> = old.flat_map(pb::ContainerSpec::other_images).filter(stays).collect();
        for name in new.unpinned_images_mut() {
            keep_pin(name, old.iter().copied());
        }
        specs.push((spec, if is_pinned { PinnedImages::Others } else { PinnedImages::All }));
    }
    let flags = &RegistryFlags { with_registry_auth: false, no_resolve_image: when == ResolveImage::Never, dry_run };
    let look_up = |request| flags.look_up_quietly(daemon, builds.lookup(request, !flags.no_resolve_image));
    pin_images(specs, look_up).await?.iter().try_for_each(|text| notices.print(text, "NOTICE"))?;
    let specs = || stack.services.iter().flat_map(|it| &it.spec);
    let images = image_volumes(daemon, specs(), !flags.no_resolve_image).await;
    let mut warnings = specs().flat_map(|spec| spec.image_volume_warnings(&images[&spec.name].paths));
    warnings.try_for_each(|text| notices.print(&text, "WARNING"))?;
    Ok(images)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_that_is_too_large_is_refused_with_advice() {
        let refusal = |count, name_bytes| {
            let spec = Some(pb::ServiceSpec { name: "a".repeat(name_bytes), ..Default::default() });
            let services = vec![pb::StackService { spec, dependencies: Vec::new() }; count];
            let spec = Some(pb::StackSpec { name: "s".to_owned(), services, ..Default::default() });
            check_size("plan", &pb::DeployStackRequest { spec, ..Default::default() }).err().map(|it| it.to_string())
        };
        assert_eq!(refusal(1_024, 4_000), None);
        let many = "plan stack s: it has 5000 services, and the limit is 1024; split it into several stacks";
        assert_eq!(refusal(5_000, 1).unwrap(), many);
        assert!(refusal(5, 1 << 20).unwrap().contains("have 5MiB, and the limit is 4MiB; split it"));
    }
}
