//! Defines the subcommands of `node`, and implements the short ones.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use skep_proto::pb;

use super::inspect::get;
use super::{inspect, list, recover, role, update};
use crate::connect::{Daemon, resolve_self};
use crate::error::{all, in_turn, split_results};
use crate::exit::Exit;
use crate::format::units::parse_duration;
use crate::list::{ListFlags, collect};
use crate::output::print;
use crate::service::tasks::{TasksFlags, run as run_tasks};

/// Manage swarm nodes
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Demote one or more nodes from manager in the swarm
    Demote(role::RoleFlags),
    /// Display detailed information on one or more nodes
    Inspect(inspect::NodeInspectFlags),
    /// List nodes in the swarm
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Promote one or more nodes to manager in the swarm
    Promote(role::RoleFlags),
    /// List tasks running on one or more nodes, defaults to the current node
    Ps(NodeTasksFlags),
    /// Restore the volumes of a node that is down on other nodes, and start their services
    Recover(recover::RecoverFlags),
    /// Remove one or more nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm(NodeRemoveFlags),
    /// Update a node
    Update(update::NodeUpdateFlags),
}

/// Flags of `node ps`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeTasksFlags {
    #[command(flatten)]
    tasks: TasksFlags,
    /// Names or ids of nodes
    #[arg(value_name = "NODE", default_value = "self")]
    nodes: Vec<String>,
}

/// Flags of `node rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeRemoveFlags {
    /// Remove a node that will never return, even if it is a manager that is down
    #[arg(short, long)]
    pub force: bool,
    /// Drain the node, let it leave, and remove Skep from its machine through SSH; its volumes stay there
    #[arg(long)]
    pub uninstall: bool,
    /// With --uninstall: time for the drain, and for each later step (default: 5m)
    #[arg(long, requires = "uninstall", value_name = "DURATION", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Names or ids of nodes; with --uninstall also addresses, as ssh://[USER@]HOST[:PORT]
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// Availability of a node, as the value of a flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, ValueEnum)]
pub(crate) enum AvailabilityArg {
    /// The node accepts tasks
    #[default]
    Active,
    /// The node gets no new tasks
    Pause,
    /// The node runs no tasks of services; they move to other nodes
    Drain,
}

impl AvailabilityArg {
    /// Converts the availability to its protobuf value.
    pub(crate) fn to_proto(self) -> pb::Availability {
        match self {
            Self::Active => pb::Availability::Active,
            Self::Pause => pb::Availability::Pause,
            Self::Drain => pb::Availability::Drain,
        }
    }
}

/// Runs a subcommand of `node`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(daemon: &Daemon, command: NodeCommand) -> anyhow::Result<Exit> {
    match command {
        NodeCommand::Demote(flags) => role::run(daemon, &flags, pb::NodeRole::Worker).await?,
        NodeCommand::Promote(flags) => role::run(daemon, &flags, pb::NodeRole::Manager).await?,
        NodeCommand::Inspect(flags) => inspect::run(&daemon.for_reading(), &flags).await?,
        NodeCommand::Ls(flags) => list::run(daemon, &flags).await?,
        NodeCommand::Ps(flags) => tasks(&daemon.for_reading(), &flags).await?,
        NodeCommand::Recover(flags) => recover::run(daemon, &flags).await?,
        NodeCommand::Rm(flags) => remove(daemon, &flags).await?,
        NodeCommand::Update(flags) => return update::run(daemon, &flags).await,
    }
    Ok(Exit::Done)
}

async fn tasks(daemon: &Daemon, flags: &NodeTasksFlags) -> anyhow::Result<()> {
    let mut requests = Vec::new();
    for word in &flags.nodes {
        let node = resolve_self(daemon, word).await;
        requests.push(node.map(|node| pb::ListTasksRequest { nodes: vec![node], ..Default::default() }));
    }
    run_tasks(daemon, &flags.tasks, requests).await
}

async fn remove(daemon: &Daemon, flags: &NodeRemoveFlags) -> anyhow::Result<()> {
    let results = in_turn(flags.nodes.iter().map(|word| remove_one(daemon, word, flags.force))).await;
    let (managers, errors) = split_results(results);
    if managers.contains(&true) {
        role::warn_about_two_managers(daemon).await?;
    }
    all(errors)
}

/// Removes a node and returns whether it was a manager. A manager is removed only if `force` is
/// set.
async fn remove_one(daemon: &Daemon, word: &str, force: bool) -> anyhow::Result<bool> {
    let r#ref = resolve_self(daemon, word).await?;
    let entry =
        if force && !has_left(daemon, &r#ref).await? { get(daemon, &r#ref).await? } else { pb::NodeEntry::default() };
    let was_manager = entry.node.as_ref().is_some_and(|node| node.role() == pb::NodeRole::Manager);
    update::warn_about_data(word, &entry)?;
    daemon.control().remove_node(pb::RemoveNodeRequest { r#ref, force }).await?;
    print(&format!("{word}\n"))?;
    Ok(was_manager)
}

/// Returns whether a node with this hostname has left. The managers remove that one, and not its namesake.
async fn has_left(daemon: &Daemon, name: &str) -> anyhow::Result<bool> {
    let entries = collect(daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
    let is_named = |node: &pb::Node| node.description.as_ref().is_some_and(|it| it.hostname.eq_ignore_ascii_case(name));
    let named = Vec::from_iter(entries.into_iter().filter_map(|entry| entry.node).filter(is_named));
    Ok(named.len() > 1 && named.iter().flat_map(|node| &node.status).any(|it| it.down_cause() == pb::DownCause::Left))
}
