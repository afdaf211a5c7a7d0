//! A container in the list of `docker ps`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_engine::container::{ContainerDetails, MountKind, MountPoint};

use super::StoredRequest;
use super::networks::{EndpointSettings, PortSummary, endpoints, port_list};
use super::state::status_text;
use crate::model::null_as_default;
use crate::node::DaemonSettings;
use crate::request::ApiVersion;

/// A container in the response to `GET /containers/json`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    pub id: String,
    #[serde(deserialize_with = "null_as_default")]
    pub names: Vec<String>,
    pub image: String,
    #[serde(rename = "ImageID")]
    image_id: String,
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
    host_config: HostConfigSummary,
    pub network_settings: NetworkSettingsSummary,
    #[serde(deserialize_with = "null_as_default")]
    pub mounts: Vec<MountSummary>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfigSummary {
    network_mode: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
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
    r#type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub source: String,
    destination: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    driver: String,
    mode: String,
    #[serde(rename = "RW")]
    is_writable: bool,
    propagation: String,
}

impl From<&MountPoint> for MountSummary {
    fn from(mount: &MountPoint) -> Self {
        let r#type = match mount.kind {
            MountKind::Bind => "bind",
            MountKind::Volume => "volume",
            MountKind::Tmpfs => "tmpfs",
            MountKind::Image => "image",
        };
        let mode = match (mount.is_writable, mount.kind) {
            (false, _) => "ro",
            (true, MountKind::Volume) => "z",
            (true, _) => "",
        };
        Self {
            r#type: r#type.to_owned(),
            name: mount.name.clone(),
            source: mount.source.display().to_string(),
            destination: mount.target.clone(),
            driver: mount.driver.clone(),
            mode: mode.to_owned(),
            is_writable: mount.is_writable,
            propagation: mount.propagation.clone(),
        }
    }
}

impl ContainerSummary {
    pub(crate) fn new(
        version: ApiVersion,
        container: &ContainerDetails,
        settings: &DaemonSettings,
        now_ns: u64,
    ) -> Self {
        let request = StoredRequest::of(container);
        let annotations = if version < ApiVersion(1, 46) { BTreeMap::new() } else { request.host_config.annotations };
        Self {
            id: container.id.clone(),
            names: vec![format!("/{}", container.name)],
            image: container.config.spec.image.clone(),
            image_id: container.image_id.clone(),
            command: command_text(&container.command),
            created: container.created_ns / 1_000_000_000,
            ports: port_list(container),
            size_rw: None,
            size_root_fs: None,
            labels: request.config.labels,
            state: container.state.name().to_owned(),
            status: status_text(container, now_ns),
            host_config: HostConfigSummary { network_mode: request.host_config.network_mode, annotations },
            network_settings: NetworkSettingsSummary { networks: endpoints(container, settings) },
            mounts: container.mounts.iter().map(MountSummary::from).collect(),
        }
    }

    /// Replaces the image name with the image id if the name no longer refers to the container's
    /// image. `id_of` looks up the current id for a name. A name with a digest is always kept,
    /// because it cannot refer to a different image.
    pub(crate) fn with_current_image(mut self, id_of: impl FnOnce(&str) -> Option<String>) -> Self {
        if !self.image.contains('@') && id_of(&self.image).as_ref() != Some(&self.image_id) {
            self.image.clone_from(&self.image_id);
        }
        self
    }

    /// Adds the sizes of the writable layer and of the whole root filesystem in bytes. As in
    /// Docker, the size of an empty writable layer is left out.
    pub(crate) fn with_size(mut self, (writable, root): (u64, u64)) -> Self {
        (self.size_rw, self.size_root_fs) = (Some(writable).filter(|size| *size != 0), Some(root));
        self
    }
}

/// Joins the program and its arguments into one string. Arguments that contain a space are quoted.
fn command_text(command: &[String]) -> String {
    let quoted = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let arguments = command.iter().skip(1).map(quoted);
    command.first().cloned().into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_that_contain_a_space_are_quoted() {
        let command = ["sh", "-c", "echo hi"].map(str::to_owned);
        assert_eq!(command_text(&command), "sh -c 'echo hi'");
        assert_eq!(command_text(&[]), "");
    }
}
