//! The calls for networks. Skep has only the networks `bridge`, `host` and `none`.

use std::collections::BTreeMap;

use skep_engine::event::EventKind;

use super::{Answer, swarm};
use crate::error::ApiError;
use crate::model::swarm::body::OverlayBody;
use crate::model::{NETWORK_FILTERS, Network, NetworkCreate, NetworkMember, NetworksPruned, Predefined};
use crate::server::{Call, Reply};

/// The error message if a client wants to connect a container to a second network, and one of the
/// two networks is `none`.
const PRIVATE: &str =
    "container cannot be connected to multiple networks with one of the networks in private (none) mode";

routes! {
    GET "/networks" => list,
    POST "/networks/create" => create,
    POST "/networks/prune" => prune,
    GET "/networks/{}" => inspect,
    DELETE "/networks/{}" => remove,
    POST "/networks/{}/connect" => connect,
    POST "/networks/{}/disconnect" => disconnect,
}

async fn list(call: Call) -> Answer {
    let filters = call.query.filters(&NETWORK_FILTERS)?;
    if let Some(unknown) = filters.values("type").find(|kind| !["builtin", "custom"].contains(kind)) {
        return Err(ApiError::internal(format!("invalid filter: 'type'='{unknown}'")));
    }
    let dangling = filters.flag("dangling")?;
    let network = |network| Network::new(network, &call.api.config.settings, call.api.started_ns);
    let all = Predefined::ALL.map(network).into_iter();
    let local = all.filter(|network| network.is_wanted(&filters, dangling)).map(|network| serde_json::json!(network));
    let local: Vec<_> = local.collect();
    Ok(Reply::json(&[local, swarm::network::list(&call, &filters).await?].concat()))
}

fn find(call: &Call) -> Result<Predefined, ApiError> {
    let found = Predefined::find(&call.name, &call.api.config.settings);
    found.ok_or_else(|| ApiError::not_found(format!("network {} not found", call.name)))
}

async fn inspect(call: Call) -> Answer {
    if call.query.text("scope") == "swarm" || find(&call).is_err() {
        return swarm::network::inspect(&call).await;
    }
    let (found, settings) = (find(&call)?, &call.api.config.settings);
    let network = Network::new(found, settings, call.api.started_ns);
    Ok(Reply::json(&network.with_containers(found, settings.bridge_address, &call.api.config.containers.list())))
}

/// Always returns an error, because Skep cannot create networks. For most drivers, it is Docker's
/// error for a missing driver.
async fn create(mut call: Call) -> Answer {
    let (body, overlay): (NetworkCreate, OverlayBody) = call.json_twice().await?;
    if body.name.trim().is_empty() {
        return Err(ApiError::invalid("invalid name: name is empty"));
    }
    if Predefined::ALL.iter().any(|network| network.name() == body.name) {
        let message = format!("operation is not permitted on predefined {} network ", body.name);
        return Err(ApiError::forbidden(message));
    }
    if overlay.is_for_swarm() {
        return swarm::network::create(&call, overlay).await;
    }
    match body.driver.as_str() {
        "host" | "null" => {
            Err(ApiError::forbidden(format!("only one instance of {:?} network is allowed", body.driver)))
        }
        driver => {
            let driver = if driver.is_empty() { "bridge" } else { driver };
            Err(ApiError::not_found(format!("plugin {driver:?} not found")))
        }
    }
}

async fn remove(call: Call) -> Answer {
    let Ok(name) = find(&call).map(Predefined::name) else { return swarm::network::remove(&call).await };
    Err(ApiError::forbidden(format!("{name} is a pre-defined network and cannot be removed")))
}

async fn connect(mut call: Call) -> Answer {
    let member: NetworkMember = call.json().await?;
    let container = call.api.config.containers.get(&member.container)?;
    Err(match (find(&call)?, Predefined::of(&container)) {
        (Predefined::Host, _) => ApiError::invalid(
            "cannot connect container to host network - container must be created in host network mode",
        ),
        (Predefined::None, _) | (_, Some(Predefined::None)) => ApiError::invalid(PRIVATE),
        (Predefined::Bridge, Some(Predefined::Bridge)) => {
            let name = &container.name;
            ApiError::forbidden(format!("endpoint with name {name} already exists in network bridge"))
        }
        (Predefined::Bridge, _) => ApiError::invalid(
            "container sharing network namespace with another container or host cannot be connected to any other network",
        ),
    })
}

async fn disconnect(mut call: Call) -> Answer {
    let member: NetworkMember = call.json().await?;
    let container = call.api.config.containers.get(&member.container)?;
    let network = find(&call)?;
    if Predefined::of(&container) != Some(network) {
        let message = format!("container {} is not connected to network {}", container.id, network.name());
        return Err(ApiError::internal(message));
    }
    Err(ApiError::unsupported(
        "this version of Skep cannot disconnect a container from its network; create the container with --network none",
    ))
}

/// Removes nothing, because the predefined networks cannot be removed.
async fn prune(call: Call) -> Answer {
    let filters = call.query.filters(&["label", "label!", "until"])?;
    let removed = swarm::network::prune(&call, &filters).await?;
    let attributes = BTreeMap::from([("reclaimed".to_owned(), "0".to_owned())]);
    call.api.config.events.publish(EventKind::Network, "prune", "", attributes);
    Ok(Reply::json(&NetworksPruned { networks_deleted: Some(removed).filter(|names| !names.is_empty()) }))
}
