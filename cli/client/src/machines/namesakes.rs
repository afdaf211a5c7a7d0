//! Finds the nodes that a user would confuse with new ones. This file does no I/O.

use std::collections::BTreeSet;

use super::nodes::KnownNode;
use crate::json::id_text;

/// Returns a warning for each node that is down and has the hostname or the address of an added node,
/// and one for each hostname that an added node shares with running ones.
pub(super) fn warnings(nodes: &[KnownNode], added: &[&[u8]]) -> Vec<String> {
    let is_added = |node: &KnownNode| added.contains(&node.id.as_slice());
    let new: Vec<&KnownNode> = nodes.iter().filter(|node| is_added(node)).collect();
    let dead = nodes.iter().filter(|node| !node.is_up && !is_added(node)).filter_map(|old| {
        let at_its_place = new.iter().find(|node| node.ip == old.ip || (node.ssh.is_some() && node.ssh == old.ssh));
        let shared = if at_its_place.is_some() { "address" } else { "hostname" };
        let node = at_its_place.or_else(|| new.iter().find(|node| node.name == old.name))?;
        let vote = if old.manager.is_some() { ", and still counts for the quorum" } else { "" };
        Some(format!(
            "an earlier node {} with the {shared} of {} is down{vote}; if it is gone for good, run `skep node rm --force {}`",
            old.name,
            node.ip,
            id_text(&old.id)
        ))
    });
    let names: BTreeSet<&str> = new.iter().map(|node| node.name.as_str()).collect();
    let equal = names.into_iter().filter_map(|name| {
        let running = nodes.iter().filter(|node| node.name == name && (node.is_up || is_added(node)));
        let addresses: Vec<&str> = running.map(|node| node.ip.as_str()).collect();
        (addresses.len() > 1).then(|| {
            format!(
                "the nodes at {} have the same hostname {name}, so lists and commands cannot tell them apart; on one \
                 after the other, run `hostnamectl set-hostname NAME && systemctl restart skep`",
                addresses.join(", ")
            )
        })
    });
    dead.chain(equal).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_node_is_compared_with_running_and_dead_nodes() {
        let node = |id: u8, name: &str, ip: &str, is_up| KnownNode {
            id: vec![id; 16],
            name: name.to_owned(),
            ip: ip.to_owned(),
            is_up,
            ..Default::default()
        };
        for (name, ip, is_up, wanted) in [
            ("b", "ip2", true, None),
            ("b", "ip2", false, None),
            ("b", "ip1", true, None),
            ("a", "ip2", true, Some("ip1, ip2 have the same hostname a")),
            ("a", "ip2", false, Some("node a with the hostname of ip1 is down")),
            ("b", "ip1", false, Some("node b with the address of ip1 is down")),
        ] {
            let found = warnings(&[node(1, "a", "ip1", true), node(2, name, ip, is_up)], &[&[1; 16]]);
            assert_eq!(found.len(), usize::from(wanted.is_some()), "{found:?}");
            assert!(found.concat().contains(wanted.unwrap_or_default()), "{found:?}");
        }
    }
}
