//! API endpoints for `docker node`.

use http::StatusCode;
use serde_json::{Value, json};
use skep_api::json::node::{NodeSpecBody, node};
use skep_proto::pb;

use super::daemon::{DaemonConnection, list_reply, object_reply, requested_version};
use crate::call::{Call, Reply};
use crate::endpoint::Answer;
use crate::model::node_plugins;
use crate::model::swarm::filter::{node_filters, wants_node};
use crate::status::lookup_error;

routes! {
    GET "/nodes" => list,
    GET "/nodes/{}" => inspect,
    DELETE "/nodes/{}" => remove,
    POST "/nodes/{}/update" => update,
}

/// Returns a node's `TLSInfo` field, which holds the cluster's root certificate. Returns null
/// during a root rotation, because the node may use either the old or the new root. The null value
/// makes `docker swarm ca --rotate` wait: that command ends when every node shows the new root.
fn trusted_root(call: &Call) -> Value {
    let cluster = call.api.config.node.swarm().cluster.filter(|cluster| cluster.rotation.is_none());
    cluster.map_or(Value::Null, |cluster| json!({"TrustRoot": cluster.root_certificate}))
}

fn node_with_root(entry: &pb::NodeEntry, root: &Value) -> Value {
    let mut shown = node(entry);
    shown["Description"]["TLSInfo"] = root.clone();
    shown["Description"]["Engine"]["Plugins"] = node_plugins();
    shown
}

async fn list(call: Call) -> Answer {
    let filters = node_filters(&call.query)?;
    let daemon = DaemonConnection::to_manager(&call).await?;
    let entries = daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner();
    let root = trusted_root(&call);
    list_reply(&call, entries, move |entry| {
        wants_node(&filters, entry.node.as_ref()?).then(|| node_with_root(&entry, &root))
    })
    .await
}

async fn inspect(call: Call) -> Answer {
    let daemon = DaemonConnection::to_manager(&call).await?;
    let found = daemon.control().get_node(pb::RefRequest { r#ref: call.name.clone() }).await;
    let entry = found.map_err(lookup_error("node", &call.name))?.into_inner();
    object_reply(node_with_root(&entry, &trusted_root(&call)))
}

async fn remove(call: Call) -> Answer {
    let daemon = DaemonConnection::to_manager(&call).await?;
    let request = pb::RemoveNodeRequest { r#ref: call.name.clone(), force: call.query.flag("force") };
    daemon.control().remove_node(request).await.map_err(lookup_error("node", &call.name))?;
    Ok(Reply::status(StatusCode::OK))
}

async fn update(mut call: Call) -> Answer {
    let spec = call.json::<NodeSpecBody>().await?.into_spec()?;
    let version = requested_version(&call, "node")?;
    let daemon = DaemonConnection::to_manager(&call).await?;
    let request = pb::UpdateNodeRequest { r#ref: call.name.clone(), version, spec: Some(spec) };
    daemon.control().update_node(request).await.map_err(lookup_error("node", &call.name))?;
    Ok(Reply::status(StatusCode::OK))
}
