//! Handles swarm networks for the `/networks` endpoints. A worker knows only the networks that it
//! uses. The routes are in `endpoint/network.rs`, which calls this module.

use std::collections::BTreeSet;

use http::StatusCode;
use serde_json::{Value, json};
use skep_api::json::meta_id;
use skep_api::json::task::NetworksById;
use skep_proto::pb;
use tonic::Code;

use super::daemon::{DaemonConnection, collect, is_command_line, is_manager, refusal};
use crate::call::{Call, Reply, now_ns};
use crate::endpoint::Answer;
use crate::error::HttpError;
use crate::model::swarm::network::{
    ConfigSource, NodesById, built_in, containers, content, find, is_connected, overlay, overlay_spec, peers, services,
    wants_overlay, wants_overlays,
};
use crate::model::{NetworkCreate, network_containers};
use crate::request::{Filters, parse_moment};
use crate::status::lookup_error;

/// Returns all networks of the swarm.
pub(super) async fn all(daemon: &DaemonConnection) -> Result<NetworksById, HttpError> {
    let request = pb::ListObjectsRequest { kind: pb::ObjectKind::Network.into(), ..Default::default() };
    let entries = collect(daemon.control().list_objects(request).await?.into_inner()).await?;
    let objects = entries.into_iter().filter_map(|entry| entry.object);
    Ok(objects.map(|object| (object.meta.clone().unwrap_or_default().id, object)).collect())
}

async fn all_services(daemon: &DaemonConnection) -> Result<Vec<pb::Service>, HttpError> {
    let entries = daemon.control().list_services(pb::ListServicesRequest::default()).await?.into_inner();
    Ok(collect(entries).await?.into_iter().filter_map(|entry| entry.service).collect())
}

fn request(name: &str) -> pb::ObjectRequest {
    pb::ObjectRequest { kind: pb::ObjectKind::Network.into(), r#ref: name.to_owned() }
}

fn not_found(call: &Call) -> HttpError {
    HttpError::not_found(format!("network {} not found", call.name))
}

/// Returns the swarm networks that match the filters. Errors from the managers are ignored, so that
/// local networks can be listed while the swarm has no leader. But if the client explicitly filters
/// for swarm networks by scope or driver, the error is returned.
pub(in crate::endpoint) async fn list(call: &Call, filters: &Filters) -> Result<Vec<Value>, HttpError> {
    if !wants_overlays(filters) {
        return Ok(Vec::new());
    }
    if !is_manager(call) {
        let wants_used = filters.flag("dangling")? != Some(true);
        let used = call.api.config.node.used_networks();
        return Ok(used.iter().filter(|it| wants_used && wants_overlay(filters, it)).map(overlay).collect());
    }
    match selected(call, filters).await {
        Err(error) if !call.client.is_limited() && !filters.has("scope") && !filters.has("driver") => {
            tracing::warn!(error = error.message, "a list of networks does not contain the networks of the swarm");
            Ok(Vec::new())
        }
        listed => listed,
    }
}

/// Returns whether this node knows a swarm network with this name.
pub(in crate::endpoint) async fn exists(call: &Call, name: &str) -> Result<bool, HttpError> {
    if !is_manager(call) {
        let used = call.api.config.node.used_networks();
        return Ok(used.into_iter().filter_map(|network| network.spec).any(|spec| spec.name == name));
    }
    let networks = all(&DaemonConnection::open(call).await?).await?;
    Ok(networks.into_values().filter_map(|network| network.spec).any(|spec| spec.name == name))
}

async fn selected(call: &Call, filters: &Filters) -> Result<Vec<Value>, HttpError> {
    let daemon = DaemonConnection::open(call).await?;
    let mut networks: Vec<_> = all(&daemon).await?.into_values().filter(|it| wants_overlay(filters, it)).collect();
    if let Some(wants_unused) = filters.flag("dangling")? {
        let services = all_services(&daemon).await?;
        let tasks = services.iter().filter_map(|service| service.spec.as_ref()?.task.as_ref());
        let used: BTreeSet<_> = tasks.flat_map(|task| &task.networks).map(|part| &part.network).collect();
        let is_used = |network: &pb::Object| content(network).ingress || used.contains(&meta_id(network.meta.as_ref()));
        networks.retain(|network| is_used(network) != wants_unused);
    }
    Ok(networks.iter().map(overlay).collect())
}

/// Describes a network, including the tasks that use it on this node. With `verbose`, the result
/// also lists all services on the network.
pub(in crate::endpoint) async fn inspect(call: &Call) -> Answer {
    if call.query.text("scope") == "local" {
        return Err(not_found(call));
    }
    if !is_manager(call) {
        return inspect_on_worker(call);
    }
    if let Some(network) = built_in(&call.name) {
        return Ok(Reply::json(&network));
    }
    // The `docker` command names the scope when it looks up a network for a service.
    let daemon =
        DaemonConnection::for_reading(call, is_command_line(call) && call.query.text("scope").is_empty()).await?;
    let found = daemon.control().get_object(request(&call.name)).await.map_err(lookup_error("network", &call.name))?;
    let network = found.into_inner().object.unwrap_or_default();
    let (id, mut shown) = (meta_id(network.meta.as_ref()), overlay(&network));
    let here = pb::ListTasksRequest { nodes: vec![call.api.config.node.swarm().node_id], ..Default::default() };
    shown["Containers"] = containers(&collect(daemon.control().list_tasks(here).await?.into_inner()).await?, &id);
    // As in Docker, a node shows the peers of the networks that it uses.
    let is_verbose = call.query.flag("verbose");
    if is_verbose || content(&network).ingress || shown["Containers"] != json!({}) {
        let ((connected, tasks), nodes) = (connected_services(&daemon, &id).await?, all_nodes(&daemon).await?);
        shown["Peers"] = peers(&network, &tasks, &nodes);
        if is_verbose {
            shown["Services"] = services(&connected, &tasks, &nodes, &id);
        }
    }
    Ok(Reply::json(&shown))
}

fn inspect_on_worker(call: &Call) -> Answer {
    let network = used_network(call).ok_or_else(|| not_found(call))?;
    if call.query.flag("verbose") {
        return Err(refusal(call));
    }
    let mut shown = overlay(&network);
    let name = network.spec.unwrap_or_default().name;
    shown["Containers"] = json!(network_containers(&name, &call.api.config.containers.list()));
    Ok(Reply::json(&shown))
}

/// Returns the requested network, or `None` if this node does not use that network.
fn used_network(call: &Call) -> Option<pb::Object> {
    find(&call.api.config.node.used_networks(), &call.name).cloned()
}

async fn all_nodes(daemon: &DaemonConnection) -> Result<NodesById, HttpError> {
    let entries = daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner();
    let nodes = collect(entries).await?.into_iter().filter_map(|entry| entry.node);
    Ok(nodes.map(|node| (node.meta.clone().unwrap_or_default().id, node)).collect())
}

/// Returns the services on a network, and their tasks.
async fn connected_services(
    daemon: &DaemonConnection,
    network_id: &str,
) -> Result<(Vec<pb::Service>, Vec<pb::TaskEntry>), HttpError> {
    let mut connected = all_services(daemon).await?;
    connected.retain(|service| is_connected(service, network_id));
    if connected.is_empty() {
        return Ok((connected, Vec::new()));
    }
    let ids = connected.iter().map(|service| meta_id(service.meta.as_ref())).collect();
    let tasks = daemon.control().list_tasks(pb::ListTasksRequest { services: ids, ..Default::default() }).await?;
    Ok((connected, collect(tasks.into_inner()).await?))
}

pub(in crate::endpoint) async fn create(call: &Call, body: NetworkCreate, source: &ConfigSource) -> Answer {
    if !is_manager(call) {
        return Err(HttpError::forbidden(refusal(call).message));
    }
    let spec = overlay_spec(body, source)?;
    let name = spec.name.clone();
    let daemon = DaemonConnection::open(call).await?;
    match daemon.control().create_object(pb::CreateObjectRequest { spec: Some(spec) }).await {
        Ok(reply) => {
            let id = meta_id(reply.into_inner().object.unwrap_or_default().meta.as_ref());
            Ok(Reply::json_with(StatusCode::CREATED, &json!({"Id": id, "Warning": ""})))
        }
        Err(status) if status.code() == Code::AlreadyExists => {
            Err(HttpError::conflict(format!("network with name {name} already exists")))
        }
        Err(status) => Err(status.into()),
    }
}

pub(in crate::endpoint) async fn remove(call: &Call) -> Answer {
    if !is_manager(call) {
        return Err(if used_network(call).is_some() { refusal(call) } else { not_found(call) });
    }
    let daemon = DaemonConnection::open(call).await?;
    daemon.control().remove_object(request(&call.name)).await.map_err(lookup_error("network", &call.name))?;
    Ok(Reply::status(StatusCode::NO_CONTENT))
}

/// Removes the unused networks that pass the filters, and returns their names. The managers decide
/// whether a network is in use.
pub(in crate::endpoint) async fn prune(call: &Call, filters: &Filters) -> Result<Vec<String>, HttpError> {
    let mut removed = Vec::new();
    if !is_manager(call) {
        return Ok(removed);
    }
    let limits = filters.values("until").map(|text| parse_moment(text, now_ns()));
    let until_ns = limits.collect::<Result<Vec<u64>, _>>()?.into_iter().min();
    let daemon = DaemonConnection::open(call).await?;
    for network in all(&daemon).await?.into_values() {
        let created_ms = network.meta.as_ref().map_or(0, |meta| meta.created_at);
        let is_new = until_ns.is_some_and(|until| created_ms > until / 1_000_000);
        if is_new || content(&network).ingress || !wants_overlay(filters, &network) {
            continue;
        }
        match daemon.control().remove_object(request(&meta_id(network.meta.as_ref()))).await {
            Ok(_) => removed.push(network.spec.unwrap_or_default().name),
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => {}
            Err(status) => return Err(status.into()),
        }
    }
    Ok(removed)
}
