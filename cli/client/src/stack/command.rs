//! The subcommands of `skep stack`.

use clap::Subcommand;

use super::deploy::{self, DeployFlags, PlanFlags, StackRollbackFlags};
use super::files::{self, ConfigFlags};
use super::follow::{self, EnvCommand, FollowFlags, UnfollowFlags};
use super::list::{self, StackHistoryFlags, StackServicesFlags, StackTasksFlags};
use super::logs::{self, StackLogsFlags};
use super::remove::{self, StackRemoveFlags};
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::list::ListFlags;

/// The commands for stacks.
#[derive(Debug, Subcommand)]
pub(crate) enum StackCommand {
    /// Deploy a new stack or update an existing stack
    #[command(visible_alias = "up")]
    Deploy(DeployFlags),
    /// Show what a deploy would change
    Plan(PlanFlags),
    /// Print the Compose files as one file, after merging and interpolation
    Config(ConfigFlags),
    /// Deploy each new commit of a git branch, or give each branch a preview
    Follow(FollowFlags),
    /// Stop following a branch, and keep the stack
    Unfollow(UnfollowFlags),
    /// Change the variables of a stack that follows a branch
    #[command(subcommand)]
    Env(EnvCommand),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// List the tasks in the stack
    Ps(StackTasksFlags),
    /// List the services in the stack
    Services(StackServicesFlags),
    /// Fetch the logs of the services in the stack
    Logs(StackLogsFlags),
    /// Erase the stored lines and requests of the stack on all nodes
    PurgeLogs {
        /// Name of the stack, also of a removed one
        #[arg(value_name = "STACK")]
        stack: String,
    },
    /// List the revisions of the stack
    History(StackHistoryFlags),
    /// Return all services of the stack to an earlier revision
    Rollback(StackRollbackFlags),
    /// Remove one or more stacks
    #[command(visible_aliases = ["remove", "down"])]
    Rm(StackRemoveFlags),
}

/// Runs a subcommand of `stack`. Only `stack config` works without a daemon.
///
/// # Errors
/// If the command fails.
pub(crate) async fn run(host: &str, command: StackCommand) -> anyhow::Result<Exit> {
    let daemon = Daemon::connect(host);
    match command {
        StackCommand::Config(flags) => files::config(&flags)?,
        StackCommand::Deploy(flags) => return deploy::deploy(&daemon.await?, &flags).await,
        StackCommand::Plan(flags) => deploy::plan(&daemon.await?, &flags).await?,
        StackCommand::Rollback(flags) => return deploy::rollback(&daemon.await?, &flags).await,
        StackCommand::Follow(flags) => return follow::follow(&daemon.await?, &flags).await,
        StackCommand::Unfollow(flags) => follow::unfollow(&daemon.await?, &flags).await?,
        StackCommand::Env(command) => return follow::env(&daemon.await?, command).await,
        StackCommand::Ls(flags) => list::stacks(&daemon.await?, &flags).await?,
        StackCommand::Ps(flags) => list::tasks(&daemon.await?, &flags).await?,
        StackCommand::Services(flags) => list::services(&daemon.await?, &flags).await?,
        StackCommand::History(flags) => list::history(&daemon.await?, &flags).await?,
        StackCommand::Logs(flags) => logs::run(&daemon.await?, &flags).await?,
        StackCommand::PurgeLogs { stack } => crate::history::purge::run(&daemon.await?, stack, Vec::new()).await?,
        StackCommand::Rm(flags) => return remove::run(&daemon.await?, &flags).await,
    }
    Ok(Exit::Done)
}
