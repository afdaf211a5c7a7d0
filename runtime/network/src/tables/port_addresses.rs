//! Manages the anti-spoofing table, which contains the addresses of each bridge port.

use std::collections::BTreeSet;

use super::Table;
use super::anti_spoofing::{self, OwnSet, PortAddress};
use crate::NetworkError;
use crate::netlink::Message;
use crate::netlink_socket::{is_missing, is_unsupported};
use crate::nftables::{TableFamily, TableId};

impl Table {
    /// Updates the anti-spoofing table if it does not contain exactly the ports and addresses in
    /// `wanted`.
    pub(super) fn repair_port_addresses(&mut self, wanted: &BTreeSet<PortAddress>) -> Result<(), NetworkError> {
        let (table, chains) = (self.id(TableFamily::Bridge), anti_spoofing::chains(&self.bridges));
        if self.has_rules(&table, &chains) && self.read_port_addresses(&table).as_ref() == Some(wanted) {
            return Ok(());
        }
        let mut sets = Vec::from(OwnSet::ALL.map(|set| table.add_set(set, None)));
        sets.extend(add(&table, wanted.iter()));
        match self.replace(&table, sets, &chains) {
            Err(error) if is_unsupported(&error) => {
                if !std::mem::replace(&mut self.lacks_bridge_filter, true) {
                    tracing::warn!(%error, "the kernel cannot filter frames on bridges, so a container can use the addresses of other containers");
                }
                Ok(())
            }
            sent => sent.map_err(|source| self.change_error("restrict containers to their addresses", source)),
        }
    }

    fn read_port_addresses(&mut self, table: &TableId) -> Option<BTreeSet<PortAddress>> {
        let mut found = BTreeSet::new();
        for set in OwnSet::ALL {
            let elements = self.socket().and_then(|socket| table.read_elements(socket, set)).ok()??;
            found.extend(elements.into_iter().map(|(key, _)| PortAddress(set, key)));
        }
        Some(found)
    }

    /// Adds a bridge port and its addresses to the anti-spoofing table. If the table is missing,
    /// recreates it. The callback `all` provides the addresses of all ports for that case.
    pub(in super::super) fn add_port_addresses(
        &mut self,
        port_addresses: &[PortAddress],
        all: impl FnOnce() -> BTreeSet<PortAddress>,
    ) -> Result<(), NetworkError> {
        let messages = add(&self.id(TableFamily::Bridge), port_addresses.iter());
        if !self.lacks_bridge_filter && self.send(&messages).is_err() {
            return self.repair_port_addresses(&all());
        }
        Ok(())
    }

    /// Removes a bridge port and its addresses from the anti-spoofing table. Does nothing if the
    /// table does not contain this port.
    pub(in super::super) fn delete_port_addresses(
        &mut self,
        port_addresses: &[PortAddress],
    ) -> Result<(), NetworkError> {
        let table = self.id(TableFamily::Bridge);
        let delete = |PortAddress(set, key): &PortAddress| table.delete_elements(*set, [key]);
        match self.send(&port_addresses.iter().flat_map(delete).collect::<Vec<_>>()) {
            Err((_, error)) if !is_missing(&error) && !is_unsupported(&error) => {
                Err(self.change_error("remove the address of a container", error))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the messages that allow ports to use their addresses.
fn add<'a>(table: &TableId, all: impl Iterator<Item = &'a PortAddress> + Clone) -> Vec<Message> {
    let elements = |set| all.clone().filter(move |address| address.0 == set).map(|address| (&address.1, ""));
    OwnSet::ALL.into_iter().flat_map(|set| table.add_elements(set, elements(set))).collect()
}
