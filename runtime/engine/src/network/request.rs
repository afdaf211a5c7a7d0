//! Describes how a container wants to be connected to a network.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use skep_network::{DEFAULT_NETWORK, EndpointSpec, NameLink, NetworkDriver, NetworkError, NetworkSpec};

use super::plan::DOCKER_OPTIONS;

/// The option that sets the name of the interface in the container. *Source:* Docker.
const INTERFACE_OPTION: &str = "com.docker.network.endpoint.ifname";

/// The settings for connecting a container to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkRequest {
    /// Name of the network. In a new request, it can also be the id or an id prefix.
    pub network: String,
    /// The network's id at the time when the request was stored. Empty if the network did not
    /// exist, or if it is a built-in network.
    pub network_id: String,
    /// IPv4 address. `None` means any free address.
    pub ipv4: Option<Ipv4Addr>,
    /// IPv6 address. `None` means any free address, if the network has IPv6.
    pub ipv6: Option<Ipv6Addr>,
    /// Additional link-local addresses for the interface.
    pub link_local: Vec<IpAddr>,
    /// MAC address. If `None`, it is derived from the IPv4 address.
    pub mac: Option<[u8; 6]>,
    /// Further DNS names of the container on this network.
    pub aliases: Vec<String>,
    /// Aliases by which this container can reach other containers. Only this container can resolve
    /// these aliases.
    pub links: Vec<NameLink>,
    /// Options of the driver, with Docker's names.
    pub options: BTreeMap<String, String>,
    /// The network with the highest priority gets the default route and the published ports.
    pub gateway_priority: i32,
}

impl NetworkRequest {
    /// Creates a request without any settings.
    #[must_use]
    pub fn named(network: &str) -> Self {
        Self { network: network.to_owned(), ..Self::default() }
    }

    /// Returns whether this request refers to the given network. Networks are matched by name. If
    /// `self.network_id` is empty, an overlay network is also matched by its id.
    #[must_use]
    pub fn is_for(&self, network: &NetworkSpec) -> bool {
        let can_be_id = self.network_id.is_empty() && network.driver == NetworkDriver::Overlay;
        network.name == self.network || (can_be_id && network.id.starts_with(&self.network))
    }

    /// Returns the endpoint for the runtime. `names` are the DNS names of the container.
    ///
    /// # Errors
    /// If the request is not valid for this network.
    pub(crate) fn endpoint(&self, network: NetworkSpec, names: Vec<String>) -> Result<EndpointSpec, NetworkError> {
        let invalid = |reason: String| Err(NetworkError::Invalid { network: network.name.clone(), reason });
        let is_default = network.id == DEFAULT_NETWORK;
        if is_default && !self.aliases.is_empty() {
            return invalid("network-scoped aliases are only supported for user-defined networks".to_owned());
        }
        if is_default && (self.ipv4.is_some() || self.ipv6.is_some()) {
            return invalid("user specified IP address is supported on user defined networks only".to_owned());
        }
        if let Some(key) = self.options.keys().find(|key| key.starts_with(DOCKER_OPTIONS) && *key != INTERFACE_OPTION) {
            return invalid(format!("the option {key} is not supported; leave it out"));
        }
        let spec = EndpointSpec {
            network,
            ipv4: self.ipv4,
            ipv6: self.ipv6,
            link_local: self.link_local.clone(),
            mac: self.mac,
            names: if is_default { Vec::new() } else { names },
            links: if is_default { Vec::new() } else { self.links.clone() },
            interface: self.options.get(INTERFACE_OPTION).cloned(),
            gateway_priority: self.gateway_priority,
        };
        spec.check().map(|()| spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_network_name_is_not_mistaken_for_an_overlay_network_id() {
        let overlay = NetworkSpec { id: "db12".into(), driver: NetworkDriver::Overlay, ..NetworkSpec::default() };
        let local = NetworkRequest { network_id: "7f".into(), ..NetworkRequest::named("db") };
        assert!(NetworkRequest::named("db").is_for(&overlay));
        assert!(!local.is_for(&overlay));
    }
}
