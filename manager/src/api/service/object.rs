//! RPCs for configs, secrets and other named objects. All kinds of objects use the same RPCs.

use std::collections::BTreeSet;

use skep_proto::convert::{object_kind, required};
use skep_proto::model::object::check_labels;
use skep_proto::model::token::is_same_secret;
use skep_proto::model::{Object, ObjectId, ObjectKind, ObjectSpec};
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;
use tokio::sync::mpsc;
use tonic::Status;

use super::control::{ReplyStream, propose, propose_newest, stream_entries};
use super::service::with_producer;
use crate::api::{ApiError, lookup};
use skep_manager_platform::stack::object_versions::plan_version;
use skep_manager_state::store::{CallStore, Change, State, StoreView, Topics};
use skep_manager_state::sys;

/// Maximum number of objects that are converted under one read lock on the state. The limit is low
/// because a config can be as large as one megabyte.
const PAGE_MAX: usize = 16;

/// Maximum number of changes that are queued for a slow client. While the queue is full, further
/// changes of the same object are merged into one.
const CHANGES_MAX: usize = 16;

pub(super) async fn create(store: &CallStore, request: pb::CreateObjectRequest) -> Result<pb::ObjectReply, ApiError> {
    let spec = ObjectSpec::try_from(required(request.spec, "create request", "spec")?)?;
    spec.check()?;
    let (id, kind) = (ObjectId::new(sys::random_id()), spec.content.kind());
    propose(store, Change::CreateObject { id, spec: Box::new(spec) }).await?;
    object_reply(store, kind, id)
}

pub(super) fn get(store: &StoreView, request: &pb::ObjectRequest) -> Result<pb::ObjectReply, ApiError> {
    let state = store.read();
    let object = lookup::object(&state, object_kind(request.kind)?, &request.r#ref)?;
    Ok(reply(object, true))
}

pub(super) fn list(
    store: &StoreView,
    request: &pb::ListObjectsRequest,
) -> Result<ReplyStream<pb::ObjectReply>, ApiError> {
    let (kind, with_data) = (object_kind(request.kind)?, request.with_data);
    let ids = selected(&store.read(), kind, &request.refs)?;
    let entry = move |state: &State, _: &_, id| state.object(kind, id).map(|object| reply(object, with_data));
    Ok(stream_entries(store.clone(), &ids, PAGE_MAX, entry))
}

pub(super) fn watch(
    store: &StoreView,
    request: &pb::ListObjectsRequest,
) -> Result<ReplyStream<pb::ObjectChange>, ApiError> {
    let (kind, with_data) = (object_kind(request.kind)?, request.with_data);
    let (sender, receiver) = mpsc::channel(CHANGES_MAX);
    Ok(Box::pin(with_producer(receiver, send_changes(store.clone(), (kind, with_data), sender))))
}

pub(super) async fn update(store: &CallStore, request: pb::UpdateObjectRequest) -> Result<pb::ObjectReply, ApiError> {
    let pb::UpdateObjectRequest { kind, r#ref, version: if_version, labels, expected_data } = request;
    let kind = object_kind(kind)?;
    check_labels(kind, &labels)?;
    let object = |state: &State| {
        let object = lookup::object(state, kind, &r#ref)?;
        let is_same = expected_data.is_empty() || is_same_secret(object.spec.content.data(), &expected_data);
        if is_same { Ok(object.id) } else { Err(ApiError::OtherData { what: format!("{kind} {}", object.spec.name) }) }
    };
    let id = object(&store.read())?;
    if if_version == 0 {
        return Err(ApiError::NoVersion { what: format!("{kind} {ref}") });
    }
    propose(store, Change::SetObjectLabels { id, if_version, labels }).await?;
    object_reply(store, kind, id)
}

pub(super) async fn add_version(
    store: &CallStore,
    request: pb::AddObjectVersionRequest,
) -> Result<pb::AddObjectVersionReply, ApiError> {
    let (kind, data) = (object_kind(request.kind)?, zeroize::Zeroizing::new(request.data));
    store.write(|state| plan_version(state, lookup::object(state, kind, &request.r#ref)?, &data)).await
}

pub(super) async fn remove(store: &CallStore, request: &pb::ObjectRequest) -> Result<(), ApiError> {
    let kind = object_kind(request.kind)?;
    let change = |state: &State| {
        let object = lookup::object(state, kind, &request.r#ref)?;
        Ok(Change::RemoveObject { id: object.id, if_version: object.meta.version })
    };
    propose_newest(store, change).await.map(drop)
}

fn object_reply(store: &StoreView, kind: ObjectKind, id: ObjectId) -> Result<pb::ObjectReply, ApiError> {
    let state = store.read();
    let object = state.object(kind, id).ok_or_else(|| lookup::not_found(kind.word(), &id))?;
    Ok(reply(object, false))
}

/// Returns the ids of the objects listed in `refs`. An empty list selects all objects of this kind.
fn selected(state: &State, kind: ObjectKind, refs: &[String]) -> Result<Vec<ObjectId>, ApiError> {
    if refs.is_empty() {
        return Ok(state.objects(kind).map(|object| object.id).collect());
    }
    refs.iter().map(|word| Ok(lookup::object(state, kind, word)?.id)).collect()
}

/// Converts an object for a client. The reply never contains the data of a secret. It contains the
/// data of a config if `with_data` is set.
fn reply(object: &Object, with_data: bool) -> pb::ObjectReply {
    let bytes = object.spec.content.data().len() as u64;
    let mut object = pb::Object::from(object);
    match object.spec.as_mut().and_then(|spec| spec.content.as_mut()) {
        Some(Content::Config(_)) if with_data => {}
        Some(Content::Config(file) | Content::Secret(file)) => zeroize::Zeroize::zeroize(&mut file.data),
        Some(Content::Network(network)) => network.subnets.iter_mut().for_each(|subnet| subnet.last_given.clear()),
        Some(Content::Stack(stack)) => stack.revisions.iter_mut().for_each(|revision| revision.snapshot.clear()),
        Some(Content::Image(_)) | None => {}
    }
    pb::ObjectReply { object: Some(object), bytes }
}

/// Sends all objects of a kind, and then each change, until the client disconnects.
async fn send_changes(
    store: StoreView,
    (kind, with_data): (ObjectKind, bool),
    out: mpsc::Sender<Result<pb::ObjectChange, Status>>,
) {
    let mut subscription = store.subscribe_to(Topics { objects: true, ..Topics::NONE });
    let mut ids: BTreeSet<ObjectId> = store.read().objects(kind).map(|object| object.id).collect();
    let mut caught_up = false;
    loop {
        for id in std::mem::take(&mut ids) {
            let Ok(place) = out.reserve().await else { return };
            let changed = store.read().object(kind, id).map(|object| reply(object, with_data));
            let removed = if changed.is_none() { id.to_bytes() } else { Vec::new() };
            place.send(Ok(pb::ObjectChange { changed, removed, caught_up: false }));
        }
        if !caught_up {
            caught_up = true;
            let change = pb::ObjectChange { caught_up, ..pb::ObjectChange::default() };
            if out.send(Ok(change)).await.is_err() {
                return;
            }
        }
        let changed = tokio::select! {
            () = out.closed() => return,
            changed = subscription.changed() => changed,
        };
        if changed.all {
            // The whole state was replaced, so it is not known which objects were removed.
            let status = Status::unavailable("failed to watch: this manager received a new state; watch again");
            drop(out.send(Err(status)).await);
            return;
        }
        ids.extend(changed.objects.into_iter().filter(|(changed, _)| *changed == kind).map(|(_, id)| id));
    }
}
