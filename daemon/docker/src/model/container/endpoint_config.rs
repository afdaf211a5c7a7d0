//! Translates the network settings of a create request for the engine.

use std::str::FromStr;

use skep_engine::network::NetworkRequest;
use skep_network::{DEFAULT_NETWORK, NameLink};
use skep_wire::bodies::{ContainerBody, EndpointConfig};

use crate::error::HttpError;

/// The error message for a request that combines the network `none` with another network.
pub(crate) const PRIVATE_NETWORK: &str =
    "container cannot be connected to multiple networks with one of the networks in private (none) mode";

/// Returns the list of networks for a new container. The network named in the `NetworkMode` field
/// comes first. Returns `None` if no list is needed, because `NetworkMode` alone describes the
/// networks. `body` must refer to networks by name, not by id.
pub(super) fn network_requests(body: &ContainerBody) -> Result<Option<Vec<NetworkRequest>>, HttpError> {
    let (host, endpoints) = (&body.host_config, &body.networking_config.endpoints_config);
    let is_default = |name: &str| matches!(name, "" | "default");
    let mode = if is_default(&host.network_mode) { DEFAULT_NETWORK } else { &host.network_mode };
    let mut requests = Vec::new();
    for (name, config) in endpoints {
        requests.push(network_request(config, if is_default(name) { DEFAULT_NETWORK } else { name })?);
    }
    requests.sort_by_key(|request| request.network != mode);
    // As in Docker, do not add the default network if the request lists other networks explicitly.
    if requests.is_empty() || (requests[0].network != mode && mode != DEFAULT_NETWORK) {
        requests.insert(0, NetworkRequest::named(mode));
    }
    requests[0].mac = requests[0].mac.or(mac(&body.mac_address)?);
    for link in host.links.iter().flatten().map(|text| link(text)) {
        if !requests[0].links.contains(&link) {
            requests[0].links.push(link);
        }
    }
    let is_mode = |name: &str| matches!(name, "host" | "none") || name.starts_with("container:");
    let is_plain = requests == [NetworkRequest::named(&requests[0].network)];
    match requests.iter().map(|request| request.network.as_str()).find(|name| is_mode(name)) {
        Some("none") if requests.len() > 1 => Err(HttpError::invalid(PRIVATE_NETWORK)),
        Some(name) if !is_plain || name != mode => Err(HttpError::invalid(format!(
            "conflicting options: the network mode {name} allows no other networks, addresses, aliases or links"
        ))),
        Some(_) => Ok(None),
        None if body.network_disabled || (is_plain && requests[0].network == DEFAULT_NETWORK) => Ok(None),
        None => Ok(Some(requests)),
    }
}

/// Translates the settings for one network.
///
/// # Errors
/// If an address is invalid.
pub(crate) fn network_request(config: &EndpointConfig, network: &str) -> Result<NetworkRequest, HttpError> {
    let link_local = config.ipam_config.link_local_ips.iter().map(|text| optional("link-local address", text));
    Ok(NetworkRequest {
        ipv4: optional("IPv4 address", &config.ipam_config.ipv4_address)?,
        ipv6: optional("IPv6 address", &config.ipam_config.ipv6_address)?,
        link_local: link_local.filter_map(Result::transpose).collect::<Result<_, _>>()?,
        mac: mac(&config.mac_address)?,
        aliases: config.aliases.clone(),
        links: config.links.iter().map(|text| link(text)).collect(),
        options: config.driver_opts.clone(),
        gateway_priority: config.gw_priority,
        ..NetworkRequest::named(network)
    })
}

/// Parses an optional value. Returns `None` for an empty string.
pub(crate) fn optional<T: FromStr>(what: &str, text: &str) -> Result<Option<T>, HttpError> {
    let parse = || text.parse().map_err(|_| HttpError::invalid(format!("invalid {what}: {text}")));
    (!text.is_empty()).then(parse).transpose()
}

fn mac(text: &str) -> Result<Option<[u8; 6]>, HttpError> {
    let byte = |digits: &str| u8::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 2);
    let parse = || text.split([':', '-']).map(byte).collect::<Option<Vec<u8>>>()?.try_into().ok();
    let invalid = || HttpError::invalid(format!("invalid MAC address {text}"));
    (!text.is_empty()).then(|| parse().ok_or_else(invalid)).transpose()
}

/// Formats a MAC address as Docker does.
pub(crate) fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Parses `NAME`, `NAME:ALIAS`, or the form `/NAME:/OWN-NAME/ALIAS` of `docker inspect`.
fn link(text: &str) -> NameLink {
    let (target, alias) = text.split_once(':').unwrap_or((text, text));
    let last = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    NameLink { target: last(target), alias: last(alias) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse_json;

    fn translate(mode: &str, endpoints: &str, more: &str) -> Result<Option<Vec<NetworkRequest>>, String> {
        let text = format!(
            r#"{{"HostConfig":{{"NetworkMode":"{mode}"{more}}},"NetworkingConfig":{{"EndpointsConfig":{{{endpoints}}}}}}}"#
        );
        network_requests(&parse_json(text.as_bytes()).unwrap()).map_err(|error| error.message)
    }

    #[test]
    fn container_links_are_added_to_the_primary_network() {
        let endpoints =
            r#""a":{"GwPriority":2},"b":{"MacAddress":"02:00:00:00:00:0A","IPAMConfig":{"IPv4Address":"10.0.0.9"}}"#;
        let requests = translate("b", endpoints, r#","Links":["/db:/web/sql"]"#).unwrap().unwrap();
        assert_eq!((requests[0].network.as_str(), requests[1].gateway_priority), ("b", 2));
        assert_eq!(requests[0].mac.map(mac_text).unwrap(), "02:00:00:00:00:0a");
        assert_eq!(requests[0].ipv4, Some([10, 0, 0, 9].into()));
        assert_eq!(requests[0].links, [NameLink { target: "db".into(), alias: "sql".into() }]);
    }

    #[test]
    fn built_in_network_modes_need_no_network_list() {
        for mode in ["default", "bridge", "host", "none", "container:web"] {
            assert_eq!(translate(mode, &format!(r#""{mode}":{{}}"#), ""), Ok(None));
        }
    }

    #[test]
    fn invalid_network_settings_are_refused() {
        for (mode, endpoints, reason) in [
            ("none", r#""a":{}"#, "private (none) mode"),
            ("a", r#""host":{}"#, "conflicting options"),
            ("host", r#""host":{"Aliases":["x"]}"#, "conflicting options"),
            ("a", r#""a":{"MacAddress":"02:00"}"#, "invalid MAC address"),
            ("a", r#""a":{"IPAMConfig":{"IPv4Address":"::1"}}"#, "invalid IPv4 address"),
        ] {
            let error = translate(mode, endpoints, "").unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
