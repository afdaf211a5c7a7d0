//! The `service update` command.

use std::cell::{Cell, RefCell};

use anyhow::bail;
use clap::Args;
use skep_proto::client::PinnedImages;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ServiceSpec, TaskSpec};
use skep_proto::pb;
use tonic::Code;

use super::conflict::conflicting_field;
use super::network::ServiceNetworkEdits;
use super::option_lists::OptionEdits;
use super::registry::{RegistryFlags, image_volumes, warn_of_image_volumes};
use super::settings::{ServiceSettings, reject_ineffective};
use super::{get, paused_scale};
use crate::connect::{Daemon, TRIES_MAX};
use crate::exit::Exit;
use crate::output::{client_variable, print, print_to_stderr};
use crate::wait::{WaitFlags, converge};

/// Flags of `service update`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceUpdateFlags {
    /// Service image
    #[arg(long)]
    pub(super) image: Option<String>,
    /// Command and arguments, instead of those of the image
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    pub(super) args: Option<String>,
    /// Replace all tasks, even if nothing changed
    #[arg(long)]
    pub(super) force: bool,
    #[command(flatten)]
    action: super::rollback::UpdateActionFlags,
    #[command(flatten)]
    pub(super) settings: ServiceSettings,
    #[command(flatten)]
    pub(super) lists: ListEdits,
    #[command(flatten)]
    pub(super) routes: crate::route::RouteEdits,
    #[command(flatten)]
    networks: ServiceNetworkEdits,
    #[command(flatten)]
    wait: WaitFlags,
    #[command(flatten)]
    pub(super) registry: RegistryFlags,
    /// Name or id of the service
    #[arg(value_name = "SERVICE")]
    service: String,
}

/// Flags that add or remove elements of the lists in the spec.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ListEdits {
    /// Add or update a service label
    #[arg(long, value_name = "KEY=VALUE")]
    pub(super) label_add: Vec<String>,
    /// Remove a service label by its key
    #[arg(long, value_name = "KEY")]
    pub(super) label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "KEY=VALUE")]
    pub(super) container_label_add: Vec<String>,
    /// Remove a container label by its key
    #[arg(long, value_name = "KEY")]
    pub(super) container_label_rm: Vec<String>,
    /// Add or update an environment variable
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(super) env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    pub(super) env_rm: Vec<String>,
    /// Add or update a placement constraint
    #[arg(long, value_name = "CONSTRAINT")]
    pub(super) constraint_add: Vec<String>,
    /// Remove a constraint
    #[arg(long, value_name = "CONSTRAINT")]
    pub(super) constraint_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE")]
    pub(super) placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE")]
    pub(super) placement_pref_rm: Vec<String>,
    #[command(flatten)]
    pub(super) placement: super::placement::PlacementEdits,
    /// Add or update a published port
    #[arg(long, value_name = "PORT")]
    pub(super) publish_add: Vec<String>,
    /// Remove published ports by their target port, or a single one, such as 8080:80
    #[arg(long, value_name = "PORT")]
    pub(super) publish_rm: Vec<String>,
    /// Add a host-to-IP mapping
    #[arg(long, value_name = "NAME:IP")]
    pub(super) host_add: Vec<String>,
    /// Remove a host-to-IP mapping, or all mappings of a name
    #[arg(long, value_name = "NAME[:IP]")]
    pub(super) host_rm: Vec<String>,
    /// Add a DNS server
    #[arg(long, value_name = "IP")]
    pub(super) dns_add: Vec<String>,
    /// Remove a DNS server
    #[arg(long, value_name = "IP")]
    pub(super) dns_rm: Vec<String>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(super) cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(super) cap_drop: Vec<String>,
    #[command(flatten)]
    pub(super) options: OptionEdits,
}

/// Updates the service, prints its name and waits until it has converged.
///
/// # Errors
/// If the change is rejected, or if the service does not converge in time.
pub(super) async fn run(daemon: &Daemon, flags: &ServiceUpdateFlags) -> anyhow::Result<Exit> {
    if flags.action.is_given() {
        return run_action(daemon, flags).await;
    }
    let named = match &flags.image {
        Some(image) => {
            let labels = get(daemon, &flags.service).await?.spec.unwrap_or_default().labels;
            let stack = stack_of(&labels).unwrap_or_default().to_owned();
            let request = pb::ResolveImageRequest { reference: image.clone(), stack, ..Default::default() };
            Some(flags.registry.look_up(daemon, request).await?.content)
        }
        None => None,
    };
    let networks = flags.networks.resolve(daemon).await?;
    let (missing, keeps_tasks) = (RefCell::new(Vec::new()), Cell::new(false));
    let edit = |spec: &mut ServiceSpec| -> anyhow::Result<()> {
        let before = spec.clone();
        if let Some(digest) = &named {
            spec.task.container.image_digest.clone_from(digest);
        }
        missing.replace(flags.lists.missing(spec)?);
        missing.borrow_mut().extend(networks.apply(spec));
        flags.edit(spec, &client_variable)?;
        keeps_tasks.set(flags.needs_no_new_tasks(&before, spec));
        reject_ineffective(spec, Some(&before))
    };
    let updated = change_with_login(daemon, &flags.service, &edit, &flags.registry).await?;
    missing
        .take()
        .iter()
        .try_for_each(|what| print_to_stderr(&format!("WARNING: service {} has {what}", flags.service)))?;
    print(&format!("{}\n", flags.service))?;
    if keeps_tasks.get() && paused_scale::is_paused(&updated) && !flags.wait.detach {
        return paused_scale::wait(daemon, &updated, &flags.wait, flags.wait.deadline()).await;
    }
    converge(daemon, &updated, &flags.wait).await
}

impl ServiceUpdateFlags {
    /// Returns whether the command leaves the existing tasks unchanged, for example because it only
    /// sets replicas or service labels. Such a command can succeed while an update is paused.
    fn needs_no_new_tasks(&self, before: &ServiceSpec, after: &ServiceSpec) -> bool {
        let has_same_tasks = |a: &ServiceSpec, b: &ServiceSpec| a.task == b.task && a.ports == b.ports;
        // Also apply the flags to an empty spec, to detect every flag that asks for new tasks.
        // Comparing `before` and `after` is not enough: a flag such as `--image` asks for new tasks
        // even if the spec already has the same value.
        let empty = ServiceSpec { task: TaskSpec::default().into(), ports: Vec::new(), ..before.clone() };
        let mut edited = empty.clone();
        (self.settings.has_replicas() || before != after)
            && has_same_tasks(before, after)
            && self.edit(&mut edited, &client_variable).is_ok()
            && has_same_tasks(&empty, &edited)
    }
}

/// Rolls back, pauses, resumes or aborts an update. These actions cannot be combined with flags
/// that change the spec.
async fn run_action(daemon: &Daemon, flags: &ServiceUpdateFlags) -> anyhow::Result<Exit> {
    let before = ServiceSpec::try_from(get(daemon, &flags.service).await?.spec.unwrap_or_default())?;
    let networks = flags.networks.resolve(daemon).await?;
    let mut spec = before.clone();
    networks.apply(&mut spec);
    flags.edit(&mut spec, &client_variable)?;
    if spec != before || flags.image.is_some() {
        return Err(crate::error::usage(format!(
            "failed to update service {}: --rollback, --pause, --resume and --abort cannot be used together with flags that change the service",
            flags.service
        )));
    }
    flags.action.run(daemon, &flags.service, &flags.wait).await
}

/// Reads the service, changes its spec and writes the spec back. If another user has changed the
/// service in the meantime, applies the change again to the new spec. Fails if both users have
/// changed the same field.
///
/// # Errors
/// If the service does not exist, if the change is invalid or conflicts with the change of another
/// user, or if the daemon rejects it.
pub(super) async fn change(
    daemon: &Daemon,
    word: &str,
    edit: &dyn Fn(&mut ServiceSpec) -> anyhow::Result<()>,
) -> anyhow::Result<pb::Service> {
    change_with_login(daemon, word, edit, &RegistryFlags::default()).await
}

/// Same as [`change`], but also sends the user's registry credentials if `--with-registry-auth` is
/// set.
async fn change_with_login(
    daemon: &Daemon,
    word: &str,
    edit: &dyn Fn(&mut ServiceSpec) -> anyhow::Result<()>,
    registry: &RegistryFlags,
) -> anyhow::Result<pb::Service> {
    let mut tries = 1;
    let mut first: Option<(ServiceSpec, ServiceSpec)> = None;
    loop {
        let current = get(daemon, word).await?;
        let version = current.meta.as_ref().map_or(0, |meta| meta.version);
        let before = ServiceSpec::try_from(current.spec.clone().unwrap_or_default())?;
        let mut spec = before.clone();
        edit(&mut spec)?;
        let (read, mine) = first.get_or_insert_with(|| (before.clone(), spec.clone()));
        if let Some(field) = conflicting_field(read, mine, &before) {
            let name = &spec.name;
            bail!(
                "update service {name}: another user has changed its {field} at the same time; check the new value and try again"
            );
        }
        let mut sent = pb::ServiceSpec::from(&spec);
        if !spec.task.container.images().eq(before.task.container.images()) {
            registry.pin(daemon, &mut sent, PinnedImages::Others).await?;
        }
        let may_warn = pb::ServiceSpec::from(&before).task.is_none_or(|task| sent.may_have_new_volumes(&task));
        let unread = (may_warn || !has_same_image(&before, &spec)).then_some(&sent);
        let images = image_volumes(daemon, unread, !registry.no_resolve_image).await;
        if may_warn {
            warn_of_image_volumes(&sent, &images)?;
        }
        let request = pb::UpdateServiceRequest {
            volume_paths: images.values().find_map(pb::ImageVolumes::volume_paths),
            deployed_with: None,
            zeros: pb::Zeros::Literal.into(),
            r#ref: super::id(&current),
            version,
            spec: Some(sent),
            registry_login: registry.login(&spec.task.container.image)?,
        };
        match daemon.control().update_service(request).await {
            Ok(reply) => return accepted(reply.into_inner()),
            Err(status) if status.code() == Code::Aborted && tries < TRIES_MAX => tries += 1,
            Err(status) => return Err(status.into()),
        }
    }
}

fn has_same_image(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let [old, new] = [before, after].map(|spec| (&spec.task.container.image, &spec.task.container.image_digest));
    old == new
}

pub(super) fn accepted(reply: pb::ServiceReply) -> anyhow::Result<pb::Service> {
    for warning in &reply.warnings {
        print_to_stderr(&format!("WARNING: {warning}"))?;
    }
    super::required(reply)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use skep_proto::pb::service_spec::Mode;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: ServiceUpdateFlags,
    }

    #[test]
    fn service_update_detects_whether_its_flags_need_new_tasks() {
        let mut task = TaskSpec::default();
        (task.container.image, task.container.env) = ("box".to_owned(), vec!["A=1".to_owned()]);
        let (task, mode) = (Some((&task).into()), Some(Mode::Replicated(pb::Replicated { replicas: 2 })));
        let before = pb::ServiceSpec { name: "web".to_owned(), task, mode, ..Default::default() };
        let before = ServiceSpec::try_from(before).unwrap();
        for (line, expected) in [
            ("--replicas 3 web", true),
            ("--replicas 2 web", true),
            ("--label-add a=b --update-delay 1s web", true),
            ("web", false),
            ("--replicas 3 --env-add A=1 web", false),
            ("--replicas 3 --env-rm A web", false),
            ("--replicas 3 --image box web", false),
        ] {
            let flags = TestCommand::parse_from(["update"].into_iter().chain(line.split(' '))).flags;
            let mut after = before.clone();
            flags.edit(&mut after, &client_variable).unwrap();
            assert_eq!(flags.needs_no_new_tasks(&before, &after), expected, "{line}");
        }
    }
}
