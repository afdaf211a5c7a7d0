//! Describes a bridge port, and computes its entries in the eBPF map.

use std::net::Ipv4Addr;

/// The hardware address that represents the uplink in the map. No real interface has this address.
pub(crate) const UPLINK_MAC: [u8; 6] = [0; 6];

/// A key of the map: an interface index, a hardware address, and two bytes of padding.
pub(crate) type MapKey = [u8; 12];

/// A value of the map: an interface index and an IPv4 address.
pub(crate) type MapValue = [u8; 8];

/// A bridge port that can use the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FastPort {
    /// Interface index of the bridge.
    pub(crate) bridge: u32,
    /// Interface index of the port.
    pub(crate) index: u32,
    /// Hardware address of the container, or [`UPLINK_MAC`].
    pub(crate) mac: [u8; 6],
    /// IP address of the container. An uplink has the address 0.0.0.0.
    pub(crate) ipv4: Ipv4Addr,
}

impl FastPort {
    /// Describes the VXLAN device of an overlay.
    pub(crate) const fn uplink(bridge: u32, index: u32) -> Self {
        Self { bridge, index, mac: UPLINK_MAC, ipv4: Ipv4Addr::UNSPECIFIED }
    }

    pub(crate) fn is_uplink(self) -> bool {
        self.mac == UPLINK_MAC
    }

    /// Returns the map entry that allows the port to send. It leads from the port to its bridge.
    pub(crate) fn sender_entry(self) -> (MapKey, MapValue) {
        self.entry(self.index, self.bridge)
    }

    /// Returns the map entry that leads from the bridge to the port. If `is_fast` is false, the
    /// entry contains the index 0. Packets for the port then take the bridge, and not the uplink.
    pub(crate) fn receiver_entry(self, is_fast: bool) -> (MapKey, MapValue) {
        self.entry(self.bridge, if is_fast { self.index } else { 0 })
    }

    fn entry(self, from: u32, to: u32) -> (MapKey, MapValue) {
        let (mut key, mut value) = (MapKey::default(), MapValue::default());
        key[..4].copy_from_slice(&from.to_ne_bytes());
        key[4..10].copy_from_slice(&self.mac);
        value[..4].copy_from_slice(&to.to_ne_bytes());
        value[4..].copy_from_slice(&self.ipv4.octets());
        (key, value)
    }
}
