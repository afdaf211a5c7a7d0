//! Holds the state of the nftables table in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::rule::{PortMap, key_from_bytes};
use crate::netlink_socket::Socket;
use crate::nftables::{Bytes, Chain, ListedChain, TableId};
use crate::ports::PortKey;

/// The state of the table. If the table does not exist, the snapshot is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// The chains by name, with the comments of their rules. Our rules always have a comment, but
    /// rules from other programs may have an empty one.
    pub(crate) chains: BTreeMap<String, Chain<String>>,
    /// The port maps that exist in the table.
    pub(crate) maps: BTreeSet<PortMap>,
    /// The published ports in all maps, each with the name of its chain.
    pub(crate) ports: BTreeMap<PortKey, String>,
}

impl Snapshot {
    /// Reads the rules and maps of a table. `chains` are the chains of all tables of its family.
    /// Ignores map elements that do not lead from a port to a chain.
    pub(crate) fn read(socket: &mut Socket, table: &TableId, chains: &[ListedChain]) -> io::Result<Self> {
        let ours = chains.iter().filter(|chain| chain.table == table.name);
        let chains = ours.map(|chain| (chain.name.clone(), Chain { hook: chain.hook.clone(), rules: Vec::new() }));
        let mut snapshot = Self { chains: chains.collect(), ..Self::default() };
        for rule in table.read_rules(socket, None)? {
            snapshot.chains.entry(rule.chain).or_default().rules.push(rule.comment);
        }
        for map in PortMap::ALL {
            let Some(elements) = table.read_elements(socket, map)? else { continue };
            let port = |(key, chain): (Bytes, Bytes)| {
                key_from_bytes(map, &key).zip(String::from_utf8(chain).ok().filter(|name| !name.is_empty()))
            };
            snapshot.maps.insert(map);
            snapshot.ports.extend(elements.into_iter().filter_map(port));
        }
        Ok(snapshot)
    }

    /// Returns whether all port maps exist in the table.
    pub(crate) fn has_maps(&self) -> bool {
        PortMap::ALL.iter().all(|map| self.maps.contains(map))
    }
}
