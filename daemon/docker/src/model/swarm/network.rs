//! Converts the networks of the swarm to the JSON of Docker's `/networks`, and back.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Map, Value, json};
use skep_api::json::fields::refuse_if;
use skep_api::json::parts::{id_text, meta_id, subnet, time};
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;
use skep_wire::bodies::{IpamConfig, NetworkCreate};

use crate::error::HttpError;
use crate::request::Filters;

/// The option in which Docker shows the VXLAN network identifier.
const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The field `ConfigFrom` of a request with all its keys. A swarm network refuses each of them.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ConfigSource {
    config_from: BTreeMap<String, String>,
}

/// Returns the spec of a new swarm network for the managers.
///
/// # Errors
/// If Skep does not support the value of a field.
pub(crate) fn overlay_spec(body: NetworkCreate, source: &ConfigSource) -> Result<pb::ObjectSpec, HttpError> {
    let driver = format!("the driver {:?} with the scope swarm", body.driver);
    refuse_if(!matches!(body.driver.as_str(), "" | "overlay"), &driver, "only overlay networks span nodes")?;
    refuse_if(!matches!(body.scope.as_str(), "" | "swarm"), "Scope", "an overlay network belongs to the swarm")?;
    refuse_if(body.enable_ipv4 == Some(false), "EnableIPv4=false", "an overlay network always has IPv4")?;
    let has_config = body.config_only || source.config_from.values().any(|name| !name.is_empty());
    refuse_if(has_config, "ConfigOnly or ConfigFrom", "an overlay network has the same settings on all nodes")?;
    let has_driver =
        !matches!(body.ipam.driver.as_str(), "" | "default") || body.ipam.options.is_some_and(|it| !it.is_empty());
    refuse_if(has_driver, "an IPAM driver or option", "the managers give out the addresses")?;
    let subnet = |part: IpamConfig| pb::Subnet {
        cidr: part.subnet,
        gateway: part.gateway,
        ip_range: part.ip_range,
        aux_addresses: part.auxiliary_addresses,
        ..Default::default()
    };
    let subnets = body.ipam.config.into_iter().flatten().map(subnet).filter(|subnet| *subnet != pb::Subnet::default());
    let network = pb::NetworkContent {
        attachable: body.attachable,
        internal: body.internal,
        ingress: body.ingress,
        ipv6: body.enable_ipv6,
        subnets: subnets.collect(),
        options: body.options,
        ..Default::default()
    };
    Ok(pb::ObjectSpec { name: body.name, labels: body.labels, content: Some(Content::Network(network)) })
}

/// Returns the settings of a network.
pub(crate) fn content(object: &pb::Object) -> pb::NetworkContent {
    match object.spec.as_ref().and_then(|spec| spec.content.as_ref()) {
        Some(Content::Network(network)) => network.clone(),
        _ => pb::NetworkContent::default(),
    }
}

/// Returns a network without its containers.
pub(crate) fn overlay(object: &pb::Object) -> Value {
    let (spec, mut network) = (object.spec.clone().unwrap_or_default(), content(object));
    network.options.insert(VNI_OPTION.to_owned(), network.vni.to_string());
    json!({
        "Name": spec.name,
        "Id": meta_id(object.meta.as_ref()),
        "Created": time(object.meta.as_ref().map_or(0, |meta| meta.created_at)),
        "Scope": "swarm",
        "Driver": "overlay",
        "EnableIPv4": true,
        "EnableIPv6": network.ipv6,
        "IPAM": {"Driver": "default", "Options": null, "Config": network.subnets.iter().map(subnet).collect::<Value>()},
        "Internal": network.internal,
        "Attachable": network.attachable,
        "Ingress": network.ingress,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": {},
        "Options": network.options,
        "Labels": spec.labels,
    })
}

/// Returns the JSON of a built-in network (`host`, `bridge` or `none`) as if it were a swarm
/// network. Returns `None` for any other name. The JSON uses the name as the network id, because
/// the name is valid on every node. This matters because the `docker` command writes the id into
/// the service spec.
pub(crate) fn built_in(name: &str) -> Option<Value> {
    let (_, driver) = [("host", "host"), ("bridge", "bridge"), ("none", "null")].into_iter().find(|it| it.0 == name)?;
    let mut shown = overlay(&pb::Object::default());
    for (field, value) in
        [("Name", json!(name)), ("Id", json!(name)), ("Driver", json!(driver)), ("Options", json!({}))]
    {
        shown[field] = value;
    }
    Some(shown)
}

/// Finds a network by its name or by a unique prefix of its id.
pub(crate) fn find<'a>(networks: &'a [pb::Object], text: &str) -> Option<&'a pb::Object> {
    let named = networks.iter().find(|it| it.spec.as_ref().is_some_and(|spec| spec.name == text));
    let mut by_id = networks.iter().filter(|it| !text.is_empty() && meta_id(it.meta.as_ref()).starts_with(text));
    named.or_else(|| by_id.next().filter(|_| by_id.next().is_none()))
}

/// Returns whether the filters can match any swarm network.
pub(crate) fn wants_overlays(filters: &Filters) -> bool {
    filters.allows("driver", "overlay") && filters.allows("scope", "swarm") && filters.allows("type", "custom")
}

/// Returns whether the network passes the filters for ids, names and labels.
pub(crate) fn wants_overlay(filters: &Filters, object: &pb::Object) -> bool {
    let Some(spec) = &object.spec else { return false };
    filters.allows_prefix_of("id", &meta_id(object.meta.as_ref()))
        && filters.allows_pattern("name", &spec.name)
        && filters.allows_labels(&spec.labels)
}

/// Returns whether the spec of the service contains the given network id.
pub(crate) fn is_connected(service: &pb::Service, network_id: &str) -> bool {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    task.is_some_and(|task| task.networks.iter().any(|attachment| attachment.network == network_id))
}

/// A running task on a network.
struct NetworkTask<'a> {
    name: String,
    id: String,
    container_id: &'a str,
    ipv4: &'a str,
    ipv6: &'a str,
}

fn running_task<'a>(entry: &'a pb::TaskEntry, network_id: &str) -> Option<NetworkTask<'a>> {
    let task = entry.task.as_ref()?;
    let status = task.status.as_ref().filter(|status| status.state() == pb::TaskState::Running)?;
    let (id, ipv4) = (meta_id(task.meta.as_ref()), address(&task.addresses, network_id, false)?);
    let slot = if task.slot == 0 { id_text(&task.node_id) } else { task.slot.to_string() };
    let ipv6 = address(&task.addresses, network_id, true).unwrap_or_default();
    Some(NetworkTask {
        name: format!("{}.{slot}.{id}", entry.service_name),
        id,
        container_id: &status.container_id,
        ipv4,
        ipv6,
    })
}

fn address<'a>(addresses: &'a [pb::NetworkAddress], network_id: &str, is_ipv6: bool) -> Option<&'a str> {
    let is_wanted =
        |it: &&pb::NetworkAddress| it.address.contains(':') == is_ipv6 && id_text(&it.network_id) == network_id;
    addresses.iter().find(is_wanted).map(|found| found.address.as_str())
}

fn without_prefix(address: &str) -> &str {
    address.split('/').next().unwrap_or_default()
}

/// Returns the JSON field `Containers` of a network. The field has one entry for each running task
/// on the network.
pub(crate) fn containers(tasks: &[pb::TaskEntry], network_id: &str) -> Value {
    let running = tasks.iter().filter_map(|entry| running_task(entry, network_id));
    let container = |task: NetworkTask<'_>| {
        let shown = json!({"Name": task.name, "EndpointID": task.id, "MacAddress": "", "IPv4Address": task.ipv4, "IPv6Address": task.ipv6});
        (task.container_id.to_owned(), shown)
    };
    running.map(container).collect::<Map<_, _>>().into()
}

/// The nodes of the swarm, keyed by binary id.
pub(crate) type NodesById = BTreeMap<Vec<u8>, pb::Node>;

fn node_address(node: &pb::Node) -> &str {
    node.status.as_ref().map_or("", |status| &status.address)
}

/// Returns the value of `Peers`: the nodes that run a task on the network. The ingress network is on
/// every node that is ready.
pub(crate) fn peers(network: &pb::Object, tasks: &[pb::TaskEntry], nodes: &NodesById) -> Value {
    let (network_id, is_ingress) = (meta_id(network.meta.as_ref()), content(network).ingress);
    let running = tasks.iter().filter(|entry| running_task(entry, &network_id).is_some());
    let used: BTreeSet<_> = running.filter_map(|entry| Some(&entry.task.as_ref()?.node_id)).collect();
    let is_ready = |node: &pb::Node| node.status.as_ref().is_some_and(|it| it.state() == pb::NodeState::Ready);
    let peers = nodes.iter().filter(|(id, node)| used.contains(id) || (is_ingress && is_ready(node)));
    let name = |node: &pb::Node| node.description.as_ref().map(|it| it.hostname.clone()).unwrap_or_default();
    peers.map(|(_, node)| json!({"Name": name(node), "IP": node_address(node)})).collect()
}

/// Returns the value of `Services`: the virtual address and the running tasks of each service.
pub(crate) fn services(
    services: &[pb::Service],
    tasks: &[pb::TaskEntry],
    nodes: &NodesById,
    network_id: &str,
) -> Value {
    let mut by_service: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for (entry, task) in tasks.iter().filter_map(|entry| Some((entry, running_task(entry, network_id)?))) {
        let node = entry.task.as_ref().and_then(|task| nodes.get(&task.node_id));
        let info = json!({"Node": entry.node_name, "Host IP": node.map_or("", node_address)});
        let shown =
            json!({"Name": task.name, "EndpointID": task.id, "EndpointIP": without_prefix(task.ipv4), "Info": info});
        by_service.entry(&entry.service_name).or_default().push(shown);
    }
    let service = |service: &pb::Service| {
        let name = service.spec.as_ref()?.name.clone();
        let vip = without_prefix(address(&service.virtual_addresses, network_id, false).unwrap_or_default());
        let tasks = by_service.remove(name.as_str()).unwrap_or_default();
        Some((name, json!({"VIP": vip, "Ports": [], "Tasks": tasks})))
    };
    services.iter().filter_map(service).collect::<Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(state: pb::TaskState, network: u128) -> pb::TaskEntry {
        let status = pb::TaskStatus { state: state.into(), container_id: format!("c{network}"), ..Default::default() };
        let address = pb::NetworkAddress { network_id: network.to_be_bytes().into(), address: "10.0.1.5/24".into() };
        let task = pb::Task { slot: 1, status: Some(status), addresses: vec![address], ..Default::default() };
        pb::TaskEntry { task: Some(task), service_name: "web".into(), ..Default::default() }
    }

    #[test]
    fn only_running_tasks_are_listed_in_a_network() {
        let id = id_text(&1_u128.to_be_bytes());
        assert_eq!(containers(&[task(pb::TaskState::Failed, 1), task(pb::TaskState::Running, 2)], &id), json!({}));
        assert_eq!(containers(&[task(pb::TaskState::Running, 1)], &id)["c1"]["IPv4Address"], "10.0.1.5/24");
    }
}
