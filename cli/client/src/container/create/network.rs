//! Flags for the networks, ports and DNS settings of a container. This file does no I/O.

use std::collections::BTreeMap;

use clap::Args;
use skep_wire::bodies::{EndpointConfig, HostConfig, NetworkingConfig};

use super::isolation::some;
use super::ports::PublishedPorts;
use crate::error::usage;
use crate::flags::labels::labels;
use crate::flags::values::read_all;

/// The network name that is sent if the user did not give `--network`. The daemon replaces it with
/// the name of the default network.
const DEFAULT_NETWORK: &str = "default";

/// Flags for networks.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct NetworkFlags {
    /// Connect a container to a network
    #[arg(long, visible_alias = "net", value_name = "NETWORK")]
    network: Vec<String>,
    /// Add network-scoped alias for the container
    #[arg(long, visible_alias = "net-alias", value_name = "NAME")]
    network_alias: Vec<String>,
    /// IPv4 address (e.g., 172.20.100.104)
    #[arg(long, value_name = "IP")]
    ip: Option<String>,
    /// IPv6 address (e.g., 2001:db8::33)
    #[arg(long, value_name = "IP")]
    ip6: Option<String>,
    /// Container MAC address (e.g., 92:d0:c6:0a:29:33)
    #[arg(long, value_name = "ADDRESS")]
    mac_address: Option<String>,
    /// Add link to another container
    #[arg(long, value_name = "NAME[:ALIAS]")]
    link: Vec<String>,
    /// Publish a container's port(s) to the host
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Expose a port or a range of ports
    #[arg(long, value_name = "PORT")]
    expose: Vec<String>,
    /// Set custom DNS servers
    #[arg(long, value_name = "IP")]
    dns: Vec<String>,
    /// Set DNS options
    #[arg(long, visible_alias = "dns-opt", value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long, value_name = "NAME:IP")]
    add_host: Vec<String>,
}

impl NetworkFlags {
    /// Returns the published and exposed ports.
    ///
    /// # Errors
    /// If a port is invalid.
    pub(super) fn ports(&self) -> anyhow::Result<PublishedPorts> {
        let mut ports = PublishedPorts::default();
        self.publish.iter().try_for_each(|text| ports.publish(text))?;
        self.expose.iter().try_for_each(|text| ports.expose(text))?;
        Ok(ports)
    }

    /// Writes the network settings into the host configuration `host`. Returns the container's
    /// networks.
    ///
    /// # Errors
    /// If a network or a host is invalid.
    pub(super) fn apply(&self, host: &mut HostConfig) -> anyhow::Result<NetworkingConfig> {
        host.publish_all_ports = self.publish_all;
        host.links = some(self.link.clone());
        host.dns.clone_from(&self.dns);
        host.dns_options.clone_from(&self.dns_option);
        host.dns_search.clone_from(&self.dns_search);
        host.extra_hosts = some(read_all(&self.add_host, extra_host)?);
        let mut networks = read_all(&self.network, network)?;
        if networks.is_empty() {
            networks.push((DEFAULT_NETWORK.to_owned(), EndpointConfig::default()));
        }
        // Flags such as `--ip` contain no network name. They apply to the first network.
        let (first, endpoint) = &mut networks[0];
        host.network_mode.clone_from(first);
        self.complete(endpoint);
        let endpoints_config: BTreeMap<_, _> = networks.into_iter().collect();
        Ok(NetworkingConfig { endpoints_config })
    }

    fn complete(&self, endpoint: &mut EndpointConfig) {
        endpoint.aliases.extend(self.network_alias.iter().cloned());
        if let Some(address) = &self.mac_address {
            endpoint.mac_address.clone_from(address);
        }
        if let Some(ip) = &self.ip {
            endpoint.ipam_config.ipv4_address.clone_from(ip);
        }
        if let Some(ip) = &self.ip6 {
            endpoint.ipam_config.ipv6_address.clone_from(ip);
        }
    }
}

/// Parses a value of `--network`: the name of a network, or `name=NET,alias=x,ip=10.0.0.9`.
fn network(text: &str) -> anyhow::Result<(String, EndpointConfig)> {
    if !text.contains('=') {
        return Ok((text.to_owned(), EndpointConfig::default()));
    }
    let (mut name, mut endpoint) = (String::new(), EndpointConfig::default());
    for field in text.split(',') {
        let (key, value) = field.split_once('=').unwrap_or((field, ""));
        let (key, value) = (key.trim(), value.trim().to_owned());
        match key {
            "name" => name = value,
            "alias" => endpoint.aliases.push(value),
            "ip" => endpoint.ipam_config.ipv4_address = value,
            "ip6" => endpoint.ipam_config.ipv6_address = value,
            "mac-address" => endpoint.mac_address = value,
            "driver-opt" => endpoint.driver_opts.extend(labels(&[value])?),
            "gw-priority" => {
                let invalid = |_| usage(format!("failed to use the network {text:?}: gw-priority must be a number"));
                endpoint.gw_priority = value.parse().map_err(invalid)?;
            }
            _ => return Err(usage(format!("failed to use the network {text:?}: the option {key:?} is unknown"))),
        }
    }
    if name.is_empty() {
        Err(usage(format!("failed to use the network {text:?}: name= is missing")))
    } else {
        Ok((name, endpoint))
    }
}

/// Parses a value of `--add-host`, and returns it as `NAME:IP`. In the value, the separator can
/// also be `=`, and the address can be in brackets.
fn extra_host(text: &str) -> anyhow::Result<String> {
    let pair = text.split_once('=').or_else(|| text.split_once(':'));
    match pair.map(|(name, ip)| (name, ip.trim_start_matches('[').trim_end_matches(']'))) {
        Some((name, ip)) if !name.is_empty() && (ip == "host-gateway" || ip.parse::<std::net::IpAddr>().is_ok()) => {
            Ok(format!("{name}:{ip}"))
        }
        _ => Err(usage(format!("failed to use {text:?} as a host: write NAME:IP"))),
    }
}

#[cfg(test)]
mod tests {
    use skep_wire::bodies::EndpointAddresses;

    use super::*;

    #[test]
    fn network_flag_can_have_options() {
        let (name, endpoint) = network("name=net1,alias=x,alias=y,ip=10.0.0.9").unwrap();
        assert_eq!(name, "net1");
        assert_eq!(endpoint.aliases, ["x", "y"]);
        assert_eq!(endpoint.ipam_config, EndpointAddresses { ipv4_address: "10.0.0.9".into(), ..Default::default() });
        assert!(network("alias=x").is_err() && network("name=a,color=red").is_err());
    }

    #[test]
    fn network_alias_applies_to_the_first_network() {
        let flags = NetworkFlags {
            network: vec!["a".into(), "b".into()],
            network_alias: vec!["x".into()],
            ..NetworkFlags::default()
        };
        let mut host = HostConfig::default();
        let config = flags.apply(&mut host).unwrap().endpoints_config;
        assert_eq!(host.network_mode, "a");
        assert_eq!((config["a"].aliases.len(), &config["b"]), (1, &EndpointConfig::default()));
    }

    #[test]
    fn add_host_flag_requires_a_name_and_an_address() {
        assert_eq!(extra_host("h:1.2.3.4").unwrap(), "h:1.2.3.4");
        assert_eq!(extra_host("h=[::1]").unwrap(), "h:::1");
        assert_eq!(extra_host("h:host-gateway").unwrap(), "h:host-gateway");
        assert!(extra_host("h").is_err() && extra_host(":1.2.3.4").is_err() && extra_host("h:x").is_err());
    }
}
