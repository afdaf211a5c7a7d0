//! Computes the changes that turn the kernel's table into the desired table, and encodes them as
//! messages. The changes are in an order that the kernel accepts.

use std::collections::BTreeSet;
use std::fmt;

use super::rule::{PortMap, Rule, backend_map, key_bytes};
use super::ruleset::{self, Chains};
use super::snapshot::Snapshot;
use crate::netlink::Message;
use crate::nftables::{Chain, ChainHook, TableId, socket_bytes};
use crate::ports::{PortKey, Ports};

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TableChange {
    /// Creates the table if it does not exist.
    AddTable,
    /// Creates a map of ports.
    AddMap { map: PortMap },
    /// Creates a chain.
    AddChain { chain: String, hook: Option<ChainHook> },
    /// Removes all rules of a chain.
    Flush { chain: String },
    /// Appends a rule to a chain.
    AddRule { chain: String, rule: Rule },
    /// Removes a published port from its map.
    DeletePort { key: PortKey },
    /// Adds a published port to its map. Packets for this port then go to `chain`.
    AddPort { key: PortKey, chain: String },
    /// Removes a chain. The chain must be empty, and no rule or map may refer to it.
    DeleteChain { chain: String },
}

impl fmt::Display for TableChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddTable => f.write_str("add the table"),
            Self::AddMap { map } => write!(f, "add the map {}", map.name()),
            Self::AddChain { chain, .. } => write!(f, "add chain {chain}"),
            Self::Flush { chain } => write!(f, "empty chain {chain}"),
            Self::AddRule { chain, .. } => write!(f, "add a rule to chain {chain}"),
            Self::DeletePort { key } => write!(f, "remove {} from the map of ports", ruleset::chain_name(*key)),
            Self::AddPort { chain, .. } => write!(f, "add {chain} to the map of ports"),
            Self::DeleteChain { chain } => write!(f, "delete chain {chain}"),
        }
    }
}

/// Returns the changes for the whole table. The changes add missing objects, replace wrong objects
/// and remove unneeded objects.
pub(crate) fn diff(base: &Chains, ports: &Ports, have: &Snapshot) -> Vec<TableChange> {
    let mut changes = diff_base(base, have);
    let keys: BTreeSet<PortKey> = ports.keys().chain(have.ports.keys().copied()).collect();
    changes.extend(keys.iter().copied().flat_map(|key| diff_port(ports, have, key)));
    let handled: BTreeSet<String> = keys.iter().map(|key| ruleset::chain_name(*key)).collect();
    let orphans = have.chains.keys().filter(|name| !base.contains_key(*name) && !handled.contains(*name));
    changes.extend(orphans.flat_map(|name| delete_chain(name)));
    changes
}

/// Returns the changes for the table, its maps and its base chains. Maps are changed before chains,
/// because the rules in the chains refer to the maps.
fn diff_base(base: &Chains, have: &Snapshot) -> Vec<TableChange> {
    let mut changes = Vec::new();
    if !have.has_maps() {
        changes.push(TableChange::AddTable);
        let missing = PortMap::ALL.into_iter().filter(|map| !have.maps.contains(map));
        changes.extend(missing.map(|map| TableChange::AddMap { map }));
    }
    changes.extend(diff_chains(base, have));
    changes
}

/// Returns the changes for these chains. Chains with a hook come last, because they jump to the
/// chains without a hook.
pub(crate) fn diff_chains(chains: &Chains, have: &Snapshot) -> Vec<TableChange> {
    let (hooked, plain): (Vec<_>, Vec<_>) = chains.iter().partition(|(_, chain)| chain.hook.is_some());
    plain.into_iter().chain(hooked).flat_map(|(name, want)| diff_chain(name, want, have.chains.get(name))).collect()
}

/// Returns the changes for one port. The number of changes does not depend on the other ports. The
/// port's chain is created before its map element and removed after it, because the element refers
/// to the chain.
pub(crate) fn diff_port(ports: &Ports, have: &Snapshot, key: PortKey) -> Vec<TableChange> {
    let name = ruleset::chain_name(key);
    let listed = have.ports.get(&key);
    let kernel = have.chains.get(&name);
    match ruleset::port(ports, key) {
        Some(want) => {
            let mut changes = diff_chain(&name, &want, kernel);
            if listed != Some(&name) {
                changes.extend(listed.map(|_| TableChange::DeletePort { key }));
                changes.push(TableChange::AddPort { key, chain: name });
            }
            changes
        }
        None => {
            let mut changes: Vec<TableChange> = listed.map(|_| TableChange::DeletePort { key }).into_iter().collect();
            changes.extend(kernel.into_iter().flat_map(|_| delete_chain(&name)));
            changes
        }
    }
}

fn diff_chain(name: &str, want: &Chain<Rule>, have: Option<&Chain<String>>) -> Vec<TableChange> {
    let chain = || name.to_owned();
    let has_same_hook = have.is_some_and(|h| h.hook == want.hook);
    let has_same_rules =
        have.is_some_and(|h| h.rules.iter().eq(want.rules.iter().map(Rule::tag).collect::<Vec<_>>().iter()));
    if has_same_hook && has_same_rules {
        return Vec::new();
    }
    let mut changes = Vec::new();
    if have.is_some_and(|h| !h.rules.is_empty()) {
        changes.push(TableChange::Flush { chain: chain() });
    }
    if !has_same_hook {
        changes.extend(have.map(|_| TableChange::DeleteChain { chain: chain() }));
        changes.push(TableChange::AddChain { chain: chain(), hook: want.hook.clone() });
    }
    changes.extend(want.rules.iter().map(|rule| TableChange::AddRule { chain: chain(), rule: rule.clone() }));
    changes
}

/// Returns the changes that remove a chain. The chain is emptied first, because the kernel removes
/// only empty chains.
fn delete_chain(name: &str) -> [TableChange; 2] {
    [TableChange::Flush { chain: name.to_owned() }, TableChange::DeleteChain { chain: name.to_owned() }]
}

impl Snapshot {
    /// Applies a change to the snapshot, in the same way as the kernel applies the change to the
    /// table.
    pub(crate) fn apply(&mut self, change: &TableChange) {
        match change {
            TableChange::AddTable => {}
            TableChange::AddMap { map } => {
                self.maps.insert(*map);
            }
            TableChange::AddChain { chain, hook } => {
                self.chains.insert(chain.clone(), Chain { hook: hook.clone(), rules: Vec::new() });
            }
            TableChange::Flush { chain } => self.chains.entry(chain.clone()).or_default().rules.clear(),
            TableChange::AddRule { chain, rule } => {
                self.chains.entry(chain.clone()).or_default().rules.push(rule.tag())
            }
            TableChange::DeletePort { key } => {
                self.ports.remove(key);
            }
            TableChange::AddPort { key, chain } => {
                self.ports.insert(*key, chain.clone());
            }
            TableChange::DeleteChain { chain } => {
                self.chains.remove(chain);
            }
        }
    }
}

/// Returns the messages for one change. A balancing rule needs its own map, which gets the id
/// `map_id`. The caller must pass a different id for each change in a batch.
pub(crate) fn encode(table: &TableId, change: &TableChange, map_id: u32) -> Vec<Message> {
    match change {
        TableChange::AddTable => vec![table.add()],
        TableChange::AddMap { map } => vec![table.add_set(*map, None)],
        TableChange::AddChain { chain, hook } => vec![table.add_chain(chain, hook.as_ref())],
        TableChange::Flush { chain } => vec![table.empty_chain(chain)],
        TableChange::AddRule { chain, rule } => {
            let mut messages = Vec::new();
            if let Rule::Balance { backends, .. } = rule {
                let values = backends.iter().map(|backend| socket_bytes((backend.address, backend.port).into()));
                messages.push(table.add_set(backend_map(map_id), None));
                messages.extend(table.add_elements(backend_map(map_id), (0..).map(u32::to_ne_bytes).zip(values)));
            }
            messages.push(table.add_rule(chain, &rule.expressions(map_id), Some(&rule.tag())));
            messages
        }
        TableChange::DeletePort { key } => table.delete_elements(PortMap::of(*key), [key_bytes(*key)]),
        TableChange::AddPort { key, chain } => table.add_elements(PortMap::of(*key), [(key_bytes(*key), chain)]),
        TableChange::DeleteChain { chain } => vec![table.delete_chain(chain)],
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use proptest::prelude::*;
    use skep_common::ContainerId;

    use super::super::super::bridge::Bridge;
    use super::super::super::ports::Publication;
    use super::*;
    use crate::PublishedPort;

    fn base() -> Chains {
        ruleset::base(&[Bridge::with_gateway("br0".into(), "10.9.0.1/24".parse().unwrap())], None)
    }

    /// Publishes ports of a container. Ports with an odd number are published only on 127.0.0.1.
    fn publish(ports: &mut Ports, container: u8, published: &[u16]) {
        let id = ContainerId::new(format!("c{container}")).unwrap();
        let address = |port| (port % 2 == 1).then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let port = |&published| PublishedPort {
            published,
            target: 80,
            address: address(published),
            ..PublishedPort::default()
        };
        let address = Ipv4Addr::new(10, 9, 0, container);
        ports.set(&id, Some(Publication { address, ports: published.iter().map(port).collect() }));
    }

    fn repair(have: &mut Snapshot, ports: &Ports) {
        diff(&base(), ports, have).iter().for_each(|c| have.apply(c));
    }

    #[test]
    fn repaired_firewall_table_needs_no_second_repair() {
        let mut ports = Ports::default();
        publish(&mut ports, 2, &[80, 81]);
        let mut have = Snapshot::default();
        repair(&mut have, &ports);
        assert_eq!(diff(&base(), &ports, &have), []);
    }

    #[test]
    fn adding_a_backend_changes_only_one_firewall_rule() {
        let mut ports = Ports::default();
        publish(&mut ports, 2, &[80, 81]);
        let mut have = Snapshot::default();
        repair(&mut have, &ports);
        publish(&mut ports, 3, &[80]);
        let changes = diff(&base(), &ports, &have);
        let texts: Vec<_> = changes.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["empty chain tcp-80", "add a rule to chain tcp-80"]);
    }

    #[test]
    fn missing_port_map_is_added_to_an_existing_firewall_table() {
        let mut ports = Ports::default();
        publish(&mut ports, 2, &[80]);
        let mut have = Snapshot::default();
        repair(&mut have, &ports);
        have.maps.remove(&PortMap::OneAddress);
        assert_eq!(
            diff(&base(), &ports, &have),
            [TableChange::AddTable, TableChange::AddMap { map: PortMap::OneAddress }]
        );
    }

    #[test]
    fn missing_firewall_rule_is_added_again() {
        let mut have = Snapshot::default();
        repair(&mut have, &Ports::default());
        have.chains.get_mut("postrouting").unwrap().rules.remove(1);
        let changes = diff(&base(), &Ports::default(), &have);
        assert_eq!(changes.first(), Some(&TableChange::Flush { chain: "postrouting".into() }));
        assert_eq!(changes.len(), 4);
    }

    #[test]
    fn port_is_removed_from_the_map_before_its_chain_is_deleted() {
        let mut ports = Ports::default();
        publish(&mut ports, 2, &[80]);
        let mut have = Snapshot::default();
        repair(&mut have, &ports);
        publish(&mut ports, 2, &[]);
        let texts: Vec<_> = diff(&base(), &ports, &have).iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["remove tcp-80 from the map of ports", "empty chain tcp-80", "delete chain tcp-80"]);
    }

    proptest! {
        #[test]
        fn damaged_firewall_table_is_repaired_in_one_batch(
            before in prop::collection::vec((2_u8..6, prop::collection::vec(80_u16..84, 0..3)), 0..6),
            after in prop::collection::vec((2_u8..6, prop::collection::vec(80_u16..84, 0..3)), 0..6),
            lost in prop::collection::vec(any::<prop::sample::Index>(), 0..3),
        ) {
            let mut ports = Ports::default();
            before.iter().for_each(|(c, p)| publish(&mut ports, *c, p));
            let mut have = Snapshot::default();
            repair(&mut have, &ports);
            for index in lost {
                let name = have.chains.keys().nth(index.index(have.chains.len())).unwrap().clone();
                have.chains.get_mut(&name).unwrap().rules.clear();
            }
            after.iter().for_each(|(c, p)| publish(&mut ports, *c, p));
            repair(&mut have, &ports);
            prop_assert_eq!(diff(&base(), &ports, &have), Vec::new());
        }
    }
}
