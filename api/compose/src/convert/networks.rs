//! Converts the networks of a service, and its DNS names on these networks.

use skep_proto::model::container::CONTAINER_PREFIX;
use skep_proto::pb;

use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;

/// The built-in networks that are local to each node.
pub(super) const NODE_NETWORKS: [&str; 3] = ["host", "none", "bridge"];

const NO_NAMES: &str = "services have names only on overlay networks";

/// Keys of a network attachment that have no effect, each with an explanation for the user.
const WITHOUT_EFFECT: [(&str, &str); 7] = [
    ("ipv4_address", "each new task gets a new address; use the name of the service"),
    ("ipv6_address", "each new task gets a new address; use the name of the service"),
    ("link_local_ips", "each new task gets a new address; use the name of the service"),
    ("mac_address", "each task gets its own address"),
    ("interface_name", "the interfaces of a task are named eth0, eth1 and so on; \"priority\" sets their order"),
    ("gw_priority", "an overlay network has no gateway, so the default route of a task leads through its node"),
    ("driver_opts", "overlay networks have no options for one connection"),
];

impl Converter<'_> {
    pub(super) fn networks(&mut self, service: &Fields<'_>) -> Result<Vec<pb::NetworkAttachment>> {
        let (mode, networks) = (service.get("network_mode"), service.get("networks"));
        let (container_name, entries) = (service.get("container_name"), networks.entries()?);
        // In Compose, the container name and the hostname are DNS names too, so both become
        // aliases.
        let mut names = vec![service.own.key.to_owned(), container_name.text()?, service.get("hostname").text()?];
        names.retain(|name| !name.is_empty() && !name.contains("{{"));
        if let Some(network) = node_network(mode)? {
            if !entries.is_empty() {
                return Err(mode.error("contradicts \"networks\"; remove one of them"));
            }
            self.no_effect(service.get("links"), NO_NAMES);
            return Ok(vec![pb::NetworkAttachment { network, ..Default::default() }]);
        }
        let mut attachments = Vec::new();
        for (key, field) in if entries.is_empty() { vec![("default", networks)] } else { entries } {
            let fields = field.fields()?;
            let mut attachment =
                pb::NetworkAttachment { network: self.use_object("networks", key, field)?, ..Default::default() };
            let has_name = fields.get("use_service_name_alias").optional_flag()?.unwrap_or(true);
            for alias in names.iter().skip(usize::from(!has_name)).cloned().chain(fields.get("aliases").texts()?) {
                add_alias(&mut attachment, alias);
            }
            if is_node_network(&attachment.network) {
                self.no_effect(fields.get("aliases"), NO_NAMES);
            }
            for (key, reason) in WITHOUT_EFFECT {
                self.no_effect(fields.get(key), reason);
            }
            attachments.push((fields.get("priority").number::<i64>()?.unwrap_or(0), attachment));
            fields.finish()?;
        }
        attachments.sort_by_key(|(priority, _)| std::cmp::Reverse(*priority));
        Ok(attachments.into_iter().map(|(_, attachment)| attachment).collect())
    }

    /// Converts each `SERVICE:ALIAS` in `links` to a network alias of the linked service.
    pub(super) fn add_link_aliases(&self, fields: &[Fields<'_>], services: &mut [pb::StackService]) -> Result<()> {
        for service in fields {
            for link in service.get("links").texts()? {
                let Some((key, alias)) = link.split_once(':') else { continue };
                let name = self.service_name(key);
                let linked =
                    services.iter_mut().filter_map(|linked| linked.spec.as_mut()).filter(|spec| spec.name == name);
                for attachment in linked.filter_map(|spec| spec.task.as_mut()).flat_map(|task| &mut task.networks) {
                    add_alias(attachment, alias.to_owned());
                }
            }
        }
        Ok(())
    }
}

fn add_alias(attachment: &mut pb::NetworkAttachment, alias: String) {
    if !is_node_network(&attachment.network) && !attachment.aliases.contains(&alias) {
        attachment.aliases.push(alias);
    }
}

fn is_node_network(name: &str) -> bool {
    NODE_NETWORKS.contains(&name) || name.starts_with(CONTAINER_PREFIX)
}

/// Returns the network that is selected by `network_mode`.
fn node_network(mode: Field<'_>) -> Result<Option<String>> {
    match mode.text()?.as_str() {
        "" => Ok(None),
        "default" => Ok(Some("bridge".to_owned())),
        name if is_node_network(name) => Ok(Some(name.to_owned())),
        name if name.contains(':') => Err(mode.error(
            "cannot name another service, because its tasks can be on other nodes; connect both services to one \
             network, or run both programs in one container",
        )),
        _ => Err(mode.error("must be host, none, bridge or container:NAME; name other networks in \"networks\"")),
    }
}
