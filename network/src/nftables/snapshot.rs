//! Creates the requests that read the nftables table from the kernel, and parses the replies.

use std::collections::{BTreeMap, BTreeSet};

use super::super::netlink::{Attributes, Message, attribute, attributes, text};
use super::super::ports::PortKey;
use super::rule::{PortMap, key_from_bytes};
use super::ruleset::NetfilterHook;
use super::wire::{
    NFT_MSG_GETCHAIN, NFT_MSG_GETGEN, NFT_MSG_GETRULE, NFT_MSG_GETSETELEM, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME,
    NFTA_CHAIN_POLICY, NFTA_CHAIN_TABLE, NFTA_CHAIN_TYPE, NFTA_DATA_VALUE, NFTA_DATA_VERDICT, NFTA_GEN_ID,
    NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, NFTA_RULE_HANDLE, NFTA_RULE_TABLE,
    NFTA_RULE_USERDATA, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET,
    NFTA_SET_ELEM_LIST_TABLE, NFTA_VERDICT_CHAIN, message,
};

/// The state of a chain in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KernelChain {
    /// The hook, or `None` for a chain that runs only when another chain jumps to it.
    pub(crate) hook: Option<NetfilterHook>,
    /// The rule comments, in rule order. Our rules always have a comment, but rules from other
    /// programs may have an empty one.
    pub(crate) tags: Vec<String>,
}

/// The state of the table. If the table does not exist, the snapshot is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// The chains by name.
    pub(crate) chains: BTreeMap<String, KernelChain>,
    /// The port maps that exist in the table.
    pub(crate) maps: BTreeSet<PortMap>,
    /// The published ports in all maps, each with the name of its chain.
    pub(crate) ports: BTreeMap<PortKey, String>,
}

impl Snapshot {
    /// Returns whether all port maps exist in the table.
    pub(crate) fn has_maps(&self) -> bool {
        PortMap::ALL.iter().all(|map| self.maps.contains(map))
    }
}

/// A chain that the kernel has listed. It may belong to another program's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedChain {
    /// Name of the nftables table.
    pub(crate) table: String,
    /// Name of the chain.
    pub(crate) name: String,
    /// The hook, or `None` for a chain that runs only when another chain jumps to it.
    pub(crate) hook: Option<NetfilterHook>,
}

/// A rule that the kernel has listed. It may belong to another program's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedRule {
    /// Name of the nftables table.
    pub(crate) table: String,
    /// Name of the chain that contains the rule.
    pub(crate) chain: String,
    /// The number that the kernel gave to the rule.
    pub(crate) handle: u64,
    /// Comment of the rule. It is empty if the rule has no comment.
    pub(crate) comment: String,
    /// Name of the chain to which the rule jumps. It is empty if the rule does not jump.
    pub(crate) jumps_to: String,
}

/// Creates a request that reads the kernel's change counter. This counter covers the changes of all
/// tables.
pub(crate) fn get_generation() -> Message {
    message(NFT_MSG_GETGEN, 0, &Attributes::new())
}

/// Creates a request that lists all chains of the IPv4 family.
pub(crate) fn list_chains() -> Message {
    message(NFT_MSG_GETCHAIN, 0, &Attributes::new())
}

/// Creates a request that lists the rules of a table, or the rules of one chain.
pub(crate) fn list_rules(table: &str, chain: Option<&str>) -> Message {
    let attributes = Attributes::new().text(NFTA_RULE_TABLE, table);
    let attributes = match chain {
        Some(chain) => attributes.text(NFTA_RULE_CHAIN, chain),
        None => attributes,
    };
    message(NFT_MSG_GETRULE, 0, &attributes)
}

/// Creates a request that lists the elements of a port map.
pub(crate) fn list_ports(table: &str, map: PortMap) -> Message {
    let list = Attributes::new().text(NFTA_SET_ELEM_LIST_TABLE, table).text(NFTA_SET_ELEM_LIST_SET, map.name());
    message(NFT_MSG_GETSETELEM, 0, &list)
}

/// Returns the change counter from the body of the reply to [`get_generation`].
pub(crate) fn parse_generation(body: &[u8]) -> Option<u32> {
    big(attribute(body.get(4..)?, NFTA_GEN_ID)?)
}

/// Parses the body of a chain message.
pub(crate) fn parse_chain(body: &[u8]) -> Option<ListedChain> {
    let list = body.get(4..)?;
    Some(ListedChain {
        table: text(attribute(list, NFTA_CHAIN_TABLE)?).to_owned(),
        name: text(attribute(list, NFTA_CHAIN_NAME)?).to_owned(),
        hook: attribute(list, NFTA_CHAIN_HOOK).and_then(|hook| parse_hook(hook, list)),
    })
}

fn parse_hook(hook: &[u8], chain: &[u8]) -> Option<NetfilterHook> {
    Some(NetfilterHook {
        kind: text(attribute(chain, NFTA_CHAIN_TYPE)?).to_owned(),
        number: big(attribute(hook, NFTA_HOOK_HOOKNUM)?)?,
        priority: big(attribute(hook, NFTA_HOOK_PRIORITY)?)?.cast_signed(),
        accepts: attribute(chain, NFTA_CHAIN_POLICY).and_then(big) == Some(1),
    })
}

/// Parses the body of a rule message.
pub(crate) fn parse_rule(body: &[u8]) -> Option<ListedRule> {
    let list = body.get(4..)?;
    let handle: [u8; 8] = *attribute(list, NFTA_RULE_HANDLE)?.first_chunk()?;
    Some(ListedRule {
        table: text(attribute(list, NFTA_RULE_TABLE)?).to_owned(),
        chain: text(attribute(list, NFTA_RULE_CHAIN)?).to_owned(),
        handle: u64::from_be_bytes(handle),
        comment: attribute(list, NFTA_RULE_USERDATA).and_then(comment).unwrap_or_default(),
        jumps_to: attribute(list, NFTA_RULE_EXPRESSIONS).and_then(jump).unwrap_or_default(),
    })
}

/// Extracts the comment from a rule's user data. The user data is a list of type-length-value
/// entries. The entry of type 0 is the comment, which ends with a zero byte.
fn comment(data: &[u8]) -> Option<String> {
    let (&[kind, length], rest) = data.split_first_chunk::<2>()?;
    let payload = rest.get(..usize::from(length))?;
    if kind == 0 { Some(text(payload).to_owned()) } else { comment(&rest[payload.len()..]) }
}

/// Returns the name of the chain to which an `immediate` expression jumps.
fn jump(expressions: &[u8]) -> Option<String> {
    attributes(expressions).find_map(|(_, expression)| {
        let immediate = attribute(expression, 1).filter(|name| text(name) == "immediate")?;
        let data = attribute(expression, 2).filter(|_| !immediate.is_empty())?;
        let verdict = attribute(attribute(data, 2)?, NFTA_DATA_VERDICT)?;
        Some(text(attribute(verdict, NFTA_VERDICT_CHAIN)?).to_owned())
    })
}

/// Parses a message with elements of `map`. Ignores keys that are not ports.
pub(crate) fn parse_elements(map: PortMap, body: &[u8]) -> Vec<(PortKey, String)> {
    let list = body.get(4..).unwrap_or_default();
    let elements = attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    attributes(elements).filter_map(|(_, element)| parse_element(map, element)).collect()
}

fn parse_element(map: PortMap, element: &[u8]) -> Option<(PortKey, String)> {
    let key = key_from_bytes(map, attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?)?;
    let verdict = attribute(attribute(element, NFTA_SET_ELEM_DATA)?, NFTA_DATA_VERDICT)?;
    Some((key, text(attribute(verdict, NFTA_VERDICT_CHAIN)?).to_owned()))
}

/// Creates a snapshot of the table `name` from the kernel's lists. `maps` contains the elements of
/// each map that exists.
pub(crate) fn assemble(
    name: &str,
    chains: Vec<ListedChain>,
    rules: Vec<ListedRule>,
    maps: BTreeMap<PortMap, Vec<(PortKey, String)>>,
) -> Snapshot {
    let ours = chains.into_iter().filter(|c| c.table == name);
    let mut by_name: BTreeMap<String, KernelChain> =
        ours.map(|c| (c.name, KernelChain { hook: c.hook, tags: Vec::new() })).collect();
    for rule in rules.into_iter().filter(|r| r.table == name) {
        by_name.entry(rule.chain).or_default().tags.push(rule.comment);
    }
    Snapshot { chains: by_name, maps: maps.keys().copied().collect(), ports: maps.into_values().flatten().collect() }
}

fn big(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|b| u32::from_be_bytes(*b))
}
