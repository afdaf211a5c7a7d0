//! Lists and describes containers.

use std::collections::BTreeMap;

use skep_engine::container::{ContainerDetails, ContainerState, RemoveRequest};
use skep_engine::event::EventKind;

use super::{Answer, blocking};
use crate::call::{ApiConfig, Call, Reply, now_ns};
use crate::error::HttpError;
use crate::model::{
    ContainerFilter, ContainerSummary, ContainersPruned, FilterContext, container_inspect, container_summary,
    with_confinement, with_paths,
};
use crate::request::{Filters, parse_moment};

routes! {
    GET "/containers/json" => list,
    POST "/containers/prune" => prune,
    GET "/containers/{}/json" => inspect,
}

async fn list(call: Call) -> Answer {
    let query = &call.query;
    let filters = query.filters(&skep_wire::bodies::CONTAINER_FILTERS)?;
    let limit = query.optional("limit").map(|text| {
        let message = format!("strconv.Atoi: parsing {text:?}: invalid syntax");
        text.parse::<i64>().map_err(|_| HttpError::internal(message))
    });
    let limit = limit.transpose()?.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let (api, all) = (call.api.config.clone(), query.flag("all") || limit.is_some());
    let containers = blocking(move || select(&api, filters, all)).await?;
    let now_ns = now_ns();
    let mut summaries = Vec::new();
    for container in containers.iter().take(limit.unwrap_or(usize::MAX)) {
        let summary = summarize(&call, container, now_ns);
        if !query.flag("size") {
            summaries.push(summary);
        } else if let Some(size) = size(&call.api.config, container).await {
            summaries.push(summary.with_size(size));
        }
    }
    Ok(Reply::json(&summaries))
}

fn summarize(call: &Call, container: &ContainerDetails, now_ns: u64) -> ContainerSummary {
    let config = &call.api.config;
    container_summary(call.version, container, &config.settings, now_ns)
        .with_current_image(|name| config.images.store().id_of(name).map(|id| id.to_string()))
}

/// Returns the containers that match the filters, newest first. Stopped containers are included
/// only if `all` is set or a filter selects them.
fn select(api: &ApiConfig, filters: Filters, all: bool) -> Result<Vec<ContainerDetails>, HttpError> {
    let context = FilterContext {
        image_id: &|name| api.images.get(name).ok().map(|details| details.image.id),
        created_ns: &|name| Ok(api.containers.get(name)?.created_ns),
    };
    let filter = ContainerFilter::new(filters, &context)?;
    let all = all || filter.wants_stopped();
    let is_running = |container: &ContainerDetails| {
        matches!(container.state, ContainerState::Running | ContainerState::Paused | ContainerState::Restarting)
    };
    let is_selected =
        |container: &ContainerDetails| (all || is_running(container)) && filter.select(container, &api.settings);
    Ok(api.containers.list().into_iter().filter(is_selected).collect())
}

/// Returns the sizes of the writable layer and of the root filesystem, or `None` if the container
/// was removed in the meantime.
async fn size(api: &ApiConfig, container: &ContainerDetails) -> Option<(u64, u64)> {
    let size = api.containers.size_bytes(&container.id).await;
    size.inspect_err(|error| tracing::debug!(%error, container = container.id, "the size is unknown")).ok()
}

async fn inspect(call: Call) -> Answer {
    let config = &call.api.config;
    let container = config.containers.get(&call.name)?;
    let id = skep_runtime::ContainerId::new(container.id.as_str()).ok();
    let confinement = id.and_then(|id| config.containers.runtime().confinement(&id)).unwrap_or_default();
    let mut answer = with_confinement(container_inspect(&container, &config.settings), confinement);
    answer = with_paths(answer, &container, config.containers.runtime());
    if call.query.flag("size") {
        let (writable, root) = config.containers.size_bytes(&container.id).await?;
        (answer.size_rw, answer.size_root_fs) = (Some(writable), Some(root));
    }
    Ok(Reply::json(&answer))
}

/// Removes the stopped containers that match the filters.
async fn prune(call: Call) -> Answer {
    let filters = call.query.filters(&["label", "label!", "until"])?;
    let now_ns = now_ns();
    let until = filters.values("until").map(|text| parse_moment(text, now_ns)).collect::<Result<Vec<u64>, _>>()?;
    let config = &call.api.config;
    let is_pruned = |container: &ContainerDetails| {
        matches!(container.state, ContainerState::Created | ContainerState::Exited | ContainerState::Dead)
            && filters.allows_labels(&container.config.spec.labels)
            && until.iter().all(|until| container.created_ns < *until)
    };
    let (mut removed, mut space_reclaimed) = (Vec::new(), 0);
    for container in config.containers.list().into_iter().filter(is_pruned) {
        let (writable, _) = size(config, &container).await.unwrap_or_default();
        match config.containers.remove(&container.id, RemoveRequest::default()).await {
            Ok(()) => {
                removed.push(container.id);
                space_reclaimed += writable;
            }
            // The removal can fail if a client has started the container since it was listed.
            Err(error) => tracing::info!(%error, container = container.id, "a container was not pruned"),
        }
    }
    let attributes = BTreeMap::from([("reclaimed".to_owned(), space_reclaimed.to_string())]);
    config.events.publish(EventKind::Container, "prune", "", attributes);
    let containers_deleted = Some(removed).filter(|removed| !removed.is_empty());
    Ok(Reply::json(&ContainersPruned { containers_deleted, space_reclaimed }))
}

/// Returns all containers with their sizes.
pub(super) async fn disk_usage(call: &Call) -> Vec<ContainerSummary> {
    let (config, now_ns) = (&call.api.config, now_ns());
    let mut usage = Vec::new();
    for container in config.containers.list() {
        if let Some(size) = size(config, &container).await {
            usage.push(summarize(call, &container, now_ns).with_size(size));
        }
    }
    usage
}
