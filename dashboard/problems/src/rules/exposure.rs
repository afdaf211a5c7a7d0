//! Finds what the internet can reach or read, because an upgrade cuts no connection that works.

use skep_common::address::is_public;
use skep_proto::model::PortConfig;
use skep_proto::model::stack::stack_of;
use skep_proto::pb::{self, DataPathEncryption};

use super::Finding;
use crate::summary::{NodeSummary, ServiceSummary};
use crate::words::{Tone, url};

/// Returns a problem for each open port that a new service would have private. `is_deployed` accepts the stacks of `skep`.
pub(super) fn of_ports(service: &ServiceSummary, is_deployed: impl Fn(&str) -> bool) -> Vec<Finding> {
    if service.spec.ports.is_empty() {
        return Vec::new();
    }
    let Some(spec) = service.whole_spec() else { return Vec::new() };
    let name = &service.spec.name;
    let finding = |port: &PortConfig| {
        let PortConfig { target, published, .. } = *port;
        let title = format!("Port {target} of {name} is open to the internet");
        let number = if published == 0 { String::new() } else { published.to_string() };
        let opening = match stack_of(&service.spec.labels).is_some_and(&is_deployed) {
            true => format!("\"0.0.0.0:{number}:{target}\" in its file"),
            false => format!("`{}`", spec.clients_command(port, "all")),
        };
        let advice =
            format!("close it with `{}`, or keep it open with {opening}", spec.clients_command(port, "private"));
        Finding::new(format!("port/{name}/{published}/{target}"), Tone::Warning, title, url("services", name)).because(
            "it leads to a database, to a debugger or around a route, and no firewall of a node guards it",
            &advice,
        )
    };
    spec.exposed_ports().map(finding).collect()
}

/// Returns a problem while the swarm has not moved to the tunnel.
pub(super) fn of_data_path(cluster: &pb::Cluster, nodes: &[NodeSummary]) -> Option<Finding> {
    let spec = cluster.spec.as_ref().filter(|spec| spec.encryption() == DataPathEncryption::Unspecified)?;
    let is_outside = |node: &NodeSummary| {
        let addresses = [&node.description.data_path_address, &node.status.address];
        addresses.iter().find_map(|text| text.parse().ok()).is_some_and(is_public)
    };
    let port = if spec.data_path_port == 0 { 4790 } else { spec.data_path_port + 1 };
    let advice = format!(
        "finish the upgrade, and allow {port}/udp and the interface skep0-wg between all nodes; or accept this with \
         `skep swarm update --encrypt-data-path=false`"
    );
    let problem = Finding::new(
        "swarm/encryption",
        Tone::Warning,
        "Traffic between the nodes crosses the internet in clear",
        "/ui/nodes",
    );
    (nodes.len() > 1 && nodes.iter().any(is_outside))
        .then(|| problem.because("test packets have not passed the encrypted tunnel", &advice).passing(true))
}
