//! API endpoints for volumes.

use std::collections::BTreeMap;

use http::StatusCode;
use skep_engine::container::{ContainerState, RemoveRequest};
use skep_engine::event::EventKind;
use skep_engine::volume::{NewVolume, VolumeError};
use skep_proto::pb;

use super::{Answer, blocking};
use crate::call::{Call, Reply};
use crate::error::HttpError;
use crate::model::{
    TASK_LABEL, VOLUME_FILTERS, Volume, VolumeCreate, VolumeList, VolumePruneReport, VolumeSnapshotReport, is_prunable,
    wants_volume,
};
use crate::request::ApiVersion;

routes! {
    GET "/volumes" => list,
    POST "/volumes/create" => create,
    POST "/volumes/prune" => prune,
    POST "/volumes/{}/restore" => restore,
    POST "/volumes/{}/import" => import,
    GET "/volumes/{}" => inspect,
    PUT "/volumes/{}" => update,
    DELETE "/volumes/{}" => remove,
}

async fn list(call: Call) -> Answer {
    let filters = call.query.filters(&VOLUME_FILTERS)?;
    let dangling = filters.flag("dangling")?;
    let all = call.api.config.volumes.clone();
    let all = blocking(move || all.list()).await;
    let volumes = all.into_iter().filter(|volume| wants_volume(&filters, dangling, volume)).map(Volume::from);
    Ok(Reply::json(&VolumeList { volumes: volumes.collect(), warnings: None }))
}

async fn create(mut call: Call) -> Answer {
    let body: VolumeCreate = call.json_or_default().await?;
    if body.cluster_volume_spec.is_some() {
        return Err(HttpError::unsupported("Skep has no cluster volumes; create a local volume instead"));
    }
    let request = NewVolume { name: body.name, driver: body.driver, options: body.driver_opts, labels: body.labels };
    let volumes = call.api.config.volumes.clone();
    let volume = blocking(move || volumes.create(request)).await?;
    Ok(Reply::json_with(StatusCode::CREATED, &Volume::from(volume)))
}

async fn inspect(call: Call) -> Answer {
    let volumes = call.api.config.volumes.clone();
    let volume = blocking(move || volumes.get(&call.name)).await?;
    Ok(Reply::json(&Volume::from(volume)))
}

/// Always returns an error, because only cluster volumes can be changed, and Skep has none.
async fn update(_: Call) -> Answer {
    Err(HttpError::unavailable("volume update only valid for cluster volumes, but swarm is unavailable"))
}

/// Removes a volume. Docker lacks the parameter `snapshot`, with the values of [`pb::RemovalSnapshot`].
async fn remove(call: Call) -> Answer {
    let force = call.query.flag("force");
    let wish = call.query.optional("snapshot").map(str::to_owned);
    if wish.as_deref().is_some_and(|it| !["try", "require", "skip"].contains(&it)) {
        return Err(HttpError::invalid("the parameter snapshot must be try, require or skip"));
    }
    let volumes = call.api.config.volumes.clone();
    // Ended tasks still refer to an old copy, or to the data of their service. They never start again.
    let containers = &call.api.config.containers;
    let is_ended_task = |id: &String| {
        containers
            .get(id)
            .is_ok_and(|it| it.state == ContainerState::Exited && it.config.spec.labels.contains_key(TASK_LABEL))
    };
    let is_forced = force && volumes.bindings().copies.iter().any(|copy| copy.source == call.name);
    let found =
        volumes.get(&call.name).ok().filter(|it| it.is_old() || (is_forced && it.users.iter().all(is_ended_task)));
    let leaves = force || !volumes.bindings().copies.iter().any(|copy| copy.source == call.name && copy.is_in_use);
    let doomed = volumes.get(&call.name).ok().filter(|it| leaves && (it.users.is_empty() || found.is_some()));
    let snapshot = match doomed.filter(|it| wish.as_deref() != Some("skip") && !it.is_old()) {
        Some(volume) => snapshot_before_removal(&call, volume).await,
        None => None,
    };
    let failed = snapshot.as_ref().filter(|it| it.has_failed());
    let stays = failed.is_some() && wish.as_deref() == Some("require");
    if let Some(failed) = failed
        && !(stays || force)
    {
        return Err(HttpError::conflict(format!("remove {}: {}", call.name, failed.refusal("add --force"))));
    }
    let reply = match snapshot.filter(|_| wish.is_some()) {
        Some(pb::SafetySnapshot { command, message, .. }) => Reply::json(&VolumeSnapshotReport { command, message }),
        None => Reply::status(StatusCode::NO_CONTENT),
    };
    if stays {
        return Ok(reply);
    }
    for id in found.into_iter().flat_map(|volume| volume.users) {
        if containers.get(&id).is_ok_and(|container| container.config.spec.labels.contains_key(TASK_LABEL)) {
            containers.remove(&id, RemoveRequest { force: false, volumes: true }).await?;
        }
    }
    blocking(move || volumes.remove(&call.name, force)).await?;
    Ok(reply)
}

/// Asks the leader only about a volume that a service has written, or that has had snapshots. So other
/// removals do not depend on the managers.
async fn snapshot_before_removal(call: &Call, volume: skep_engine::volume::Volume) -> Option<pb::SafetySnapshot> {
    let volumes = &call.api.config.volumes;
    let is_bound = volumes.bindings().copies.iter().any(|copy| copy.source == volume.name);
    let cache = volumes.snapshot_dir().join(&volume.name);
    if !is_bound && !blocking(move || cache.exists()).await {
        return None;
    }
    let found = pb::FoundVolume { name: volume.name, labels: volume.labels, ..Default::default() };
    let snapshot = call.api.config.node.snapshot_before_removal(found).await?;
    if snapshot.has_failed() {
        tracing::warn!("{}", snapshot.message);
    }
    Some(snapshot)
}

/// Lets containers use the old copy of a moved volume again. Docker has no such call.
async fn restore(call: Call) -> Answer {
    let volumes = call.api.config.volumes.clone();
    blocking(move || volumes.restore(&call.name)).await?;
    Ok(Reply::status(StatusCode::NO_CONTENT))
}

/// Creates a volume from the stream that `skep migrate import` sends. Docker has no such call.
async fn import(mut call: Call) -> Answer {
    let labels = serde_json::from_str(call.query.optional("labels").unwrap_or("{}"))
        .map_err(|error| HttpError::invalid(format!("the labels must be a JSON object with texts: {error}")))?;
    let size_bytes = call.query.number("size")?.and_then(|size| size.try_into().ok()).unwrap_or(0);
    let (volumes, name, mut stream) = (call.api.config.volumes.clone(), call.name.clone(), call.archive_body());
    blocking(move || volumes.import(&name, labels, size_bytes, &mut stream)).await?;
    Ok(Reply::status(StatusCode::CREATED))
}

/// Removes the volumes that no container uses, except for the data of services. Since API version
/// 1.42, named volumes are removed only if the client sets the filter `all`.
async fn prune(call: Call) -> Answer {
    let filters = call.query.filters(&["all", "label", "label!"])?;
    let all = match filters.values("all").next() {
        None => call.version < ApiVersion(1, 42),
        Some("1" | "t" | "T" | "true" | "True" | "TRUE") => true,
        Some("0" | "f" | "F" | "false" | "False" | "FALSE") => false,
        Some(text) => {
            let message = format!("invalid filter 'all': strconv.ParseBool: parsing {text:?}: invalid syntax");
            return Err(HttpError::invalid(message));
        }
    };
    let volumes = call.api.config.volumes.clone();
    let report = blocking(move || {
        let mut report = VolumePruneReport::default();
        for volume in volumes.list().into_iter().filter(|volume| is_prunable(&filters, all, volume)) {
            match volumes.prune_one(&volume.name) {
                Ok(size) => {
                    report.pruned.volumes_deleted.push(volume.name);
                    report.pruned.space_reclaimed += size;
                }
                Err(VolumeError::Bound { name, services }) => drop(report.volumes_kept.insert(name, services)),
                // A container may have started to use the volume since it was listed.
                Err(error) => tracing::info!(%error, volume = volume.name, "a volume was not pruned"),
            }
        }
        report
    });
    let report = report.await;
    let attributes = BTreeMap::from([("reclaimed".to_owned(), report.pruned.space_reclaimed.to_string())]);
    call.api.config.events.publish(EventKind::Volume, "prune", "", attributes);
    Ok(Reply::json(&report))
}

/// Returns all volumes with the sizes of their files. As in Docker, -1 is an unknown size.
pub(super) async fn disk_usage(call: &Call) -> Vec<Volume> {
    let volumes = call.api.config.volumes.clone();
    blocking(move || {
        let usage = volumes.list().into_iter().map(|volume| {
            let size = volumes.size_bytes(&volume.name).map_or(-1, u64::cast_signed);
            let users = volume.users.len();
            Volume::from(volume).with_usage(users, size)
        });
        usage.collect()
    })
    .await
}
