//! The body of `POST /networks/create`, and its translation for the engine.

use std::collections::BTreeMap;

use skep_engine::network::{NewNetwork, WantedSubnet};
use skep_wire::bodies::{IpamConfig, NetworkCreate};

use super::container::optional;
use crate::error::HttpError;

/// Translates a request to create a local network.
///
/// # Errors
/// If an address is invalid, or if the engine does not support a setting.
pub(crate) fn local_network(body: NetworkCreate) -> Result<NewNetwork, HttpError> {
    let faults = [
        (!matches!(body.scope.as_str(), "" | "local"), "only overlay networks can have another scope than local"),
        (body.ingress, "only an overlay network can be the ingress network"),
        (body.enable_ipv4 == Some(false), "networks without IPv4 are not supported; leave out --ipv4=false"),
        (
            body.config_only || !body.config_from.network.is_empty(),
            "networks that hold the settings of other networks are not supported; give the settings directly",
        ),
    ];
    if let Some((_, text)) = faults.iter().find(|(is_wrong, _)| *is_wrong) {
        return Err(HttpError::invalid(*text));
    }
    if !matches!(body.ipam.driver.as_str(), "" | "default") {
        return Err(HttpError::not_found(format!("plugin {:?} not found", body.ipam.driver)));
    }
    let subnets = body.ipam.config.iter().flatten().filter_map(|config| wanted_subnet(config).transpose());
    Ok(NewNetwork {
        subnets: subnets.collect::<Result<_, _>>().map_err(|error| error.within("invalid network config"))?,
        name: body.name,
        driver: body.driver,
        has_ipv6: body.enable_ipv6,
        is_internal: body.internal,
        is_attachable: body.attachable,
        options: body.options,
        address_options: body.ipam.options.unwrap_or_default(),
        labels: body.labels,
    })
}

/// Returns the subnet, or `None` if the entry is empty.
fn wanted_subnet(config: &IpamConfig) -> Result<Option<WantedSubnet>, HttpError> {
    if [&config.subnet, &config.ip_range, &config.gateway].iter().all(|text| text.is_empty()) {
        return Ok(None);
    }
    let invalid = |_| HttpError::invalid(format!("invalid subnet {}: invalid CIDR block notation", config.subnet));
    let mut reserved = BTreeMap::new();
    for (name, address) in &config.auxiliary_addresses {
        reserved.extend(optional("auxiliary address", address)?.map(|address| (name.clone(), address)));
    }
    Ok(Some(WantedSubnet {
        net: config.subnet.parse().map_err(invalid)?,
        gateway: optional("gateway", &config.gateway)?,
        range: optional("ip-range", &config.ip_range)?,
        reserved,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse_json;

    fn translate(text: &str) -> Result<NewNetwork, String> {
        local_network(parse_json(text.as_bytes()).unwrap()).map_err(|error| error.message)
    }

    #[test]
    fn request_to_create_a_network_is_translated_for_the_engine() {
        let text = r#"{"Driver":"bridge","Scope":"","EnableIPv6":true,"IPAM":{"Driver":"default","Options":{},"Config":[
            {"Subnet":"10.44.0.0/24","IPRange":"10.44.0.128/25","AuxiliaryAddresses":{"a":"10.44.0.9"}}]},
            "Internal":true,"ConfigFrom":null,"Options":{},"Labels":{"a":"b"},"Name":"net2"}"#;
        let request = translate(text).unwrap();
        assert!(request.has_ipv6 && request.is_internal && request.subnets[0].range.is_some());
        assert_eq!(request.subnets[0].reserved["a"].to_string(), "10.44.0.9");
    }

    #[test]
    fn invalid_subnet_gives_the_same_error_as_in_docker() {
        let error = translate(r#"{"IPAM":{"Config":[{"Subnet":"x"}]}}"#).unwrap_err();
        assert_eq!(error, "invalid network config: invalid subnet x: invalid CIDR block notation");
    }
}
