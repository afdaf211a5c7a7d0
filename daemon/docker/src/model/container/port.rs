//! Translates exposed and published ports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use skep_runtime::{Protocol, PublishedPort};
use skep_wire::bodies::{ContainerBody, PortBinding};

use crate::error::HttpError;

/// A range of consecutive ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PortRange {
    pub(super) ports: RangeInclusive<u16>,
    pub(super) protocol: Protocol,
}

impl PortRange {
    pub(super) fn contains(&self, port: u16, protocol: Protocol) -> bool {
        self.protocol == protocol && self.ports.contains(&port)
    }
}

/// Parses ports such as `80`, `80/udp` or `8000-8010/tcp`.
pub(super) fn parse_range(text: &str) -> Option<PortRange> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => return None,
    };
    Some(PortRange { ports: parse_numbers(numbers)?, protocol })
}

fn parse_numbers(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some(first..=last)
}

/// Returns Docker's name of a protocol.
pub(super) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

/// Returns the host addresses on which a published port listens. If the request has no address, the
/// port listens on all IPv4 and IPv6 addresses.
pub(super) fn addresses(port: &PublishedPort) -> Vec<String> {
    port.address.map_or_else(|| vec!["0.0.0.0".to_owned(), "::".to_owned()], |address| vec![address.to_string()])
}

fn invalid(text: &str) -> HttpError {
    HttpError::invalid(format!("invalid port specification: {text:?}"))
}

/// Returns the exposed ports of a request. A port range is expanded into single ports.
pub(super) fn exposed(body: &ContainerBody) -> Result<Vec<String>, HttpError> {
    let mut exposed = Vec::new();
    for text in body.exposed_ports.keys() {
        let range = parse_range(text).ok_or_else(|| invalid(text))?;
        exposed.extend(range.ports.map(|port| format!("{port}/{}", protocol_name(range.protocol))));
    }
    Ok(exposed)
}

/// Returns the published ports of a request. As in Docker, only exposed ports are published.
pub(super) fn published(body: &ContainerBody, image_ports: &[String]) -> Result<Vec<PublishedPort>, HttpError> {
    let exposed = body.exposed_ports.keys().chain(image_ports).filter_map(|text| parse_range(text));
    let exposed: Vec<PortRange> = exposed.collect();
    let mut published: Vec<PublishedPort> = Vec::new();
    for (text, bindings) in &body.host_config.port_bindings {
        let range = parse_range(text).ok_or_else(|| invalid(text))?;
        for target in range.ports {
            if !exposed.iter().any(|exposed| exposed.contains(target, range.protocol)) {
                continue;
            }
            let any = [PortBinding::default()];
            let bindings = bindings.as_deref().filter(|bindings| !bindings.is_empty()).unwrap_or(&any);
            for binding in bindings {
                let (address, (first, last)) = (host_address(binding)?, host_ports(binding)?.into_inner());
                published.push(PublishedPort {
                    published: first,
                    last_choice: if last > first { last } else { 0 },
                    target,
                    protocol: range.protocol,
                    address,
                    ..PublishedPort::default()
                });
            }
        }
    }
    check_unique(&published)?;
    Ok(published)
}

/// Rejects a host port that is mapped to two container ports. The runtime would otherwise
/// load-balance connections between them.
fn check_unique(ports: &[PublishedPort]) -> Result<(), HttpError> {
    let mut targets = BTreeMap::new();
    for port in ports.iter().filter(|port| port.published != 0 && port.last_choice == 0) {
        let other = *targets.entry((port.published, port.protocol, port.address)).or_insert(port.target);
        if other != port.target {
            return Err(HttpError::invalid(format!(
                "port {}/{} of the machine cannot lead to both port {other} and port {} of the container",
                port.published,
                protocol_name(port.protocol),
                port.target
            )));
        }
    }
    Ok(())
}

fn host_address(binding: &PortBinding) -> Result<Option<IpAddr>, HttpError> {
    let text = binding.host_ip.trim_matches(['[', ']']);
    if text.is_empty() {
        return Ok(None);
    }
    let address = text.parse().map_err(|_| HttpError::invalid(format!("invalid IP address: {text}")))?;
    Ok(Some(address))
}

/// Returns the range of host ports from which the runtime may choose. Port 0 means any port.
fn host_ports(binding: &PortBinding) -> Result<RangeInclusive<u16>, HttpError> {
    match binding.host_port.as_str() {
        "" | "0" => Ok(0..=0),
        text => parse_numbers(text).ok_or_else(|| invalid(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse_json;

    fn ports(text: &str) -> Result<Vec<(u16, u16)>, String> {
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        let ports = published(&body, &["443/tcp".to_owned()]).map_err(|error| error.message)?;
        Ok(ports.into_iter().map(|port| (port.published, port.target)).collect())
    }

    #[test]
    fn binding_of_an_unexposed_port_is_ignored() {
        let text = r#"{"ExposedPorts":{"80/tcp":{}},"HostConfig":{"PortBindings":{
            "80/tcp":[{"HostPort":"8080"},{"HostIp":"::1","HostPort":""}],"81/tcp":[{"HostPort":"1"}],"443":null}}}"#;
        assert_eq!(ports(text).unwrap(), [(0, 443), (8080, 80), (0, 80)]);
    }

    #[test]
    fn range_of_host_ports_is_passed_to_the_runtime() {
        let text = r#"{"ExposedPorts":{"80-81/tcp":{}},"HostConfig":{"PortBindings":{
            "80-81/tcp":[{"HostPort":"8000-8002"}]}}}"#;
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        let range = |target| PublishedPort { published: 8000, last_choice: 8002, target, ..PublishedPort::default() };
        assert_eq!(published(&body, &[]).unwrap(), [range(80), range(81)]);
    }

    #[test]
    fn invalid_ports_are_refused() {
        for port in ["x", "0", "80-79", "80/icmp", "65536", ""] {
            assert_eq!(parse_range(port), None, "{port}");
        }
        let text = r#"{"ExposedPorts":{"80":{}},"HostConfig":{"PortBindings":{"80":[{"HostPort":"x"}]}}}"#;
        assert_eq!(ports(text).unwrap_err(), "invalid port specification: \"x\"");
    }

    #[test]
    fn host_port_cannot_map_to_two_container_ports() {
        let text = r#"{"ExposedPorts":{"80-81/tcp":{}},"HostConfig":{"PortBindings":{
            "80/tcp":[{"HostPort":"7001"}],"81/tcp":[{"HostIp":"","HostPort":"7001"}]}}}"#;
        assert!(ports(text).unwrap_err().contains("both port 80 and port 81"));
        let other_address = text.replace(r#""HostIp":"""#, r#""HostIp":"::1""#);
        assert_eq!(ports(&other_address).unwrap(), [(7001, 80), (7001, 81)]);
    }
}
