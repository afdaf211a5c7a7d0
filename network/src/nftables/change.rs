//! Computes the changes that turn the kernel's table into the desired table, and encodes them as
//! messages. The changes are in an order that the kernel accepts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::super::netlink::wire::{NLM_F_APPEND, NLM_F_CREATE};
use super::super::netlink::{Attributes, Message};
use super::super::ports::{PortBackend, PortKey, Ports};
use super::rule::{PortMap, Rule, backend_bytes, key_bytes};
use super::ruleset::{self, Chain, NetfilterHook};
use super::snapshot::{KernelChain, Snapshot};
use super::wire::{
    NFT_DATA_VERDICT, NFT_GOTO, NFT_MSG_DELCHAIN, NFT_MSG_DELRULE, NFT_MSG_DELSETELEM, NFT_MSG_DELTABLE,
    NFT_MSG_NEWCHAIN, NFT_MSG_NEWRULE, NFT_MSG_NEWSET, NFT_MSG_NEWSETELEM, NFT_MSG_NEWTABLE, NFT_SET_ANONYMOUS,
    NFT_SET_CONSTANT, NFT_SET_MAP, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_POLICY, NFTA_CHAIN_TABLE,
    NFTA_CHAIN_TYPE, NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY, NFTA_LIST_ELEM, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS,
    NFTA_RULE_TABLE, NFTA_RULE_USERDATA, NFTA_SET_DATA_LEN, NFTA_SET_DATA_TYPE, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY,
    NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_SET_ID, NFTA_SET_ELEM_LIST_TABLE,
    NFTA_SET_FLAGS, NFTA_SET_ID, NFTA_SET_KEY_LEN, NFTA_SET_KEY_TYPE, NFTA_SET_NAME, NFTA_SET_TABLE, NFTA_SET_USERDATA,
    NFTA_TABLE_NAME, TYPE_ADDRESS_PORTS_KEY, TYPE_BACKEND, TYPE_INTEGER, TYPE_PORTS_KEY, message, value, verdict,
};

/// Maximum number of elements in one message. Each element has 36 bytes, so the list stays below
/// the limit of 64 KiB for an attribute.
const ELEMENTS_MAX: usize = 1000;

/// Name of the backend map of a balancing rule. The kernel replaces `%d` with an unused number.
const MAP_NAME: &str = "__map%d";

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TableChange {
    /// Creates the table if it does not exist.
    AddTable,
    /// Creates a map of ports.
    AddMap { map: PortMap },
    /// Creates a chain.
    AddChain { chain: String, hook: Option<NetfilterHook> },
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
pub(crate) fn diff(base: &BTreeMap<String, Chain>, ports: &Ports, have: &Snapshot) -> Vec<TableChange> {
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
fn diff_base(base: &BTreeMap<String, Chain>, have: &Snapshot) -> Vec<TableChange> {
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
pub(crate) fn diff_chains(chains: &BTreeMap<String, Chain>, have: &Snapshot) -> Vec<TableChange> {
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

fn diff_chain(name: &str, want: &Chain, have: Option<&KernelChain>) -> Vec<TableChange> {
    let chain = || name.to_owned();
    let has_same_hook = have.is_some_and(|h| h.hook == want.hook);
    let has_same_rules =
        have.is_some_and(|h| h.tags.iter().eq(want.rules.iter().map(Rule::tag).collect::<Vec<_>>().iter()));
    if has_same_hook && has_same_rules {
        return Vec::new();
    }
    let mut changes = Vec::new();
    if have.is_some_and(|h| !h.tags.is_empty()) {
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
                self.chains.insert(chain.clone(), KernelChain { hook: hook.clone(), tags: Vec::new() });
            }
            TableChange::Flush { chain } => self.chains.entry(chain.clone()).or_default().tags.clear(),
            TableChange::AddRule { chain, rule } => self.chains.entry(chain.clone()).or_default().tags.push(rule.tag()),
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

/// Returns the messages for one change. If the change creates a map, the map gets the id `set`. The
/// caller must pass a different `set` for each change in a batch.
pub(crate) fn encode(table: &str, change: &TableChange, set: u32) -> Vec<Message> {
    match change {
        TableChange::AddTable => vec![new_table(table)],
        TableChange::AddMap { map } => vec![new_map(table, *map, set)],
        TableChange::AddChain { chain, hook } => vec![new_chain(table, chain, hook.as_ref())],
        TableChange::Flush { chain } => {
            let attributes = Attributes::new().text(NFTA_RULE_TABLE, table).text(NFTA_RULE_CHAIN, chain);
            vec![message(NFT_MSG_DELRULE, 0, &attributes)]
        }
        TableChange::AddRule { chain, rule } => new_rule(table, chain, rule, set),
        TableChange::DeletePort { key } => vec![port_element(NFT_MSG_DELSETELEM, table, *key, None)],
        TableChange::AddPort { key, chain } => vec![port_element(NFT_MSG_NEWSETELEM, table, *key, Some(chain))],
        TableChange::DeleteChain { chain } => {
            let attributes = Attributes::new().text(NFTA_CHAIN_TABLE, table).text(NFTA_CHAIN_NAME, chain);
            vec![message(NFT_MSG_DELCHAIN, 0, &attributes)]
        }
    }
}

/// Returns the message that creates a table, unless the table already exists.
pub(crate) fn new_table(table: &str) -> Message {
    message(NFT_MSG_NEWTABLE, NLM_F_CREATE, &Attributes::new().text(NFTA_TABLE_NAME, table))
}

/// Returns the message that removes a table and its contents.
pub(crate) fn delete_table(table: &str) -> Message {
    message(NFT_MSG_DELTABLE, 0, &Attributes::new().text(NFTA_TABLE_NAME, table))
}

fn new_map(table: &str, map: PortMap, set: u32) -> Message {
    let (key_type, key_length) = match map {
        PortMap::AnyAddress => (TYPE_PORTS_KEY, 8),
        PortMap::OneAddress => (TYPE_ADDRESS_PORTS_KEY, 12),
    };
    let attributes = Attributes::new()
        .text(NFTA_SET_TABLE, table)
        .text(NFTA_SET_NAME, map.name())
        .be32(NFTA_SET_FLAGS, NFT_SET_MAP)
        .be32(NFTA_SET_KEY_TYPE, key_type)
        .be32(NFTA_SET_KEY_LEN, key_length)
        .be32(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT)
        .be32(NFTA_SET_ID, set);
    message(NFT_MSG_NEWSET, NLM_F_CREATE, &attributes)
}

fn new_chain(table: &str, chain: &str, hook: Option<&NetfilterHook>) -> Message {
    let attributes = Attributes::new().text(NFTA_CHAIN_TABLE, table).text(NFTA_CHAIN_NAME, chain);
    let attributes = match hook {
        None => attributes,
        Some(hook) => {
            let place = Attributes::new()
                .be32(NFTA_HOOK_HOOKNUM, hook.number)
                .be32(NFTA_HOOK_PRIORITY, hook.priority.cast_unsigned());
            let attributes = attributes.nest(NFTA_CHAIN_HOOK, &place);
            attributes.be32(NFTA_CHAIN_POLICY, u32::from(hook.accepts)).text(NFTA_CHAIN_TYPE, &hook.kind)
        }
    };
    message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &attributes)
}

/// Returns the messages for a new rule. A balancing rule needs its own map, which the kernel
/// removes together with the rule.
fn new_rule(table: &str, chain: &str, rule: &Rule, set: u32) -> Vec<Message> {
    let attributes = Attributes::new()
        .text(NFTA_RULE_TABLE, table)
        .text(NFTA_RULE_CHAIN, chain)
        .nest(NFTA_RULE_EXPRESSIONS, &rule.expressions(MAP_NAME, set))
        .bytes(NFTA_RULE_USERDATA, &comment(&rule.tag()));
    let add = message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &attributes);
    let mut messages = match rule {
        Rule::Balance { backends, .. } => balance_map(table, set, backends),
        _ => Vec::new(),
    };
    messages.push(add);
    messages
}

fn balance_map(table: &str, set: u32, backends: &[PortBackend]) -> Vec<Message> {
    // Describe the byte orders: 1 (host order) for the keys, and 2 (network order) for the data.
    // Only the program `nft` uses this information, to print the map.
    let byte_orders = [[0, 4], [1, 0], [0, 0], [1, 4], [2, 0], [0, 0]].concat();
    let attributes = Attributes::new()
        .text(NFTA_SET_TABLE, table)
        .text(NFTA_SET_NAME, MAP_NAME)
        .be32(NFTA_SET_FLAGS, NFT_SET_ANONYMOUS | NFT_SET_CONSTANT | NFT_SET_MAP)
        .be32(NFTA_SET_KEY_TYPE, TYPE_INTEGER)
        .be32(NFTA_SET_KEY_LEN, 4)
        .be32(NFTA_SET_DATA_TYPE, TYPE_BACKEND)
        .be32(NFTA_SET_DATA_LEN, 8)
        .be32(NFTA_SET_ID, set)
        .bytes(NFTA_SET_USERDATA, &byte_orders);
    let numbered: Vec<(u32, PortBackend)> = (0..).zip(backends.iter().copied()).collect();
    let elements = numbered.chunks(ELEMENTS_MAX).map(|chunk| balance_elements(table, set, chunk));
    std::iter::once(message(NFT_MSG_NEWSET, NLM_F_CREATE, &attributes)).chain(elements).collect()
}

fn balance_elements(table: &str, set: u32, backends: &[(u32, PortBackend)]) -> Message {
    let list = backends.iter().fold(Attributes::new(), |list, (number, backend)| {
        let key = value(&number.to_ne_bytes());
        let data = value(&backend_bytes(*backend));
        let element = Attributes::new().nest(NFTA_SET_ELEM_KEY, &key).nest(NFTA_SET_ELEM_DATA, &data);
        list.nest(NFTA_LIST_ELEM, &element)
    });
    let attributes = Attributes::new()
        .text(NFTA_SET_ELEM_LIST_TABLE, table)
        .text(NFTA_SET_ELEM_LIST_SET, MAP_NAME)
        .nest(NFTA_SET_ELEM_LIST_ELEMENTS, &list)
        .be32(NFTA_SET_ELEM_LIST_SET_ID, set);
    message(NFT_MSG_NEWSETELEM, NLM_F_CREATE, &attributes)
}

fn port_element(kind: u16, table: &str, key: PortKey, chain: Option<&str>) -> Message {
    let element = Attributes::new().nest(NFTA_SET_ELEM_KEY, &value(&key_bytes(key)));
    let element = match chain {
        Some(chain) => element.nest(NFTA_SET_ELEM_DATA, &verdict(NFT_GOTO, Some(chain))),
        None => element,
    };
    let attributes = Attributes::new()
        .text(NFTA_SET_ELEM_LIST_TABLE, table)
        .text(NFTA_SET_ELEM_LIST_SET, PortMap::of(key).name())
        .nest(NFTA_SET_ELEM_LIST_ELEMENTS, &Attributes::new().nest(NFTA_LIST_ELEM, &element));
    message(kind, if chain.is_some() { NLM_F_CREATE } else { 0 }, &attributes)
}

/// Encodes `text` as the user data of a rule. `nft` and `iptables` show this data as a comment.
pub(crate) fn comment(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len() + 1).unwrap_or(u8::MAX);
    let kept = &text.as_bytes()[..usize::from(length - 1)];
    [&[0, length], kept, &[0]].concat()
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

    fn base() -> BTreeMap<String, Chain> {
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
        have.chains.get_mut("postrouting").unwrap().tags.remove(1);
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
                have.chains.get_mut(&name).unwrap().tags.clear();
            }
            after.iter().for_each(|(c, p)| publish(&mut ports, *c, p));
            repair(&mut have, &ports);
            prop_assert_eq!(diff(&base(), &ports, &have), Vec::new());
        }
    }
}
