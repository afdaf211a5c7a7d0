//! The RPCs for the whole cluster: its settings, its join tokens, autolock and backups.

use std::sync::Arc;

use skep_proto::convert::required;
use skep_proto::model::{Cluster, ClusterSpec, Moment, Node, NodeState, TokenSecret, UnlockKey};
use skep_proto::pb;
use skep_proto::pb::backup_part::Part;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::control::{ReplyStream, propose, propose_newest};
use crate::api::ApiError;
use crate::api::service_progress::to_u32;
use crate::api::tokens::{self, TokenOptions};
use skep_manager_state::limits::BACKUP_TIME_MAX;
use skep_manager_state::store::{CallStore, Change, LeaderState, State, StoreView};
use skep_manager_state::sys;

/// Maximum number of backup parts that are queued for the client. Each part has a few hundred
/// kilobytes.
const BACKUP_PARTS_MAX: usize = 4;

type BackupSender = mpsc::Sender<Result<pb::BackupPart, Status>>;

pub(super) fn get(store: &StoreView) -> Result<pb::ClusterReply, ApiError> {
    let state = store.read();
    let cluster = state.cluster().ok_or(ApiError::NoCluster)?;
    let addresses = state.managers().filter_map(|node| node.manager.as_ref()).map(|manager| manager.address.clone());
    let manager_addresses: Vec<String> = addresses.collect();
    // Never send the private key of the root certificate. Send the unlock key only in the reply
    // to `get_unlock_key`.
    let mut cluster = pb::Cluster { root_key: String::new(), lock: None, ..cluster.as_ref().into() };
    if let Some(rotation) = &mut cluster.rotation {
        rotation.key.clear();
    }
    Ok(pb::ClusterReply {
        cluster: Some(cluster),
        nodes: to_u32(state.nodes().count()),
        managers: to_u32(manager_addresses.len()),
        manager_addresses,
        notify: super::notify::status(&state),
        pending_locks: pending_locks(&state, &store.leader_state()),
    })
}

/// Changes the settings of the cluster.
pub(super) async fn update(store: &CallStore, request: pb::UpdateClusterRequest) -> Result<pb::ClusterReply, ApiError> {
    let mut spec = ClusterSpec::try_from(required(request.spec, "update cluster request", "spec")?)?;
    if request.version == 0 {
        return Err(ApiError::NoVersion { what: "the swarm".to_owned() });
    }
    let mut cluster = Cluster::clone(store.read().cluster().ok_or(ApiError::NoCluster)?);
    if spec.raft != cluster.spec.raft {
        return Err(ApiError::RaftTiming);
    }
    if spec.overlay != cluster.spec.overlay {
        return Err(ApiError::OverlaySettings);
    }
    if spec.encryption == pb::DataPathEncryption::Unspecified {
        spec.encryption = cluster.spec.encryption;
    }
    (cluster.meta.version, cluster.spec) = (request.version, spec);
    cluster.lock = cluster.lock.with_enabled(spec.autolock, new_unlock_key());
    propose(store, Change::PutCluster(Box::new(cluster))).await?;
    get(store)
}

/// Replaces the join token of a role. Nodes can no longer join with the old token. Nodes that
/// have already joined stay in the cluster.
pub(super) async fn rotate_token(store: &CallStore, request: &pb::TokenRequest) -> Result<pb::TokenReply, ApiError> {
    write_tokens(store, request, TokenOptions::rotate).await
}

/// Creates an additional join token with a time limit or a usage limit.
pub(super) async fn create_token(store: &CallStore, request: &pb::TokenRequest) -> Result<pb::TokenReply, ApiError> {
    write_tokens(store, request, TokenOptions::create).await
}

async fn write_tokens(
    store: &CallStore,
    request: &pb::TokenRequest,
    write: fn(TokenOptions, &mut Cluster, TokenSecret, Moment) -> Result<(), ApiError>,
) -> Result<pb::TokenReply, ApiError> {
    let options = TokenOptions::new(request)?;
    let (secret, now) = (TokenSecret::new(sys::random_bits()), sys::now());
    let change = |state: &State| {
        let mut cluster = Cluster::clone(state.cluster().ok_or(ApiError::NoCluster)?);
        write(options, &mut cluster, secret, now)?;
        Ok(Change::PutCluster(Box::new(cluster)))
    };
    propose_newest(store, change).await?;
    let token = store.read().cluster().and_then(|cluster| tokens::with_secret(cluster, secret));
    // If the token is missing, another request has already replaced it.
    let token = token.ok_or(ApiError::TokenGone)?;
    Ok(pb::TokenReply { token, manager_addresses: get(store)?.manager_addresses })
}

/// Returns the unlock key with the requested id, or the current key if the request contains no
/// id.
pub(super) fn unlock_key(store: &StoreView, request: &pb::UnlockKeyRequest) -> Result<pb::UnlockKeyReply, ApiError> {
    let state = store.read();
    let lock = &state.cluster().ok_or(ApiError::NoCluster)?.lock;
    if request.id.is_empty() {
        return lock.key.as_ref().map(unlock_key_reply).ok_or(ApiError::AutolockOff { what: "show" });
    }
    let id = request.id.parse()?;
    lock.find(id).map(unlock_key_reply).ok_or(ApiError::NoUnlockKey { id })
}

/// Replaces the current unlock key.
pub(super) async fn rotate_unlock_key(store: &CallStore) -> Result<pb::UnlockKeyReply, ApiError> {
    let new_key = new_unlock_key();
    let change = |state: &State| {
        let mut cluster = Cluster::clone(state.cluster().ok_or(ApiError::NoCluster)?);
        if cluster.lock.key.is_none() {
            return Err(ApiError::AutolockOff { what: "replace" });
        }
        cluster.lock = cluster.lock.with_key(Some(new_key.clone()));
        Ok(Change::PutCluster(Box::new(cluster)))
    };
    propose_newest(store, change).await?;
    Ok(unlock_key_reply(&new_key))
}

pub(super) fn back_up(store: &StoreView, backups: &Arc<Semaphore>) -> Result<ReplyStream<pb::BackupPart>, ApiError> {
    let place = Arc::clone(backups).try_acquire_owned().map_err(|_| ApiError::Backups)?;
    let (out, parts) = mpsc::channel(BACKUP_PARTS_MAX);
    let (store, deadline) = (store.clone(), Instant::now() + BACKUP_TIME_MAX);
    tokio::task::spawn_blocking(move || {
        // Ignore errors. They mean that the client has disconnected or is too slow, so an error
        // message would not reach it.
        let _ = write_backup(&store, &out, deadline);
        drop(place);
    });
    Ok(Box::pin(ReceiverStream::new(parts)))
}

/// Returns a new random unlock key.
pub(super) fn new_unlock_key() -> UnlockKey {
    UnlockKey::new(sys::random_key())
}

/// Returns the managers that have not yet applied the latest autolock setting or unlock key. This
/// includes managers that have not reported their lock version.
pub(super) fn pending_locks(state: &State, leader_state: &LeaderState) -> Vec<pb::PendingLock> {
    let version = state.cluster().map_or(0, |cluster| cluster.lock.version);
    let is_current =
        |node: &Node| leader_state.credentials(node.id).is_some_and(|credentials| credentials.lock == version);
    let wait = |node: &Arc<Node>| pb::PendingLock {
        name: node.description.hostname.clone(),
        down: node.status.state == NodeState::Down,
    };
    state.managers().filter(|node| version > 0 && !is_current(node)).map(wait).collect()
}

fn unlock_key_reply(key: &UnlockKey) -> pb::UnlockKeyReply {
    pb::UnlockKeyReply { key: key.to_string(), id: key.id().to_string() }
}

/// Sends all parts of the backup. Returns `None` if a part could not be sent. The client then gets
/// no end marker.
fn write_backup(store: &StoreView, out: &BackupSender, deadline: Instant) -> Option<()> {
    let send = |part| {
        let sending = out.send(Ok(pb::BackupPart { part: Some(part) }));
        Handle::current().block_on(timeout_at(deadline, sending)).ok()?.ok()
    };
    let snapshot = store.snapshot();
    let cluster_id = store.read().cluster().map(|cluster| cluster.id.to_bytes()).unwrap_or_default();
    let (taken_at, version) = (sys::now().0, env!("CARGO_PKG_VERSION").to_owned());
    send(Part::Header(pb::BackupHeader { cluster_id, taken_at, version, index: snapshot.index() }))?;
    let mut end = pb::BackupEnd::default();
    for chunk in snapshot {
        // If a chunk fails, the end marker is not sent, so the client knows that the backup is
        // incomplete.
        let chunk = chunk.ok()?;
        end.nodes += chunk.nodes.len() as u64;
        end.services += chunk.services.len() as u64;
        end.tasks += chunk.tasks.len() as u64;
        end.objects += chunk.objects.len() as u64;
        send(Part::Chunk(Box::new(chunk)))?;
    }
    send(Part::End(end))
}
