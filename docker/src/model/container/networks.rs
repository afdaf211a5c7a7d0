//! The JSON formats for the networks and ports of a container.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_engine::container::{ContainerDetails, ContainerState, dns_names};
use skep_engine::network::NetworkRequest;
use skep_network::{NetworkDriver, Subnet};
use skep_runtime::container::NetworkMode;

use super::body::EndpointAddresses;
use super::host_config::PortBinding;
use super::{mac_text, port};
use crate::model::{Predefined, endpoint_id};
use crate::node::DaemonSettings;

/// The connection of a container to a network.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    #[serde(rename = "IPAMConfig")]
    ipam_config: Option<EndpointAddresses>,
    links: Option<Vec<String>>,
    aliases: Option<Vec<String>>,
    pub(super) mac_address: String,
    driver_opts: Option<BTreeMap<String, String>>,
    gw_priority: i32,
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(rename = "EndpointID")]
    pub(super) endpoint_id: String,
    pub(super) gateway: String,
    #[serde(rename = "IPAddress")]
    pub(super) ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub(super) ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    global_ipv6_prefix_len: u8,
    #[serde(rename = "DNSNames")]
    dns_names: Option<Vec<String>>,
}

/// Returns whether the container is connected to its network now.
pub(super) fn is_connected(container: &ContainerDetails) -> bool {
    matches!(container.state, ContainerState::Running | ContainerState::Paused)
}

/// Returns the networks of a container by name. The result is empty if the container shares the
/// network namespace of another container.
pub(super) fn endpoints(container: &ContainerDetails, settings: &DaemonSettings) -> BTreeMap<String, EndpointSettings> {
    let entry = |request: NetworkRequest| {
        let mut endpoint = EndpointSettings::requested(&request);
        if is_connected(container) {
            endpoint.connect(container, &request);
        }
        if let Some(network) = Predefined::named(&request.network) {
            (endpoint.network_id, endpoint.dns_names) = (network.id(settings), None);
        }
        (request.network, endpoint)
    };
    container.config.network_requests().into_iter().map(entry).collect()
}

impl EndpointSettings {
    fn requested(request: &NetworkRequest) -> Self {
        let addresses = EndpointAddresses {
            ipv4_address: text(request.ipv4),
            ipv6_address: text(request.ipv6),
            link_local_ips: request.link_local.iter().map(ToString::to_string).collect(),
        };
        let links: Vec<String> = request.links.iter().map(|link| format!("{}:{}", link.target, link.alias)).collect();
        Self {
            ipam_config: Some(addresses).filter(|addresses| *addresses != EndpointAddresses::default()),
            links: Some(links).filter(|links| !links.is_empty()),
            aliases: Some(request.aliases.clone()).filter(|aliases| !aliases.is_empty()),
            mac_address: request.mac.map(mac_text).unwrap_or_default(),
            driver_opts: Some(request.options.clone()).filter(|options| !options.is_empty()),
            gw_priority: request.gateway_priority,
            network_id: request.network_id.clone(),
            ..Self::default()
        }
    }

    /// Adds the addresses and names that a running container has on the network.
    fn connect(&mut self, container: &ContainerDetails, request: &NetworkRequest) {
        self.endpoint_id = endpoint_id(&container.id, &request.network);
        let Some(own) = container.endpoints.iter().find(|own| request.is_for(own.network())) else { return };
        let network = own.network();
        let gateway = |subnet: &Subnet| text(subnet.gateway.filter(|_| network.has_default_route()));
        self.network_id.clone_from(&network.id);
        self.mac_address = mac_text(own.mac);
        (self.ip_address, self.ip_prefix_len) = (own.ipv4.to_string(), network.ipv4.net.prefix_len());
        self.gateway = gateway(&network.ipv4);
        if let Some(subnet) = &network.ipv6 {
            (self.global_ipv6_address, self.global_ipv6_prefix_len) = (text(own.ipv6), subnet.net.prefix_len());
            self.ipv6_gateway = gateway(subnet);
        }
        // The managers announce the names of a task, so its endpoint has none.
        if !own.spec.names.is_empty() || network.driver == NetworkDriver::Overlay {
            let mut seen = BTreeSet::new();
            let mut names = dns_names(&container.name, &container.id, &container.config, request);
            names.retain(|name| seen.insert(name.clone()));
            self.dns_names = Some(names);
        }
    }
}

/// Formats an optional value. Returns an empty string for `None`.
fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Returns the ports of a running container for `inspect`. Exposed ports that are not published
/// have no bindings.
pub(super) fn port_map(container: &ContainerDetails) -> BTreeMap<String, Option<Vec<PortBinding>>> {
    if !is_connected(container) || container.config.spec.namespaces.network != NetworkMode::Bridge {
        return BTreeMap::new();
    }
    let exposed = container.config.exposed_ports.iter().filter_map(|text| port::parse_range(text));
    let exposed = exposed.flat_map(|range| range.ports.map(move |port| port_key(port, range.protocol)));
    let mut map: BTreeMap<String, Option<Vec<PortBinding>>> = exposed.map(|key| (key, None)).collect();
    for published in &container.ports {
        let bindings = port::addresses(published)
            .into_iter()
            .map(|host_ip| PortBinding { host_ip, host_port: published.published.to_string() });
        let entry = map.entry(port_key(published.target, published.protocol)).or_default();
        entry.get_or_insert_default().extend(bindings);
    }
    map
}

fn port_key(port: u16, protocol: skep_runtime::Protocol) -> String {
    format!("{port}/{}", port::protocol_name(protocol))
}

/// A port of a container in the list of containers.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortSummary {
    #[serde(rename = "IP", skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    pub private_port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_port: Option<u16>,
    pub r#type: String,
}

/// Returns the ports of a running container for `ps`.
pub(super) fn port_list(container: &ContainerDetails) -> Vec<PortSummary> {
    let mut list = Vec::new();
    for (key, bindings) in port_map(container) {
        let (port, protocol) = key.split_once('/').unwrap_or((&key, "tcp"));
        let summary = |binding: Option<PortBinding>| PortSummary {
            private_port: port.parse().unwrap_or(0),
            public_port: binding.as_ref().and_then(|binding| binding.host_port.parse().ok()),
            ip: binding.map(|binding| binding.host_ip),
            r#type: protocol.to_owned(),
        };
        match bindings {
            None => list.push(summary(None)),
            Some(bindings) => list.extend(bindings.into_iter().map(|binding| summary(Some(binding)))),
        }
    }
    list
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_engine::container::ContainerConfig;
    use skep_runtime::PublishedPort;

    use super::*;

    #[test]
    fn published_port_is_listed_with_an_ipv4_and_an_ipv6_address() {
        let config = ContainerConfig {
            exposed_ports: vec!["80/tcp".to_owned(), "53/udp".to_owned()],
            ..ContainerConfig::default()
        };
        let ports = vec![PublishedPort { published: 8080, target: 80, ..PublishedPort::default() }];
        let state = ContainerState::Running;
        let mut container = ContainerDetails { config: Arc::new(config), ports, state, ..Default::default() };
        let text = serde_json::to_string(&port_list(&container)).unwrap();
        assert_eq!(
            text,
            r#"[{"PrivatePort":53,"Type":"udp"},{"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},{"IP":"::","PrivatePort":80,"PublicPort":8080,"Type":"tcp"}]"#
        );
        container.state = ContainerState::Exited;
        assert!(port_map(&container).is_empty());
    }
}
