//! API endpoints for `docker secret` and `docker config`.

use http::StatusCode;
use serde_json::json;
use skep_api::json::meta_id;
use skep_api::json::object::{ObjectBody, object};
use skep_proto::pb;
use tonic::Code;

use super::daemon::{DaemonConnection, is_command_line, list_reply, object_reply, requested_version};
use crate::call::{Call, Reply};
use crate::endpoint::Answer;
use crate::error::HttpError;
use crate::model::swarm::filter::{OBJECT_FILTERS, wants_object};
use crate::status::lookup_error;

const SECRET: bool = true;
const CONFIG: bool = false;

routes! {
    GET "/secrets" => list::<SECRET>,
    POST "/secrets/create" => create::<SECRET>,
    GET "/secrets/{}" => inspect::<SECRET>,
    DELETE "/secrets/{}" => remove::<SECRET>,
    POST "/secrets/{}/update" => update::<SECRET>,
    GET "/configs" => list::<CONFIG>,
    POST "/configs/create" => create::<CONFIG>,
    GET "/configs/{}" => inspect::<CONFIG>,
    DELETE "/configs/{}" => remove::<CONFIG>,
    POST "/configs/{}/update" => update::<CONFIG>,
}

/// Returns the object kind (secret or config), and its name for use in messages.
fn kind(is_secret: bool) -> (pb::ObjectKind, &'static str) {
    if is_secret { (pb::ObjectKind::Secret, "secret") } else { (pb::ObjectKind::Config, "config") }
}

async fn get(daemon: &DaemonConnection, is_secret: bool, name: &str) -> Result<pb::Object, HttpError> {
    let (kind, word) = kind(is_secret);
    let found = daemon.control().get_object(pb::ObjectRequest { kind: kind.into(), r#ref: name.to_owned() }).await;
    Ok(found.map_err(lookup_error(word, name))?.into_inner().object.unwrap_or_default())
}

async fn list<const IS_SECRET: bool>(call: Call) -> Answer {
    let filters = call.query.filters(&OBJECT_FILTERS)?;
    let daemon = DaemonConnection::to_manager(&call).await?;
    let request = pb::ListObjectsRequest { kind: kind(IS_SECRET).0.into(), refs: Vec::new(), with_data: true };
    let entries = daemon.control().list_objects(request).await?.into_inner();
    list_reply(&call, entries, move |entry| entry.object.filter(|it| wants_object(&filters, it)).map(|it| object(&it)))
        .await
}

async fn create<const IS_SECRET: bool>(mut call: Call) -> Answer {
    let (kind, word) = kind(IS_SECRET);
    let spec = call.json::<ObjectBody>().await?.into_spec(kind)?;
    let name = spec.name.clone();
    let daemon = DaemonConnection::to_manager(&call).await?;
    match daemon.control().create_object(pb::CreateObjectRequest { spec: Some(spec) }).await {
        Ok(reply) => {
            let id = meta_id(reply.into_inner().object.unwrap_or_default().meta.as_ref());
            Ok(Reply::json_with(StatusCode::CREATED, &json!({"ID": id})))
        }
        Err(status) if status.code() == Code::AlreadyExists => {
            Err(HttpError::conflict(format!("rpc error: code = AlreadyExists desc = {word} {name} already exists")))
        }
        Err(status) => Err(status.into()),
    }
}

async fn inspect<const IS_SECRET: bool>(call: Call) -> Answer {
    let daemon = DaemonConnection::for_reading(&call, is_command_line(&call)).await?;
    object_reply(object(&get(&daemon, IS_SECRET, &call.name).await?))
}

async fn remove<const IS_SECRET: bool>(call: Call) -> Answer {
    let (kind, word) = kind(IS_SECRET);
    let daemon = DaemonConnection::to_manager(&call).await?;
    let request = pb::ObjectRequest { kind: kind.into(), r#ref: call.name.clone() };
    daemon.control().remove_object(request).await.map_err(lookup_error(word, &call.name))?;
    Ok(Reply::status(StatusCode::NO_CONTENT))
}

async fn update<const IS_SECRET: bool>(mut call: Call) -> Answer {
    let (kind, word) = kind(IS_SECRET);
    let body: ObjectBody = call.json().await?;
    let version = requested_version(&call, word)?;
    let daemon = DaemonConnection::to_manager(&call).await?;
    let stored = get(&daemon, IS_SECRET, &call.name).await?;
    let request = body.into_update(&stored.spec.unwrap_or_default())?;
    let r#ref = meta_id(stored.meta.as_ref());
    daemon.control().update_object(pb::UpdateObjectRequest { kind: kind.into(), r#ref, version, ..request }).await?;
    Ok(Reply::status(StatusCode::OK))
}
