//! The `node inspect` command.

use clap::Args;
use serde_json::Value;
use skep_proto::pb;

use crate::connect::{Daemon, resolve_self};
use crate::error::in_turn;
use crate::format::units::binary_size;
use crate::format::words::state;
use crate::json;
use crate::list::PrettyFlags;
use crate::service::pretty::{cpus, labels, word};

/// Flags of `node inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeInspectFlags {
    #[command(flatten)]
    inspect: PrettyFlags,
    /// Names or ids of nodes
    #[arg(required = true, value_name = "self|NODE")]
    nodes: Vec<String>,
}

/// Prints details of nodes.
///
/// # Errors
/// If a node does not exist. The errors of all nodes are joined.
pub(super) async fn run(daemon: &Daemon, flags: &NodeInspectFlags) -> anyhow::Result<()> {
    flags.inspect.check()?;
    let found = in_turn(flags.nodes.iter().map(|word| get(daemon, word))).await;
    flags.inspect.show(found, json::node::node, |entry| pretty(&json::node::node(entry)))
}

/// Fetches a node by its name, its id, or the word `self`.
///
/// # Errors
/// If the node does not exist.
pub(crate) async fn get(daemon: &Daemon, word: &str) -> anyhow::Result<pb::NodeEntry> {
    let request = pb::RefRequest { r#ref: resolve_self(daemon, word).await? };
    Ok(daemon.control().get_node(request).await?.into_inner())
}

/// Returns the id of a node as bytes, for use in requests.
///
/// # Errors
/// If the node does not exist.
pub(crate) async fn node_id(daemon: &Daemon, word: &str) -> anyhow::Result<Vec<u8>> {
    let node = get(daemon, word).await?.node.unwrap_or_default();
    Ok(node.meta.unwrap_or_default().id)
}

fn pretty(node: &Value) -> String {
    let description = &node["Description"];
    let mut lines = vec![format!("ID:\t\t\t{}", word(&node["ID"]))];
    lines.extend(node["Spec"]["Name"].as_str().map(|name| format!("Name:\t\t\t{name}")));
    labels(&mut lines, &node["Spec"]["Labels"]);
    lines.push(format!("Hostname:              \t{}", word(&description["Hostname"])));
    lines.push(format!("Joined at:             \t{}", word(&node["CreatedAt"])));
    lines.push("Status:".to_owned());
    lines.push(format!(" State:\t\t\t{}", state(&word(&node["Status"]["State"]))));
    if !node["Status"]["Message"].is_null() {
        lines.push(format!(" Message:\t\t{}", word(&node["Status"]["Message"])));
    }
    lines.push(format!(" Availability:         \t{}", state(&word(&node["Spec"]["Availability"]))));
    lines.push(format!(" Address:\t\t{}", word(&node["Status"]["Addr"])));
    manager(&mut lines, &node["ManagerStatus"]);
    lines.push("Platform:".to_owned());
    lines.push(format!(" Operating System:\t{}", word(&description["Platform"]["OS"])));
    lines.push(format!(" Architecture:\t\t{}", word(&description["Platform"]["Architecture"])));
    lines.push("Resources:".to_owned());
    lines.push(format!(" CPUs:\t\t\t{}", cpus(description["Resources"]["NanoCPUs"].as_u64().unwrap_or(0))));
    lines.push(format!(" Memory:\t\t{}", binary_size(description["Resources"]["MemoryBytes"].as_u64().unwrap_or(0))));
    lines.extend(crate::service::pretty_placement::generic_resources(&description["Resources"]));
    lines.push(format!("Engine Version:\t\t{}", word(&description["Engine"]["EngineVersion"])));
    lines.join("\n") + "\n"
}

fn manager(lines: &mut Vec<String>, status: &Value) {
    if status.is_null() {
        return;
    }
    lines.push("Manager Status:".to_owned());
    lines.push(format!(" Address:\t\t{}", word(&status["Addr"])));
    lines.push(format!(" Raft Status:\t\t{}", state(&word(&status["Reachability"]))));
    lines.push(format!(" Leader:\t\t{}", if status["Leader"] == true { "Yes" } else { "No" }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_has_no_manager_status() {
        let page = pretty(&json::node::node(&pb::NodeEntry::default()));
        assert!(page.contains("Availability:") && !page.contains("Manager Status"), "{page}");
        let node = pb::Node { manager: Some(pb::ManagerStatus::default()), ..Default::default() };
        let page = pretty(&json::node::node(&pb::NodeEntry { node: Some(node), leader: true, ..Default::default() }));
        assert!(page.contains(" Leader:\t\tYes\n") && page.contains(" Raft Status:\t\tUnreachable\n"), "{page}");
    }
}
