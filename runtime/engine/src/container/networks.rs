//! Computes the networks of a container, its DNS names, and the effects of its links.

use std::net::Ipv4Addr;

use skep_network::{DEFAULT_NETWORK, EndpointSpec, GATEWAY_NETWORK};
use skep_runtime::ContainerSpec;
use skep_runtime::container::{NetworkMode, default_hostname};

use super::ContainerConfig;
use super::record::Record;
use crate::network::NetworkRequest;

/// Length of a short id. *Source:* Docker.
pub(super) const SHORT_ID: usize = 12;

impl ContainerConfig {
    /// Returns the networks of the container as users see them, including `host` and `none`. The
    /// result is empty if the container shares the network namespace of another container.
    #[must_use]
    pub fn network_requests(&self) -> Vec<NetworkRequest> {
        let given = |spec: &EndpointSpec| NetworkRequest {
            network_id: if spec.network.has_names() { spec.network.id.clone() } else { String::new() },
            ipv4: spec.ipv4,
            ipv6: spec.ipv6,
            ..NetworkRequest::named(&spec.network.name)
        };
        match (&self.spec.namespaces.network, &self.networks) {
            (NetworkMode::Bridge, Some(requests)) => requests.clone(),
            (NetworkMode::Bridge, None) if self.spec.endpoints.is_empty() => {
                vec![NetworkRequest::named(DEFAULT_NETWORK)]
            }
            (NetworkMode::Bridge, None) => {
                self.spec.endpoints.iter().filter(|spec| spec.network.id != GATEWAY_NETWORK).map(given).collect()
            }
            (NetworkMode::None, _) => vec![NetworkRequest::named("none")],
            (NetworkMode::Host, _) => vec![NetworkRequest::named("host")],
            (NetworkMode::Container(_), _) => Vec::new(),
        }
    }
}

/// Returns the DNS names of a container on a network, in Docker's order. The container's name comes
/// first.
#[must_use]
pub fn dns_names(name: &str, id: &str, config: &ContainerConfig, request: &NetworkRequest) -> Vec<String> {
    let short_id = id.chars().take(SHORT_ID).collect();
    let aliases = request.aliases.iter().cloned();
    std::iter::once(name.to_owned()).chain(aliases).chain([short_id]).chain(config.spec.hostname.clone()).collect()
}

/// Adds a link (`--link`) from the container in `spec` to the container `target`. The link is a
/// line in `/etc/hosts`, because the default network has no DNS. Also adds environment variables
/// with the exposed ports and the environment of `target`. *Source:* Docker.
pub(super) fn add_link(spec: &mut ContainerSpec, alias: &str, target: &Record, address: Ipv4Addr) {
    let hostname = target.config.spec.hostname.as_deref().unwrap_or_else(|| default_hostname(&target.id));
    spec.hosts.push(format!("{address} {alias} {hostname} {}", target.name));
    let mut variables = vec![format!("NAME=/{}/{alias}", spec.name)];
    let ports = target.config.exposed_ports.iter().filter_map(|text| {
        let (port, protocol) = text.split_once('/')?;
        Some((port.parse::<u16>().ok()?, protocol))
    });
    let mut ports: Vec<_> = ports.collect();
    ports.sort_unstable();
    variables.extend(ports.first().map(|(port, protocol)| format!("PORT={protocol}://{address}:{port}")));
    for (port, protocol) in ports {
        let key = format!("PORT_{port}_{}", protocol.to_ascii_uppercase());
        variables.extend([
            format!("{key}={protocol}://{address}:{port}"),
            format!("{key}_ADDR={address}"),
            format!("{key}_PORT={port}"),
            format!("{key}_PROTO={protocol}"),
        ]);
    }
    let is_shared = |line: &&String| line.split_once('=').is_some_and(|(name, _)| name != "HOME" && name != "PATH");
    variables.extend(target.config.spec.env.iter().filter(is_shared).map(|line| format!("ENV_{line}")));
    // The container's own variables come last, so that they override the variables of the link.
    let prefix = alias.to_ascii_uppercase().replace('-', "_");
    spec.env.splice(..0, variables.iter().map(|variable| format!("{prefix}_{variable}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linking_a_container_adds_environment_variables_and_a_line_in_etc_hosts() {
        let env = vec!["PATH=/bin".to_owned(), "USER=me".to_owned()];
        let config = ContainerConfig {
            spec: ContainerSpec { env, ..ContainerSpec::default() },
            exposed_ports: vec!["5432/tcp".into()],
            ..ContainerConfig::default()
        };
        let target =
            Record { id: "0123456789abcdef".into(), name: "pg".into(), config: config.into(), ..Record::default() };
        let mut spec = ContainerSpec { name: "web".into(), env: vec!["A=b".into()], ..ContainerSpec::default() };
        add_link(&mut spec, "my-db", &target, Ipv4Addr::new(10, 0, 0, 2));
        assert_eq!(spec.hosts, ["10.0.0.2 my-db 0123456789ab pg"]);
        assert_eq!(spec.env[..2], ["MY_DB_NAME=/web/my-db", "MY_DB_PORT=tcp://10.0.0.2:5432"]);
        assert_eq!(spec.env[5..], ["MY_DB_PORT_5432_TCP_PROTO=tcp", "MY_DB_ENV_USER=me", "A=b"]);
    }
}
