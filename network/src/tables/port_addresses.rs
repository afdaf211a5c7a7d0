//! Manages the anti-spoofing table, which contains the addresses of each bridge port.

use std::collections::BTreeSet;
use std::io;

use super::Table;
use crate::NetworkError;
use crate::netlink_socket::{is_missing, is_unsupported};
use crate::nftables::anti_spoofing;
use crate::nftables::anti_spoofing::{BRIDGE_FAMILY, OwnSet, PortAddress};

impl Table {
    /// Updates the anti-spoofing table if it does not contain exactly the ports and addresses in
    /// `wanted`.
    pub(super) fn repair_port_addresses(&mut self, wanted: &BTreeSet<PortAddress>) -> Result<(), NetworkError> {
        let chains = anti_spoofing::chains(&self.bridges);
        if self.has_rules(BRIDGE_FAMILY, &chains) && self.read_port_addresses().is_ok_and(|found| found == *wanted) {
            return Ok(());
        }
        match self.replace(BRIDGE_FAMILY, anti_spoofing::new_sets(&self.name, wanted), &chains) {
            Err(error) if is_unsupported(&error) => {
                if !std::mem::replace(&mut self.lacks_bridge_filter, true) {
                    tracing::warn!(%error, "the kernel cannot filter frames on bridges, so a container can use the addresses of other containers");
                }
                Ok(())
            }
            sent => sent.map_err(|source| self.change_error("restrict containers to their addresses", source)),
        }
    }

    fn read_port_addresses(&mut self) -> io::Result<BTreeSet<PortAddress>> {
        let mut found = BTreeSet::new();
        for set in OwnSet::ALL {
            let list = anti_spoofing::list_port_addresses(&self.name, set);
            let parse = |body: &[u8]| Some(anti_spoofing::parse_port_addresses(set, body));
            found.extend(self.socket()?.list(&list, parse)?.into_iter().flatten());
        }
        Ok(found)
    }

    /// Adds a bridge port and its addresses to the anti-spoofing table. If the table is missing,
    /// recreates it. The callback `all` provides the addresses of all ports for that case.
    pub(in super::super) fn add_port_addresses(
        &mut self,
        port_addresses: &[PortAddress],
        all: impl FnOnce() -> BTreeSet<PortAddress>,
    ) -> Result<(), NetworkError> {
        let messages = anti_spoofing::add(&self.name, port_addresses);
        if !self.lacks_bridge_filter && self.send_all(messages).is_err() {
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
        match self.send_all(anti_spoofing::delete(&self.name, port_addresses)) {
            Err(error) if !is_missing(&error) && !is_unsupported(&error) => {
                Err(self.change_error("remove the address of a container", error))
            }
            _ => Ok(()),
        }
    }
}
