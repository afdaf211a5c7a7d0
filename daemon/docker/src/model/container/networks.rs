//! The JSON formats for the networks and ports of a container.

use std::collections::{BTreeMap, BTreeSet};

use skep_engine::container::{ContainerDetails, ContainerState, dns_names};
use skep_engine::network::NetworkRequest;
use skep_network::{NetworkDriver, Subnet};
use skep_runtime::container::NetworkMode;
use skep_wire::bodies::{EndpointAddresses, EndpointSettings, PortBinding, PortSummary};

use super::{mac_text, port};
use crate::model::{Predefined, endpoint_id};
use crate::node::DaemonSettings;

/// Returns whether the container is connected to its network now.
pub(super) fn is_connected(container: &ContainerDetails) -> bool {
    matches!(container.state, ContainerState::Running | ContainerState::Paused)
}

/// Returns the networks of a container by name. The result is empty if the container shares the
/// network namespace of another container.
pub(super) fn endpoints(container: &ContainerDetails, settings: &DaemonSettings) -> BTreeMap<String, EndpointSettings> {
    let entry = |request: NetworkRequest| {
        let mut endpoint = requested(&request);
        if is_connected(container) {
            connect(&mut endpoint, container, &request);
        }
        if let Some(network) = Predefined::named(&request.network) {
            (endpoint.network_id, endpoint.dns_names) = (network.id(settings), None);
        }
        (request.network, endpoint)
    };
    container.config.network_requests().into_iter().map(entry).collect()
}

fn requested(request: &NetworkRequest) -> EndpointSettings {
    let addresses = EndpointAddresses {
        ipv4_address: text(request.ipv4),
        ipv6_address: text(request.ipv6),
        link_local_ips: request.link_local.iter().map(ToString::to_string).collect(),
    };
    let links: Vec<String> = request.links.iter().map(|link| format!("{}:{}", link.target, link.alias)).collect();
    EndpointSettings {
        ipam_config: Some(addresses).filter(|addresses| *addresses != EndpointAddresses::default()),
        links: Some(links).filter(|links| !links.is_empty()),
        aliases: Some(request.aliases.clone()).filter(|aliases| !aliases.is_empty()),
        mac_address: request.mac.map(mac_text).unwrap_or_default(),
        driver_opts: Some(request.options.clone()).filter(|options| !options.is_empty()),
        gw_priority: request.gateway_priority,
        network_id: request.network_id.clone(),
        ..EndpointSettings::default()
    }
}

/// Adds the addresses and names that a running container has on the network.
fn connect(endpoint: &mut EndpointSettings, container: &ContainerDetails, request: &NetworkRequest) {
    endpoint.endpoint_id = endpoint_id(&container.id, &request.network);
    let Some(own) = container.endpoints.iter().find(|own| request.is_for(own.network())) else { return };
    let network = own.network();
    let gateway = |subnet: &Subnet| text(subnet.gateway.filter(|_| network.has_default_route()));
    endpoint.network_id.clone_from(&network.id);
    endpoint.mac_address = mac_text(own.mac);
    (endpoint.ip_address, endpoint.ip_prefix_len) = (own.ipv4.to_string(), network.ipv4.net.prefix_len());
    endpoint.gateway = gateway(&network.ipv4);
    if let Some(subnet) = &network.ipv6 {
        (endpoint.global_ipv6_address, endpoint.global_ipv6_prefix_len) = (text(own.ipv6), subnet.net.prefix_len());
        endpoint.ipv6_gateway = gateway(subnet);
    }
    // The managers announce the names of a task, so its endpoint has none.
    if !own.spec.names.is_empty() || network.driver == NetworkDriver::Overlay {
        let mut seen = BTreeSet::new();
        let mut names = dns_names(&container.name, &container.id, &container.config, request);
        names.retain(|name| seen.insert(name.clone()));
        endpoint.dns_names = Some(names);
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
