//! Finds out from kernel notifications which interfaces have changed.
//!
//! The daemon reads only the interfaces that are named in the notifications. Listing all interfaces
//! each time would be too slow: every new container causes notifications, and one listing takes 50
//! ms on a machine with a thousand containers.

use std::collections::BTreeSet;

use super::link;
use super::netlink::wire::{RTA_OIF, RTM_DELLINK, RTM_NEWLINK, RTM_NEWROUTE};
use super::netlink::{attribute, number};

/// Message types and attributes. *Source:* `linux/rtnetlink.h` and `linux/netconf.h`.
const RTM_DELROUTE: u16 = 25;
const RTM_NEWNETCONF: u16 = 80;
const RTM_DELNETCONF: u16 = 81;
const NETCONFA_IFINDEX: u16 = 1;

/// The indexes of the interfaces that the kernel reported as changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangedLinks {
    /// Interfaces that a notification reported as up.
    pub(crate) up: BTreeSet<u32>,
    /// Interfaces that were down or removed, or whose routes or settings have changed.
    pub(crate) others: BTreeSet<u32>,
    /// Whether the sets may be incomplete, because a notification was lost or did not name one
    /// specific interface.
    pub(crate) is_incomplete: bool,
}

impl ChangedLinks {
    /// Adds a notification.
    pub(crate) fn add(&mut self, kind: u16, body: &[u8]) {
        let index_in = |header: usize, kind| number(attribute(body.get(header..)?, kind)?);
        let found = match kind {
            RTM_NEWLINK | RTM_DELLINK => link::parse_header(body).map(|(index, up)| (index, up && kind == RTM_NEWLINK)),
            RTM_NEWROUTE | RTM_DELROUTE => index_in(12, RTA_OIF).map(|index| (index, false)),
            RTM_NEWNETCONF | RTM_DELNETCONF => index_in(4, NETCONFA_IFINDEX).map(|index| (index, false)),
            _ => None,
        };
        // The pseudo-interfaces `all` and `default` have negative indexes.
        match found.filter(|(index, _)| index.cast_signed() > 0) {
            Some((index, true)) => drop(self.up.insert(index)),
            Some((index, false)) => drop(self.others.insert(index)),
            None => self.is_incomplete = true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::netlink::Attributes;
    use super::super::netlink::wire::RTM_NEWADDR;
    use super::*;

    fn setting_of(index: i32) -> Vec<u8> {
        [&[0; 4], Attributes::new().u32(NETCONFA_IFINDEX, index.cast_unsigned()).as_bytes()].concat()
    }

    #[test]
    fn changed_interfaces_are_collected_from_notifications() {
        let mut changed = ChangedLinks::default();
        changed.add(RTM_NEWLINK, &link::header(2, true));
        changed.add(RTM_NEWLINK, &link::header(3, false));
        changed.add(RTM_DELLINK, &link::header(4, true));
        changed.add(RTM_DELROUTE, &[&[0; 12], Attributes::new().u32(RTA_OIF, 5).as_bytes()].concat());
        changed.add(RTM_NEWNETCONF, &setting_of(6));
        assert_eq!(changed, ChangedLinks { up: [2].into(), others: [3, 4, 5, 6].into(), is_incomplete: false });
    }

    #[test]
    fn route_address_and_global_changes_force_a_full_resync() {
        for (kind, body) in [(RTM_NEWNETCONF, setting_of(-1)), (RTM_NEWROUTE, vec![0; 12]), (RTM_NEWADDR, vec![0; 8])] {
            let mut changed = ChangedLinks::default();
            changed.add(kind, &body);
            assert!(changed.is_incomplete, "{kind}");
        }
    }
}
