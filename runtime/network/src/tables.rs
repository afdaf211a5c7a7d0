//! Manages the nftables tables in the kernel and our rules in the machine's firewall. Also deletes
//! stale connections.
//!
//! [`ruleset`] computes chains of [`rule`]s from the published ports. [`snapshot`] holds the state
//! in the kernel. [`change`] computes the differences, which are sent as one atomic batch.
//!
//! The example below shows the table for the bridge `skep0`, partly in pseudocode. Two containers
//! publish port 8080. A third container publishes port 8081, but only on 127.0.0.1.
//! ```text
//! table ip skep {
//!   map ports         { tcp . 8080 : goto tcp-8080 }
//!   map address_ports { 127.0.0.1 . tcp . 8081 : goto tcp-127.0.0.1-8081 }
//!   chain guard (hook prerouting, priority raw) {
//!     accept packets from interfaces that do not belong to Skep
//!     drop packets to 127.0.0.0/8
//!     accept packets from skep0 whose source is the address of a container
//!     drop packets from skep0 if a reply would not return to skep0
//!   }
//!   chain prerouting (hook prerouting, priority dstnat) {
//!     accept packets to 127.0.0.0/8
//!     for packets to this machine, look up address, protocol and port in @address_ports
//!     for packets to this machine, look up protocol and port in @ports
//!   }
//!   chain output (hook output, priority dstnat) { the two lookups of the chain prerouting }
//!   chain postrouting (hook postrouting, priority srcnat) {
//!     masquerade packets that leave the bridge
//!     masquerade packets that return to the bridge through a published port
//!     masquerade packets from 127.0.0.1
//!   }
//!   chain to-skep0 {
//!     accept packets within the bridge, replies, and packets to a published port
//!     drop all other packets
//!   }
//!   chain forward (hook forward, priority filter) {
//!     for packets from or to an internal network, jump as in the rules below
//!     accept the later packets of connections to published ports
//!     for packets from an overlay network, jump to from-BRIDGE, which only drops
//!     for packets to a bridge, jump to to-BRIDGE
//!     accept packets within another bridge
//!     drop packets between other interfaces, unless the machine is a router
//!   }
//!   chain tcp-8080 {
//!     meta l4proto tcp dnat ip to numgen inc mod 2 map { 0 : 10.9.0.2 . 80, 1 : 10.9.0.3 . 80 }
//!   }
//!   chain tcp-127.0.0.1-8081 { … }
//! }
//! ```
//! The kernel needs only two hash lookups to find the chain for a new connection, even with
//! thousands of published ports. A port's chain has one rule, in which `numgen` selects the
//! backends in turn. This rule contains both the backends and their count. So a change of the
//! backends replaces only one rule, and the count is always correct.
//!
//! [`anti_spoofing`] computes the second table, which prevents containers from using each other's
//! addresses. [`confined`] manages the table for confined containers, and [`private_ports`] that for private ports.
//!
//! **IPv6** has its own table with the same chains for the networks, but without published ports.
//! Published ports lead to IPv4 addresses, and the kernel cannot translate from IPv6 to IPv4. So
//! the relay (`relay.rs`) serves the IPv6 addresses of the machine.

pub(crate) mod anti_spoofing;
mod change;
pub(crate) mod confined;
mod foreign_traffic;
mod machine_firewall;
mod port_addresses;
mod private_ports;
mod rule;
mod ruleset;
mod snapshot;

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

use self::anti_spoofing::PortAddress;
use self::change::TableChange;
use self::confined::{ConfinedMembers, ConfinedTable};
use self::machine_firewall::Iptables;
use self::ruleset::Chains;
use self::snapshot::Snapshot;
use crate::bridge::Bridge;
use crate::conntrack::StaleConnections;
use crate::firewall_cmd::Firewalld;
use crate::forwarding::ForeignTraffic;
use crate::mesh::MeshPart;
use crate::netlink::Message;
use crate::netlink_socket::{Socket, explained, is_missing, is_unsupported};
use crate::nftables::{IpVersion, ListedChain, TableFamily, TableId, read_chains, read_generation};
use crate::ports::{PortKey, Ports};
use crate::sys::Family;
use crate::{NetworkError, Protocol, conntrack};

/// Manages the tables, and remembers their last known state in the kernel.
#[derive(Debug, Default)]
pub(crate) struct Table {
    name: String,
    main_bridge: String,
    bridges: Vec<Bridge>,
    /// Names in `bridges` that are already taken by non-Skep interfaces.
    refused: BTreeSet<String>,
    /// Interfaces other than the bridges that also have accept rules in the machine's firewall.
    allowed: BTreeSet<String>,
    /// Interfaces whose rules must be removed from the machine's firewall.
    forgotten: BTreeSet<String>,
    foreign: Option<ForeignTraffic>,
    foreign_ipv6: Option<ForeignTraffic>,
    base_chains: Chains,
    socket: Option<Socket>,
    snapshot: Option<Snapshot>,
    /// The value of the kernel's nftables change counter when `snapshot` was taken.
    generation: u32,
    /// Whether a batch was sent since the start of the last repair.
    has_sent: bool,
    legacy_checked: Option<Instant>,
    /// The error of the last check of legacy iptables. Most repairs skip this check.
    legacy_error: Option<String>,
    /// The variants of iptables in which the administrator has rules for containers.
    user_rules: BTreeSet<(Iptables, IpVersion)>,
    /// Whether the kernel has refused the table that marks the packets for the relay.
    lacks_relay_marks: bool,
    firewalld: Firewalld,
    /// Whether the last repair succeeded, and the desired state has not changed since then.
    is_repaired: bool,
    /// Whether the kernel lacks the module for the anti-spoofing table, which restricts containers
    /// to their own addresses.
    lacks_bridge_filter: bool,
    confined: ConfinedTable,
    /// `None` until this daemon knows the private ports of the ingress.
    private_ingress: Option<BTreeSet<(Protocol, u16)>>,
}

impl Table {
    /// `gateway_bridge` is the bridge through which confined containers leave their overlays.
    pub(crate) fn new(name: String, main_bridge: String, gateway_bridge: String) -> Self {
        let mut table = Self { name, firewalld: Firewalld::new(main_bridge.clone()), main_bridge, ..Self::default() };
        table.confined.bridge = gateway_bridge;
        table
    }

    /// Replaces the bridges. The change takes effect at the next repair.
    pub(crate) fn set_bridges(&mut self, bridges: Vec<Bridge>) {
        let old = std::mem::replace(&mut self.bridges, bridges);
        self.forget(old.into_iter().map(|bridge| bridge.name).collect());
        self.legacy_checked = None;
        self.update_chains();
    }

    /// Sets the bridge names that non-Skep interfaces already use. Skep never changes the machine's
    /// firewall for these names, because a rule could expose the non-Skep interface.
    pub(crate) fn set_refused(&mut self, names: BTreeSet<String>) {
        if names != self.refused {
            (self.refused, self.is_repaired, self.legacy_checked) = (names, false, None);
        }
    }

    /// Lets the packets of an interface pass the machine's firewall. The change takes effect at the
    /// next repair. Returns `false` if the interface was already allowed.
    pub(crate) fn allow(&mut self, interface: &str) -> bool {
        let is_new = self.allowed.insert(interface.to_owned());
        if is_new {
            (self.is_repaired, self.legacy_checked) = (false, None);
        }
        is_new
    }

    /// Marks the firewall rules of these interfaces for removal. The next repair removes the rules,
    /// unless they are needed again by then.
    pub(crate) fn forget(&mut self, mut interfaces: Vec<String>) {
        interfaces.retain(|name| !self.refused.contains(name));
        if !interfaces.is_empty() {
            self.forgotten.extend(interfaces);
            self.is_repaired = false;
        }
    }

    fn update_chains(&mut self) {
        (self.base_chains, self.is_repaired) = (ruleset::base(&self.bridges, self.foreign.as_ref()), false);
    }

    /// Returns the interfaces that need rules in the machine's firewall.
    fn interfaces(&self) -> BTreeSet<String> {
        let names = self.bridges.iter().map(|bridge| &bridge.name).chain(&self.allowed);
        names.filter(|name| !self.refused.contains(*name)).cloned().collect()
    }

    /// Repairs the tables. Returns `true` if the repair reverted another program's change. Needs
    /// only one netlink request if no table has changed since the last call. Set `has_lost_port` if
    /// the anti-spoofing table may list a deleted bridge port, or lack one that has returned.
    pub(crate) fn repair(
        &mut self,
        ports: &Ports,
        has_lost_port: bool,
        port_addresses: impl FnOnce() -> BTreeSet<PortAddress>,
        confined: impl FnOnce() -> ConfinedMembers,
    ) -> Result<bool, NetworkError> {
        let was_correct = self.is_repaired && self.snapshot.is_some() && !has_lost_port;
        self.has_sent = false;
        self.is_repaired &= !self.firewalld.is_due();
        if has_lost_port
            || !self.is_repaired
            || self.snapshot.is_none()
            || self.query(read_generation)? != self.generation
        {
            self.is_repaired = false;
            self.repair_private(ports)?;
            self.rebuild(ports)?;
            self.repair_confined(&confined())?;
            self.repair_port_addresses(&port_addresses())?;
            self.repair_ipv6()?;
            self.is_repaired = true;
        }
        self.repair_legacy().map(|()| was_correct && self.has_sent)
    }

    /// Returns the name under which the tables appear in reports.
    pub(crate) fn part_name(&self) -> String {
        format!("tables {}", self.name)
    }

    /// Returns the report for the tables. `problem` is the error from the last repair. The counts
    /// in the report include network rules, but not rules for published ports.
    pub(crate) fn report(&self, problem: Option<String>) -> MeshPart {
        let wanted = self.base_chains.values().map(|chain| chain.rules.len()).sum();
        let problem = problem.or_else(|| self.legacy_error.clone());
        let problem = problem.map(|error| format!("failed to {error}: see the log of the daemon"));
        let found = if problem.is_none() { wanted } else { 0 };
        MeshPart { name: self.part_name(), network_id: None, wanted, found, problem }
    }

    /// Reads the tables and repairs all differences.
    fn rebuild(&mut self, ports: &Ports) -> Result<(), NetworkError> {
        self.read()?;
        let snapshot = self.snapshot.get_or_insert_default();
        let changes = change::diff(&self.base_chains, ports, snapshot);
        self.apply(&changes)?;
        self.repair_firewall()
    }

    /// Updates only the rules of the ports in `keys`.
    pub(crate) fn update(&mut self, ports: &Ports, keys: &BTreeSet<PortKey>) -> Result<(), NetworkError> {
        if self.snapshot.is_none() {
            self.read()?;
        }
        if !self.snapshot.as_ref().is_some_and(Snapshot::has_maps) {
            return self.rebuild(ports);
        }
        if self.apply_ports(ports, keys).is_ok() {
            return Ok(());
        }
        // The update fails if another program has changed the table. So read the table again and
        // retry once.
        self.read()?;
        match &self.snapshot {
            Some(snapshot) if snapshot.has_maps() => self.apply_ports(ports, keys),
            _ => self.rebuild(ports),
        }
    }

    /// Deletes the stale connections in the kernel.
    pub(crate) fn delete_connections(&mut self, stale: &StaleConnections) -> Result<(), NetworkError> {
        if stale.is_empty() {
            return Ok(());
        }
        let mut messages = Vec::new();
        for family in stale.families() {
            let list = conntrack::list(*family);
            let found = self.socket().and_then(|s| s.list(&list, |body| conntrack::delete_if_stale(body, stale)));
            messages.extend(found.map_err(NetworkError::Conntrack)?);
        }
        for message in messages {
            match self.socket().and_then(|socket| socket.request(&message)) {
                Err(source) if !is_missing(&source) => return Err(NetworkError::Conntrack(source)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes the tables, and our rules in other tables.
    pub(crate) fn remove_all(&mut self) -> Result<(), NetworkError> {
        (self.snapshot, self.legacy_checked) = (None, None);
        self.forgotten.extend(self.interfaces());
        (self.bridges, self.allowed) = Default::default();
        self.private_ingress = None;
        let main = self.id(TableFamily::Ip);
        let others = [self.id(TableFamily::Ip6), self.id(TableFamily::Bridge), self.confined_id(), self.private_id()];
        for (position, table) in [main].into_iter().chain(others).enumerate() {
            match self.replace(&table, Vec::new(), &Chains::new()) {
                Err(error) if !is_unsupported(&error) => return Err(self.change_error("delete everything", error)),
                // A kernel without nftables has no rules to remove.
                Err(_) if position == 0 => return Ok(()),
                _ => {}
            }
        }
        self.repair_firewall()
    }

    fn id(&self, family: TableFamily) -> TableId {
        TableId::new(family, &self.name)
    }

    /// Atomically replaces a table. The new table has the given sets and chains. If there are no
    /// chains, the table is removed.
    fn replace(&mut self, table: &TableId, sets: Vec<Message>, chains: &Chains) -> io::Result<()> {
        let mut messages = table.remove();
        messages.extend((!chains.is_empty()).then(|| table.add()));
        messages.extend(sets);
        let changes = change::diff_chains(chains, &Snapshot::default());
        messages.extend(changes.iter().zip(1..).flat_map(|(change, map_id)| change::encode(table, change, map_id)));
        self.send(&messages).map_err(|(_, error)| error)
    }

    /// Returns whether the kernel's table contains exactly the rules in `chains`.
    fn has_rules(&mut self, table: &TableId, chains: &Chains) -> bool {
        let found = self.socket().and_then(|socket| table.read_rules(socket, None)).unwrap_or_default();
        let mut found: Vec<_> = found.into_iter().map(|rule| (rule.chain, rule.comment)).collect();
        found.sort_by(|one, other| one.0.cmp(&other.0));
        let wanted = chains.iter().flat_map(|(name, chain)| chain.rules.iter().map(|rule| (name.clone(), rule.tag())));
        wanted.eq(found)
    }

    fn repair_ipv6(&mut self) -> Result<(), NetworkError> {
        let (table, chains) = (self.id(TableFamily::Ip6), ruleset::ipv6(&self.bridges, self.foreign_ipv6.as_ref()));
        if self.has_rules(&table, &chains) {
            return Ok(());
        }
        self.replace(&table, Vec::new(), &chains).map_err(|source| self.change_error("set the IPv6 rules", source))
    }

    fn apply_ports(&mut self, ports: &Ports, keys: &BTreeSet<PortKey>) -> Result<(), NetworkError> {
        let snapshot = self.snapshot.get_or_insert_default();
        let changes: Vec<TableChange> = keys.iter().flat_map(|key| change::diff_port(ports, snapshot, *key)).collect();
        self.apply(&changes)
    }

    /// Sends the changes as one batch. After an error, the snapshot is discarded.
    fn apply(&mut self, changes: &[TableChange]) -> Result<(), NetworkError> {
        let (table, mut messages, mut origins) = (self.id(TableFamily::Ip), Vec::new(), Vec::new());
        for (change, map_id) in changes.iter().zip(1..) {
            messages.extend(change::encode(&table, change, map_id));
            origins.resize(messages.len(), change);
        }
        if let Err((i, source)) = self.send(&messages) {
            self.snapshot = None;
            return Err(self.change_error(&origins[i].to_string(), source));
        }
        if let Some(snapshot) = &mut self.snapshot {
            changes.iter().for_each(|change| snapshot.apply(change));
        }
        Ok(())
    }

    /// Sends a batch, and adds one to the expected value of the kernel's change counter. If the
    /// real counter is higher, another program has changed a table.
    fn send(&mut self, messages: &[Message]) -> Result<(), (usize, io::Error)> {
        if messages.is_empty() {
            return Ok(());
        }
        self.socket().map_err(|error| (0, error))?.batch(messages)?;
        (self.generation, self.has_sent) = (self.generation.wrapping_add(1), true);
        Ok(())
    }

    /// Reads the table again, and returns the chains of all tables. Reads the change counter first,
    /// so that the next call notices changes that happened during the read.
    fn read(&mut self) -> Result<Vec<ListedChain>, NetworkError> {
        (self.snapshot, self.is_repaired) = (None, false);
        self.generation = self.query(read_generation)?;
        let table = self.id(TableFamily::Ip);
        let chains = self.query(|socket| read_chains(socket, TableFamily::Ip))?;
        self.snapshot = Some(self.query(|socket| Snapshot::read(socket, &table, &chains))?);
        Ok(chains)
    }

    fn query<T>(&mut self, read: impl FnOnce(&mut Socket) -> io::Result<T>) -> Result<T, NetworkError> {
        let found = self.socket().and_then(read).map_err(explained);
        found.map_err(|source| NetworkError::ReadTable { table: self.name.clone(), source })
    }

    fn change_error(&self, change: &str, source: io::Error) -> NetworkError {
        NetworkError::ChangeTable { change: change.to_owned(), table: self.name.clone(), source: explained(source) }
    }

    fn socket(&mut self) -> io::Result<&mut Socket> {
        if self.socket.is_none() {
            self.socket = Some(Socket::open(Family::Netfilter)?);
        }
        self.socket.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_is_not_changed_for_a_non_skep_interface() {
        let mut table = Table::default();
        assert!(table.allow("eth0") && table.allow("lan"));
        table.set_refused(BTreeSet::from(["eth0".to_owned()]));
        table.forget(vec!["eth0".to_owned(), "old".to_owned()]);
        assert_eq!(Vec::from_iter(table.interfaces()), ["lan"]);
        assert_eq!(Vec::from_iter(table.forgotten), ["old"]);
    }

    #[test]
    fn report_shows_an_error_of_legacy_iptables_until_the_next_check() {
        let (legacy_checked, legacy_error) = (Some(Instant::now()), Some("add a rule".to_owned()));
        let mut table = Table { legacy_checked, legacy_error, ..Table::default() };
        table.repair_legacy().unwrap();
        assert_eq!(table.report(None).problem.unwrap(), "failed to add a rule: see the log of the daemon");
        table.legacy_checked = None;
        table.repair_legacy().unwrap();
        assert_eq!(table.report(None).problem, None);
    }
}
