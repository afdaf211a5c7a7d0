//! The request body of `POST /containers/create`, and the small response bodies of other container
//! endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{HostConfig, ImageHealthCheck, null_as_default, words};

/// An empty JSON object. Docker encodes a set of strings like this: `{"a": {}, "b": {}}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Empty {}

/// A set of strings in Docker's JSON format, see [`Empty`].
pub type TextSet = BTreeMap<String, Empty>;

/// A request to create a container. `docker inspect` also shows this struct, under the key
/// `Config`, but omits `host_config` and `networking_config`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerBody {
    pub hostname: String,
    pub domainname: String,
    pub user: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed_ports: TextSet,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub env: Option<Vec<String>>,
    #[serde(deserialize_with = "words")]
    pub cmd: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<ImageHealthCheck>,
    pub image: String,
    pub volumes: Option<TextSet>,
    pub working_dir: String,
    #[serde(deserialize_with = "words")]
    pub entrypoint: Option<Vec<String>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub network_disabled: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mac_address: String,
    pub on_build: Option<Vec<String>>,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "words")]
    pub shell: Option<Vec<String>>,
    #[serde(skip_serializing)]
    pub host_config: HostConfig,
    #[serde(skip_serializing)]
    pub networking_config: NetworkingConfig,
}

impl ContainerBody {
    /// Returns the body as a client sends it, with `HostConfig` and `NetworkingConfig`.
    pub fn as_request(&self) -> impl Serialize {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct WholeBody<'a> {
            #[serde(flatten)]
            config: &'a ContainerBody,
            host_config: &'a HostConfig,
            networking_config: &'a NetworkingConfig,
        }
        WholeBody { config: self, host_config: &self.host_config, networking_config: &self.networking_config }
    }
}

/// The networks of a new container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkingConfig {
    pub endpoints_config: BTreeMap<String, EndpointConfig>,
}

/// The requested settings for a new container in one network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointConfig {
    #[serde(rename = "IPAMConfig")]
    pub ipam_config: EndpointAddresses,
    pub links: Vec<String>,
    pub aliases: Vec<String>,
    pub driver_opts: BTreeMap<String, String>,
    pub mac_address: String,
    pub gw_priority: i32,
}

/// The requested addresses for a new container in one network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointAddresses {
    #[serde(rename = "IPv4Address", skip_serializing_if = "String::is_empty")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address", skip_serializing_if = "String::is_empty")]
    pub ipv6_address: String,
    #[serde(rename = "LinkLocalIPs", skip_serializing_if = "Vec::is_empty")]
    pub link_local_ips: Vec<String>,
}

/// The response body of `POST /containers/create`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerCreated {
    pub id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub warnings: Vec<String>,
}

/// The response body of `/containers/{id}/update`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Updated {
    pub warnings: Option<Vec<String>>,
}

/// The response body of `/containers/prune`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainersPruned {
    pub containers_deleted: Option<Vec<String>>,
    pub space_reclaimed: u64,
}

/// The response body of `/containers/{id}/wait`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Waited {
    pub error: Option<WaitError>,
    pub status_code: i32,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct WaitError {
    pub message: String,
}

/// The response body of `/containers/{id}/top`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProcessTable {
    #[serde(default, deserialize_with = "null_as_default")]
    pub processes: Vec<Vec<String>>,
    pub titles: Vec<String>,
}
