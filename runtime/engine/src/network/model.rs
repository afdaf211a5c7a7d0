//! Defines the types for a local network and for a request to create a network.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_network::{NetworkDriver, NetworkSpec};

/// Version of the stored records. A daemon skips records with a newer version.
pub(super) const RECORD_VERSION: u32 = 1;

/// A request to create a network.
#[derive(Clone, Debug, Default)]
pub struct NewNetwork {
    /// Name of the network.
    pub name: String,
    /// `bridge`, `macvlan` or `ipvlan`. An empty text means `bridge`.
    pub driver: String,
    /// At most one subnet for each address family. If a needed subnet is missing, the engine
    /// chooses one.
    pub subnets: Vec<WantedSubnet>,
    /// Whether the network has IPv6, even if `subnets` has no IPv6 subnet.
    pub has_ipv6: bool,
    /// Whether the network blocks traffic to and from the outside.
    pub is_internal: bool,
    /// Docker's flag `attachable`. It matters only for cluster networks, because containers can
    /// always connect to a local network.
    pub is_attachable: bool,
    /// Options of the driver, with Docker's names.
    pub options: BTreeMap<String, String>,
    /// Address management (IPAM) options. As in Docker, they are stored but have no effect.
    pub address_options: BTreeMap<String, String>,
    /// Labels of the network.
    pub labels: BTreeMap<String, String>,
}

/// A subnet in a request.
#[derive(Clone, Debug, Default)]
pub struct WantedSubnet {
    /// The addresses of the subnet.
    pub net: IpNet,
    /// Address of the router. `None` means the first address.
    pub gateway: Option<IpAddr>,
    /// The part of the subnet from which addresses are leased.
    pub range: Option<IpNet>,
    /// Addresses that are never given to containers, keyed by name.
    pub reserved: BTreeMap<String, IpAddr>,
}

/// A network that a user has created. The engine stores this struct as the record of the network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalNetwork {
    pub(super) version: u32,
    /// Id, name, subnets and everything else that the runtime needs.
    pub spec: NetworkSpec,
    /// Time of creation in Unix nanoseconds.
    pub created_ns: u64,
    /// See [`NewNetwork::is_attachable`].
    pub is_attachable: bool,
    /// The reserved addresses of all subnets, by name.
    pub reserved: Vec<(String, IpAddr)>,
    /// Options of the driver, as the user has given them.
    pub options: BTreeMap<String, String>,
    /// See [`NewNetwork::address_options`].
    pub address_options: BTreeMap<String, String>,
    /// Labels of the network.
    pub labels: BTreeMap<String, String>,
    /// Ids of the containers that run on the network or are being started on it.
    #[serde(skip)]
    pub users: std::collections::BTreeSet<String>,
}

/// Returns Docker's name of a driver.
#[must_use]
pub fn driver_name(driver: &NetworkDriver) -> &'static str {
    match driver {
        NetworkDriver::Bridge => "bridge",
        NetworkDriver::Overlay => "overlay",
        NetworkDriver::Macvlan { .. } => "macvlan",
        NetworkDriver::Ipvlan { .. } => "ipvlan",
    }
}
