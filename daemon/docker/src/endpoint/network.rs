//! API endpoints for networks. This file handles local networks, and `swarm/network.rs` adds the
//! swarm networks.

use std::collections::BTreeMap;

use http::StatusCode;
use skep_engine::event::EventKind;
use skep_engine::network::{LocalNetwork, NetworksError};
use skep_proto::pb::{AuditKind, AuditRecord};

use super::rights::only_swarm;
use super::{Answer, blocking, swarm};
use crate::call::{ApiConfig, Call, Reply, now_ns};
use crate::error::HttpError;
use crate::model::swarm::network::ConfigSource;
use crate::model::{
    ConnectBody, NETWORK_FILTERS, NetworkCreate, NetworkCreated, NetworkResource, NetworksPruned, PRIVATE_NETWORK,
    Predefined, created_network, local_network, network_containers, network_request, predefined_network, wants_network,
};
use crate::request::{Filters, parse_moment};

routes! {
    GET "/networks" => list,
    POST "/networks/create" => create,
    POST "/networks/prune" => prune,
    GET "/networks/{}" => inspect,
    DELETE "/networks/{}" => remove,
    POST "/networks/{}/connect" => connect,
    POST "/networks/{}/disconnect" => disconnect,
}

/// Length of a short id, as shown by clients. A shorter id prefix is ambiguous: `db`, for example,
/// could also be a network name.
const SHORT_ID_LEN: usize = 12;

/// A network of this machine.
pub(super) enum FoundNetwork {
    Predefined(Predefined),
    Created(Box<LocalNetwork>),
}

impl FoundNetwork {
    /// Finds a local network by name, id or id prefix. The name of a swarm network takes precedence
    /// over a short id prefix of a local network. If `text` matches both, this function returns
    /// "not found".
    pub(super) async fn find(call: &Call, text: &str) -> Result<Self, HttpError> {
        let found = Self::find_local(&call.api.config, text);
        let is_prefix = match &found {
            Ok(network) => network.name() != text,
            Err(error) => error.status != StatusCode::NOT_FOUND,
        };
        if is_prefix && text.len() < SHORT_ID_LEN && swarm::network::exists(call, text).await? {
            return Err(HttpError::not_found(format!("network {text} not found")));
        }
        found
    }

    fn find_local(api: &ApiConfig, text: &str) -> Result<Self, HttpError> {
        let predefined = Predefined::find(text, &api.settings);
        match (predefined, api.containers.networks().get(text)) {
            (Some(network), Err(_)) => Ok(Self::Predefined(network)),
            (Some(network), _) if network.name() == text => Ok(Self::Predefined(network)),
            (_, created) => Ok(Self::Created(Box::new(created?))),
        }
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Predefined(network) => network.name(),
            Self::Created(network) => &network.spec.name,
        }
    }

    fn body(&self, call: &Call) -> NetworkResource {
        match self {
            Self::Predefined(network) => {
                let mtu = call.api.config.containers.runtime().network().settings().mtu;
                predefined_network(*network, &call.api.config.settings, call.api.started_ns, mtu)
            }
            Self::Created(network) => created_network(network),
        }
    }
}

async fn list(call: Call) -> Answer {
    let filters = call.query.filters(&NETWORK_FILTERS)?;
    if let Some(unknown) = filters.values("type").find(|kind| !["builtin", "custom"].contains(kind)) {
        return Err(HttpError::internal(format!("invalid filter: 'type'='{unknown}'")));
    }
    if call.client.is_limited() {
        return Ok(Reply::json(&swarm::network::list(&call, &filters).await?));
    }
    let dangling = filters.flag("dangling")?;
    let predefined = Predefined::ALL.map(|network| FoundNetwork::Predefined(network).body(&call));
    let created = call.api.config.containers.networks().list();
    let all = predefined.into_iter().chain(created.iter().map(created_network));
    let local =
        all.filter(|network| wants_network(network, &filters, dangling)).map(|network| serde_json::json!(network));
    let local: Vec<_> = local.collect();
    Ok(Reply::json(&[local, swarm::network::list(&call, &filters).await?].concat()))
}

async fn inspect(call: Call) -> Answer {
    if call.client.is_limited() {
        return swarm::network::inspect(&call).await;
    }
    let found = match call.query.text("scope") {
        "" => FoundNetwork::find(&call, &call.name).await,
        _ => FoundNetwork::find_local(&call.api.config, &call.name),
    };
    let network = match found {
        Ok(network) if matches!(call.query.text("scope"), "" | "local") => network.body(&call),
        Err(error) if error.status != StatusCode::NOT_FOUND => return Err(error),
        _ => return swarm::network::inspect(&call).await,
    };
    let containers = network_containers(&network.name, &call.api.config.containers.list());
    Ok(Reply::json(&NetworkResource { containers, ..network }))
}

async fn create(mut call: Call) -> Answer {
    let (body, source): (NetworkCreate, ConfigSource) = call.json_twice().await?;
    let is_for_swarm = body.driver == "overlay" || body.scope == "swarm";
    if call.client.is_limited() && !is_for_swarm {
        audit(&call, AuditKind::Refusal, "create", &body.name);
        return Err(only_swarm("create a network without the driver overlay"));
    }
    if body.name.trim().is_empty() {
        return Err(HttpError::invalid("invalid name: name is empty"));
    }
    if Predefined::ALL.iter().any(|network| network.name() == body.name) {
        let message = format!("operation is not permitted on predefined {} network ", body.name);
        return Err(HttpError::forbidden(message));
    }
    // Containers refer to networks by name, so a local network and a swarm network must not have
    // the same name.
    let is_taken = match is_for_swarm {
        true => call.api.config.containers.networks().list().iter().any(|other| other.spec.name == body.name),
        false => swarm::network::list(&call, &Filters::default()).await?.iter().any(|other| other["Name"] == body.name),
    };
    if is_taken {
        return Err(NetworksError::NameInUse { name: body.name }.into());
    }
    if is_for_swarm {
        return swarm::network::create(&call, body, &source).await;
    }
    match body.driver.as_str() {
        "host" | "null" => {
            Err(HttpError::forbidden(format!("only one instance of {:?} network is allowed", body.driver)))
        }
        _ => {
            let (networks, request) = (call.api.config.containers.networks().clone(), local_network(body)?);
            let spec = blocking(move || networks.create(request)).await?.spec;
            audit(&call, AuditKind::Local, "create", &spec.name);
            Ok(Reply::json_with(StatusCode::CREATED, &NetworkCreated { id: spec.id, warning: String::new() }))
        }
    }
}

async fn remove(call: Call) -> Answer {
    if call.client.is_limited() {
        return swarm::network::remove(&call).await;
    }
    let containers = call.api.config.containers.clone();
    let id = match FoundNetwork::find(&call, &call.name).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => return swarm::network::remove(&call).await,
        Err(error) => return Err(error),
        Ok(FoundNetwork::Created(network)) => network.spec.id,
        Ok(FoundNetwork::Predefined(network)) => {
            let name = network.name();
            return Err(HttpError::forbidden(format!("{name} is a pre-defined network and cannot be removed")));
        }
    };
    let networks = containers.networks().clone();
    blocking(move || networks.remove(&id)).await.map_err(|mut error| {
        // Show container names instead of ids in the error.
        if let NetworksError::InUse { users, .. } = &mut error {
            users.iter_mut().for_each(|user| *user = containers.get(user).map_or_else(|_| user.clone(), |it| it.name));
        }
        error
    })?;
    audit(&call, AuditKind::Local, "remove", &call.name);
    Ok(Reply::status(StatusCode::NO_CONTENT))
}

/// Records a call about a network of this machine. The leader records the calls about overlays.
fn audit(call: &Call, kind: AuditKind, action: &str, name: &str) {
    call.api.config.node.audit(AuditRecord { object: format!("network {name}"), ..call.client.record(kind, action) });
}

async fn connect(mut call: Call) -> Answer {
    let member: ConnectBody = call.json().await?;
    let containers = &call.api.config.containers;
    let container = containers.get(&member.container)?;
    let name = match FoundNetwork::find(&call, &call.name).await {
        Ok(FoundNetwork::Predefined(Predefined::Host)) => {
            let message = "cannot connect container to host network - container must be created in host network mode";
            return Err(HttpError::invalid(message));
        }
        Ok(FoundNetwork::Predefined(Predefined::None)) => return Err(HttpError::invalid(PRIVATE_NETWORK)),
        Ok(network) => network.name().to_owned(),
        // The network is not local. The engine will look it up in the swarm.
        Err(_) => call.name.clone(),
    };
    containers.connect(&container.id, network_request(&member.endpoint_config, &name)?).await?;
    Ok(Reply::status(StatusCode::OK))
}

/// Disconnects a container. A stopped container can also leave a network that no longer exists.
async fn disconnect(mut call: Call) -> Answer {
    let member: ConnectBody = call.json().await?;
    let containers = &call.api.config.containers;
    let container = containers.get(&member.container)?;
    let requests = container.config.network_requests();
    let own = requests.into_iter().find(|request| request.network == call.name || request.network_id == call.name);
    let name = match own {
        Some(request) => request.network,
        None => FoundNetwork::find(&call, &call.name).await?.name().to_owned(),
    };
    containers.disconnect(&container.id, &name).await?;
    Ok(Reply::status(StatusCode::OK))
}

/// Removes the networks on which no container runs.
async fn prune(call: Call) -> Answer {
    let (filters, now_ns) = (call.query.filters(&["label", "label!", "until"])?, now_ns());
    let until = filters.values("until").map(|text| parse_moment(text, now_ns)).collect::<Result<Vec<u64>, _>>()?;
    let networks = call.api.config.containers.networks().clone();
    let mut removed = swarm::network::prune(&call, &filters).await?;
    if call.client.is_limited() {
        return Ok(Reply::json(&NetworksPruned { networks_deleted: Some(removed).filter(|names| !names.is_empty()) }));
    }
    let overlays = removed.len();
    let removed = blocking(move || {
        let is_wanted = |network: &LocalNetwork| {
            filters.allows_labels(&network.labels) && until.iter().all(|until| network.created_ns < *until)
        };
        for network in networks.list().into_iter().filter(is_wanted) {
            match networks.remove(&network.spec.id) {
                Ok(()) => removed.push(network.spec.name),
                Err(NetworksError::InUse { .. } | NetworksError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removed)
    });
    let removed = removed.await?;
    removed[overlays..].iter().for_each(|name| audit(&call, AuditKind::Local, "prune", name));
    let attributes = BTreeMap::from([("reclaimed".to_owned(), "0".to_owned())]);
    call.api.config.events.publish(EventKind::Network, "prune", "", attributes);
    Ok(Reply::json(&NetworksPruned { networks_deleted: Some(removed).filter(|names| !names.is_empty()) }))
}
