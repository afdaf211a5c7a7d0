//! Starts, stops, changes and removes containers.

use std::collections::BTreeMap;
use std::fs;
use std::thread::available_parallelism;

use http::StatusCode;
use jiff::tz::TimeZone;
use skep_engine::container::{
    ContainerError, ContainerState, RemoveRequest, RestartPolicy, StopRequest, UpdateRequest,
};
use skep_runtime::container::TerminalSize;
use skep_runtime::disk::{RESPONSE_TIME_MAX, check_responds};

use super::{Answer, blocking};
use crate::call::{Call, Reply, now_ns, read_machine};
use crate::error::HttpError;
use crate::model::{
    HostConfig, StoredRequest, TopContext, Updated, check_name, created_sources, process_table, resources,
    restart_policy, stop_timeout,
};
use crate::request::{ApiVersion, Query};

routes! {
    GET "/containers/{}/top" => top,
    POST "/containers/{}/kill" => kill,
    POST "/containers/{}/pause" => pause,
    POST "/containers/{}/unpause" => unpause,
    POST "/containers/{}/restart" => restart,
    POST "/containers/{}/start" => start,
    POST "/containers/{}/stop" => stop,
    POST "/containers/{}/resize" => resize,
    POST "/containers/{}/rename" => rename,
    POST "/containers/{}/update" => update,
    DELETE "/containers/{}" => remove,
}

/// Returns the status 204 if the call changed something, and 304 otherwise.
fn changed(has_changed: bool) -> Answer {
    Ok(Reply::status(if has_changed { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED }))
}

async fn start(call: Call) -> Answer {
    let container = call.api.config.containers.get(&call.name)?;
    if container.state == ContainerState::Running {
        return changed(false);
    }
    if let Err(error) = prepare(&call, "start").await {
        if container.config.auto_remove {
            // `docker run --rm` waits for the removal, also after a failed start.
            call.api.config.containers.remove(&container.id, RemoveRequest { force: false, volumes: true }).await?;
        }
        return Err(error);
    }
    changed(call.api.config.containers.start(&call.name).await?)
}

/// Checks that a container may be started. Creates the missing source directories of its mounts, as
/// Docker does.
async fn prepare(call: &Call, action: &'static str) -> Result<(), HttpError> {
    let config = &call.api.config;
    config.containers.check_is_not_a_task(&call.name, action)?;
    let host = StoredRequest::of(&config.containers.get(&call.name)?).host_config;
    let containers = config.containers.clone();
    let create = move || {
        created_sources(&host).into_iter().try_for_each(|path| {
            let failed = |error| {
                let path = path.display();
                HttpError::internal(format!("error while creating mount source path '{path}': {error}"))
            };
            check_responds(&path, RESPONSE_TIME_MAX).map_err(failed)?;
            let path = containers.prepare_bind_source(&path, true).map_err(failed)?;
            if path.exists() { Ok(()) } else { fs::create_dir_all(&path).map_err(failed) }
        })
    };
    blocking(create).await
}

/// Reads the stop signal and the timeout from the query. Before version 1.42, the API has no
/// parameter `signal`.
fn stop_request(call: &Call) -> Result<StopRequest, HttpError> {
    let signal = call.query.optional("signal").filter(|_| call.version >= ApiVersion(1, 42));
    let timeout = call.query.number("t")?.map(stop_timeout);
    Ok(StopRequest { signal: signal.map(str::to_owned), timeout })
}

async fn stop(call: Call) -> Answer {
    changed(call.api.config.containers.stop(&call.name, stop_request(&call)?).await?)
}

async fn restart(call: Call) -> Answer {
    let request = stop_request(&call)?;
    prepare(&call, "restart").await?;
    call.api.config.containers.restart(&call.name, request).await?;
    changed(true)
}

async fn kill(call: Call) -> Answer {
    let containers = &call.api.config.containers;
    containers.get(&call.name)?;
    let within = |error| HttpError::from(error).within(&format!("cannot kill container: {}", call.name));
    containers.kill(&call.name, call.query.text("signal")).await.map_err(within)?;
    changed(true)
}

async fn pause(call: Call) -> Answer {
    call.api.config.containers.pause(&call.name).await?;
    changed(true)
}

async fn unpause(call: Call) -> Answer {
    call.api.config.containers.unpause(&call.name).await?;
    changed(true)
}

async fn rename(call: Call) -> Answer {
    let name = call.query.text("name").trim_start_matches('/');
    if name.is_empty() {
        return Err(HttpError::invalid("Neither old nor new names may be empty"));
    }
    let containers = &call.api.config.containers;
    containers.get(&call.name)?;
    let within = |error: HttpError| error.within("Error when allocating new name");
    check_name(name).map_err(within)?;
    containers.rename(&call.name, name).await.map_err(|error| within(error.into()))?;
    changed(true)
}

async fn update(mut call: Call) -> Answer {
    let changes: HostConfig = call.json().await?;
    let containers = &call.api.config.containers;
    let container = containers.get(&call.name)?;
    let has_policy = !changes.restart_policy.name.is_empty();
    if container.config.auto_remove && restart_policy(&changes)? != RestartPolicy::No {
        let message = "Restart policy cannot be updated because AutoRemove is enabled for the container";
        return Err(HttpError::conflict(message));
    }
    let mut request = StoredRequest::of(&container);
    request.update(changes);
    let host = &request.host_config;
    let cpus = available_parallelism().map_or(1, std::num::NonZero::get);
    let update = UpdateRequest {
        resources: Some(resources(host, cpus)?),
        restart: if has_policy { Some(restart_policy(host)?) } else { None },
        removed_link: None,
        // Update the stored create request only if there is one. Containers that were not created
        // through this API have none.
        api_data: (!container.config.api_data.is_empty()).then(|| request.text()),
    };
    containers.update(&call.name, update).await?;
    Ok(Reply::json(&Updated { warnings: None }))
}

/// Removes the link `CONTAINER/ALIAS`. As in Docker, the alias keeps working in a running container
/// until the container restarts.
async fn remove_link(call: &Call) -> Answer {
    let no_link = || HttpError::invalid(format!("{} is not a link; write CONTAINER/ALIAS", call.name));
    let (name, alias) = call.name.trim_start_matches('/').split_once('/').ok_or_else(no_link)?;
    let containers = &call.api.config.containers;
    let container = containers.get(name)?;
    if !container.config.networks.iter().flatten().flat_map(|it| &it.links).any(|link| link.alias == alias) {
        return Err(no_link());
    }
    let mut request = StoredRequest::of(&container);
    if let Some(links) = &mut request.host_config.links {
        links.retain(|link| link.rsplit([':', '/']).next() != Some(alias));
    }
    let update =
        UpdateRequest { removed_link: Some(alias.to_owned()), api_data: Some(request.text()), ..Default::default() };
    containers.update(&container.id, update).await?;
    changed(true)
}

async fn remove(call: Call) -> Answer {
    if call.query.flag("link") {
        return remove_link(&call).await;
    }
    let request = RemoveRequest { force: call.query.flag("force"), volumes: call.query.flag("v") };
    let removed = call.api.config.containers.remove(&call.name, request).await;
    // As in Docker, the message contains the name or id that the client has sent.
    removed.map_err(|error| match error {
        ContainerError::MustStop { state, .. } => ContainerError::MustStop { id: call.name.clone(), state },
        error => error,
    })?;
    changed(true)
}

/// Returns the terminal size in the query parameters `h` and `w`.
pub(super) fn terminal_size(query: &Query) -> Result<TerminalSize, HttpError> {
    let number = |key: &str| {
        let text = query.text(key);
        text.parse()
            .map_err(|_| HttpError::invalid(format!("invalid value for {key}: {text:?} is not a terminal size")))
    };
    Ok(TerminalSize { rows: number("h")?, columns: number("w")? })
}

async fn resize(call: Call) -> Answer {
    call.api.config.containers.resize(&call.name, terminal_size(&call.query)?).await?;
    Ok(Reply::status(StatusCode::OK))
}

async fn top(call: Call) -> Answer {
    let processes = call.api.config.containers.processes(&call.name).await?;
    let data_dir = call.api.config.settings.data_dir.clone();
    let context = blocking(move || TopContext {
        users: users(&fs::read_to_string("/etc/passwd").unwrap_or_default()),
        time_zone: TimeZone::system(),
        now_ms: now_ns() / 1_000_000,
        memory_bytes: read_machine(&data_dir).memory_bytes,
    });
    Ok(Reply::json(&process_table(call.query.text("ps_args"), &processes, &context.await)?))
}

/// Parses the text of `/etc/passwd` into a map from user id to name. *Source:* passwd(5).
fn users(text: &str) -> BTreeMap<u32, String> {
    let user = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next()?.to_owned();
        Some((fields.nth(1)?.parse().ok()?, name))
    };
    // If several users have the same id, the first one in the file is used.
    text.lines().rev().filter_map(user).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_names_are_read_from_the_passwd_file() {
        let users = users("root:x:0:0:root:/root:/bin/sh\n\ntoor:x:0:0::/:\nbad:x:y\nweb:x:33:33::/:/bin/false\n");
        assert_eq!(users, BTreeMap::from([(0, "root".to_owned()), (33, "web".to_owned())]));
    }
}
