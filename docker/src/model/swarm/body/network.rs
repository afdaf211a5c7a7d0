//! The request body for creating a swarm network.

use serde::Deserialize;
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::fields::{TextMap, refuse_if};
use crate::error::HttpError;

/// The fields of a `/networks/create` body that apply to swarm networks.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct OverlayBody {
    name: String,
    driver: String,
    scope: String,
    enable_ipv4: Option<bool>,
    enable_ipv6: bool,
    ipam: AddressingBody,
    internal: bool,
    attachable: bool,
    ingress: bool,
    config_only: bool,
    config_from: TextMap,
    options: TextMap,
    labels: TextMap,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AddressingBody {
    driver: String,
    options: TextMap,
    config: Vec<SubnetBody>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SubnetBody {
    subnet: String,
    gateway: String,
    ip_range: String,
    auxiliary_addresses: TextMap,
}

impl OverlayBody {
    /// Returns whether the client requests a swarm network rather than a local one.
    pub(crate) fn is_for_swarm(&self) -> bool {
        self.driver == "overlay" || self.scope == "swarm"
    }

    /// Returns the spec for the managers.
    ///
    /// # Errors
    /// If Skep does not support the value of a field.
    pub(crate) fn into_spec(self) -> Result<pb::ObjectSpec, HttpError> {
        let driver = format!("the driver {:?} with the scope swarm", self.driver);
        refuse_if(!matches!(self.driver.as_str(), "" | "overlay"), &driver, "only overlay networks span nodes")?;
        refuse_if(!matches!(self.scope.as_str(), "" | "swarm"), "Scope", "an overlay network belongs to the swarm")?;
        refuse_if(self.enable_ipv4 == Some(false), "EnableIPv4=false", "an overlay network always has IPv4")?;
        let has_config = self.config_only || self.config_from.values().any(|name| !name.is_empty());
        refuse_if(has_config, "ConfigOnly or ConfigFrom", "an overlay network has the same settings on all nodes")?;
        let has_driver = !matches!(self.ipam.driver.as_str(), "" | "default") || !self.ipam.options.is_empty();
        refuse_if(has_driver, "an IPAM driver or option", "the managers give out the addresses")?;
        let subnet = |part: SubnetBody| pb::Subnet {
            cidr: part.subnet,
            gateway: part.gateway,
            ip_range: part.ip_range,
            aux_addresses: part.auxiliary_addresses,
            ..Default::default()
        };
        let subnets = self.ipam.config.into_iter().map(subnet).filter(|subnet| *subnet != pb::Subnet::default());
        let network = pb::NetworkContent {
            attachable: self.attachable,
            internal: self.internal,
            ingress: self.ingress,
            ipv6: self.enable_ipv6,
            subnets: subnets.collect(),
            options: self.options,
            ..Default::default()
        };
        Ok(pb::ObjectSpec { name: self.name, labels: self.labels, content: Some(Content::Network(network)) })
    }
}
