//! Lists the ready tasks of a service, for external load balancers. Docker has no such endpoint.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use serde_json::{Value, json};
use skep_api::json::{id_text, meta_id};
use skep_proto::pb;

use super::daemon::{DaemonConnection, object_reply};
use super::service;
use crate::call::Call;
use crate::endpoint::Answer;
use crate::error::HttpError;

/// Default timeout for a call that waits for a change.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// Maximum timeout that a client can choose. Longer values are capped.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Interval at which the list is read again, even if the service reports no progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

routes! {
    GET "/services/{}/endpoints" => list,
}

/// Long-polls the list of ready tasks. Answers when the list no longer matches the client's
/// `index`, or after `wait` seconds.
async fn list(call: Call) -> Answer {
    let wait = match call.query.text("wait") {
        "" => WAIT_DEFAULT,
        text => text.parse().map(Duration::from_secs).map_err(|_| {
            HttpError::invalid(format!("failed to use {text:?} as the time to wait: give a number of seconds"))
        })?,
    };
    let until = tokio::time::Instant::now() + wait.min(WAIT_MAX);
    let daemon = DaemonConnection::to_manager(&call).await?;
    let id = meta_id(service::get(&daemon, &call.name).await?.meta.as_ref());
    let request = pb::WatchServiceRequest { r#ref: id.clone(), until_removed: true };
    let mut changes = daemon.control().watch_service(request).await?.into_inner();
    let mut is_watching = true;
    loop {
        let endpoints = Value::Array(ready_tasks(&daemon, &id).await?);
        let mut hasher = DefaultHasher::new();
        endpoints.to_string().hash(&mut hasher);
        let index = format!("{:016x}", hasher.finish());
        if index != call.query.text("index") || !is_watching || tokio::time::Instant::now() >= until {
            return object_reply(json!({"Index": index, "Endpoints": endpoints}));
        }
        let change = tokio::time::timeout(CHECK_INTERVAL, changes.message()).await;
        is_watching = !matches!(change, Ok(Ok(None) | Err(_)));
    }
}

async fn ready_tasks(daemon: &DaemonConnection, id: &str) -> Result<Vec<Value>, HttpError> {
    let request = pb::ListTasksRequest { services: vec![id.to_owned()], ..Default::default() };
    let (mut entries, mut ready) = (daemon.control().list_tasks(request).await?.into_inner(), Vec::new());
    while let Some(entry) = entries.message().await? {
        ready.extend(endpoint(entry));
    }
    Ok(ready)
}

/// Describes a task if it is ready.
fn endpoint(entry: pb::TaskEntry) -> Option<Value> {
    let task = entry.task.filter(|task| task.desired() == pb::DesiredState::Running && !entry.node_down)?;
    let status = task.status.as_ref().filter(|status| status.state() == pb::TaskState::Running)?;
    let address = |it: &pb::NetworkAddress| json!({"NetworkID": id_text(&it.network_id), "Addr": it.address});
    let port = |it: &pb::PortConfig| json!({"TargetPort": it.target, "PublishedPort": it.published});
    Some(json!({
        "TaskID": meta_id(task.meta.as_ref()),
        "Slot": task.slot,
        "NodeID": id_text(&task.node_id),
        "Node": entry.node_name,
        "Addresses": task.addresses.iter().map(address).collect::<Vec<_>>(),
        "HostPorts": status.ports.iter().map(port).collect::<Vec<_>>(),
    }))
}
