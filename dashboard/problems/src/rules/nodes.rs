//! The problems of nodes and of the quorum.

use skep_common::address::LOST_CURE;
use skep_common::firewall::SwarmPorts;
use skep_proto::model::data::source_text;
use skep_proto::model::node_copy::{COPY_CURE, copy_reason};
use skep_proto::pb::{self, NodeState};

use super::Finding;
use crate::summary::{NodeSummary, is_almost_full};
use crate::words::{Tone, duration, now_ms, size, url};

/// Writes begin to fail before the last bytes are used. PostgreSQL needs this much for one file of its log.
const FULL_BELOW_BYTES: u64 = 16 << 20;

/// A lack of memory is a problem after this time. A build or a release is shorter.
const SHORT_OF_MEMORY_MS: u64 = 5 * 60_000;

/// An advice has the rules of ufw for up to this many addresses. More would be cut off.
const RULE_NODES_MAX: usize = 12;

pub(super) fn of_quorum(nodes: &[NodeSummary]) -> Option<Finding> {
    let managers = nodes.iter().filter(|node| node.is_manager).count();
    let lost: Vec<&str> = nodes.iter().filter(|node| node.is_lost_manager()).map(NodeSummary::name).collect();
    let (reachable, needed) = (managers - lost.len(), managers / 2 + 1);
    let advice = match lost.as_slice() {
        [] if managers == 2 => "add a third manager with `skep node promote`".to_owned(),
        [] => return None,
        lost => format!(
            "bring {} back (with autolock, it may wait for `skep swarm unlock`), or use `skep node demote` and promote another node",
            lost.join(", ")
        ),
    };
    let title = if reachable <= needed { "The quorum is at risk" } else { "A manager is unreachable" };
    let reason = format!("{reachable} of {managers} managers are reachable, and every change needs {needed}");
    // A swarm has two managers for a moment while it gets its third.
    Some(
        Finding::new("swarm/quorum", Tone::Warning, title, "/ui/nodes")
            .because(&reason, &advice)
            .passing(lost.is_empty()),
    )
}

/// Returns all problems of a node. The rules for a firewall need the `ports` of the swarm.
pub fn of_node(node: &NodeSummary, ports: Option<&SwarmPorts>) -> Vec<Finding> {
    let disks = node.entry.data_disks.iter().filter_map(|disk| of_data_disk(node, disk));
    let network = of_address(node).or_else(|| of_paths(node, ports));
    of_machine(node)
        .into_iter()
        .chain(of_copy(node))
        .chain(network)
        .chain(of_firewall(node))
        .chain(of_memory(node))
        .chain(disks)
        .chain(of_history(node))
        .collect()
}

/// Returns a problem that links to the page of a node. `part` is the end of its id.
fn finding(node: &NodeSummary, part: &str, tone: Tone, title: String) -> Finding {
    Finding::new(format!("node/{}{part}", node.id), tone, title, url("nodes", &node.id))
}

fn of_history(node: &NodeSummary) -> Option<Finding> {
    let hours = Some(node.entry.history_hours).filter(|hours| *hours > 0)?;
    let title = format!("Node {} keeps less than three days of logs", node.name());
    let reason = format!("its history has room for about {}", duration(u64::from(hours) * 3_600_000));
    let advice = "`skep system df -v` on it names the services that log most; let them log less, or raise `history-size` in \
                  /etc/skep/daemon.yaml and run `systemctl restart skep`";
    Some(finding(node, "/history", Tone::Warning, title).because(&reason, advice))
}

/// Returns the addresses and ports of a swarm, unless their rules are too long for an advice.
pub(super) fn swarm_ports(nodes: &[NodeSummary], cluster: Option<&pb::Cluster>) -> Option<SwarmPorts> {
    let addresses = nodes.iter().flat_map(|node| [&node.status.address, &node.description.data_path_address]);
    let mut ports = SwarmPorts { nodes: addresses.filter_map(|it| it.parse().ok()).collect(), ..SwarmPorts::default() };
    ports.managers.extend(nodes.iter().filter_map(|node| node.manager_port));
    let chosen = cluster.and_then(|it| u16::try_from(it.spec.as_ref()?.data_path_port).ok());
    ports.data_path = chosen.filter(|port| *port != 0).unwrap_or(ports.data_path);
    (ports.nodes.len() <= RULE_NODES_MAX).then_some(ports)
}

fn of_address(node: &NodeSummary) -> Option<Finding> {
    let address = Some(&node.entry.lost_address).filter(|address| !address.is_empty())?;
    let title = format!("Node {} no longer has its address", node.name());
    let problem = finding(node, "/network", Tone::Bad, title);
    Some(
        problem
            .because(&format!("it advertises {address}, but no interface of its machine has this address"), LOST_CURE),
    )
}

fn of_paths(node: &NodeSummary, swarm: Option<&SwarmPorts>) -> Option<Finding> {
    let ports = Vec::from_iter(node.entry.unreachable_udp_ports.iter().map(|port| format!("{port}/udp")));
    let address = Some(&node.description.data_path_address).filter(|it| !it.is_empty()).unwrap_or(&node.status.address);
    let reason = match (ports.is_empty(), node.entry.is_edge_unreachable) {
        (true, false) => return None,
        (true, true) => {
            "their edges get no connection to its port 2374/tcp on the interface skep0-in, so requests for \
                         its tasks fail on the other nodes"
                .to_owned()
        }
        (false, _) => format!(
            "their packets to {address} on {} do not arrive, so connections between its tasks and those of other nodes hang",
            ports.join(" and ")
        ),
    };
    let title = format!("The other nodes cannot reach node {}", node.name());
    let problem = finding(node, "/network", Tone::Bad, title);
    let rules = swarm.map(|ports| format!("; with ufw, run this as root on each node: `{}`", ports.for_ufw()));
    let advice = format!(
        "open or forward all ports of the swarm in each firewall and NAT, or join the nodes through a VPN; \
         `skep network doctor --all` tests all paths{}",
        rules.unwrap_or_default()
    );
    Some(problem.because(&reason, &advice))
}

fn of_firewall(node: &NodeSummary) -> Option<Finding> {
    let ports = Vec::from_iter(node.entry.closed_ports.iter().map(u32::to_string));
    let list = Some(ports.join(",")).filter(|list| !list.is_empty())?;
    let title = format!("Visitors cannot reach the routes on node {}", node.name());
    let advice = format!(
        "run `ufw allow {list}/tcp` there, or for ufw and firewalld `skep node add --firewall` with this machine; a rule \
         for only your balancer or tunnel is enough"
    );
    let problem = finding(node, "/firewall", Tone::Bad, title);
    Some(problem.because(&format!("its firewall has no rule for TCP port {}", ports.join(" or ")), &advice))
}

fn of_memory(node: &NodeSummary) -> Option<Finding> {
    let is_short = node.entry.short_of_memory_ms >= SHORT_OF_MEMORY_MS && node.status.state() == NodeState::Ready;
    let used = node.entry.load.filter(|_| is_short)?.memory_bytes;
    let total = node.description.resources.unwrap_or_default().memory_bytes;
    let title = format!("Node {} is short of memory", node.name());
    let reason = format!(
        "only {} of {} are available, and less than a tenth has been for more than five minutes, so the kernel may kill a task",
        size(total.saturating_sub(used)),
        size(total)
    );
    let advice = "`skep stats` on that node shows what its containers use; give them limits, move some, or add memory";
    Some(finding(node, "/memory", Tone::Warning, title).because(&reason, advice))
}

fn of_copy(node: &NodeSummary) -> Option<Finding> {
    let copy = Some(&node.entry.copy_address).filter(|address| !address.is_empty())?;
    let title = format!("Two machines run as node {}", node.name());
    let problem = finding(node, "/copy", Tone::Warning, title);
    Some(problem.because(&copy_reason(&node.status.address, copy), COPY_CURE))
}

fn of_data_disk(node: &NodeSummary, disk: &pb::DataDisk) -> Option<Finding> {
    let space = disk.space.filter(|space| is_almost_full(*space) && node.status.state() == NodeState::Ready)?;
    let is_full = space.available_bytes < FULL_BELOW_BYTES.min(space.total_bytes / 100);
    let (tone, state) = if is_full { (Tone::Bad, "full") } else { (Tone::Warning, "almost full") };
    let id = format!("node/{}/disk/{}", node.id, disk.source);
    let problem = Finding::new(id, tone, format!("The disk of {} is {state}", disk.service), url("nodes", &node.id));
    let free = format!("{} of {}", size(space.available_bytes), size(space.total_bytes));
    let reason = format!("the filesystem of {} on node {} has {free} free", source_text(&disk.source), node.name());
    Some(problem.because(&reason, "free space on that filesystem, or enlarge it"))
}

/// Returns the problem of a node that is down, if its machine has joined again as another node.
pub(super) fn of_replaced(node: &NodeSummary, all: &[NodeSummary]) -> Option<Finding> {
    let is_successor = |other: &NodeSummary| {
        other.status.state() == NodeState::Ready
            && (other.name(), &other.status.address) == (node.name(), &node.status.address)
    };
    if node.status.state() != NodeState::Down || !node.state().0.is_problem() || !all.iter().any(is_successor) {
        return None;
    }
    let problem = finding(node, "", Tone::Warning, format!("An earlier node {} is down", node.name()));
    let advice = format!("recover its data if it had any, and run `skep node rm --force {}`", node.id);
    Some(problem.because("its machine has joined again as a new node", &advice))
}

fn of_machine(node: &NodeSummary) -> Option<Finding> {
    let state = node.state();
    let problem = |part, tone, what: &str| finding(node, part, tone, format!("Node {} {what}", node.name()));
    let prune = "free space on the node; `skep system df` there shows what uses it";
    if node.status.state() != NodeState::Ready {
        let age = duration(now_ms().saturating_sub(node.status.since));
        let reason = format!("{}; the managers reported this {age} ago", node.status.message);
        let advice = format!(
            "check the machine at {}, its network and its daemon; if it is gone, see `skep node rm`",
            node.status.address
        );
        let what = format!("is {}", state.1.to_lowercase());
        let lost = problem("", state.0, &what).passing(node.status.state() != NodeState::Down);
        return state.0.is_problem().then(|| lost.because(reason.trim_start_matches("; "), &advice));
    }
    if !node.description.trouble.is_empty() {
        let advice = if node.is_disk_full() { prune } else { "read the log of its daemon" };
        return Some(problem("/health", Tone::Bad, "takes no new tasks").because(&node.description.trouble, advice));
    }
    let disk = node.entry.disk.filter(|_| node.is_disk_full())?;
    let reason = format!("only {} of {} are free", size(disk.available_bytes), size(disk.total_bytes));
    Some(problem("/health", Tone::Warning, "has an almost full disk").because(&reason, prune))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_at_risk_if_no_further_manager_may_fail() {
        let (risk, lost) = (Some("The quorum is at risk"), Some("A manager is unreachable"));
        for (reachable, all, expected) in
            [(1, 1, None), (2, 2, risk), (3, 3, None), (2, 3, risk), (4, 5, lost), (3, 5, risk)]
        {
            let entry = |number| pb::NodeEntry { reachable: number < reachable, ..Default::default() };
            let node = |number| NodeSummary { is_manager: number < all, entry: entry(number), ..Default::default() };
            let nodes: Vec<_> = (0..7).map(node).collect();
            assert_eq!(of_quorum(&nodes).map(|problem| problem.title).as_deref(), expected, "{reachable} of {all}");
        }
    }

    #[test]
    fn lack_of_memory_is_a_problem_after_five_minutes() {
        for (ms, is_problem) in [(0, false), (299_000, false), (300_000, true)] {
            let mut node = NodeSummary::default();
            node.status.state = NodeState::Ready.into();
            node.entry = pb::NodeEntry { short_of_memory_ms: ms, load: Some(Default::default()), ..Default::default() };
            assert_eq!(of_node(&node, None).iter().any(|it| it.title.ends_with("short of memory")), is_problem, "{ms}");
        }
    }

    #[test]
    fn first_advice_about_a_blocked_port_has_all_rules() {
        let mut node = NodeSummary::default();
        (node.status.address, node.entry.unreachable_udp_ports) = ("10.0.0.3".to_owned(), vec![4789]);
        let ports = swarm_ports(std::slice::from_ref(&node), None);
        let advice = of_paths(&node, ports.as_ref()).unwrap().advice;
        assert!(["node in 10.0.0.3;", "2377,7946:7949", "port 2374"].iter().all(|it| advice.contains(it)), "{advice}");
    }

    #[test]
    fn full_disk_below_a_volume_is_a_problem_of_its_service() {
        let title = |free: u64| {
            let mut node = NodeSummary::default();
            node.status.set_state(NodeState::Ready);
            let space = Some(pb::DiskSpace { total_bytes: 10_000 << 20, available_bytes: free << 20 });
            node.entry.data_disks = vec![pb::DataDisk { source: "pg".to_owned(), service: "db".to_owned(), space }];
            of_node(&node, None).into_iter().map(|problem| problem.title).collect::<String>()
        };
        assert_eq!([1_100, 1_000, 15].map(title), ["", "The disk of db is almost full", "The disk of db is full"]);
    }

    #[test]
    fn almost_full_disk_is_a_problem() {
        let reason = |free: u64| {
            let mut node = NodeSummary::default();
            node.status.set_state(NodeState::Ready);
            node.entry.disk = Some(pb::DiskSpace { total_bytes: 100 << 30, available_bytes: free << 30 });
            of_machine(&node).map(|problem| problem.reason)
        };
        assert_eq!([11, 10].map(reason), [None, Some("only 10 GiB of 100 GiB are free".to_owned())]);
    }
}
