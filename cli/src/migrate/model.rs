//! The parts of Docker's answers that a migration needs. This file does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;
use skep_api::json::node::NodeSpecBody;
use skep_api::json::object::ObjectBody;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_wire::bodies::NetworkResource;

pub(super) type Labels = BTreeMap<String, String>;

/// The constraint with which the exported script stops a service. No node satisfies it.
pub(super) const STOP_CONSTRAINT: &str = "node.labels.moved-to-skep==true";

/// Defines the structs of Docker's JSON. Each field can be missing.
macro_rules! docker_json {
    ($($(#[$doc:meta])* $name:ident { $($(#[$rule:meta])* $field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub(super) struct $name { $($(#[$rule])* pub(super) $field: $kind,)* }
    )*};
}

docker_json! {
    DockerInfo {
        #[serde(rename = "ID")] id: String,
        name: String,
        docker_root_dir: PathBuf,
        logging_driver: String,
        security_options: Vec<String>,
        swarm: DockerMembership,
    }
    DockerMembership { control_available: bool, cluster: Value, }
    DockerNode {
        #[serde(rename = "ID")] id: String,
        spec: NodeSpecBody,
        description: Value,
        status: Value,
        manager_status: Value,
    }
    /// The specs stay JSON, so that unknown fields can be reported.
    DockerService { #[serde(rename = "ID")] id: String, spec: Value, previous_spec: Value, endpoint: Value, }
    DockerTask {
        #[serde(rename = "ServiceID")] service_id: String,
        #[serde(rename = "NodeID")] node_id: String,
        slot: u64,
        created_at: String,
        spec: Value,
        status: Value,
        networks_attachments: Vec<Value>,
    }
    /// A config or a secret. Only a config has data.
    DockerFile { #[serde(rename = "ID")] id: String, spec: ObjectBody, }
    DockerContainer {
        id: String,
        names: Vec<String>,
        image: String,
        #[serde(rename = "ImageID")] image_id: String,
        created: i64,
        state: String,
        labels: Labels,
        mounts: Vec<DockerMount>,
    }
    DockerMount { name: String, source: PathBuf, destination: String, #[serde(rename = "RW")] is_written: bool, }
    DockerImage { id: String, repo_tags: Vec<String>, size: u64, }
    DockerVolumes { volumes: Vec<DockerVolume>, }
    DockerVolume { name: String, driver: String, mountpoint: PathBuf, labels: Labels, options: Labels, }
}

/// Returns the text at a JSON pointer, or an empty one.
pub(super) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the items of the list at a JSON pointer, or none.
pub(super) fn items<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The objects of a swarm, as a manager lists them.
#[derive(Debug, Default)]
pub(super) struct DockerSwarm {
    pub(super) info: DockerInfo,
    pub(super) nodes: Vec<DockerNode>,
    pub(super) services: Vec<DockerService>,
    pub(super) tasks: Vec<DockerTask>,
    pub(super) networks: Vec<NetworkResource>,
    pub(super) configs: Vec<DockerFile>,
    pub(super) secrets: Vec<DockerFile>,
}

impl DockerSwarm {
    /// Sorts the tasks by age and all other objects by name, because Docker's order is random.
    pub(super) fn sort(&mut self) {
        self.nodes.sort_by(|left, right| left.hostname().cmp(right.hostname()));
        self.services.sort_by(|left, right| left.name().cmp(right.name()));
        self.tasks.sort_by_cached_key(|task| task.created_at.parse::<jiff::Timestamp>().ok());
        self.networks.sort_by(|left, right| left.name.cmp(&right.name));
        for files in [&mut self.configs, &mut self.secrets] {
            files.sort_by(|left, right| left.spec.name.cmp(&right.spec.name));
        }
    }

    pub(super) fn network(&self, word: &str) -> Option<&NetworkResource> {
        self.networks.iter().find(|network| network.id == word || network.name == word)
    }

    pub(super) fn node(&self, id: &str) -> Option<&DockerNode> {
        self.nodes.iter().find(|node| node.id.eq_ignore_ascii_case(id))
    }

    /// Returns whether each hostname belongs to one machine. A machine that has joined again has two nodes.
    pub(super) fn has_unique_hostnames(&self) -> bool {
        let machines: BTreeSet<_> = self.nodes.iter().map(|node| (node.hostname(), node.address())).collect();
        machines.len() == machines.iter().map(|(hostname, _)| hostname).collect::<BTreeSet<_>>().len()
    }

    /// Returns the nodes on which a running container mounts a secret.
    pub(super) fn secret_nodes(&self, secret: &DockerFile) -> Vec<&DockerNode> {
        let mounts = |task: &&DockerTask| {
            let mut references = items(&task.spec, "/ContainerSpec/Secrets").iter();
            // A container is starting until its health check has succeeded.
            matches!(text(&task.status, "/State"), "starting" | "running")
                && references.any(|reference| text(reference, "/SecretID") == secret.id)
        };
        let ids: BTreeSet<&str> = self.tasks.iter().filter(mounts).map(|task| task.node_id.as_str()).collect();
        ids.into_iter().filter_map(|id| self.node(id)).collect()
    }
}

impl DockerNode {
    pub(super) fn hostname(&self) -> &str {
        text(&self.description, "/Hostname")
    }

    /// Returns the IP address. The status of a manager can have the address 0.0.0.0.
    pub(super) fn address(&self) -> &str {
        let of_manager = text(&self.manager_status, "/Addr").rsplit_once(':');
        of_manager.map_or(text(&self.status, "/Addr"), |(address, _)| address.trim_matches(['[', ']']))
    }
}

impl DockerService {
    pub(super) fn name(&self) -> &str {
        text(&self.spec, "/Name")
    }

    /// Returns the name of the stack, which is empty for a service outside of stacks.
    pub(super) fn stack(&self) -> &str {
        self.spec["Labels"][NAMESPACE_LABEL].as_str().unwrap_or_default()
    }

    /// Returns the spec that the service had before the exported script stopped it.
    pub(super) fn original_spec(&self) -> &Value {
        let is_stopped =
            |spec| items(spec, "/TaskTemplate/Placement/Constraints").iter().any(|it| it == STOP_CONSTRAINT);
        if is_stopped(&self.spec) && self.previous_spec.is_object() { &self.previous_spec } else { &self.spec }
    }

    /// Returns the JSON pointer of the networks. Old clients put them beside the task template.
    pub(super) fn networks_pointer(&self) -> &'static str {
        if items(self.original_spec(), "/TaskTemplate/Networks").is_empty() {
            "/Networks"
        } else {
            "/TaskTemplate/Networks"
        }
    }

    pub(super) fn network_ids(&self) -> Vec<String> {
        let attachments = items(self.original_spec(), self.networks_pointer());
        attachments.iter().map(|attachment| text(attachment, "/Target").to_owned()).collect()
    }
}

impl DockerFile {
    /// Returns why the mounted file of a secret is not its value, if it is not.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match (self.spec.templating.name.as_str(), self.spec.driver.name.as_str()) {
            ("", "") => None,
            (_, "") => Some("it is a template, and containers have only its result"),
            _ => Some("a plugin provides its value"),
        }
    }
}

/// The containers, images and volumes of one machine.
#[derive(Debug, Default)]
pub(super) struct DockerMachine {
    pub(super) containers: Vec<DockerContainer>,
    pub(super) images: Vec<DockerImage>,
    pub(super) volumes: Vec<DockerVolume>,
}

impl DockerMachine {
    /// Returns the plain containers, and the newest container of each slot of a service.
    pub(super) fn current_containers(&self) -> Vec<&DockerContainer> {
        let mut all: Vec<&DockerContainer> = self.containers.iter().collect();
        all.sort_by_key(|container| (container.is_running(), container.state != "created", container.created));
        let by_slot: BTreeMap<&str, _> = all.into_iter().map(|container| (container.slot_name(), container)).collect();
        by_slot.into_values().collect()
    }

    /// Returns the images that have a name or a current container.
    pub(super) fn wanted_images(&self) -> Vec<&DockerImage> {
        let used: BTreeSet<&str> = self.current_containers().iter().map(|it| it.image_id.as_str()).collect();
        self.images.iter().filter(|image| !image.tags().is_empty() || used.contains(image.id.as_str())).collect()
    }

    /// Returns the named volumes, and the anonymous volumes of the current containers.
    pub(super) fn wanted_volumes(&self) -> Vec<&DockerVolume> {
        let mounts = self.current_containers().into_iter().flat_map(|container| &container.mounts);
        let used: BTreeSet<&str> = mounts.map(|mount| mount.name.as_str()).collect();
        self.volumes.iter().filter(|volume| !volume.is_anonymous() || used.contains(volume.name.as_str())).collect()
    }
}

impl DockerContainer {
    pub(super) fn is_task(&self) -> bool {
        self.labels.contains_key("com.docker.swarm.task.id")
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused" | "restarting")
    }

    /// Returns the name. For a task, it is `SERVICE.SLOT`, without the id of the task.
    pub(super) fn slot_name(&self) -> &str {
        let name = self.names.first().map_or(self.id.as_str(), |name| name.trim_start_matches('/'));
        name.rsplit_once('.').filter(|_| self.is_task()).map_or(name, |(slot, _)| slot)
    }

    /// Returns whether the container runs and can write to the volume, also through a bind mount of it.
    pub(super) fn writes(&self, volume: &DockerVolume) -> bool {
        let is_inside = |path: &Path| volume.mountpoint.is_absolute() && path.starts_with(&volume.mountpoint);
        self.is_running()
            && self.mounts.iter().any(|it| it.is_written && (it.name == volume.name || is_inside(&it.source)))
    }
}

impl DockerInfo {
    /// Returns whether dockerd has a security option such as `userns`.
    pub(super) fn has_option(&self, name: &str) -> bool {
        self.security_options.contains(&format!("name={name}"))
    }
}

impl DockerImage {
    /// Returns the names. The image store of containerd also lists `NAME:TAG@DIGEST`, which is none.
    pub(super) fn tags(&self) -> Vec<String> {
        self.repo_tags.iter().filter(|tag| *tag != "<none>:<none>" && !tag.contains('@')).cloned().collect()
    }
}

impl DockerVolume {
    /// Returns whether the files are on another filesystem, and not in Docker's directory.
    pub(super) fn is_mounted(&self) -> bool {
        ["type", "device"].iter().any(|key| self.options.get(*key).is_some_and(|value| !value.is_empty()))
    }

    /// Returns whether Docker has chosen the name. Releases before 23 set no label on such a volume.
    pub(super) fn is_anonymous(&self) -> bool {
        self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}
