//! A container in the list of `docker ps`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{EndpointSettings, null_as_default};

/// A container in the response to `GET /containers/json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    pub id: String,
    #[serde(deserialize_with = "null_as_default")]
    pub names: Vec<String>,
    pub image: String,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub command: String,
    pub created: u64,
    #[serde(deserialize_with = "null_as_default")]
    pub ports: Vec<PortSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_root_fs: Option<u64>,
    #[serde(deserialize_with = "null_as_default")]
    pub labels: BTreeMap<String, String>,
    pub state: String,
    pub status: String,
    pub host_config: HostConfigSummary,
    pub network_settings: NetworkSettingsSummary,
    #[serde(deserialize_with = "null_as_default")]
    pub mounts: Vec<MountSummary>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfigSummary {
    pub network_mode: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettingsSummary {
    #[serde(deserialize_with = "null_as_default")]
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// A mount of a container.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountSummary {
    pub r#type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub source: String,
    pub destination: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub driver: String,
    pub mode: String,
    #[serde(rename = "RW")]
    pub is_writable: bool,
    pub propagation: String,
}

/// A port of a container in the list of containers.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortSummary {
    #[serde(rename = "IP", skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    pub private_port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_port: Option<u16>,
    pub r#type: String,
}

impl ContainerSummary {
    /// Replaces the image name with the image id if the name no longer refers to the container's
    /// image. `id_of` looks up the current id for a name. A name with a digest is always kept,
    /// because it cannot refer to a different image.
    pub fn with_current_image(mut self, id_of: impl FnOnce(&str) -> Option<String>) -> Self {
        if !self.image.contains('@') && id_of(&self.image).as_ref() != Some(&self.image_id) {
            self.image.clone_from(&self.image_id);
        }
        self
    }

    /// Adds the sizes of the writable layer and of the whole root filesystem in bytes. As in
    /// Docker, the size of an empty writable layer is left out.
    pub fn with_size(mut self, (writable, root): (u64, u64)) -> Self {
        (self.size_rw, self.size_root_fs) = (Some(writable).filter(|size| *size != 0), Some(root));
        self
    }
}

/// The filters of `GET /containers/json`.
pub const CONTAINER_FILTERS: [&str; 15] = [
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
