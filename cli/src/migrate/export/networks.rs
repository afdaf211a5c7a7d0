//! Converts the networks of a service, and the settings of an overlay network.

use ipnet::IpNet;
use serde_json::Value;
use serde_yaml::Mapping;
use skep_wire::bodies::{IpamConfig, NetworkResource};

use super::fields::{each, take, take_text, take_texts};
use super::stack::{StackWriter, own_labels};
use super::text::{set, yaml};
use crate::migrate::model::{DockerService, DockerSwarm, Labels, items, text};
use crate::migrate::report::MigrationReport;

/// The networks that each node has.
pub(super) const NODE_NETWORKS: [&str; 3] = ["host", "bridge", "none"];

/// The settings of an overlay network that its user has chosen.
pub(super) struct OverlaySettings<'a> {
    pub(super) options: Labels,
    pub(super) subnets: Vec<&'a IpamConfig>,
}

impl<'a> OverlaySettings<'a> {
    /// Returns the settings that Skep has, and reports the others.
    pub(super) fn of(swarm: &DockerSwarm, network: &'a NetworkResource, report: &mut MigrationReport) -> Self {
        let (subject, mut options) = (format!("network {}", network.name), Labels::new());
        for (key, value) in &network.options {
            match key.as_str() {
                "encrypted" | "com.docker.network.driver.mtu" => drop(options.insert(key.clone(), value.clone())),
                "com.docker.network.driver.overlay.vxlanid_list" => {}
                _ => report.chore(&subject, format!("Skep has no option {key}, so it is left out")),
            }
        }
        if !matches!(network.ipam.driver.as_str(), "" | "default") {
            report.chore(
                &subject,
                format!("Skep has no IPAM plugin {}; it gives out the addresses", network.ipam.driver),
            );
        }
        let is_chosen = has_chosen_subnets(swarm, network);
        if !is_chosen && !network.ingress {
            report.note(&subject, "Docker has chosen its subnet, and Skep chooses a new one");
        }
        Self { options, subnets: network.ipam.config.iter().flatten().filter(|_| is_chosen).collect() }
    }
}

/// Returns whether a user has chosen the subnets. Only the tasks on a network show this for certain.
fn has_chosen_subnets(swarm: &DockerSwarm, network: &NetworkResource) -> bool {
    let mut attachments = swarm.tasks.iter().flat_map(|task| &task.networks_attachments);
    if let Some(attachment) = attachments.find(|it| text(it, "/Network/ID") == network.id) {
        return !items(attachment, "/Network/Spec/IPAMOptions/Configs").is_empty();
    }
    let pools: Vec<&str> =
        items(&swarm.info.swarm.cluster, "/DefaultAddrPool").iter().filter_map(Value::as_str).collect();
    let pools: Vec<IpNet> =
        if pools.is_empty() { vec!["10.0.0.0/8"] } else { pools }.iter().flat_map(|it| it.parse()).collect();
    let is_from_pool = |subnet: IpNet| pools.iter().any(|pool| pool.contains(&subnet));
    network.ipam.config.iter().flatten().any(|it| !it.ip_range.is_empty() || !it.subnet.parse().is_ok_and(is_from_pool))
}

impl StackWriter<'_> {
    pub(super) fn networks(&mut self, service: &DockerService, key: &str, spec: &mut Value, out: &mut Mapping) {
        let (stacks, mut networks, mut mode) = (self.stacks, Mapping::new(), "bridge");
        for from in each(spec, service.networks_pointer()) {
            let Some(network) = stacks.swarm.network(text(from, "/Target")) else { continue };
            take_text(from, "/Target");
            let mut aliases = take_texts(from, "/Aliases");
            aliases.retain(|alias| alias != key);
            if NODE_NETWORKS.contains(&network.name.as_str()) && service.network_ids().len() == 1 {
                mode = &network.name;
                continue;
            }
            let mut settings = Mapping::new();
            set(&mut settings, "aliases", aliases);
            networks.insert(self.network(network).into(), settings.into());
        }
        // Docker ignores the old list if the task template has one.
        if service.networks_pointer() != "/Networks" {
            take(spec, "/Networks");
        }
        if networks.is_empty() {
            set(out, "network_mode", mode);
        } else if networks.values().any(|settings| settings.get("aliases").is_some()) {
            set(out, "networks", networks);
        } else {
            set(out, "networks", networks.into_keys().collect::<Vec<_>>());
        }
    }

    /// Declares a network, and returns its key.
    fn network(&mut self, network: &NetworkResource) -> String {
        if network.driver != "overlay" || !self.stacks.is_private(&network.id, &network.labels) {
            return self.declare_external("networks", &network.name);
        }
        let OverlaySettings { options, subnets } =
            OverlaySettings::of(self.stacks.swarm, network, &mut self.export.report);
        self.export.report.moves(&format!("network {}", network.name), "with its stack");
        let subnet = |from: &&IpamConfig| {
            let mut out = Mapping::new();
            for (key, value) in [("subnet", &from.subnet), ("gateway", &from.gateway), ("ip_range", &from.ip_range)] {
                set(&mut out, key, value.as_str());
            }
            out
        };
        let (key, settings) = self.declare("networks", &network.name);
        set(settings, "attachable", network.attachable);
        set(settings, "internal", network.internal);
        set(settings, "enable_ipv6", network.enable_ipv6);
        set(settings, "driver_opts", yaml(&options));
        set(settings, "ipam.config", subnets.iter().map(subnet).collect::<Vec<_>>());
        set(settings, "labels", yaml(&own_labels(&network.labels)));
        key
    }
}
