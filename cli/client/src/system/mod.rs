//! `skep system`, and `skep events`: commands for the whole machine.

mod disk_usage;
mod events;

use clap::Subcommand;
pub(crate) use events::{EventFlags, run as events};

use self::disk_usage::DiskUsageFlags;
use super::connect::Daemon;
use super::info;
use super::list::InspectFlags;
use super::prune::{SystemPruneFlags, prune_system};
use crate::exit::Exit;

/// Manage this machine
#[derive(Debug, Subcommand)]
pub(crate) enum SystemCommand {
    /// Show disk usage
    Df(DiskUsageFlags),
    /// Get real time events from the server
    Events(EventFlags),
    /// Display system-wide information
    Info(InspectFlags),
    /// Remove unused data
    Prune(SystemPruneFlags),
}

/// Runs a subcommand of `system`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(daemon: &Daemon, command: SystemCommand) -> anyhow::Result<Exit> {
    match command {
        SystemCommand::Df(flags) => disk_usage::run(daemon, &flags).await?,
        SystemCommand::Events(flags) => events(daemon.docker(), &flags).await?,
        SystemCommand::Info(flags) => info::run(daemon, &flags).await?,
        SystemCommand::Prune(flags) => prune_system(daemon.docker(), &flags).await?,
    }
    Ok(Exit::Done)
}
