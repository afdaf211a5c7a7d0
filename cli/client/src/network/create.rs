//! Converts the flags of `network create` to a request. This file does no I/O.

use std::net::IpAddr;

use clap::{ArgAction, Args};
use ipnet::IpNet;
use skep_wire::bodies::{Ipam, IpamConfig, NetworkCreate};

use crate::error::usage;
use crate::flags::labels::labels;

/// Flags of `network create`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NetworkCreateFlags {
    /// Driver to manage the network: bridge, overlay, macvlan or ipvlan
    #[arg(short, long, default_value = "bridge")]
    driver: String,
    /// Let containers that are not tasks connect to an overlay network
    #[arg(long)]
    attachable: bool,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
    /// Create the swarm's routing-mesh network
    #[arg(long)]
    ingress: bool,
    /// Enable or disable IPv4 address assignment
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL")]
    ipv4: bool,
    /// Enable or disable IPv6 address assignment
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL")]
    ipv6: bool,
    /// Subnet in CIDR format (default: a free subnet)
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    subnet: Vec<IpNet>,
    /// Gateway of a subnet (default: its first address)
    #[arg(long, value_delimiter = ',', value_name = "IP")]
    gateway: Vec<IpAddr>,
    /// Allocate container addresses from this part of a subnet
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    ip_range: Vec<IpNet>,
    /// Reserve an address, so that it is not assigned to a container
    #[arg(long, value_name = "NAME=IP")]
    aux_address: Vec<String>,
    /// IP address management driver
    #[arg(long, default_value = "default", value_name = "DRIVER")]
    ipam_driver: String,
    /// Set options of the IP address management driver
    #[arg(long, value_name = "NAME=VALUE")]
    ipam_opt: Vec<String>,
    /// Set driver specific options
    #[arg(short, long, value_name = "NAME=VALUE")]
    opt: Vec<String>,
    /// Set metadata on a network
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Control the network's scope: local or swarm
    #[arg(long)]
    scope: Option<String>,
    /// Name of the new network
    #[arg(value_name = "NAME")]
    name: String,
}

impl NetworkCreateFlags {
    /// Returns whether the network belongs to the swarm.
    pub(crate) fn is_overlay(&self) -> bool {
        self.driver == "overlay"
    }
}

impl NetworkCreateFlags {
    /// Returns the body of the request.
    ///
    /// # Errors
    /// If a label or an option is invalid, or if an address belongs to no subnet.
    pub(super) fn body(&self) -> anyhow::Result<NetworkCreate> {
        let (options, config) = (Some(labels(&self.ipam_opt)?), Some(self.subnets()?));
        Ok(NetworkCreate {
            name: self.name.clone(),
            driver: self.driver.clone(),
            scope: self.scope.clone().unwrap_or_default(),
            enable_ipv4: Some(self.ipv4),
            enable_ipv6: self.ipv6,
            ipam: Ipam { driver: self.ipam_driver.clone(), options, config },
            internal: self.internal,
            attachable: self.attachable,
            ingress: self.ingress,
            options: labels(&self.opt)?,
            labels: labels(&self.label)?,
            ..NetworkCreate::default()
        })
    }

    /// Returns the subnets. Each subnet includes the gateway, the IP range and the reserved
    /// addresses that belong to it.
    fn subnets(&self) -> anyhow::Result<Vec<IpamConfig>> {
        let config = |net: &IpNet| IpamConfig { subnet: net.to_string(), ..IpamConfig::default() };
        let mut subnets: Vec<IpamConfig> = self.subnet.iter().map(config).collect();
        let position = |flag: &str, part: IpNet, text: &str| {
            let found = self.subnet.iter().position(|net| net.contains(&part));
            found.ok_or_else(|| usage(format!("failed to use {flag} {text}: no --subnet contains it")))
        };
        let set_once = |flag: &str, field: &mut String, text: String| {
            if !field.is_empty() {
                return Err(usage(format!("failed to use {flag} {text}: its subnet already has one")));
            }
            *field = text;
            Ok(())
        };
        for address in &self.gateway {
            let at = position("--gateway", (*address).into(), &address.to_string())?;
            set_once("--gateway", &mut subnets[at].gateway, address.to_string())?;
        }
        for range in &self.ip_range {
            let at = position("--ip-range", *range, &range.to_string())?;
            set_once("--ip-range", &mut subnets[at].ip_range, range.to_string())?;
        }
        for (name, text) in labels(&self.aux_address)? {
            let invalid = |_| usage(format!("failed to use --aux-address {name}={text}: write NAME=IP"));
            let address: IpAddr = text.parse().map_err(invalid)?;
            let at = position("--aux-address", address.into(), &text)?;
            subnets[at].auxiliary_addresses.insert(name, text);
        }
        Ok(subnets)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: NetworkCreateFlags,
    }

    fn body(line: &str) -> anyhow::Result<Value> {
        TestCommand::try_parse_from(line.split(' ')).unwrap().flags.body().map(|body| json!(body))
    }

    #[test]
    fn gateways_and_ip_ranges_are_assigned_to_the_matching_subnet() {
        let sent = body(
            "create -d overlay --attachable --ipv6 -o encrypted --subnet 10.1.0.0/24,fd00::/64 --gateway fd00::9 \
             --ip-range 10.1.0.0/25 --aux-address a=10.1.0.5 net1",
        );
        let sent = sent.unwrap();
        let subnets = json!([
            {"Subnet": "10.1.0.0/24", "IPRange": "10.1.0.0/25", "AuxiliaryAddresses": {"a": "10.1.0.5"}},
            {"Subnet": "fd00::/64", "Gateway": "fd00::9"},
        ]);
        assert_eq!((&sent["IPAM"]["Config"], &sent["Options"]), (&subnets, &json!({"encrypted": ""})));
        assert!(sent["Attachable"] == true && sent["EnableIPv6"] == true && sent["Driver"] == "overlay");
    }

    #[test]
    fn gateway_outside_all_subnets_is_refused() {
        let error = body("create --subnet 10.1.0.0/24 --gateway 10.2.0.1 net1").unwrap_err();
        assert_eq!(error.to_string(), "failed to use --gateway 10.2.0.1: no --subnet contains it");
    }
}
