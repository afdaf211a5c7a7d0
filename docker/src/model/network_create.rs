//! The body of `POST /networks/create`, and its translation for the engine.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_engine::network::{NewNetwork, WantedSubnet};

use super::container::optional;
use crate::error::HttpError;

/// A request to create a network.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCreate {
    pub name: String,
    pub driver: String,
    pub scope: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub config_only: bool,
    pub config_from: ConfigFrom,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

/// The IP address settings of a network, in requests and responses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub driver: String,
    pub options: Option<BTreeMap<String, String>>,
    pub config: Option<Vec<IpamConfig>>,
}

/// One subnet of a network.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    pub subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "String::is_empty")]
    pub ip_range: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub auxiliary_addresses: BTreeMap<String, String>,
}

/// The network from which a new network copies its settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigFrom {
    pub network: String,
}

/// The response body of `POST /networks/create`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCreated {
    pub id: String,
    pub warning: String,
}

impl NetworkCreate {
    /// Translates a request to create a local network.
    ///
    /// # Errors
    /// If an address is invalid, or if the engine does not support a setting.
    pub(crate) fn local(self) -> Result<NewNetwork, HttpError> {
        let faults = [
            (!matches!(self.scope.as_str(), "" | "local"), "only overlay networks can have another scope than local"),
            (self.ingress, "only an overlay network can be the ingress network"),
            (self.enable_ipv4 == Some(false), "networks without IPv4 are not supported; leave out --ipv4=false"),
            (
                self.config_only || !self.config_from.network.is_empty(),
                "networks that hold the settings of other networks are not supported; give the settings directly",
            ),
        ];
        if let Some((_, text)) = faults.iter().find(|(is_wrong, _)| *is_wrong) {
            return Err(HttpError::invalid(*text));
        }
        if !matches!(self.ipam.driver.as_str(), "" | "default") {
            return Err(HttpError::not_found(format!("plugin {:?} not found", self.ipam.driver)));
        }
        let subnets = self.ipam.config.iter().flatten().filter_map(|config| config.wanted().transpose());
        Ok(NewNetwork {
            subnets: subnets.collect::<Result<_, _>>().map_err(|error| error.within("invalid network config"))?,
            name: self.name,
            driver: self.driver,
            has_ipv6: self.enable_ipv6,
            is_internal: self.internal,
            is_attachable: self.attachable,
            options: self.options,
            address_options: self.ipam.options.unwrap_or_default(),
            labels: self.labels,
        })
    }
}

impl IpamConfig {
    /// Returns the subnet, or `None` if the entry is empty.
    fn wanted(&self) -> Result<Option<WantedSubnet>, HttpError> {
        if [&self.subnet, &self.ip_range, &self.gateway].iter().all(|text| text.is_empty()) {
            return Ok(None);
        }
        let invalid = |_| HttpError::invalid(format!("invalid subnet {}: invalid CIDR block notation", self.subnet));
        let mut reserved = BTreeMap::new();
        for (name, address) in &self.auxiliary_addresses {
            reserved.extend(optional("auxiliary address", address)?.map(|address| (name.clone(), address)));
        }
        Ok(Some(WantedSubnet {
            net: self.subnet.parse().map_err(invalid)?,
            gateway: optional("gateway", &self.gateway)?,
            range: optional("ip-range", &self.ip_range)?,
            reserved,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse_json;

    fn translate(text: &str) -> Result<NewNetwork, String> {
        parse_json::<NetworkCreate>(text.as_bytes()).unwrap().local().map_err(|error| error.message)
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
