//! Converts networks, their addresses and their settings between messages and validated values.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

use super::error::ConvertError;
use super::fields::{each, in_range};
use crate::model::network::is_usable_range;
use crate::model::subnet::{DATA_PATH_PORT_DEFAULT, POOLS_MAX, SUBNET_BITS_DEFAULT};
use crate::model::{AttachedContainer, NetworkAddress, NetworkContent, ObjectId, OverlaySettings, Subnet};
use crate::pb;

const ADDRESS_RULE: &str = "write an IP address, such as 10.1.0.1";
const SUBNET_RULE: &str = "write an address with a prefix length, such as 10.1.0.0/24";

fn parse<T: FromStr>(text: &str, field: &'static str, rule: &'static str) -> Result<T, ConvertError> {
    text.parse().map_err(|_| ConvertError::Form { field, value: text.to_owned(), rule })
}

/// Reads an IP address. An empty string means `None`.
pub(super) fn optional_address(text: &str, field: &'static str) -> Result<Option<IpAddr>, ConvertError> {
    (!text.is_empty()).then(|| parse(text, field, ADDRESS_RULE)).transpose()
}

/// Writes a value as a string. `None` becomes an empty string.
pub(super) fn optional_text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

impl TryFrom<pb::NetworkContent> for NetworkContent {
    type Error = ConvertError;

    fn try_from(network: pb::NetworkContent) -> Result<Self, ConvertError> {
        Ok(Self {
            is_attachable: network.attachable,
            is_internal: network.internal,
            is_ingress: network.ingress,
            has_ipv6: network.ipv6,
            subnets: each(network.subnets)?,
            options: network.options,
            vni: network.vni,
        })
    }
}

impl From<&NetworkContent> for pb::NetworkContent {
    fn from(network: &NetworkContent) -> Self {
        Self {
            attachable: network.is_attachable,
            internal: network.is_internal,
            ingress: network.is_ingress,
            ipv6: network.has_ipv6,
            subnets: network.subnets.iter().map(Into::into).collect(),
            options: network.options.clone(),
            vni: network.vni,
        }
    }
}

impl TryFrom<pb::Subnet> for Subnet {
    type Error = ConvertError;

    fn try_from(subnet: pb::Subnet) -> Result<Self, ConvertError> {
        let default = Self::new(parse(&subnet.cidr, "a subnet", SUBNET_RULE)?);
        let range = (!subnet.ip_range.is_empty()).then(|| parse(&subnet.ip_range, "an IP range", SUBNET_RULE));
        let reserved = |(name, text): (String, String)| Ok((name, parse(&text, "an auxiliary address", ADDRESS_RULE)?));
        Ok(Self {
            cidr: default.cidr,
            gateway: optional_address(&subnet.gateway, "a gateway")?.unwrap_or(default.gateway),
            range: range.transpose()?,
            reserved: subnet.aux_addresses.into_iter().map(reserved).collect::<Result<_, ConvertError>>()?,
            last_given: optional_address(&subnet.last_given, "the last address of a subnet")?,
        })
    }
}

impl From<&Subnet> for pb::Subnet {
    fn from(subnet: &Subnet) -> Self {
        Self {
            cidr: subnet.cidr.to_string(),
            gateway: subnet.gateway.to_string(),
            ip_range: optional_text(subnet.range),
            aux_addresses: subnet.reserved.iter().map(|(name, address)| (name.clone(), address.to_string())).collect(),
            last_given: optional_text(subnet.last_given),
        }
    }
}

impl TryFrom<pb::NetworkAddress> for NetworkAddress {
    type Error = ConvertError;

    fn try_from(part: pb::NetworkAddress) -> Result<Self, ConvertError> {
        let address = parse(&part.address, "an address on a network", SUBNET_RULE)?;
        Ok(Self { network: ObjectId::from_bytes(&part.network_id)?, address })
    }
}

impl From<&NetworkAddress> for pb::NetworkAddress {
    fn from(part: &NetworkAddress) -> Self {
        Self { network_id: part.network.to_bytes(), address: part.address.to_string() }
    }
}

impl TryFrom<pb::AttachedContainer> for AttachedContainer {
    type Error = ConvertError;

    fn try_from(part: pb::AttachedContainer) -> Result<Self, ConvertError> {
        let network = ObjectId::from_bytes(&part.network_id)?;
        Ok(Self {
            id: part.id,
            network,
            names: part.names,
            addresses: each(part.addresses)?,
            mac: part.mac.try_into().ok(),
        })
    }
}

impl From<&AttachedContainer> for pb::AttachedContainer {
    fn from(part: &AttachedContainer) -> Self {
        let addresses = part.addresses.iter().map(Into::into).collect();
        let mac = part.mac.map(Vec::from).unwrap_or_default();
        Self { id: part.id.clone(), network_id: part.network.to_bytes(), names: part.names.clone(), addresses, mac }
    }
}

/// Reads the settings of overlay networks. Empty fields mean the defaults.
pub(super) fn overlay_settings(spec: &pb::ClusterSpec) -> Result<OverlaySettings, ConvertError> {
    let mut settings = OverlaySettings::default();
    if spec.subnet_bits != 0 {
        let bits = in_range(spec.subnet_bits.into(), "the prefix length of subnets from the address pools", 8, 29)?;
        settings.subnet_bits = u8::try_from(bits).unwrap_or(SUBNET_BITS_DEFAULT);
    }
    if spec.data_path_port != 0 {
        let port = in_range(spec.data_path_port.into(), "the data path port", 1024, 49_151)?;
        settings.data_path_port = u16::try_from(port).unwrap_or(DATA_PATH_PORT_DEFAULT);
    }
    in_range(spec.address_pools.len() as u64, "the number of address pools", 0, POOLS_MAX as u64)?;
    for (place, text) in settings.pools.iter_mut().zip(&spec.address_pools) {
        *place = Some(pool(text, settings.subnet_bits)?);
    }
    Ok(settings)
}

fn pool(text: &str, subnet_bits: u8) -> Result<Ipv4Net, ConvertError> {
    let field = "an address pool";
    let pool = parse::<Ipv4Net>(text, field, "write an IPv4 range, such as 10.20.0.0/16")?.trunc();
    let refuse = |rule| Err(ConvertError::Form { field, value: text.to_owned(), rule });
    if !is_usable_range(IpNet::V4(pool)) {
        return refuse("it contains loopback, link-local, multicast or reserved addresses; use a private range");
    }
    if pool.prefix_len() > subnet_bits {
        return refuse("it is smaller than one subnet; use a larger pool or a larger --default-addr-pool-mask-length");
    }
    Ok(pool)
}

/// Returns the address pools, the prefix length and the port, as fields for a message. Default
/// values are omitted, so a cluster without these settings has the same encoding as in older
/// versions of Skep.
pub(super) fn overlay_settings_out(settings: &OverlaySettings) -> (Vec<String>, u32, u32) {
    let pools = settings.pools.iter().flatten().map(Ipv4Net::to_string).collect();
    let bits = if settings.subnet_bits == SUBNET_BITS_DEFAULT { 0 } else { settings.subnet_bits };
    let port = if settings.data_path_port == DATA_PATH_PORT_DEFAULT { 0 } else { settings.data_path_port };
    (pools, bits.into(), port.into())
}
