//! The subcommands of `route`.

use clap::Subcommand;

use super::{certificate, list, logs, pause};
use crate::connect::Daemon;
use crate::list::{InspectFlags, ListFlags};

/// The subcommands of `route`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RouteCommand {
    /// List routes, with their state and their certificates
    #[command(visible_alias = "list", after_help = "Filters: host, service, stack and state")]
    Ls {
        #[command(flatten)]
        flags: ListFlags,
        /// HOST, HOST/PATH, or the name of a service or stack (default: all routes)
        #[arg(value_name = "ROUTE")]
        routes: Vec<String>,
    },
    /// Display detailed information on routes
    Inspect {
        #[command(flatten)]
        flags: InspectFlags,
        /// HOST, HOST/PATH, or the name of a service or stack
        #[arg(required = true, value_name = "ROUTE")]
        routes: Vec<String>,
    },
    /// Show the recent requests of all nodes
    Logs(logs::RouteLogsFlags),
    /// Show visitors a maintenance page, with the status 503
    Pause(pause::PauseFlags),
    /// End a pause
    Resume {
        /// A host, or the name of a stack
        #[arg(value_name = "HOST|STACK")]
        target: String,
    },
    /// Order a missing or late certificate now, and wait for the result
    Retry {
        /// The host of a route
        host: String,
    },
    /// Print the root certificate of the internal CA
    Root,
    /// Display the settings of ACME
    Settings(InspectFlags),
}

/// Runs a `route` command.
pub(crate) async fn run(daemon: &Daemon, command: RouteCommand) -> anyhow::Result<()> {
    match command {
        RouteCommand::Ls { flags, routes } => list::list(daemon, &flags, &routes).await,
        RouteCommand::Pause(flags) => pause::pause(daemon, flags).await,
        RouteCommand::Resume { target } => pause::resume(daemon, &target).await,
        RouteCommand::Inspect { flags, routes } => list::inspect(daemon, &flags, &routes).await,
        RouteCommand::Logs(flags) => logs::run(daemon, &flags).await,
        RouteCommand::Retry { host } => certificate::retry(daemon, &host).await,
        RouteCommand::Root => certificate::root(daemon).await,
        RouteCommand::Settings(flags) => certificate::settings(daemon, &flags).await,
    }
}
