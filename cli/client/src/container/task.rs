//! Runs `exec`, `attach`, `logs` and `cp` for a swarm task. The task can be on any node.

use anyhow::anyhow;
use hyper::StatusCode;
use skep_proto::model::TaskId;
use skep_proto::pb;
use skep_wire::bodies::ContainerInspect;
use tonic::{Code, Status};

use super::command::ContainerAction;
use crate::connect::Daemon;
use crate::context::token;
use crate::docker::error::status;
use crate::docker::tunnel::TaskTunnel;
use crate::docker::{ApiRequest, DockerClient};
use crate::list::collect;

/// A shorter prefix of a container id, such as `db`, can also be the name of a service.
const SHORT_ID_LEN: usize = 12;

/// The way to the container that a command names.
#[expect(clippy::large_enum_variant, reason = "a command has only one")]
pub(super) enum ContainerRoute {
    Local,
    Tunnel(TaskTunnel),
    /// The managers send the log. They need no right to exec, and include all tasks of a service.
    ServiceLogs(Daemon),
}

/// Finds out whether the container argument in `action` names a task or a service. For a task, also
/// replaces the argument with the id of its container.
///
/// # Errors
/// If the service exists but has no such task, or if the managers do not answer.
pub(super) async fn redirect(client: &DockerClient, action: &mut ContainerAction) -> anyhow::Result<ContainerRoute> {
    let (purpose, argument) = match action {
        ContainerAction::Exec(flags) => ("exec", &mut flags.container),
        ContainerAction::Attach(flags) => ("attach", &mut flags.container),
        ContainerAction::Logs(flags) => ("logs", &mut flags.container),
        ContainerAction::Cp(flags) => ("cp", flags.container_argument()),
        _ => return Ok(ContainerRoute::Local),
    };
    let name = argument.split(':').next().unwrap_or_default().to_owned();
    client.choose_manager().await?;
    let route = if means_only_tasks(client) {
        ask_managers(Daemon::beside(client).await?, &name, purpose).await?
    } else if let Ok(id) = name.parse::<TaskId>().map(TaskId::container_id_prefix)
        && client.call(ApiRequest::get("/containers/{}/json", &id)).await.is_ok()
    {
        // This also works on a worker, which cannot query the managers.
        argument.replace_range(..name.len(), &id);
        ContainerRoute::Local
    } else {
        prefer_local(client, &name, purpose).await?
    };
    if let ContainerRoute::Tunnel(tunnel) = &route {
        argument.replace_range(..name.len(), &tunnel.container());
    }
    Ok(route)
}

/// Returns whether a name cannot mean a container of the machine that answers. A token has no right to
/// these, and another manager of a context may have a namesake.
fn means_only_tasks(client: &DockerClient) -> bool {
    token().is_some() || client.is_at_other_manager()
}

/// Asks the managers, unless a container of this machine has the name.
async fn prefer_local(client: &DockerClient, name: &str, purpose: &'static str) -> anyhow::Result<ContainerRoute> {
    let is_id_prefix = match client.json::<ContainerInspect>(ApiRequest::get("/containers/{}/json", name)).await {
        Err(error) if status(&error) == Some(StatusCode::NOT_FOUND) => false,
        Ok(found) if name.len() < SHORT_ID_LEN && found.id.starts_with(name) => true,
        // If a failure persists, the command reports it.
        _ => return Ok(ContainerRoute::Local),
    };
    // This connection can fail, because membership in the `docker` group gives no access to the
    // daemon's main socket.
    let Ok(daemon) = Daemon::beside(client).await else { return Ok(ContainerRoute::Local) };
    if is_id_prefix {
        let found = crate::service::get(&daemon, name).await;
        if !found.is_ok_and(|found| found.spec.is_some_and(|spec| spec.name == name)) {
            return Ok(ContainerRoute::Local);
        }
    }
    ask_managers(daemon, name, purpose).await
}

async fn ask_managers(daemon: Daemon, name: &str, purpose: &'static str) -> anyhow::Result<ContainerRoute> {
    let is_logs = purpose == "logs";
    if is_logs && !may_exec(&daemon).await? {
        return Ok(ContainerRoute::ServiceLogs(daemon));
    }
    let is_service = !name.contains('.') && name.parse::<TaskId>().is_err();
    let status = match daemon.tunnels().get_tunnel_target(pb::RefRequest { r#ref: name.to_owned() }).await {
        Ok(_) if is_logs && is_service => return Ok(ContainerRoute::ServiceLogs(daemon)),
        Ok(reply) => {
            let task = TaskId::from_bytes(&reply.into_inner().task)?;
            return Ok(ContainerRoute::Tunnel(TaskTunnel::new(daemon.tunnels(), task, purpose)));
        }
        Err(status) => status,
    };
    match status.code() {
        Code::PermissionDenied if is_logs => Ok(ContainerRoute::ServiceLogs(daemon)),
        Code::OutOfRange if is_service && is_logs => Ok(ContainerRoute::ServiceLogs(daemon)),
        Code::OutOfRange if is_service => Err(anyhow!(
            "enter service {name}: none of its tasks runs; see `skep service ps {name}`, or use `skep service run {name} COMMAND`"
        )),
        Code::OutOfRange | Code::Unavailable => Err(status.into()),
        Code::NotFound => match missing_service(&daemon, name.split('.').next().unwrap_or(name)).await {
            Some(advice) => Err(advice),
            None if !means_only_tasks(daemon.docker()) => Ok(ContainerRoute::Local),
            None => Err(anyhow!("find {name:?}: there is no such service or task; see `skep service ls`")),
        },
        _ if !means_only_tasks(daemon.docker()) => Ok(ContainerRoute::Local),
        _ => Err(status.into()),
    }
}

async fn may_exec(daemon: &Daemon) -> Result<bool, Status> {
    if token().is_none() {
        return Ok(true);
    }
    let caller = daemon.rights().get_caller(pb::GetCallerRequest {}).await?.into_inner();
    Ok(caller.rights.is_some_and(|rights| rights.exec))
}

/// Returns an error with the full names of the services that have this name in their stacks, if any.
pub(super) async fn missing_service(daemon: &Daemon, name: &str) -> Option<anyhow::Error> {
    let entries = daemon.control().list_services(pb::ListServicesRequest::default()).await.ok()?.into_inner();
    let names = collect(entries).await.ok()?.into_iter().filter_map(|entry| Some(entry.service?.spec?.name));
    let similar: Vec<String> = names.filter(|other| other.ends_with(&format!("_{name}"))).collect();
    let names = similar.join(" or ");
    (!similar.is_empty()).then(|| anyhow!("find {name:?}: no service has this name; did you mean {names}?"))
}
