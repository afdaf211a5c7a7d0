//! Converts a task into a container specification, and the state of a container into the state of a
//! task.

use std::collections::BTreeMap;

use skep_image::ImageStore;
use skep_proto::model::disconnect::WATCHDOG_DELAY;
use skep_proto::model::template::TemplateError;
use skep_proto::model::{Resources, TaskSpec};
use skep_runtime::{ContainerExit, ContainerInfo, ContainerSpec, ContainerStatus, Watchdog};

use super::template::expand;
use crate::order::{Exited, Recovered, Started, TaskOrder};
use crate::task_container::{LABEL_PREFIX, host_port, published};
pub use crate::task_container::{PORTS_LABEL, container_id, task_id};

/// Maximum length of a hostname on Linux (`HOST_NAME_MAX`).
const HOSTNAME_MAX: usize = 64;

/// The reason why a task cannot be converted into a container.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The environment or the hostname of the task contains an unknown placeholder.
    #[error(transparent)]
    Template(#[from] TemplateError),
    /// The hostname of the task is too long after its placeholders were replaced.
    #[error("use {name:?} as the hostname: it has {} bytes, and Linux allows {HOSTNAME_MAX} at most; use a shorter one", name.len())]
    Hostname {
        /// The hostname after its placeholders were replaced.
        name: String,
    },
}

/// The label that contains the named units of a container, as comma-separated `KIND=NAME` pairs.
pub(super) const UNITS_LABEL: &str = "skep.units";

/// Label on the task's container that holds the number of pre-start steps. With this number, the
/// executor can detect that a step's container is missing. It then fails the task instead of
/// skipping the step.
pub(super) const STEPS_LABEL: &str = "skep.pre-start-steps";

/// Returns the container specification for a task.
///
/// # Errors
/// If a placeholder in the environment or the hostname is unknown, or if the hostname is too long.
pub fn spec(order: &TaskOrder, node_hostname: &str) -> Result<ContainerSpec, SpecError> {
    let wanted = order.template.spec.container.clone();
    let own: Result<Vec<String>, _> = wanted.env.iter().map(|text| expand(text, order, node_hostname)).collect();
    let hostname = expand(&wanted.hostname, order, node_hostname)?;
    if hostname.len() > HOSTNAME_MAX {
        return Err(SpecError::Hostname { name: hostname });
    }
    let env = task_env(order, node_hostname).into_iter().chain(own?).collect();
    Ok(ContainerSpec {
        name: order.name(),
        image: order.template.spec.container.fallback_image().to_owned(),
        entrypoint: wanted.command,
        args: wanted.args,
        env,
        labels: labels(order, wanted.labels),
        user: non_empty(wanted.user),
        workdir: non_empty(wanted.dir),
        hostname: non_empty(hostname),
        read_only: wanted.read_only,
        cap_add: wanted.cap_add,
        cap_drop: wanted.cap_drop,
        hosts: wanted.hosts,
        dns: wanted.dns,
        stop_signal: non_empty(wanted.stop_signal),
        resources: limits(order.template.spec.limits),
        ports: order.template.ports.iter().map(published).collect(),
        watchdog: watchdog(&order.template.spec),
        ..ContainerSpec::default()
    })
}

/// Returns the environment variables that every container gets: its service, task, slot and node.
/// So users need no template placeholders for these values. User-defined variables come later in
/// the list and take precedence.
fn task_env(order: &TaskOrder, node_hostname: &str) -> [String; 4] {
    [
        format!("SKEP_SERVICE={}", order.template.service_name),
        format!("SKEP_TASK={}", order.name()),
        format!("SKEP_SLOT={}", order.slot_text()),
        format!("SKEP_NODE={node_hostname}"),
    ]
}

/// Adds the labels that Docker's tools use to find the container of a task. These labels override
/// user labels that have the same names. Removes user labels that the agent would mistake for its
/// own, because such a label could claim the GPUs or the ports of other tasks.
fn labels(order: &TaskOrder, mut own: BTreeMap<String, String>) -> BTreeMap<String, String> {
    own.retain(|key, _| ![UNITS_LABEL, PORTS_LABEL, STEPS_LABEL].contains(&key.as_str()));
    let swarm = [
        ("node.id", order.node.to_string()),
        ("service.id", order.template.service.to_string()),
        ("service.name", order.template.service_name.clone()),
        ("task", String::new()),
        ("task.id", order.task.to_string()),
        ("task.name", order.name()),
    ];
    own.extend(swarm.into_iter().map(|(key, value)| (format!("{LABEL_PREFIX}{key}"), value)));
    own
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn limits(limits: Resources) -> skep_runtime::Resources {
    let Resources { nano_cpus, memory_bytes, pids } = limits;
    skep_runtime::Resources { nano_cpus, memory_bytes, pids, ..Default::default() }
}

/// Returns the configuration of the watchdog, which stops a task when its node is disconnected.
/// Returns `None` if the task may keep running on a disconnected node. Normally the agent stops the
/// task itself, so that it can report the reason. The watchdog is only a fallback, and fires
/// slightly later.
fn watchdog(spec: &TaskSpec) -> Option<Watchdog> {
    let after = spec.on_disconnect.stops_after()?;
    Some(Watchdog { after: after + WATCHDOG_DELAY, grace: spec.container.stop_grace })
}

/// Returns the status of a running container, with the port numbers that this node has chosen.
#[must_use]
pub fn started(info: &ContainerInfo) -> Started {
    let chosen = info.spec.ports.iter().zip(&info.ports).filter(|(asked, _)| asked.published == 0);
    let ports = chosen.map(|(_, port)| host_port(port)).collect();
    Started { pid: info.pid.unwrap_or(0), container_id: info.id.to_string(), ports }
}

/// Converts the exit information of a container.
#[must_use]
pub fn exited(exit: ContainerExit) -> Exited {
    Exited { code: exit.code, oom: exit.oom_killed, error: exit.error }
}

/// Returns the state of a task whose container already exists.
#[must_use]
pub fn recovered(info: ContainerInfo) -> Recovered {
    match info.status {
        ContainerStatus::Created => Recovered::Created,
        ContainerStatus::Running => Recovered::Running(started(&info)),
        ContainerStatus::Exited => Recovered::Exited(info.exit.map(exited).unwrap_or_default()),
    }
}

/// Returns `NAME` instead of `NAME@DIGEST` if this node lacks the digest. After the images of a task
/// were fetched, this means that the cluster has the image only for another platform.
pub(super) fn pinned_or_own<'a>(images: &ImageStore, reference: &'a str) -> &'a str {
    reference.split_once('@').filter(|_| !images.contains(reference)).map_or(reference, |(name, _)| name)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use skep_proto::model::{NodeId, PortConfig, Protocol, PublishMode, ServiceId, TaskId};
    use skep_runtime::{ContainerId, PublishedPort};

    use super::*;
    use crate::order::Template;

    pub(crate) fn order() -> TaskOrder {
        let container = skep_proto::model::ContainerSpec {
            image: "skep/hello".into(),
            env: vec!["SLOT={{.Task.Slot}}".into()],
            labels: ["mine", UNITS_LABEL, PORTS_LABEL].map(|key| (key.to_owned(), "yes".to_owned())).into(),
            hostname: "{{.Service.Name}}-{{.Task.Slot}}".into(),
            ..Default::default()
        };
        let limits = Resources { nano_cpus: 1, memory_bytes: 2, pids: 3 };
        let port = |mode, published| PortConfig::new(Protocol::Tcp, 80, published, mode);
        let labels = [("tier", "gold"), ("a.b", "dotted")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let template = Template {
            service: ServiceId::new(5),
            spec_version: 1,
            service_name: "web".into(),
            service_labels: labels.into(),
            spec: TaskSpec { container, limits, ..TaskSpec::default() },
            ports: vec![port(PublishMode::Ingress, 8080), port(PublishMode::Host, 9090)],
        };
        TaskOrder {
            task: TaskId::new(7),
            slot: 3,
            node: NodeId::new(9),
            template: Arc::new(template),
            named_after: None,
        }
    }

    fn info(id: ContainerId, spec: ContainerSpec) -> ContainerInfo {
        ContainerInfo {
            id,
            spec: spec.into(),
            image_id: String::new(),
            command: Vec::new(),
            status: ContainerStatus::Created,
            paused: false,
            pid: None,
            address: None,
            endpoints: Vec::new(),
            created_ms: 0,
            started_ms: None,
            ports: Vec::new(),
            exit: None,
        }
    }

    #[test]
    fn standalone_container_is_ignored() {
        let id = ContainerId::new(TaskId::new(7).container_id()).unwrap();
        assert_eq!(task_id(&info(id.clone(), spec(&order(), "").unwrap())), Some(TaskId::new(7)));
        assert_eq!(task_id(&info(id, ContainerSpec::default())), None, "the id alone is not sufficient");
        let earlier = ContainerId::new(TaskId::new(7).to_string()).unwrap();
        assert_eq!(task_id(&info(earlier, spec(&order(), "").unwrap())), Some(TaskId::new(7)));
        let foreign = ContainerId::new("somebody-elses").unwrap();
        assert_eq!(task_id(&info(foreign, spec(&order(), "").unwrap())), None);
    }

    #[test]
    fn container_spec_is_derived_from_the_task() {
        let made = spec(&order(), "host").unwrap();
        assert_eq!(made.name, format!("web.3.{}", TaskId::new(7)));
        let name = format!("SKEP_TASK=web.3.{}", TaskId::new(7));
        assert_eq!(
            made.env,
            ["SKEP_SERVICE=web", &name, "SKEP_SLOT=3", "SKEP_NODE=host", "SLOT=3"],
            "the user's variables come last"
        );
        assert_eq!(made.hostname.as_deref(), Some("web-3"));
        assert_eq!((made.user, made.workdir, made.stop_signal), (None, None, None));
        assert_eq!(
            made.resources,
            skep_runtime::Resources { nano_cpus: 1, memory_bytes: 2, pids: 3, ..Default::default() }
        );
        assert_eq!(made.ports.iter().map(|p| p.published).collect::<Vec<_>>(), [8080, 9090]);
    }

    #[test]
    fn dynamically_allocated_host_ports_are_included_in_the_task_status() {
        let port = |published| PublishedPort { published, target: 80, ..PublishedPort::default() };
        let spec = ContainerSpec { ports: vec![port(8080), port(0)], ..ContainerSpec::default() };
        let running = ContainerInfo {
            ports: vec![port(8080), port(40_000)],
            ..info(ContainerId::new(TaskId::new(7).container_id()).unwrap(), spec)
        };
        let reported: Vec<_> = started(&running).ports.iter().map(|port| (port.published, port.mode)).collect();
        assert_eq!(reported, [(40_000, PublishMode::Host)]);
    }

    #[test]
    fn user_cannot_set_the_labels_of_docker_or_of_the_agent() {
        let labels = spec(&order(), "host").unwrap().labels;
        let expected = [
            ("com.docker.swarm.node.id", NodeId::new(9).to_string()),
            ("com.docker.swarm.service.id", ServiceId::new(5).to_string()),
            ("com.docker.swarm.service.name", "web".to_owned()),
            ("com.docker.swarm.task", String::new()),
            ("com.docker.swarm.task.id", TaskId::new(7).to_string()),
            ("com.docker.swarm.task.name", order().name()),
            ("mine", "yes".to_owned()),
        ];
        assert_eq!(labels, expected.map(|(key, value)| (key.to_owned(), value)).into());
    }

    #[test]
    fn task_is_refused_if_the_hostname_is_too_long() {
        let mut order = order();
        Arc::make_mut(&mut order.template).spec.container.hostname = "{{.Node.Hostname}}-web".into();
        assert!(spec(&order, &"n".repeat(60)).is_ok());
        assert_matches!(spec(&order, &"n".repeat(61)), Err(SpecError::Hostname { .. }));
    }

    #[test]
    fn task_with_an_unknown_placeholder_is_refused() {
        let mut order = order();
        Arc::make_mut(&mut order.template).spec.container.env.push("A={{.Nope}}".into());
        assert!(spec(&order, "host").is_err());
    }
}
