//! Defines the sets and chains of a table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::rule::MeshRule;
use crate::nftables::wire::NFT_DATA_VERDICT;

/// The family of a table. Each variant has the number that the kernel uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableFamily {
    /// IPv4 and IPv6 packets.
    Inet = 1,
    /// IPv4 packets.
    Ip = 2,
    /// Frames of one device.
    Netdev = 5,
    /// IPv6 packets.
    Ip6 = 10,
}

impl TableFamily {
    /// Returns the name that the program `nft` uses.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Netdev => "netdev",
            Self::Ip6 => "ip6",
        }
    }
}

/// The version of an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IpVersion {
    V4 = 4,
    V6 = 6,
}

impl IpVersion {
    pub(crate) const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    const fn address(self) -> DataType {
        match self {
            Self::V4 => IPV4,
            Self::V6 => IPV6,
        }
    }
}

/// A data type: its number in the program `nft`, and the length of a value in bytes.
pub(super) type DataType = (u32, u32);

const IPV4: DataType = (7, 4);
const IPV6: DataType = (8, 16);
const HARDWARE: DataType = (9, 6);
const PROTOCOL: DataType = (12, 1);
const PORT: DataType = (13, 2);
/// The data type for packet marks. Also used for plain numbers, because `nft` can print this type
/// without extra metadata.
const NUMBER: DataType = (19, 4);
/// The data type for conntrack zones. It reuses the port type, because both are 16-bit numbers.
const ZONE: DataType = PORT;
pub(super) const VERDICT: DataType = (NFT_DATA_VERDICT, 0);

/// Returns the type of a concatenation. Each part is padded to four bytes.
fn joined(parts: &[DataType]) -> DataType {
    parts
        .iter()
        .fold((0, 0), |(kinds, total), (kind, length)| ((kinds << 6) | kind, total + length.next_multiple_of(4)))
}

/// A set or a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Set {
    /// The addresses of the peers.
    Peers(IpVersion),
    /// The identifiers of the unencrypted VXLAN devices.
    UnencryptedVnis,
    /// The identifiers of the encrypted VXLAN devices.
    EncryptedVnis,
    /// Maps the hardware address of a peer to its conntrack zone.
    Zones,
    /// Maps a peer's conntrack zone to the peer's packet mark.
    Marks,
    /// Maps a peer's packet mark to the peer's hardware address.
    Hardware,
    /// Contains an (underlay address, ingress address) pair for each peer.
    Returning(IpVersion),
    /// Maps a port to its chain. Contains the ports that are published on all addresses.
    AnyAddress,
    /// Maps a port to its chain. Contains the ports that are published on one address.
    OneAddress(IpVersion),
    /// Maps a port to its chain. Contains the ports that accept connections from other peers.
    Served,
    /// The ports at which the relay accepts connections from other peers.
    Relayed,
    /// Maps the pair (port, index) to the address and port of a backend.
    PortBackends(IpVersion),
    /// Maps the pair (virtual address, index) to the address of a backend.
    Backends(IpVersion),
    /// Maps a virtual address that leads a container to itself to the container's address.
    Own(IpVersion),
    /// The virtual addresses with this number of backends.
    Virtual(IpVersion, u32),
}

impl Set {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Peers(version) => format!("peers{}", version as u8),
            Self::UnencryptedVnis => "clear_vnis".into(),
            Self::EncryptedVnis => "encrypted_vnis".into(),
            Self::Zones => "zones".into(),
            Self::Marks => "marks".into(),
            Self::Hardware => "hardware".into(),
            Self::Returning(_) => "returning".into(),
            Self::AnyAddress => "ports".into(),
            Self::OneAddress(_) => "address_ports".into(),
            Self::Served => "served".into(),
            Self::Relayed => "relayed".into(),
            Self::PortBackends(_) => "backends".into(),
            Self::Backends(version) => format!("backends{}", version as u8),
            Self::Own(version) => format!("own{}", version as u8),
            Self::Virtual(version, count) => format!("virtual{}_with_{count}", version as u8),
        }
    }

    /// Returns whether the keys (first flag) and the values (second flag) are numbers in host byte
    /// order. The program `nft` needs this information to print them.
    pub(super) const fn host_order(self) -> [bool; 2] {
        [matches!(self, Self::Marks | Self::Hardware), matches!(self, Self::Zones | Self::Marks)]
    }

    /// Returns the type of the keys, and for a map the type of the values.
    pub(super) fn types(self) -> (DataType, Option<DataType>) {
        match self {
            Self::Peers(version) | Self::Virtual(version, _) => (version.address(), None),
            Self::UnencryptedVnis | Self::EncryptedVnis => (NUMBER, None),
            Self::Zones => (HARDWARE, Some(ZONE)),
            Self::Marks => (ZONE, Some(NUMBER)),
            Self::Hardware => (NUMBER, Some(HARDWARE)),
            Self::Returning(version) => (joined(&[version.address(), version.address()]), None),
            Self::Relayed => (joined(&[PROTOCOL, PORT]), None),
            Self::AnyAddress | Self::Served => (joined(&[PROTOCOL, PORT]), Some(VERDICT)),
            Self::OneAddress(version) => (joined(&[version.address(), PROTOCOL, PORT]), Some(VERDICT)),
            Self::PortBackends(version) => {
                (joined(&[PROTOCOL, PORT, NUMBER]), Some(joined(&[version.address(), PORT])))
            }
            Self::Own(version) => (version.address(), Some(version.address())),
            Self::Backends(version) => (joined(&[version.address(), NUMBER]), Some(version.address())),
        }
    }
}

/// The netfilter hook at which the kernel runs a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainHook {
    /// `filter`, `nat` or `route`.
    pub(super) kind: &'static str,
    pub(super) number: u32,
    pub(super) priority: i32,
    /// The device to which the chain is attached. Used only in the family [`TableFamily::Netdev`].
    pub(super) device: Option<String>,
}

pub(super) const PREROUTING: u32 = 0;
pub(super) const INPUT: u32 = 1;
pub(super) const FORWARD: u32 = 2;
pub(super) const OUTPUT: u32 = 3;
pub(super) const POSTROUTING: u32 = 4;

/// Combinations of a chain type and a priority. The constants use the priority names from `nft`.
pub(super) const RAW: (&str, i32) = ("filter", -300);
pub(super) const MANGLE: (&str, i32) = ("filter", -150);
pub(super) const REROUTE: (&str, i32) = ("route", -150);
pub(super) const DSTNAT: (&str, i32) = ("nat", -100);
pub(super) const FILTER: (&str, i32) = ("filter", 0);
pub(super) const SRCNAT: (&str, i32) = ("nat", 100);

/// A chain with its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MeshChain {
    /// The hook, or `None` for a chain that runs only when another chain jumps to it.
    pub(super) hook: Option<ChainHook>,
    pub(super) rules: Vec<MeshRule>,
}

impl MeshChain {
    pub(super) fn hooked(number: u32, (kind, priority): (&'static str, i32), rules: Vec<MeshRule>) -> Self {
        Self { hook: Some(ChainHook { kind, number, priority, device: None }), rules }
    }

    pub(super) const fn plain(rules: Vec<MeshRule>) -> Self {
        Self { hook: None, rules }
    }
}

/// The sets and the fixed chains of a table. A chain with a given name always has the same hook.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableLayout {
    pub(super) sets: BTreeSet<Set>,
    pub(super) chains: BTreeMap<&'static str, MeshChain>,
}

impl TableLayout {
    pub(crate) fn sets(&self) -> impl Iterator<Item = Set> {
        self.sets.iter().copied()
    }
}

/// Caches the most recent layout of a table. Every update pass needs the layout. Without the cache,
/// a pass with no changes would spend most of its time encoding rules.
#[derive(Debug, Default)]
pub(crate) struct LayoutCache<K>(Option<(K, Arc<TableLayout>)>);

impl<K: PartialEq> LayoutCache<K> {
    pub(crate) const fn new() -> Self {
        Self(None)
    }

    /// Returns the cached layout, or calls `build` if `key` has changed. `key` must include every
    /// variable input of `build`.
    pub(crate) fn get(&mut self, key: K, build: impl FnOnce() -> TableLayout) -> Arc<TableLayout> {
        self.0.take_if(|(known, _)| *known != key);
        Arc::clone(&self.0.get_or_insert_with(|| (key, Arc::new(build()))).1)
    }
}
