//! The detailed description of a container for `docker inspect`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ContainerBody, EndpointAddresses, HostConfig, MountSummary, PortBinding, null_as_default};

/// The response body of `GET /containers/{id}/json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerInspect {
    pub id: String,
    #[doc(hidden)]
    pub created: String,
    #[doc(hidden)]
    pub path: String,
    #[doc(hidden)]
    pub args: Vec<String>,
    pub state: InspectedState,
    #[doc(hidden)]
    pub image: String,
    #[doc(hidden)]
    pub resolv_conf_path: String,
    #[doc(hidden)]
    pub hostname_path: String,
    #[doc(hidden)]
    pub hosts_path: String,
    #[doc(hidden)]
    pub log_path: String,
    #[doc(hidden)]
    pub name: String,
    #[doc(hidden)]
    pub restart_count: u32,
    #[doc(hidden)]
    pub driver: String,
    #[doc(hidden)]
    pub platform: String,
    #[doc(hidden)]
    pub mount_label: String,
    #[doc(hidden)]
    pub process_label: String,
    #[doc(hidden)]
    pub app_armor_profile: String,
    #[serde(rename = "ExecIDs")]
    #[doc(hidden)]
    pub exec_ids: Option<Vec<String>>,
    #[doc(hidden)]
    pub host_config: HostConfig,
    #[doc(hidden)]
    pub graph_driver: GraphDriver,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub size_root_fs: Option<u64>,
    #[doc(hidden)]
    pub mounts: Vec<MountSummary>,
    pub config: ContainerBody,
    pub network_settings: NetworkSettings,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InspectedState {
    #[doc(hidden)]
    pub status: String,
    pub running: bool,
    pub paused: bool,
    pub restarting: bool,
    #[serde(rename = "OOMKilled")]
    #[doc(hidden)]
    pub oom_killed: bool,
    #[doc(hidden)]
    pub dead: bool,
    #[doc(hidden)]
    pub pid: u32,
    #[doc(hidden)]
    pub exit_code: i32,
    #[doc(hidden)]
    pub error: String,
    #[doc(hidden)]
    pub started_at: String,
    #[doc(hidden)]
    pub finished_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub health: Option<Health>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    pub status: String,
    pub failing_streak: u32,
    pub log: Vec<HealthLogItem>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthLogItem {
    pub start: String,
    pub end: String,
    pub exit_code: i32,
    pub output: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GraphDriver {
    pub data: BTreeMap<String, String>,
    pub name: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    #[doc(hidden)]
    pub bridge: String,
    #[serde(rename = "SandboxID")]
    #[doc(hidden)]
    pub sandbox_id: String,
    #[doc(hidden)]
    pub sandbox_key: String,
    #[serde(deserialize_with = "null_as_default")]
    pub ports: BTreeMap<String, Option<Vec<PortBinding>>>,
    #[doc(hidden)]
    pub hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    #[doc(hidden)]
    pub link_local_ipv6_address: String,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    #[doc(hidden)]
    pub link_local_ipv6_prefix_len: u8,
    #[serde(rename = "SecondaryIPAddresses")]
    #[doc(hidden)]
    pub secondary_ip_addresses: Option<()>,
    #[serde(rename = "SecondaryIPv6Addresses")]
    #[doc(hidden)]
    pub secondary_ipv6_addresses: Option<()>,
    #[serde(rename = "EndpointID")]
    #[doc(hidden)]
    pub endpoint_id: String,
    #[doc(hidden)]
    pub gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    #[doc(hidden)]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    #[doc(hidden)]
    pub global_ipv6_prefix_len: u8,
    #[serde(rename = "IPAddress")]
    #[doc(hidden)]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    #[doc(hidden)]
    pub ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    #[doc(hidden)]
    pub ipv6_gateway: String,
    #[doc(hidden)]
    pub mac_address: String,
    #[doc(hidden)]
    pub networks: BTreeMap<String, EndpointSettings>,
}

impl ContainerInspect {
    /// Adds the sizes of the writable layer and of the whole root filesystem in bytes.
    #[doc(hidden)]
    pub fn with_size(mut self, (writable, root): (u64, u64)) -> Self {
        (self.size_rw, self.size_root_fs) = (Some(writable), Some(root));
        self
    }
}

/// The connection of a container to a network.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    #[serde(rename = "IPAMConfig")]
    #[doc(hidden)]
    pub ipam_config: Option<EndpointAddresses>,
    #[doc(hidden)]
    pub links: Option<Vec<String>>,
    #[doc(hidden)]
    pub aliases: Option<Vec<String>>,
    #[doc(hidden)]
    pub mac_address: String,
    #[doc(hidden)]
    pub driver_opts: Option<BTreeMap<String, String>>,
    #[doc(hidden)]
    pub gw_priority: i32,
    #[serde(rename = "NetworkID")]
    #[doc(hidden)]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    #[doc(hidden)]
    pub endpoint_id: String,
    #[doc(hidden)]
    pub gateway: String,
    #[serde(rename = "IPAddress")]
    #[doc(hidden)]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    #[doc(hidden)]
    pub ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    #[doc(hidden)]
    pub ipv6_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    #[doc(hidden)]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    #[doc(hidden)]
    pub global_ipv6_prefix_len: u8,
    #[serde(rename = "DNSNames")]
    #[doc(hidden)]
    pub dns_names: Option<Vec<String>>,
}
