//! Defines the subcommands of `container`. Most of them also work without the word `container`:
//! `skep run` is the same as `skep container run`.

use clap::{Args, Subcommand};
use serde_json::Value;

use super::life::{
    ContainerArguments, KillFlags, RemoveFlags, RenameFlags, StopFlags, UpdateFlags, for_each, kill, remove, rename,
    stop, update, wait,
};
use super::run::{AttachCommandFlags, RunFlags, StartFlags};
use super::show::{ContainerLogsFlags, PortFlags, TopFlags};
use super::task::{ContainerRoute, redirect};
use super::{ContainersFlags, copy, create, exec, files, list, run as session, show, stats};
use crate::deferred::Deferred;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::in_turn;
use crate::exit::Exit;
use crate::list::{InspectFlags, NullFields};
use crate::prune::{PruneFlags, prune_containers};

/// Commands that work with and without the word `container`, such as `skep run` and `skep container
/// run`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContainerAction {
    /// Create and run a new container from an image
    #[command(disable_help_flag = true)]
    Run(Deferred<RunFlags>),
    /// Create a new container
    #[command(disable_help_flag = true, override_usage = "skep create [OPTIONS] IMAGE [COMMAND] [ARG...]")]
    Create(Deferred<create::CreateFlags>),
    /// Execute a command in a running container
    Exec(exec::ExecFlags),
    /// Attach local standard input, output, and error streams to a running container
    Attach(AttachCommandFlags),
    /// Start one or more stopped containers
    Start(StartFlags),
    /// Stop one or more running containers
    Stop(StopFlags),
    /// Restart one or more containers
    Restart(StopFlags),
    /// Kill one or more running containers
    Kill(KillFlags),
    /// Pause all processes within one or more containers
    Pause(ContainerArguments),
    /// Unpause all processes within one or more containers
    Unpause(ContainerArguments),
    /// Block until one or more containers stop, then print their exit codes
    Wait(ContainerArguments),
    /// Remove one or more containers
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Rename a container
    Rename(RenameFlags),
    /// Update configuration of one or more containers
    Update(Deferred<UpdateFlags>),
    /// Fetch the logs of a container
    Logs(ContainerLogsFlags),
    /// Copy files/folders between a container and the local filesystem
    Cp(copy::CopyFlags),
    /// Inspect changes to files or directories on a container's filesystem
    Diff(files::DiffFlags),
    /// Create a new image from a container's changes
    Commit(files::CommitFlags),
    /// Export a container's filesystem as a tar archive
    Export(files::ExportFlags),
    /// List port mappings or a specific mapping for the container
    Port(PortFlags),
    /// Display the running processes of a container
    Top(TopFlags),
    /// Display a live stream of container(s) resource usage statistics
    Stats(stats::StatsFlags),
}

/// Manage containers
#[derive(Debug, Subcommand)]
pub(crate) enum ContainerCommand {
    #[command(flatten)]
    Action(ContainerAction),
    /// Display detailed information on one or more containers
    Inspect(ContainerInspectFlags),
    /// List containers
    #[command(visible_aliases = ["list", "ps"])]
    Ls(ContainersFlags),
    /// Remove all stopped containers
    Prune(PruneFlags),
}

/// Flags of `container inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ContainerInspectFlags {
    #[command(flatten)]
    inspect: InspectFlags,
    /// Display total file sizes
    #[arg(short, long)]
    size: bool,
    #[command(flatten)]
    names: ContainerArguments,
}

/// Runs a subcommand of `container`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(client: &DockerClient, command: ContainerCommand) -> anyhow::Result<Exit> {
    match command {
        ContainerCommand::Action(action) => return act(client, action).await,
        ContainerCommand::Inspect(flags) => inspect_all(client, &flags).await?,
        ContainerCommand::Ls(flags) => list::run(client, &flags).await?,
        ContainerCommand::Prune(flags) => prune_containers(client, &flags).await?,
    }
    Ok(Exit::Done)
}

/// Runs a command for containers.
///
/// # Errors
/// Returns the error of the command.
pub(crate) async fn act(client: &DockerClient, mut action: ContainerAction) -> anyhow::Result<Exit> {
    match (redirect(client, &mut action).await?, action) {
        (ContainerRoute::Tunnel(tunnel), action) => {
            let result = act_on(&client.through(tunnel.clone()), action).await;
            tunnel.check().and(result)
        }
        (ContainerRoute::ServiceLogs(daemon), ContainerAction::Logs(flags)) => {
            show::service_logs(&daemon, &flags).await.map(|()| Exit::Done)
        }
        (_, action) => act_on(client, action).await,
    }
}

async fn act_on(client: &DockerClient, action: ContainerAction) -> anyhow::Result<Exit> {
    let post = |path: &'static str| move |name: &str| ApiRequest::post(path, name);
    match action {
        ContainerAction::Run(flags) => return session::run(client, &flags).await,
        ContainerAction::Create(flags) => create::command::run(client, &flags).await?,
        ContainerAction::Exec(flags) => return exec::run(client, &flags).await,
        ContainerAction::Attach(flags) => return session::attach(client, &flags).await,
        ContainerAction::Start(flags) => return session::start(client, &flags).await,
        ContainerAction::Stop(flags) => stop(client, "/containers/{}/stop", &flags).await?,
        ContainerAction::Restart(flags) => stop(client, "/containers/{}/restart", &flags).await?,
        ContainerAction::Kill(flags) => kill(client, &flags).await?,
        ContainerAction::Pause(names) => for_each(client, &names.containers, post("/containers/{}/pause")).await?,
        ContainerAction::Unpause(names) => for_each(client, &names.containers, post("/containers/{}/unpause")).await?,
        ContainerAction::Wait(names) => wait(client, &names).await?,
        ContainerAction::Rm(flags) => remove(client, &flags).await?,
        ContainerAction::Rename(flags) => rename(client, &flags).await?,
        ContainerAction::Update(flags) => update(client, &flags).await?,
        ContainerAction::Logs(flags) => show::logs(client, &flags).await?,
        ContainerAction::Cp(flags) => copy::run(client, &flags).await?,
        ContainerAction::Diff(flags) => files::diff(client, &flags).await?,
        ContainerAction::Commit(flags) => files::commit(client, &flags).await?,
        ContainerAction::Export(flags) => files::export(client, &flags).await?,
        ContainerAction::Port(flags) => show::port(client, &flags).await?,
        ContainerAction::Top(flags) => show::top(client, &flags).await?,
        ContainerAction::Stats(flags) => stats::run(client, &flags).await?,
    }
    Ok(Exit::Done)
}

async fn inspect_all(client: &DockerClient, flags: &ContainerInspectFlags) -> anyhow::Result<()> {
    let found = in_turn(flags.names.containers.iter().map(|name| inspect(client, name, flags.size))).await;
    flags.inspect.show(found, NullFields::Keep)
}

/// Returns the daemon's description of a container.
///
/// # Errors
/// If the container does not exist.
pub(crate) async fn inspect(client: &DockerClient, name: &str, has_size: bool) -> anyhow::Result<Value> {
    client.json(ApiRequest::get("/containers/{}/json", name).with_flag("size", has_size)).await
}
