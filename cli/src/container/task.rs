//! Runs `exec`, `attach`, `logs` and `cp` for a swarm task. The task can be on any node.

use hyper::StatusCode;
use skep_proto::model::TaskId;

use super::command::ContainerAction;
use crate::connect::Daemon;
use crate::docker::error::status;
use crate::docker::tunnel::TaskTunnel;
use crate::docker::{ApiRequest, DockerClient};

/// Returns a tunnel to a task's node if the container argument in `action` is the name of a task.
/// In that case, also replaces the argument with the id of the task's container.
///
/// # Errors
/// If the service exists but has no such task, or if the managers do not answer.
pub(super) async fn redirect(
    client: &DockerClient,
    action: &mut ContainerAction,
) -> anyhow::Result<Option<TaskTunnel>> {
    let (purpose, argument) = match action {
        ContainerAction::Exec(flags) => ("exec", &mut flags.container),
        ContainerAction::Attach(flags) => ("attach", &mut flags.container),
        ContainerAction::Logs(flags) => ("logs", &mut flags.container),
        ContainerAction::Cp(flags) => ("cp", flags.container_argument()),
        _ => return Ok(None),
    };
    let name = argument.split(':').next().unwrap_or_default();
    // A token has no right to the containers of one machine, so the name can only mean a task.
    if crate::context::token().is_some() {
        let daemon = Daemon::connect_to(client.host().clone()).await?;
        let (length, tunnel) = (name.len(), TaskTunnel::find(daemon.tunnels(), name, purpose).await?);
        return Ok(tunnel.inspect(|tunnel| argument.replace_range(..length, &tunnel.container())));
    }
    if !name.contains('.') && name.parse::<TaskId>().is_err() {
        return Ok(None);
    }
    match client.call(ApiRequest::get("/containers/{}/json", name)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => {}
        // Either a local container has this name, or the request has failed. In both cases, run the
        // command locally. If the failure persists, the command reports it.
        _ => return Ok(None),
    }
    let length = name.len();
    // Look for the task's container on this node first. This also works on a worker, which cannot
    // query the managers.
    if let Ok(id) = name.parse::<TaskId>().map(TaskId::container_id_prefix)
        && client.call(ApiRequest::get("/containers/{}/json", &id)).await.is_ok()
    {
        argument.replace_range(..length, &id);
        return Ok(None);
    }
    // This connection can fail, because membership in the `docker` group gives no access to the
    // daemon's main socket. In that case, treat the argument as the name of a local container.
    let Ok(daemon) = Daemon::connect_to(client.host().clone()).await else { return Ok(None) };
    let Some(tunnel) = TaskTunnel::find(daemon.tunnels(), name, purpose).await? else { return Ok(None) };
    argument.replace_range(..length, &tunnel.container());
    Ok(Some(tunnel))
}
