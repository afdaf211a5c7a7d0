//! Defines the sets and chains of a table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::nftables::{Chain, DataType, Expressions, IpVersion, SetSpec};

/// The data type for packet marks. Also used for plain numbers, because `nft` can print this type
/// without extra metadata.
const NUMBER: DataType = DataType::MARK;
/// The data type for conntrack zones. It reuses the port type, because both are 16-bit numbers.
const ZONE: DataType = DataType::PORT;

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
    fn name(self) -> String {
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

    /// Returns the type of the keys, and for a map the type of the values.
    fn types(self) -> (DataType, Option<DataType>) {
        let (address, port) = (DataType::address, DataType::PROTOCOL.and(DataType::PORT));
        match self {
            Self::Peers(version) | Self::Virtual(version, _) => (address(version), None),
            Self::UnencryptedVnis | Self::EncryptedVnis => (NUMBER, None),
            Self::Zones => (DataType::HARDWARE, Some(ZONE)),
            Self::Marks => (ZONE, Some(NUMBER)),
            Self::Hardware => (NUMBER, Some(DataType::HARDWARE)),
            Self::Returning(version) => (address(version).and(address(version)), None),
            Self::Relayed => (port, None),
            Self::AnyAddress | Self::Served => (port, Some(DataType::CHAIN)),
            Self::OneAddress(version) => {
                (address(version).and(DataType::PROTOCOL).and(DataType::PORT), Some(DataType::CHAIN))
            }
            Self::PortBackends(version) => (port.and(NUMBER), Some(address(version).and(DataType::PORT))),
            Self::Own(version) => (address(version), Some(address(version))),
            Self::Backends(version) => (address(version).and(NUMBER), Some(address(version))),
        }
    }
}

impl From<Set> for SetSpec {
    fn from(set: Set) -> Self {
        let (key, value) = set.types();
        let host_order = [matches!(set, Set::Marks | Set::Hardware), matches!(set, Set::Zones | Set::Marks)];
        Self { host_order, ..Self::new(set.name(), key, value) }
    }
}

/// The sets and the fixed chains of a table. A chain with a given name always has the same hook.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableLayout {
    pub(super) sets: BTreeSet<Set>,
    pub(super) chains: BTreeMap<&'static str, Chain<Expressions>>,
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
