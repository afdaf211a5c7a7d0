//! `skep network doctor`: checks the connections between the nodes.

use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use skep_proto::model::Moment;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::error::CommandError;
use crate::exit::Exit;
use crate::format::inspect::{InspectFormat, render};
use crate::format::table::align;
use crate::format::units::{ago, natural_cmp, short_id};
use crate::list::collect;
use crate::output::{now, print, print_exact};

/// Maximum number of nodes that are examined at the same time. The leader must open one tunnel for
/// each of these nodes.
const PARALLEL_MAX: usize = 32;

/// Flags of `network doctor`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct DoctorFlags {
    /// Format the output: 'json' or a template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Check all nodes of the swarm (only on a manager)
    #[arg(short, long, conflicts_with = "nodes")]
    all: bool,
    /// Check these nodes instead of this one (only on a manager)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

impl DoctorFlags {
    /// Returns whether the command examines the machine that it calls.
    pub(crate) fn is_for_one_machine(&self) -> bool {
        !self.all && self.nodes.is_empty()
    }
}

/// A node's hostname, and either its report or an error message.
type NodeReport = (String, Result<pb::NetworkReport, String>);

/// Prints the report of this node, or the reports of the chosen nodes.
///
/// # Errors
/// If the daemon returns an error, or if a report contains a fault.
pub(crate) async fn doctor(host: &str, flags: &DoctorFlags) -> anyhow::Result<Exit> {
    let format = InspectFormat::parse(flags.format.as_deref())?;
    let daemon = Daemon::connect(host).await?.for_reading();
    let (text, objects, faults) = if flags.is_for_one_machine() {
        let report = daemon.local().examine_network(pb::Empty {}).await?.into_inner();
        (page(&report, now()), vec![object(&report)], faults(&report))
    } else {
        summary(&examine_nodes(&daemon, flags.nodes.clone()).await?, now())
    };
    if format == InspectFormat::Array { print(&text) } else { print_exact(&render(&objects, &format)?) }?;
    if faults.is_empty() {
        return Ok(Exit::Done);
    }
    Err(CommandError { exit: Exit::Failed, message: faults.join("\n") }.into())
}

/// Returns the network reports of the given nodes, sorted by hostname. An empty list means all
/// nodes.
async fn examine_nodes(daemon: &Daemon, refs: Vec<String>) -> anyhow::Result<Vec<NodeReport>> {
    let entries = collect(daemon.control().list_nodes(pb::ListNodesRequest { refs }).await?.into_inner()).await?;
    let examining = entries.into_iter().filter_map(|entry| entry.node).map(|node| examine_node(daemon, node));
    let mut reports: Vec<NodeReport> = stream::iter(examining).buffer_unordered(PARALLEL_MAX).collect().await;
    reports.sort_by(|a, b| natural_cmp(&a.0, &b.0));
    Ok(reports)
}

async fn examine_node(daemon: &Daemon, node: pb::Node) -> NodeReport {
    let hostname = node.description.unwrap_or_default().hostname;
    if node.status.is_some_and(|status| status.state() == pb::NodeState::Down) {
        return (hostname, Err("failed to examine the node: it is down; see `skep node ls`".to_owned()));
    }
    let request = pb::NetworkReportRequest { node: node.meta.unwrap_or_default().id };
    let reply = daemon.tunnels().get_network_report(request).await;
    (hostname, reply.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned()))
}

/// Combines the reports of several nodes. Returns the text for the user, one JSON object per node,
/// and all faults.
fn summary(reports: &[NodeReport], now: Moment) -> (String, Vec<Value>, Vec<String>) {
    let (mut pages, mut objects, mut all_faults) = (Vec::new(), Vec::new(), Vec::new());
    for (node, report) in reports {
        let (text, mut shown, found) = match report {
            Ok(report) => (page(report, now), object(report), faults(report)),
            Err(why) => ("There is no report.\n".to_owned(), object(&pb::NetworkReport::default()), vec![why.clone()]),
        };
        shown["Node"] = json!(node);
        shown["Error"] = json!(report.as_ref().err().map_or("", String::as_str));
        pages.push(format!("Node {node}:\n{text}"));
        objects.push(shown);
        all_faults.extend(found.iter().map(|fault| format!("{node}: {fault}")));
    }
    (pages.join("\n"), objects, all_faults)
}

/// Returns one sentence for each fault. The paths come first, because other faults follow from them.
pub(crate) fn faults(report: &pb::NetworkReport) -> Vec<String> {
    let parts = report.parts.iter().filter(|part| !part.problem.is_empty()).map(|part| part.problem.clone());
    report.paths.iter().filter_map(path_fault).chain(parts).collect()
}

fn path_fault(path: &pb::NetworkPath) -> Option<String> {
    let pb::NetworkPath { address, port, wanted_size, passed_size, .. } = path;
    match *passed_size {
        0 => Some(format!(
            "failed to reach the node {address}: it does not answer on {port}/udp; check that it runs, and that the \
             firewalls of both nodes and between them allow this port, and ICMP on the interface {}",
            if path.is_encrypted { "skep0-wg" } else { "skep0-in" }
        )),
        passed if passed < *wanted_size => Some(format!(
            "failed to send large packets to the node {address}: only {passed} of {wanted_size} bytes pass; lower the \
             MTU of this node's interface by {} bytes",
            wanted_size - passed
        )),
        _ => None,
    }
}

fn page(report: &pb::NetworkReport, now: Moment) -> String {
    if !report.is_complete {
        return "This node has no networks from a swarm: it is not part of one, or has not reached a manager yet.\n"
            .into();
    }
    if report.parts.is_empty() {
        return "This node has no task on an overlay network, and the swarm publishes no port.\n".into();
    }
    let part = |part: &pb::NetworkPart| {
        let state = match (part.problem.is_empty(), part.found == part.wanted) {
            (false, _) => "failed",
            (true, false) => "repaired",
            (true, true) => "ok",
        };
        let network = short_id(&part.network_id).to_owned();
        [part.name.clone(), network, part.wanted.to_string(), part.found.to_string(), state.to_owned()]
    };
    let path = |path: &pb::NetworkPath| {
        let state = match path.passed_size {
            0 => "no answer",
            passed if passed < path.wanted_size => "large packets are lost",
            _ => "ok",
        };
        let port = format!("{}/udp{}", path.port, if path.is_encrypted { " (encrypted)" } else { "" });
        [path.address.clone(), port, format!("{}/{}", path.passed_size, path.wanted_size), state.to_owned()]
    };
    let repair = |repair: &pb::NetworkRepair| {
        [ago(Duration::from_millis(now.0.saturating_sub(repair.time_ms))), repair.part.clone(), repair.damage.clone()]
    };
    let tables = [
        table(["PART", "NETWORK", "WANTED", "FOUND", "STATE"], report.parts.iter().map(part)),
        table(["NODE", "PORT", "PACKET SIZE", "STATE"], report.paths.iter().map(path)),
        table(["REPAIRED", "PART", "DAMAGE"], report.repairs.iter().map(repair)),
    ];
    tables.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// Returns the aligned table, or `None` if it has no rows.
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Option<String> {
    let lines: Vec<Vec<String>> = [header.map(str::to_owned)].into_iter().chain(rows).map(Vec::from).collect();
    (lines.len() > 1).then(|| align(&lines))
}

fn object(report: &pb::NetworkReport) -> Value {
    let part = |part: &pb::NetworkPart| {
        let pb::NetworkPart { name, network_id, wanted, found, problem } = part;
        json!({"Name": name, "NetworkID": network_id, "Wanted": wanted, "Found": found, "Problem": problem})
    };
    let path = |path: &pb::NetworkPath| {
        json!({
            "Address": path.address,
            "Port": path.port,
            "Encrypted": path.is_encrypted,
            "WantedSize": path.wanted_size,
            "PassedSize": path.passed_size,
        })
    };
    let repair = |repair: &pb::NetworkRepair| {
        let time = jiff::Timestamp::from_millisecond(repair.time_ms.cast_signed()).unwrap_or_default();
        json!({"Time": time.to_string(), "Part": repair.part, "Damage": repair.damage})
    };
    json!({
        "Complete": report.is_complete,
        "Parts": report.parts.iter().map(part).collect::<Vec<_>>(),
        "Paths": report.paths.iter().map(path).collect::<Vec<_>>(),
        "Repairs": report.repairs.iter().map(repair).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(passed_sizes: &[u32]) -> pb::NetworkReport {
        let path = |passed_size: &u32| {
            let address = "10.0.0.2".into();
            pb::NetworkPath { address, port: 4789, is_encrypted: false, wanted_size: 1450, passed_size: *passed_size }
        };
        pb::NetworkReport {
            is_complete: true,
            parts: vec![pb::NetworkPart { name: "device skep0-in".into(), wanted: 4, found: 3, ..Default::default() }],
            repairs: vec![pb::NetworkRepair { time_ms: 1_000, part: "device skep0-in".into(), damage: "lost".into() }],
            paths: passed_sizes.iter().map(path).collect(),
        }
    }

    #[test]
    fn repaired_network_problem_is_not_reported_as_a_fault() {
        let page = page(&report(&[1450]), Moment(6_000));
        let lines: Vec<String> =
            page.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines[1], "device skep0-in 4 3 repaired");
        assert_eq!(lines[4], "10.0.0.2 4789/udp 1450/1450 ok");
        assert_eq!(lines[7], "5 seconds ago device skep0-in lost");
        assert!(faults(&report(&[1450])).is_empty());
    }

    #[test]
    fn report_gives_advice_for_unreachable_peers_and_mtu_problems() {
        let faults = faults(&report(&[0, 1450, 1350]));
        assert_eq!(faults.len(), 2);
        assert!(faults[0].contains("does not answer on 4789/udp") && faults[1].contains("by 100 bytes"), "{faults:?}");
    }

    #[test]
    fn network_report_shows_which_node_has_each_fault() {
        let reports = [("a", Ok(report(&[1450]))), ("b", Ok(report(&[0]))), ("c", Err("it is down".to_owned()))];
        let (text, objects, faults) = summary(&reports.map(|(node, report)| (node.to_owned(), report)), Moment(0));
        assert!(text.starts_with("Node a:\nPART") && text.ends_with("Node c:\nThere is no report.\n"), "{text}");
        assert_eq!((&objects[2]["Node"], &objects[2]["Error"]), (&json!("c"), &json!("it is down")));
        assert!(faults.len() == 2 && faults[0].starts_with("b: failed to reach") && faults[1] == "c: it is down");
    }
}
