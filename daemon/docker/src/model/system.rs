//! The JSON formats that describe the daemon, its machine and its disk usage.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use super::swarm::cluster::Swarm;
use crate::node::{DaemonSettings, SwarmStatus};
use crate::request::{ApiVersion, NEWEST, OLDEST, rfc3339_ns};

/// The version of the Docker engine that has the same API. Clients compare it with Docker's releases.
const SERVER_VERSION: &str = "28.5.0";

/// The name under which Docker's clients store the credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// Facts about the machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineSummary {
    pub(crate) kernel_version: String,
    /// Name of the distribution, for example `Debian GNU/Linux 12 (bookworm)`.
    pub(crate) os_name: String,
    pub(crate) os_version: String,
    pub(crate) cpus: usize,
    pub(crate) memory_bytes: u64,
    /// Name of the filesystem that contains the data directory.
    pub(crate) filesystem: String,
    /// Number of open files of this process.
    pub(crate) open_files: usize,
    /// The current time in Unix nanoseconds.
    pub(crate) now_ns: u64,
}

/// The response body of `/version`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct VersionSummary {
    platform: Value,
    components: [Component; 2],
    version: &'static str,
    api_version: String,
    #[serde(rename = "MinAPIVersion")]
    min_api_version: String,
    git_commit: &'static str,
    go_version: &'static str,
    os: &'static str,
    arch: &'static str,
    kernel_version: String,
    build_time: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Component {
    name: &'static str,
    version: &'static str,
    details: BTreeMap<&'static str, String>,
}

impl VersionSummary {
    pub(crate) fn new(machine: &MachineSummary) -> Self {
        let arch = go_architecture();
        let details = BTreeMap::from([
            ("ApiVersion", NEWEST.to_string()),
            ("Arch", arch.to_owned()),
            ("Experimental", "false".to_owned()),
            ("KernelVersion", machine.kernel_version.clone()),
            ("MinAPIVersion", OLDEST.to_string()),
            ("Os", "linux".to_owned()),
        ]);
        Self {
            platform: json!({"Name": "Skep"}),
            components: [
                Component { name: "Engine", version: SERVER_VERSION, details },
                Component { name: "Skep", version: env!("CARGO_PKG_VERSION"), details: BTreeMap::new() },
            ],
            version: SERVER_VERSION,
            api_version: NEWEST.to_string(),
            min_api_version: OLDEST.to_string(),
            git_commit: "",
            go_version: "",
            os: "linux",
            arch,
            kernel_version: machine.kernel_version.clone(),
            build_time: "",
        }
    }
}

/// Returns the name that Go uses for this machine's processor architecture, for example `amd64`.
fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The numbers of containers, images and event listeners for `/info`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ObjectCounts {
    pub(crate) running: usize,
    pub(crate) paused: usize,
    pub(crate) stopped: usize,
    pub(crate) images: usize,
    pub(crate) event_listeners: usize,
}

/// The response body of `/info`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Info {
    #[serde(rename = "ID")]
    id: String,
    containers: usize,
    containers_running: usize,
    containers_paused: usize,
    containers_stopped: usize,
    images: usize,
    driver: &'static str,
    driver_status: Vec<[String; 2]>,
    plugins: Plugins,
    memory_limit: bool,
    swap_limit: bool,
    cpu_cfs_period: bool,
    cpu_cfs_quota: bool,
    #[serde(rename = "CPUShares")]
    cpu_shares: bool,
    #[serde(rename = "CPUSet")]
    cpu_set: bool,
    pids_limit: bool,
    #[serde(rename = "IPv4Forwarding")]
    ipv4_forwarding: bool,
    debug: bool,
    #[serde(rename = "NFd")]
    open_files: usize,
    oom_kill_disable: bool,
    #[serde(rename = "NGoroutines")]
    goroutines: usize,
    system_time: String,
    logging_driver: String,
    cgroup_driver: &'static str,
    cgroup_version: &'static str,
    #[serde(rename = "NEventsListener")]
    event_listeners: usize,
    kernel_version: String,
    operating_system: String,
    #[serde(rename = "OSVersion")]
    os_version: String,
    #[serde(rename = "OSType")]
    os_type: &'static str,
    architecture: &'static str,
    index_server_address: &'static str,
    registry_config: Value,
    #[serde(rename = "NCPU")]
    cpus: usize,
    #[serde(rename = "MemTotal")]
    memory_bytes: u64,
    generic_resources: Option<()>,
    docker_root_dir: String,
    http_proxy: String,
    https_proxy: String,
    no_proxy: String,
    name: String,
    labels: Vec<String>,
    experimental_build: bool,
    server_version: &'static str,
    runtimes: Value,
    default_runtime: &'static str,
    swarm: Swarm,
    live_restore_enabled: bool,
    isolation: &'static str,
    init_binary: &'static str,
    containerd_commit: Value,
    runc_commit: Value,
    init_commit: Value,
    security_options: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    firewall_backend: Option<Value>,
    #[serde(rename = "CDISpecDirs")]
    cdi_spec_dirs: Vec<String>,
    warnings: Option<Vec<String>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Plugins {
    volume: [&'static str; 1],
    network: [&'static str; 6],
    authorization: Option<()>,
    log: [&'static str; 5],
}

const PLUGINS: Plugins = Plugins {
    volume: ["local"],
    network: ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"],
    authorization: None,
    log: ["journald", "json-file", "local", "none", "syslog"],
};

/// Returns the drivers of a node, as `Engine.Plugins` lists them.
pub(crate) fn node_plugins() -> Value {
    let kinds = [("Log", &PLUGINS.log[..]), ("Network", &PLUGINS.network[..]), ("Volume", &PLUGINS.volume[..])];
    let plugins = kinds.into_iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind, name)));
    plugins.map(|(kind, name)| json!({"Type": kind, "Name": name})).collect()
}

fn registry_config(settings: &DaemonSettings) -> Value {
    let mirrors = &settings.registry_mirrors;
    let networks = settings.insecure_registries.iter().map(String::as_str).filter(|entry| entry.contains('/'));
    json!({
        "IndexConfigs": {"docker.io": {"Mirrors": mirrors, "Name": "docker.io", "Official": true, "Secure": true}},
        "InsecureRegistryCIDRs": Vec::from_iter(networks.chain(["::1/128", "127.0.0.0/8"])),
        "Mirrors": Some(mirrors).filter(|mirrors| !mirrors.is_empty()),
    })
}

impl Info {
    pub(crate) fn new(
        version: ApiVersion,
        settings: &DaemonSettings,
        machine: MachineSummary,
        counts: ObjectCounts,
        swarm: SwarmStatus,
    ) -> Self {
        let has_cgroups = settings.cgroup_version != "none";
        let is_v2 = settings.cgroup_version == "2";
        let security_options = ["name=seccomp,profile=builtin"].into_iter().chain(is_v2.then_some("name=cgroupns"));
        let warning = "WARNING: no cgroup hierarchy is mounted, so this machine cannot run containers";
        Self {
            id: settings.id.clone(),
            containers: counts.running + counts.paused + counts.stopped,
            containers_running: counts.running,
            containers_paused: counts.paused,
            containers_stopped: counts.stopped,
            images: counts.images,
            driver: "overlay2",
            driver_status: vec![["Backing Filesystem".to_owned(), machine.filesystem]],
            plugins: PLUGINS,
            memory_limit: has_cgroups,
            swap_limit: has_cgroups,
            cpu_cfs_period: has_cgroups,
            cpu_cfs_quota: has_cgroups,
            cpu_shares: has_cgroups,
            cpu_set: has_cgroups,
            pids_limit: has_cgroups,
            // Skep forwards the packets of containers even if `ip_forward` is off on this machine.
            ipv4_forwarding: true,
            debug: false,
            open_files: machine.open_files,
            oom_kill_disable: has_cgroups && !is_v2,
            goroutines: 0,
            system_time: rfc3339_ns(machine.now_ns),
            logging_driver: String::new(),
            cgroup_driver: "cgroupfs",
            cgroup_version: if is_v2 { "2" } else { "1" },
            event_listeners: counts.event_listeners,
            kernel_version: machine.kernel_version,
            operating_system: machine.os_name,
            os_version: machine.os_version,
            os_type: "linux",
            architecture: std::env::consts::ARCH,
            index_server_address: DOCKER_HUB_KEY,
            registry_config: registry_config(settings),
            cpus: machine.cpus,
            memory_bytes: machine.memory_bytes,
            generic_resources: None,
            docker_root_dir: settings.data_dir.display().to_string(),
            http_proxy: String::new(),
            https_proxy: String::new(),
            no_proxy: String::new(),
            name: settings.hostname.clone(),
            labels: settings.labels.clone(),
            experimental_build: false,
            server_version: SERVER_VERSION,
            runtimes: json!({"skep": {"path": "skep"}}),
            default_runtime: "skep",
            swarm: Swarm::new(swarm),
            live_restore_enabled: true,
            isolation: "",
            init_binary: "",
            containerd_commit: json!({"ID": ""}),
            runc_commit: json!({"ID": ""}),
            init_commit: json!({"ID": ""}),
            security_options: security_options.map(str::to_owned).collect(),
            firewall_backend: (version >= ApiVersion(1, 49)).then(|| json!({"Driver": "nftables"})),
            cdi_spec_dirs: Vec::new(),
            warnings: (!has_cgroups).then(|| vec![warning.to_owned()]),
        }
    }

    /// Adds warnings about the machine.
    pub(crate) fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        for warning in warnings {
            self.warnings.get_or_insert_default().push(format!("WARNING: {warning}"));
        }
        self
    }

    /// Adds the active security module (AppArmor or SELinux), or a warning that explains why
    /// containers are not protected.
    pub(crate) fn with_security(mut self, module: Option<&str>, warning: Option<String>) -> Self {
        self.security_options.extend(module.map(|name| format!("name={name}")));
        self.with_warnings(Vec::from_iter(warning))
    }

    /// Adds the log driver for containers that name none.
    pub(crate) fn with_log_driver(self, name: &str) -> Self {
        Self { logging_driver: name.to_owned(), ..self }
    }
}
