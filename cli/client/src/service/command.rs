//! Defines the subcommands of `service`, and implements the short ones. Also contains functions
//! that several subcommands use.

use anyhow::Context;
use clap::{Args, Subcommand};
use skep_proto::pb;

use super::job::runs;
use super::pretty::pretty;
use super::{create, list, logs, rebalance, rebind, scale, tasks, update};
use crate::connect::Daemon;
use crate::deferred::Deferred;
use crate::error::{all, in_turn, split_results};
use crate::exit::Exit;
use crate::json;
use crate::json::meta_id;
use crate::list::{ListFlags, PrettyFlags};
use crate::output::print;
use crate::wait::{WaitFlags, wait_for_removal};

/// Manage services
#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Create a new service
    Create(Deferred<create::ServiceCreateFlags>),
    /// Show the differences between two versions of a service
    Diff(super::history::ServiceDiffFlags),
    /// List the versions of a service
    History(super::history::ServiceHistoryFlags),
    /// Display detailed information on one or more services
    Inspect(ServiceInspectFlags),
    /// Fetch the logs of services or tasks
    Logs(logs::ServiceLogsFlags),
    /// List services
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// List the tasks of one or more services
    Ps(tasks::ServiceTasksFlags),
    /// Erase the stored lines and requests of services on all nodes
    PurgeLogs {
        /// Names of services, also of removed ones
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Move tasks to nodes with fewer tasks; a task without a volume runs until its successor does
    Rebalance(rebalance::RebalanceFlags),
    /// Replace all tasks of services with the same settings, in their update order
    Restart(super::restart::RestartFlags),
    /// Remove one or more services
    #[command(visible_alias = "remove")]
    Rm(ServiceRemoveFlags),
    /// Return a service to an earlier version
    Rollback(super::rollback::RollbackFlags),
    /// Run a command once with the settings of a service, or start a run of a job
    Run(runs::JobRunFlags),
    /// List the runs of a job
    Runs(runs::JobRunsFlags),
    /// Scale one or multiple replicated services
    Scale(scale::ScaleFlags),
    /// Start the tasks that wait for their data with new, empty data, once; deletes nothing
    StartEmpty(rebind::RebindFlags),
    /// Update a service
    Update(Deferred<update::ServiceUpdateFlags>),
    /// Start the tasks that wait for their data on the copy that a node has, once; deletes nothing
    UseCopy(rebind::RebindFlags),
}

/// Flags of `service inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceInspectFlags {
    #[command(flatten)]
    inspect: PrettyFlags,
    /// Names or ids of services
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Flags of `service rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceRemoveFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Names or ids of services
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Runs a subcommand of `service`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(daemon: &Daemon, command: ServiceCommand) -> anyhow::Result<Exit> {
    match command {
        ServiceCommand::Create(flags) => return create::run(daemon, &flags).await,
        ServiceCommand::Diff(flags) => super::history::run_diff(&daemon.for_reading(), &flags).await?,
        ServiceCommand::History(flags) => super::history::run_history(&daemon.for_reading(), &flags).await?,
        ServiceCommand::Inspect(flags) => inspect(&daemon.for_reading(), &flags).await?,
        ServiceCommand::Logs(flags) => logs::run(&daemon.for_reading(), &flags).await?,
        ServiceCommand::Ls(flags) => list::run(daemon, &flags, Vec::new()).await?,
        ServiceCommand::Ps(flags) => tasks::run_for_services(&daemon.for_reading(), flags).await?,
        ServiceCommand::PurgeLogs { services } => crate::history::purge::run(daemon, String::new(), services).await?,
        ServiceCommand::Rebalance(flags) => rebalance::run(daemon, &flags).await?,
        ServiceCommand::Restart(flags) => return super::restart::run(daemon, &flags).await,
        ServiceCommand::Run(flags) => return runs::start(daemon, &flags).await,
        ServiceCommand::Runs(flags) => runs::list(&daemon.for_reading(), &flags).await?,
        ServiceCommand::Rm(flags) => return remove(daemon, &flags).await,
        ServiceCommand::Rollback(flags) => return super::rollback::run(daemon, &flags).await,
        ServiceCommand::Scale(flags) => return scale::run(daemon, &flags).await,
        ServiceCommand::StartEmpty(flags) => return rebind::run(daemon, &flags, pb::DataChoice::StartEmpty).await,
        ServiceCommand::Update(flags) => return update::run(daemon, &flags).await,
        ServiceCommand::UseCopy(flags) => return rebind::run(daemon, &flags, pb::DataChoice::UseCopy).await,
    }
    Ok(Exit::Done)
}

/// Prints details of services.
///
/// # Errors
/// If a service does not exist. The errors of all services are joined into one error.
async fn inspect(daemon: &Daemon, flags: &ServiceInspectFlags) -> anyhow::Result<()> {
    flags.inspect.check()?;
    let found = in_turn(flags.services.iter().map(|word| get(daemon, word))).await;
    flags.inspect.show(found, json::service::service, |service| pretty(&json::service::service(service)))
}

/// Removes the given services, then waits until their tasks have ended.
///
/// # Errors
/// If a service does not exist or its tasks do not end in time. The errors of all services are
/// joined into one error.
async fn remove(daemon: &Daemon, flags: &ServiceRemoveFlags) -> anyhow::Result<Exit> {
    let deadline = flags.wait.deadline();
    let results = in_turn(flags.services.iter().map(|word| remove_one(daemon, word))).await;
    let (gone, mut errors) = split_results(results);
    if !flags.wait.detach {
        for service in &gone {
            match wait_for_removal(daemon, service, &flags.wait, deadline).await {
                Ok(Exit::Done) => {}
                Ok(other) => return Ok(other),
                Err(error) => errors.push(error),
            }
        }
    }
    all(errors)?;
    Ok(Exit::Done)
}

/// Removes a service and returns it. The caller needs the service id to wait for the tasks, because
/// a new service may reuse the name.
async fn remove_one(daemon: &Daemon, word: &str) -> anyhow::Result<pb::Service> {
    let found = get(daemon, word).await?;
    daemon.control().remove_service(pb::RefRequest { r#ref: id(&found) }).await?;
    print(&format!("{word}\n"))?;
    Ok(found)
}

/// Extracts the service from a reply.
///
/// # Errors
/// If the reply contains no service.
pub(crate) fn required(reply: pb::ServiceReply) -> anyhow::Result<pb::Service> {
    reply.service.context(
        "read the daemon's answer: it contains no service; check that the client and the daemon have the same version",
    )
}

/// Returns the service that was just created. Combines the id from the reply with the spec from the
/// request.
///
/// # Errors
/// If the reply contains no id.
pub(crate) fn created(reply: pb::CreateServiceReply, spec: pb::ServiceSpec) -> anyhow::Result<pb::Service> {
    let meta = reply.meta.context(
        "read the daemon's answer: it contains no id; check that the client and the daemon have the same version",
    )?;
    Ok(pb::Service { meta: Some(meta), spec: Some(spec), spec_version: 1, ..pb::Service::default() })
}

/// Returns the id of a service.
pub(crate) fn id(service: &pb::Service) -> String {
    meta_id(service.meta.as_ref())
}

/// Returns the name of a service.
pub(crate) fn name(service: &pb::Service) -> &str {
    service.spec.as_ref().map_or("", |spec| &spec.name)
}

/// Fetches a service by its name or id.
///
/// # Errors
/// If the service does not exist.
pub async fn get(daemon: &Daemon, word: &str) -> anyhow::Result<pb::Service> {
    let request = pb::RefRequest { r#ref: word.to_owned() };
    required(daemon.control().get_service(request).await?.into_inner())
}
