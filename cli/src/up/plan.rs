//! Chooses names, directories and addresses for the nodes of `skep up`.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::bail;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::existing::ExistingNode;

/// Maximum number of nodes. `up` is for tests and demonstrations, not for production.
pub(crate) const NODES_MAX: u8 = 32;

/// Number of managers, if there are enough nodes. Three managers still have a majority after the
/// loss of one.
const MANAGERS: usize = 3;

/// The bridge that connects the nodes, and its address. The network is a rarely used part of
/// 10.0.0.0/8, so that it does not collide with an office network.
pub(crate) const BRIDGE: (&str, Ipv4Net) = ("skep-up", Ipv4Net::new_assert(Ipv4Addr::new(10, 117, 0, 1), 24));

/// The nftables table of this network.
pub(crate) const TABLE: &str = "skep-up";

/// Everything that `up` creates, as stored in `up.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UpPlan {
    /// The nodes, managers first.
    pub nodes: Vec<UpNode>,
    /// Existing files and daemons that `down` must keep.
    #[serde(default, rename = "before")]
    pub existing: ExistingNode,
}

impl UpPlan {
    /// Returns the number of managers. A swarm of two nodes gets only one manager, because two
    /// managers would lose their quorum if either of them failed.
    #[must_use]
    pub(crate) fn managers(&self) -> usize {
        if self.nodes.len() < MANAGERS { 1 } else { MANAGERS }
    }
}

/// A node that is created by `skep up`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UpNode {
    /// Hostname of the node. Empty means the hostname of the machine.
    pub name: String,
    /// Data directory of the node.
    pub data_dir: PathBuf,
    /// Run directory of the node.
    pub run_dir: PathBuf,
    /// Cgroup parent of the node.
    pub cgroup_parent: String,
    /// Network namespace and address of the node. If `None`, the node uses the machine's network.
    pub network: Option<NodeNetwork>,
}

/// Network namespace of a node, and its address on the bridge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeNetwork {
    /// Name of the network namespace.
    pub namespace: String,
    /// Address in that namespace.
    pub address: Ipv4Addr,
}

impl UpNode {
    /// Returns the address of the daemon's local socket.
    #[must_use]
    pub(crate) fn host(&self) -> String {
        format!("unix://{}", self.run_dir.join("skep.sock").display())
    }

    /// Returns the path of the socket of the daemon's Docker API.
    #[must_use]
    pub(crate) fn docker_socket(&self) -> PathBuf {
        self.run_dir.join("docker.sock")
    }
}

/// Creates the plan for `count` nodes, with their files below `data_dir` and `run_dir`. The first
/// node uses the default socket, so that `skep` connects to it by default.
///
/// # Errors
/// If `count` is out of range.
pub(crate) fn make_plan(count: u8, data_dir: &Path, run_dir: &Path, cgroup_parent: &str) -> anyhow::Result<UpPlan> {
    if !(1..=NODES_MAX).contains(&count) {
        bail!("bring up {count} nodes: give a number from 1 to {NODES_MAX}");
    }
    if count == 1 {
        let node = UpNode {
            name: String::new(),
            data_dir: data_dir.to_owned(),
            run_dir: run_dir.to_owned(),
            cgroup_parent: cgroup_parent.to_owned(),
            network: None,
        };
        return Ok(UpPlan { nodes: vec![node], existing: ExistingNode::default() });
    }
    let node = |number| in_namespace(number, data_dir, run_dir, cgroup_parent);
    Ok(UpPlan { nodes: (1..=count).map(node).collect(), existing: ExistingNode::default() })
}

fn in_namespace(number: u8, data_dir: &Path, run_dir: &Path, cgroup_parent: &str) -> UpNode {
    let name = format!("node-{number}");
    let [a, b, c, _] = BRIDGE.1.addr().octets();
    UpNode {
        data_dir: data_dir.join("nodes").join(&name),
        run_dir: if number == 1 { run_dir.to_owned() } else { run_dir.join("nodes").join(&name) },
        cgroup_parent: format!("{cgroup_parent}/{name}"),
        network: Some(NodeNetwork { namespace: format!("skep-{name}"), address: Ipv4Addr::new(a, b, c, 10 + number) }),
        name,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn planned(count: u8) -> Vec<UpNode> {
        make_plan(count, Path::new("/data"), Path::new("/run/s"), "skep").unwrap().nodes
    }

    #[test]
    fn single_node_uses_the_host_network() {
        let nodes = planned(1);
        assert_eq!((nodes.len(), nodes[0].network.clone()), (1, None));
        assert_eq!(nodes[0].host(), "unix:///run/s/skep.sock");
    }

    #[test]
    fn each_node_has_its_own_directories_and_address() {
        let nodes = planned(NODES_MAX);
        assert_eq!(nodes[0].host(), "unix:///run/s/skep.sock");
        let distinct = |key: fn(&UpNode) -> String| nodes.iter().map(key).collect::<BTreeSet<_>>().len() == nodes.len();
        assert!(distinct(|n| n.data_dir.display().to_string()));
        assert!(distinct(|n| n.run_dir.display().to_string()));
        assert!(distinct(|n| n.cgroup_parent.clone()));
        assert!(distinct(|n| n.network.clone().unwrap().namespace));
        assert!(distinct(|n| n.network.clone().unwrap().address.to_string()));
    }

    #[test]
    fn swarm_of_three_or_more_nodes_has_three_managers() {
        let managers = |count| make_plan(count, Path::new("/data"), Path::new("/run/s"), "skep").unwrap().managers();
        assert_eq!([1, 2, 3, 4, NODES_MAX].map(managers), [1, 1, 3, 3, 3]);
    }

    #[test]
    fn invalid_number_of_nodes_is_refused() {
        for count in [0, NODES_MAX + 1] {
            assert!(make_plan(count, Path::new("/d"), Path::new("/r"), "skep").is_err());
        }
    }
}
