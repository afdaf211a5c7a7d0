//! The JSON format of networks, and the three networks that every machine has: `bridge`, `host` and
//! `none`.

use std::collections::BTreeMap;

use skep_engine::container::{ContainerDetails, ContainerState};
use skep_engine::network::{LocalNetwork, driver_name};
use skep_image::Digest;
use skep_network::Subnet;
use skep_wire::bodies::{Ipam, IpamConfig, NetworkContainer, NetworkResource};

use super::container::mac_text;
use crate::node::DaemonSettings;
use crate::request::{Filters, rfc3339_ns};

/// The filters of `GET /networks`.
pub(crate) const NETWORK_FILTERS: [&str; 8] = ["dangling", "driver", "id", "label", "label!", "name", "scope", "type"];

/// MTU of the bridge in bytes.
const MTU: u32 = 1500;

/// A network that every machine has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Predefined {
    Bridge,
    Host,
    None,
}

impl Predefined {
    pub(crate) const ALL: [Self; 3] = [Self::Bridge, Self::Host, Self::None];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Host => "host",
            Self::None => "none",
        }
    }

    pub(crate) fn driver(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Host => "host",
            Self::None => "null",
        }
    }

    /// Returns the id of the network. It is computed from the daemon's id, so it never changes.
    pub(crate) fn id(self, settings: &DaemonSettings) -> String {
        Digest::of(format!("network {} {}", settings.id, self.name()).as_bytes()).hex().to_owned()
    }

    /// Finds a network by name, id or id prefix.
    pub(crate) fn find(text: &str, settings: &DaemonSettings) -> Option<Self> {
        let named = Self::named(text);
        let has_id = |network: &Self| !text.is_empty() && network.id(settings).starts_with(text);
        named.or_else(|| Some(Self::ALL.into_iter().filter(has_id)).and_then(|mut found| found.next()))
    }

    /// Returns the network with this name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|network| network.name() == name)
    }
}

/// Returns the endpoint id of a container on the given network.
pub(crate) fn endpoint_id(container: &str, network: &str) -> String {
    Digest::of(format!("endpoint {container} {network}").as_bytes()).hex().to_owned()
}

/// Describes a predefined network. `created_ns` is the start time of the daemon. `mtu` is set if
/// the operator has chosen one.
pub(crate) fn predefined_network(
    network: Predefined,
    settings: &DaemonSettings,
    created_ns: u64,
    mtu: Option<u32>,
) -> NetworkResource {
    let mtu = mtu.unwrap_or(MTU).to_string();
    let address = settings.bridge_address;
    let (subnet, gateway) = (address.trunc().to_string(), address.addr().to_string());
    let config = vec![IpamConfig { subnet, gateway, ..IpamConfig::default() }];
    let options = [
        ("com.docker.network.bridge.default_bridge", "true"),
        ("com.docker.network.bridge.enable_icc", "true"),
        ("com.docker.network.bridge.enable_ip_masquerade", "true"),
        ("com.docker.network.bridge.host_binding_ipv4", "0.0.0.0"),
        ("com.docker.network.bridge.name", &settings.bridge_name),
        ("com.docker.network.driver.mtu", &mtu),
    ];
    let is_bridge = network == Predefined::Bridge;
    let options = options.into_iter().filter(|_| is_bridge).map(|(key, value)| (key.to_owned(), value.to_owned()));
    NetworkResource {
        name: network.name().to_owned(),
        id: network.id(settings),
        created: rfc3339_ns(created_ns),
        scope: "local".to_owned(),
        driver: network.driver().to_owned(),
        enable_ipv4: true,
        ipam: Ipam { driver: "default".to_owned(), options: None, config: is_bridge.then_some(config) },
        options: options.collect(),
        ..NetworkResource::default()
    }
}

/// Describes a network that a user has created on this machine.
pub(crate) fn created_network(network: &LocalNetwork) -> NetworkResource {
    let config = |subnet: &Subnet| {
        let reserved = network.reserved.iter().filter(|(_, address)| subnet.net.contains(address));
        IpamConfig {
            subnet: subnet.net.to_string(),
            ip_range: subnet.range.map(|range| range.to_string()).unwrap_or_default(),
            gateway: subnet.gateway.map(|gateway| gateway.to_string()).unwrap_or_default(),
            auxiliary_addresses: reserved.map(|(name, address)| (name.clone(), address.to_string())).collect(),
        }
    };
    let (spec, options) = (&network.spec, Some(network.address_options.clone()).filter(|map| !map.is_empty()));
    NetworkResource {
        name: spec.name.clone(),
        id: spec.id.clone(),
        created: rfc3339_ns(network.created_ns),
        scope: "local".to_owned(),
        driver: driver_name(&spec.driver).to_owned(),
        enable_ipv4: true,
        enable_ipv6: spec.ipv6.is_some(),
        ipam: Ipam { driver: "default".to_owned(), options, config: Some(spec.subnets().map(config).collect()) },
        internal: spec.is_internal,
        attachable: network.is_attachable,
        options: network.options.clone(),
        labels: network.labels.clone(),
        is_dangling: network.users.is_empty(),
        ..NetworkResource::default()
    }
}

/// Returns whether this is a predefined network: `bridge`, `host` or `none`.
fn is_predefined(network: &NetworkResource) -> bool {
    Predefined::named(&network.name).is_some()
}

/// Returns whether the network matches the filters. `dangling` is the parsed `dangling` filter.
/// A network is dangling if it is unused and can be removed. A predefined network cannot be
/// removed, so it is never dangling.
pub(crate) fn wants_network(network: &NetworkResource, filters: &Filters, dangling: Option<bool>) -> bool {
    dangling.is_none_or(|wanted| wanted == network.is_dangling)
        && filters.allows("driver", &network.driver)
        && filters.allows("scope", &network.scope)
        && filters.allows("type", if is_predefined(network) { "builtin" } else { "custom" })
        && filters.allows_prefix_of("id", &network.id)
        && filters.allows_pattern("name", &network.name)
        && filters.allows_labels(&network.labels)
}

/// Returns the containers that run on the network `name`. The keys are container ids.
pub(crate) fn network_containers(name: &str, all: &[ContainerDetails]) -> BTreeMap<String, NetworkContainer> {
    let is_member = |container: &&ContainerDetails| {
        matches!(container.state, ContainerState::Running | ContainerState::Paused)
            && (container.endpoints.iter().any(|own| own.network().name == name)
                || container.config.network_requests().iter().any(|request| request.network == name))
    };
    let entry = |container: &ContainerDetails| {
        let endpoint_id = endpoint_id(&container.id, name);
        let mut entry = NetworkContainer { name: container.name.clone(), endpoint_id, ..NetworkContainer::default() };
        if let Some(own) = container.endpoints.iter().find(|own| own.network().name == name) {
            let pairs = own.addresses().zip(own.network().subnets());
            let mut texts = pairs.map(|(address, subnet)| format!("{address}/{}", subnet.net.prefix_len()));
            entry.ipv4_address = texts.next().unwrap_or_default();
            entry.ipv6_address = texts.next().unwrap_or_default();
            entry.mac_address = mac_text(own.mac);
        }
        (container.id.clone(), entry)
    };
    all.iter().filter(is_member).map(entry).collect()
}
