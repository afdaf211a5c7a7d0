//! Lets a task use the pid, IPC or network namespace of another container on this node.

use skep_engine::container::{ContainerDetails, ContainerState};
use skep_proto::model::TaskSpec;
use skep_proto::model::network::network_container;
use skep_runtime::ContainerId;
use skep_runtime::container::{NamespaceMode, Namespaces, NetworkMode};

use super::RuntimeExecutor;
use crate::sys::ExecError;

impl RuntimeExecutor {
    /// Sets the namespaces that the task shares with other containers. If such a container cannot
    /// be used, the error is a node fault. The reason is that the container may be running on
    /// another node, where the task could succeed.
    pub(super) fn share_namespaces(&self, task: &TaskSpec, namespaces: &mut Namespaces) -> Result<(), ExecError> {
        share(task, namespaces, |name| self.containers.get(name).ok())
            .map_err(|error| ExecError::of_node("create the container", error))
    }
}

fn share(
    task: &TaskSpec,
    namespaces: &mut Namespaces,
    find: impl Fn(&str) -> Option<ContainerDetails>,
) -> Result<(), String> {
    let id = |kind: &str, name: &str| {
        running_id(name, find(name))
            .map_err(|problem| format!("share the {kind} namespace of container {name}: {problem}"))
    };
    let privileges = &task.container.privileges;
    if !privileges.pid_container.is_empty() {
        namespaces.pid = NamespaceMode::Container(id("pid", &privileges.pid_container)?);
    }
    if !privileges.ipc_container.is_empty() {
        namespaces.ipc = NamespaceMode::Container(id("IPC", &privileges.ipc_container)?);
    }
    if let Some(name) = network_container(&task.networks) {
        namespaces.network = NetworkMode::Container(id("network", name)?);
    }
    Ok(())
}

/// Returns the id of the container that the engine has found for `name`, or the reason why the task
/// cannot use that container.
fn running_id(name: &str, found: Option<ContainerDetails>) -> Result<ContainerId, &'static str> {
    // The engine also matches id prefixes, so a name such as `db` could select an unrelated
    // container. Accept only an exact name or id.
    let found = found.filter(|found| found.name == name || found.id == name);
    let found = found.ok_or("this node has no container with this name")?;
    let is_running = matches!(found.state, ContainerState::Running | ContainerState::Paused);
    ContainerId::new(found.id).ok().filter(|_| is_running).ok_or("this container does not run")
}

#[cfg(test)]
mod tests {
    use skep_proto::model::NetworkAttachment;

    use super::*;

    /// Makes a task share all three namespaces with the container `name`. The fake lookup returns
    /// the container `vpn` for every name.
    fn shared(name: &str, state: ContainerState) -> Result<Namespaces, String> {
        let networks = vec![NetworkAttachment { network: format!("container:{name}"), ..Default::default() }];
        let (mut task, mut namespaces) = (TaskSpec { networks, ..TaskSpec::default() }, Namespaces::default());
        (task.container.privileges.pid_container, task.container.privileges.ipc_container) = (name.into(), name.into());
        let found = ContainerDetails { id: "db12".into(), name: "vpn".into(), state, ..Default::default() };
        share(&task, &mut namespaces, |_| Some(found.clone()))?;
        Ok(namespaces)
    }

    #[test]
    fn task_shares_the_namespaces_of_a_running_container() {
        let (namespaces, id) = (shared("vpn", ContainerState::Running).unwrap(), ContainerId::new("db12").unwrap());
        assert_eq!(namespaces.pid, NamespaceMode::Container(id.clone()));
        assert_eq!(namespaces.ipc, NamespaceMode::Container(id.clone()));
        assert_eq!(namespaces.network, NetworkMode::Container(id));
    }

    #[test]
    fn task_cannot_share_the_namespaces_of_a_stopped_container() {
        let error = shared("vpn", ContainerState::Exited).unwrap_err();
        assert_eq!(error, "share the pid namespace of container vpn: this container does not run");
    }

    #[test]
    fn container_lookup_does_not_accept_an_id_prefix() {
        assert!(shared("db", ContainerState::Running).unwrap_err().contains("no container with this name"));
    }
}
