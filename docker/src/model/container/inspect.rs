//! The detailed description of a container for `docker inspect`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_engine::container::{ContainerDetails, ContainerState, HealthState};
use skep_runtime::container::Confinement;
use skep_runtime::logs::json;
use skep_runtime::{ContainerId, Runtime};

use super::host_config::PortBinding;
use super::networks::{EndpointSettings, endpoints, port_map};
use super::summary::MountSummary;
use super::{ContainerBody, HostConfig, StoredRequest};
use crate::model::null_as_default;
use crate::node::DaemonSettings;
use crate::request::rfc3339_ns;

/// The response body of `GET /containers/{id}/json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerInspect {
    pub id: String,
    created: String,
    path: String,
    args: Vec<String>,
    pub state: InspectedState,
    image: String,
    resolv_conf_path: String,
    hostname_path: String,
    hosts_path: String,
    log_path: String,
    name: String,
    restart_count: u32,
    driver: String,
    platform: String,
    mount_label: String,
    process_label: String,
    app_armor_profile: String,
    #[serde(rename = "ExecIDs")]
    exec_ids: Option<Vec<String>>,
    host_config: HostConfig,
    graph_driver: GraphDriver,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size_root_fs: Option<u64>,
    mounts: Vec<MountSummary>,
    pub config: ContainerBody,
    pub network_settings: NetworkSettings,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InspectedState {
    status: String,
    pub running: bool,
    pub paused: bool,
    pub restarting: bool,
    #[serde(rename = "OOMKilled")]
    oom_killed: bool,
    dead: bool,
    pid: u32,
    exit_code: i32,
    error: String,
    started_at: String,
    finished_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<Health>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Health {
    status: String,
    failing_streak: u32,
    log: Vec<HealthLogItem>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HealthLogItem {
    start: String,
    end: String,
    exit_code: i32,
    output: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GraphDriver {
    data: BTreeMap<String, String>,
    name: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    bridge: String,
    #[serde(rename = "SandboxID")]
    sandbox_id: String,
    sandbox_key: String,
    #[serde(deserialize_with = "null_as_default")]
    pub ports: BTreeMap<String, Option<Vec<PortBinding>>>,
    hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    link_local_ipv6_address: String,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    link_local_ipv6_prefix_len: u8,
    #[serde(rename = "SecondaryIPAddresses")]
    secondary_ip_addresses: Option<()>,
    #[serde(rename = "SecondaryIPv6Addresses")]
    secondary_ipv6_addresses: Option<()>,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
    gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    global_ipv6_prefix_len: u8,
    #[serde(rename = "IPAddress")]
    ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
    mac_address: String,
    networks: BTreeMap<String, EndpointSettings>,
}

impl ContainerInspect {
    pub(crate) fn new(container: &ContainerDetails, settings: &DaemonSettings) -> Self {
        let StoredRequest { config, host_config } = StoredRequest::of(container);
        let upper = container.home.join("upper").display().to_string();
        Self {
            id: container.id.clone(),
            created: rfc3339_ns(container.created_ns),
            path: container.command.first().cloned().unwrap_or_default(),
            args: container.command.iter().skip(1).cloned().collect(),
            state: state(container),
            image: container.image_id.clone(),
            resolv_conf_path: String::new(),
            hostname_path: String::new(),
            hosts_path: String::new(),
            log_path: String::new(),
            name: format!("/{}", container.name),
            restart_count: container.restarts,
            driver: "overlay2".to_owned(),
            platform: "linux".to_owned(),
            mount_label: String::new(),
            process_label: String::new(),
            app_armor_profile: container.config.spec.apparmor.clone(),
            exec_ids: Some(container.execs.clone()).filter(|execs| !execs.is_empty()),
            host_config,
            graph_driver: GraphDriver {
                data: BTreeMap::from([("UpperDir".to_owned(), upper)]),
                name: "overlay2".to_owned(),
            },
            size_rw: None,
            size_root_fs: None,
            mounts: container.mounts.iter().map(MountSummary::from).collect(),
            config,
            network_settings: network_settings(container, settings),
        }
    }

    /// Adds the paths of the container's files on this machine.
    pub(crate) fn with_paths(mut self, container: &ContainerDetails, runtime: &Runtime) -> Self {
        let Ok(id) = ContainerId::new(container.id.as_str()) else { return self };
        let text = |path: Option<PathBuf>| path.unwrap_or_default().display().to_string();
        [self.hostname_path, self.hosts_path, self.resolv_conf_path] =
            runtime.generated_files(&id, &container.home).map(text);
        let has_json = container.config.spec.log_extras.json.is_some();
        self.log_path = text(has_json.then(|| runtime.temporary_home(&id).join(json::file_name(id.as_str()))));
        self
    }

    /// Adds the AppArmor profile and the SELinux labels of the container's current run.
    pub(crate) fn with_confinement(mut self, confinement: Confinement) -> Self {
        if let Some(profile) = confinement.apparmor {
            self.app_armor_profile = profile;
        }
        if let Some(labels) = confinement.selinux {
            (self.process_label, self.mount_label) = (labels.process, labels.mount);
        }
        self
    }

    /// Adds the sizes of the writable layer and of the whole root filesystem in bytes.
    pub(crate) fn with_size(mut self, (writable, root): (u64, u64)) -> Self {
        (self.size_rw, self.size_root_fs) = (Some(writable), Some(root));
        self
    }
}

/// Returns the state of a container. The field `running` stays true while a container waits to be
/// restarted, because clients that watch the container expect this.
fn state(container: &ContainerDetails) -> InspectedState {
    let state = container.state;
    InspectedState {
        status: state.name().to_owned(),
        running: matches!(state, ContainerState::Running | ContainerState::Paused | ContainerState::Restarting),
        paused: state == ContainerState::Paused,
        restarting: state == ContainerState::Restarting,
        oom_killed: container.oom_killed,
        dead: state == ContainerState::Dead,
        pid: container.pid,
        exit_code: container.exit_code,
        error: container.error.clone(),
        started_at: rfc3339_ns(container.started_ns),
        finished_at: rfc3339_ns(container.finished_ns),
        health: container.health.as_ref().map(health),
    }
}

fn health(health: &HealthState) -> Health {
    let log = health.log.iter().map(|result| HealthLogItem {
        start: rfc3339_ns(result.start_ns),
        end: rfc3339_ns(result.end_ns),
        exit_code: result.exit_code,
        output: result.output.clone(),
    });
    Health { status: health.status.name().to_owned(), failing_streak: health.failing_streak, log: log.collect() }
}

/// Returns the network settings. For old clients, the fields of the `bridge` network are also
/// copied to the top level.
fn network_settings(container: &ContainerDetails, settings: &DaemonSettings) -> NetworkSettings {
    let networks = endpoints(container, settings);
    let bridge = networks.get("bridge").cloned().unwrap_or_default();
    let sandbox_key = if container.pid == 0 { String::new() } else { format!("/proc/{}/ns/net", container.pid) };
    NetworkSettings {
        bridge: String::new(),
        sandbox_id: if container.pid == 0 { String::new() } else { container.id.clone() },
        sandbox_key,
        ports: port_map(container),
        hairpin_mode: false,
        link_local_ipv6_address: String::new(),
        link_local_ipv6_prefix_len: 0,
        secondary_ip_addresses: None,
        secondary_ipv6_addresses: None,
        endpoint_id: bridge.endpoint_id,
        gateway: bridge.gateway,
        global_ipv6_address: String::new(),
        global_ipv6_prefix_len: 0,
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        ipv6_gateway: String::new(),
        mac_address: bridge.mac_address,
        networks,
    }
}
