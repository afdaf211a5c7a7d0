//! The `service create` command.

use anyhow::Context;
use clap::{Args, ValueEnum};
use skep_proto::client::PinnedImages;
use skep_proto::model::{JobSettings, MinAvailable, Mode, ServiceName, ServiceSpec, TaskSpec, UpdateConfig};
use skep_proto::pb;
use uuid::Uuid;

use super::network::ServiceNetworkFlags;
use super::option_lists::OptionLists;
use super::registry::{RegistryFlags, image_volumes, warn_of_image_volumes};
use super::settings::{ServiceSettings, reject_ineffective};
use crate::connect::Daemon;
use crate::error::usage;
use crate::exit::Exit;
use crate::flags::env::{Lookup, file_lines, variables};
use crate::flags::labels::labels;
use crate::flags::placement::{capability, constraint, host, name_server, preference};
use crate::flags::ports::{note_opened, ports};
use crate::flags::values::read_all;
use crate::names;
use crate::output::{client_variable, print, print_to_stderr};
use crate::wait::{WaitFlags, converge};

/// Flags of `service create`.
#[derive(Args, Clone, Debug)]
#[command(override_usage = "skep service create [OPTIONS] IMAGE [COMMAND] [ARG...]")]
pub(crate) struct ServiceCreateFlags {
    /// Service name
    #[arg(long)]
    name: Option<String>,
    /// Service labels
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Service mode
    #[arg(long, value_enum, default_value = "replicated")]
    mode: ModeArg,
    #[command(flatten)]
    settings: ServiceSettings,
    #[command(flatten)]
    container: ContainerFlags,
    /// Placement constraints, such as node.role==worker
    #[arg(long, value_name = "CONSTRAINT")]
    constraint: Vec<String>,
    /// Placement preferences, such as spread=node.labels.zone
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref: Vec<String>,
    #[command(flatten)]
    placement: super::placement::PlacementLists,
    /// Publish a port, such as 8080:80
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    /// Serve a host name with HTTPS, such as shop.example.com: HOST[:PORT][/PATH][,OPTION=VALUE...]
    #[arg(long, value_name = "ROUTE")]
    http: Vec<String>,
    #[command(flatten)]
    networks: ServiceNetworkFlags,
    #[command(flatten)]
    wait: WaitFlags,
    #[command(flatten)]
    registry: RegistryFlags,
    /// Image, and optionally the command to run in it
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    words: Vec<String>,
}

/// Flags of `service create` that set whole lists in the container spec. `service update` has
/// different flags, which add or remove single elements.
#[derive(Args, Clone, Debug, Default)]
struct ContainerFlags {
    /// Container labels
    #[arg(long, value_name = "KEY=VALUE")]
    container_label: Vec<String>,
    /// Set environment variables
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Set host-to-IP mappings
    #[arg(long, value_name = "NAME:IP")]
    host: Vec<String>,
    /// Set custom DNS servers
    #[arg(long, value_name = "IP")]
    dns: Vec<String>,
    /// Add Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    #[command(flatten)]
    options: OptionLists,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum ModeArg {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

/// Data from the client's machine that is needed to create the spec.
pub(super) struct ServiceClientContext<'a> {
    /// Returns a variable of the client's environment.
    pub(super) lookup: Lookup<'a>,
    /// Lines of the env files.
    pub(super) file_variables: Vec<String>,
    /// Name of the service if the user gave none.
    pub(super) fallback_name: String,
}

impl ServiceCreateFlags {
    /// Returns the spec that the flags describe.
    ///
    /// # Errors
    /// If the value of a flag is invalid, or if two flags contradict each other.
    pub(super) fn spec(&self, context: ServiceClientContext<'_>) -> anyhow::Result<ServiceSpec> {
        let name = self.name.clone().unwrap_or(context.fallback_name);
        let mut spec = ServiceSpec {
            name: ServiceName::new(name).map_err(|error| usage(format!("failed to {error}")))?,
            labels: labels(&self.label)?,
            task: TaskSpec::default().into(),
            mode: match self.mode {
                ModeArg::Replicated => Mode::Replicated { replicas: 1 },
                ModeArg::Global => Mode::Global,
                ModeArg::ReplicatedJob => self.settings.replicated_job(),
                ModeArg::GlobalJob => Mode::GlobalJob,
            },
            ports: read_all(&self.publish, ports)?.concat(),
            job: JobSettings::default(),
            endpoint_mode: Default::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            autoscale: None,
            routes: crate::route::read_routes(&self.http)?,
            min_available: MinAvailable::default(),
        };
        note_opened(&mut spec, &self.publish)?;
        let mut words = self.words.iter().cloned();
        spec.task.container.image = words.next().unwrap_or_default();
        spec.task.container.args = words.collect();
        spec.task.placement.constraints = read_all(&self.constraint, constraint)?;
        spec.task.placement.spread = read_all(&self.placement_pref, preference)?;
        self.placement.apply(&mut spec.task)?;
        // Variables from the command line come after the variables from env files, because the last
        // value of a variable wins.
        let given = [context.file_variables, self.container.env.clone()].concat();
        spec.task.container.env = variables(&given, context.lookup)?;
        self.container.apply(&mut spec)?;
        self.networks.apply(&mut spec)?;
        self.settings.apply(&mut spec)?;
        reject_ineffective(&spec, None)?;
        Ok(spec)
    }
}

impl ContainerFlags {
    fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let container = &mut spec.task.container;
        container.labels = labels(&self.container_label)?;
        container.hosts = read_all(&self.host, host)?;
        container.dns = read_all(&self.dns, name_server)?;
        container.cap_add = self.cap_add.iter().map(|text| capability(text)).collect();
        // If the flags both add and drop a capability, adding wins, as in Docker.
        let dropped = self.cap_drop.iter().map(|text| capability(text));
        container.cap_drop = dropped.filter(|name| !container.cap_add.contains(name)).collect();
        self.options.apply(container)
    }
}

/// Creates the service, prints its id and waits until it has converged.
///
/// # Errors
/// If the spec is rejected, or if the service does not converge in time.
pub(super) async fn run(daemon: &Daemon, flags: &ServiceCreateFlags) -> anyhow::Result<Exit> {
    let spec = flags.spec(ServiceClientContext {
        lookup: &client_variable,
        file_variables: read_files(&flags.container.env_file)?,
        fallback_name: names::name(Uuid::new_v4().as_u128()),
    })?;
    let registry_login = flags.registry.login(&spec.task.container.image)?;
    let mut spec = pb::ServiceSpec::from(&spec);
    flags.registry.pin(daemon, &mut spec, PinnedImages::All).await?;
    warn_of_image_volumes(&spec, &image_volumes(daemon, [&spec], !flags.registry.no_resolve_image).await)?;
    let request = pb::CreateServiceRequest {
        spec: Some(Box::new(spec.clone())),
        registry_login,
        deployed_with: None,
        zeros: pb::Zeros::Literal.into(),
    };
    let reply = daemon.control().create_service(request).await?.into_inner();
    for warning in &reply.warnings {
        print_to_stderr(&format!("WARNING: {warning}"))?;
    }
    let created = super::created(reply, spec)?;
    print(&format!("{}\n", super::id(&created)))?;
    converge(daemon, &created, &flags.wait).await
}

fn read_files(paths: &[String]) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for path in paths {
        let text = skep_common::text::read(path).with_context(|| format!("read the env file {path}"))?;
        all.extend(file_lines(&text)?);
    }
    Ok(all)
}

#[cfg(test)]
#[path = "create/tests.rs"]
mod tests;
