//! API endpoints for `docker swarm`.

use http::StatusCode;
use serde_json::json;
use skep_api::json::cluster::{ClusterSpecBody, InitBody, JoinBody, UnlockBody, cluster_with_tokens};
use skep_api::json::id_text;
use skep_proto::pb;
use skep_proto::reason::Reason;

use super::daemon::{DaemonConnection, refusal, requested_version};
use crate::call::{Call, Reply};
use crate::endpoint::Answer;
use crate::error::HttpError;
use crate::node::SwarmState;
use crate::status::out_of_sequence;

const ALREADY_A_MEMBER: &str =
    "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";

routes! {
    GET "/swarm" => inspect,
    GET "/swarm/unlockkey" => unlock_key,
    POST "/swarm/init" => init,
    POST "/swarm/join" => join,
    POST "/swarm/leave" => leave,
    POST "/swarm/update" => update,
    POST "/swarm/unlock" => unlock,
}

fn state(call: &Call) -> SwarmState {
    call.api.config.node.swarm().state
}

async fn get(daemon: &DaemonConnection) -> Result<pb::Cluster, HttpError> {
    Ok(daemon.control().get_cluster(pb::Empty {}).await?.into_inner().cluster.unwrap_or_default())
}

async fn inspect(call: Call) -> Answer {
    let daemon = DaemonConnection::to_manager(&call).await?;
    Ok(Reply::json(&cluster_with_tokens(&get(&daemon).await?)))
}

/// Returns the unlock key, or an empty text if autolock is off.
async fn unlock_key(call: Call) -> Answer {
    let daemon = DaemonConnection::to_manager(&call).await?;
    let mut key = String::new();
    if get(&daemon).await?.spec.is_some_and(|spec| spec.autolock) {
        key = daemon.control().get_unlock_key(pb::UnlockKeyRequest::default()).await?.into_inner().key;
    }
    Ok(Reply::json(&json!({"UnlockKey": key})))
}

async fn init(mut call: Call) -> Answer {
    let request = call.json::<InitBody>().await?.into_request()?;
    if !request.force_new_cluster && state(&call) != SwarmState::Inactive {
        return Err(HttpError::unavailable(ALREADY_A_MEMBER));
    }
    let reply = DaemonConnection::open(&call).await?.local().swarm_init(request).await?.into_inner();
    Ok(Reply::json(&id_text(&reply.node_id)))
}

/// Joins a swarm. Tries the managers in the order given in the request. A node that is already in
/// this swarm may join again, in order to learn a new manager address.
async fn join(mut call: Call) -> Answer {
    let requests = call.json::<JoinBody>().await?.into_requests()?;
    let daemon = DaemonConnection::open(&call).await?;
    let mut error = HttpError::invalid("at least 1 RemoteAddr is required to join");
    for request in requests {
        match daemon.local().swarm_join(request).await {
            Ok(_) => return Ok(Reply::status(StatusCode::OK)),
            Err(status) if Reason::of(&status) == Some(Reason::AlreadyAMember) => {
                return Err(HttpError::unavailable(ALREADY_A_MEMBER));
            }
            Err(status) => error = status.into(),
        }
    }
    Err(error)
}

async fn leave(call: Call) -> Answer {
    let (swarm, force) = (call.api.config.node.swarm(), call.query.flag("force"));
    if swarm.state == SwarmState::Inactive {
        return Err(HttpError::unavailable("This node is not part of a swarm"));
    }
    match DaemonConnection::open(&call).await?.local().swarm_leave(pb::SwarmLeaveRequest { force }).await {
        Ok(_) => Ok(Reply::status(StatusCode::OK)),
        Err(status) if !force && swarm.is_manager => Err(HttpError::unavailable(format!(
            "You are attempting to leave the swarm on a node that is participating as a manager: {}",
            status.message()
        ))),
        Err(status) => Err(status.into()),
    }
}

/// Changes the settings of the swarm. Then rotates the join tokens, the unlock key and the root
/// certificate, if the client asks for that.
async fn update(mut call: Call) -> Answer {
    let body: ClusterSpecBody = call.json_or_default().await?;
    let version = requested_version(&call, "swarm")?;
    let daemon = DaemonConnection::to_manager(&call).await?;
    let cluster = get(&daemon).await?;
    if cluster.meta.is_none_or(|meta| meta.version != version) {
        return Err(out_of_sequence());
    }
    let mut spec = cluster.spec.unwrap_or_default();
    let force_rotate = spec.force_rotate;
    body.apply(&mut spec)?;
    let has_key = spec.autolock;
    daemon.control().update_cluster(pb::UpdateClusterRequest { version, spec: Some(spec) }).await?;
    for (flag, role) in [("rotateWorkerToken", pb::NodeRole::Worker), ("rotateManagerToken", pb::NodeRole::Manager)] {
        if call.query.flag(flag) {
            daemon.control().rotate_token(pb::TokenRequest { role: role.into(), ..Default::default() }).await?;
        }
    }
    if has_key && call.query.flag("rotateManagerUnlockKey") {
        daemon.control().rotate_unlock_key(pb::Empty {}).await?;
    }
    if let Some(request) = body.into_rotation(force_rotate) {
        daemon.authority().rotate_root(request).await?;
    }
    Ok(Reply::status(StatusCode::OK))
}

async fn unlock(mut call: Call) -> Answer {
    let body: UnlockBody = call.json().await?;
    match state(&call) {
        SwarmState::Locked => {}
        SwarmState::Active => return Err(HttpError::conflict("swarm is not locked")),
        _ => return Err(refusal(&call)),
    }
    DaemonConnection::open(&call).await?.local().swarm_unlock(pb::SwarmUnlockRequest { key: body.unlock_key }).await?;
    Ok(Reply::status(StatusCode::OK))
}
