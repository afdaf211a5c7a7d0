//! Defines the configuration of an image. [`ImageConfig`] is the form that the rest of Skep uses.
//! `OciConfig` is the form that is stored.

use std::collections::BTreeMap;
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_wire::bodies::ImageHealthCheck;

use super::digest::Digest;
use super::oci::Platform;

/// Defaults for the containers of an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ImageConfig {
    /// The program and its first arguments.
    pub entrypoint: Vec<String>,
    /// Default arguments of the entrypoint. If there is no entrypoint, the first element is the
    /// program.
    pub cmd: Vec<String>,
    /// Environment variables, `NAME=value`.
    pub env: Vec<String>,
    /// User and group, `user[:group]`.
    pub user: Option<String>,
    /// Working directory.
    pub working_dir: Option<String>,
    /// Ports on which the program can be reached, for example `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Absolute paths of volumes. Every container has these directories and can write to them, even
    /// if its root filesystem is read-only.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// Signal that stops the program.
    pub stop_signal: Option<String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// The health check.
    #[serde(default)]
    pub health: Option<ImageHealthCheck>,
    /// The shell and its arguments, for commands in shell form (a single string). An empty list
    /// means `/bin/sh -c`.
    #[serde(default)]
    pub shell: Vec<String>,
    /// The `ONBUILD` instructions. They run when another image is built on top of this image.
    #[serde(default)]
    pub on_build: Vec<String>,
    /// Whether the command is already escaped for Windows.
    #[serde(default)]
    pub args_escaped: bool,
    /// All other fields of the stored configuration, unchanged.
    #[serde(default)]
    pub other: BTreeMap<String, Value>,
}

/// A stored image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Image {
    /// Digest of the image's configuration, `sha256:…`.
    pub id: String,
    /// Names of the image, for example `web:latest`.
    pub references: Vec<String>,
    /// Directories of the unpacked layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// Defaults for containers.
    pub config: ImageConfig,
    /// Size of all unpacked layers in bytes.
    pub size_bytes: u64,
    /// Time of creation according to the configuration, in RFC 3339. Empty if it is unknown.
    pub created: String,
    /// Processor architecture, for example `amd64`.
    pub architecture: String,
    /// Operating system, for example `linux`.
    pub os: String,
    /// Names that contain a digest from a registry, for example `web@sha256:…`.
    #[serde(default)]
    pub repo_digests: Vec<String>,
    /// Id of the parent image if this image was created on this machine, otherwise empty.
    #[serde(default)]
    pub parent: String,
}

impl Image {
    /// Returns the time of creation in Unix seconds, or 0 if it is unknown.
    #[must_use]
    pub fn created_s(&self) -> i64 {
        unix_seconds(&self.created)
    }

    /// Returns the time of creation in Unix nanoseconds, or 0 if it is unknown.
    #[must_use]
    pub fn created_ns(&self) -> i128 {
        self.created.parse::<Timestamp>().map_or(0, Timestamp::as_nanosecond)
    }
}

/// Converts a time in RFC 3339 to Unix seconds. Returns 0 for any other text.
#[must_use]
pub fn unix_seconds(time: &str) -> i64 {
    time.parse::<Timestamp>().map_or(0, Timestamp::as_second)
}

/// The parts of the OCI image configuration that Skep uses. The store also keeps the original JSON
/// bytes, because the image id is their digest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OciConfig {
    #[serde(default, deserialize_with = "null_is_default")]
    pub(crate) created: String,
    #[serde(default, deserialize_with = "null_is_default")]
    pub(crate) architecture: String,
    #[serde(default, deserialize_with = "null_is_default")]
    pub(crate) os: String,
    #[serde(default, deserialize_with = "null_is_default")]
    config: ContainerDefaults,
    pub(crate) rootfs: RootFs,
}

/// The layers in an image configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RootFs {
    #[serde(rename = "type", default, deserialize_with = "null_is_default")]
    kind: String,
    /// Digests of the uncompressed layers, lowest first.
    #[serde(default, deserialize_with = "null_is_default")]
    pub(crate) diff_ids: Vec<Digest>,
}

impl RootFs {
    /// Returns whether the rootfs type is `layers`, which is the only valid type, or missing.
    pub(crate) fn has_layers_type(&self) -> bool {
        matches!(self.kind.as_str(), "layers" | "")
    }
}

/// The defaults for containers in an image configuration. Docker writes `null` for most empty
/// fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerDefaults {
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    entrypoint: Vec<String>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    cmd: Vec<String>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    env: Vec<String>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    user: String,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    working_dir: String,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    exposed_ports: BTreeMap<String, Value>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    volumes: BTreeMap<String, Value>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    stop_signal: String,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    healthcheck: Option<ImageHealthCheck>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    shell: Vec<String>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    on_build: Vec<String>,
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    args_escaped: bool,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

/// Reads `null` as the default value.
pub(crate) fn null_is_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl OciConfig {
    /// Creates the configuration of an image for this machine. `created` is a time in RFC 3339.
    pub(crate) fn new(config: ImageConfig, diff_ids: Vec<Digest>, created: String) -> Self {
        Self {
            created,
            architecture: machine_architecture().to_owned(),
            os: "linux".to_owned(),
            config: ContainerDefaults::from(config),
            rootfs: RootFs { kind: "layers".to_owned(), diff_ids },
        }
    }

    /// Returns the defaults for containers.
    pub(crate) fn image_config(&self) -> ImageConfig {
        let section = self.config.clone();
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        ImageConfig {
            entrypoint: section.entrypoint,
            cmd: section.cmd,
            env: section.env,
            user: some(section.user),
            working_dir: some(section.working_dir),
            exposed_ports: section.exposed_ports.into_keys().collect(),
            volumes: section.volumes.into_keys().collect(),
            stop_signal: some(section.stop_signal),
            labels: section.labels,
            health: section.healthcheck,
            shell: section.shell,
            on_build: section.on_build,
            args_escaped: section.args_escaped,
            other: section.other,
        }
    }

    /// Returns the image's platform if the image cannot run on the `wanted` platform, otherwise
    /// `None`. An image without a platform runs everywhere. The processor variant is ignored,
    /// because it is unreliable in image configurations.
    pub(crate) fn other_platform(&self, wanted: &Platform) -> Option<Platform> {
        let platform = self.platform(wanted);
        let comparable = Platform { variant: wanted.variant.clone(), ..platform.clone() };
        wanted.distance(&comparable).is_none().then_some(platform)
    }

    /// Returns the image's platform without a variant. Missing fields are taken from `wanted`.
    pub(crate) fn platform(&self, wanted: &Platform) -> Platform {
        let or_wanted = |said: &String, wanted: &String| if said.is_empty() { wanted.clone() } else { said.clone() };
        Platform {
            os: or_wanted(&self.os, &wanted.os),
            architecture: or_wanted(&self.architecture, &wanted.architecture),
            variant: String::new(),
        }
    }
}

impl From<ImageConfig> for ContainerDefaults {
    fn from(config: ImageConfig) -> Self {
        let empty = || Value::Object(serde_json::Map::new());
        Self {
            entrypoint: config.entrypoint,
            cmd: config.cmd,
            env: config.env,
            user: config.user.unwrap_or_default(),
            working_dir: config.working_dir.unwrap_or_default(),
            exposed_ports: config.exposed_ports.into_iter().map(|port| (port, empty())).collect(),
            volumes: config.volumes.into_iter().map(|path| (path, empty())).collect(),
            stop_signal: config.stop_signal.unwrap_or_default(),
            labels: config.labels,
            healthcheck: config.health,
            shell: config.shell,
            on_build: config.on_build,
            args_escaped: config.args_escaped,
            other: config.other,
        }
    }
}

/// Returns the architecture of this machine, for example `amd64`. Image platforms use Go's
/// architecture names (`GOARCH`).
pub(crate) fn machine_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// Formats seconds since 1970 as RFC 3339 in UTC. A time after the year 9999 is replaced by the end
/// of that year.
pub(crate) fn rfc3339(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn unix_time_is_formatted_as_rfc3339() {
        let table = [(0, "1970-01-01T00:00:00Z"), (1_709_251_199, "2024-02-29T23:59:59Z")];
        for (seconds, date) in table {
            assert_eq!(rfc3339(seconds), date);
        }
    }

    #[test]
    fn null_fields_are_read_as_empty() {
        let text = r#"{"architecture":"amd64","os":"linux","config":{"Cmd":["sh"],"Entrypoint":null,"Env":null,"Labels":null,
            "ExposedPorts":{"80/tcp":{}},"User":"","Volumes":null},"rootfs":{"type":"layers","diff_ids":null},"history":[]}"#;
        let oci_config: OciConfig = serde_json::from_str(text).unwrap();
        let expected = ImageConfig {
            cmd: vec!["sh".to_owned()],
            exposed_ports: vec!["80/tcp".to_owned()],
            ..ImageConfig::default()
        };
        assert_eq!(oci_config.image_config(), expected);
        assert_eq!((oci_config.created.as_str(), oci_config.rootfs.diff_ids.len()), ("", 0));
    }

    #[test]
    fn image_configuration_keeps_docker_specific_fields() {
        let text = r#"{"config":{"Healthcheck":{"Test":["CMD-SHELL","true"],"Interval":2000000000,"Timeout":-1,"Retries":null},
            "OnBuild":["RUN x"],"Shell":["/bin/bash","-c"],"ArgsEscaped":true,"Tty":false,"x":[1]},
            "rootfs":{"type":"layers"}}"#;
        let config = serde_json::from_str::<OciConfig>(text).unwrap().image_config();
        let health = config.health.unwrap();
        assert_eq!((health.interval, health.timeout, health.retries), (Duration::from_secs(2), Duration::ZERO, 0));
        assert_eq!(
            (&config.on_build[..], &config.shell[..]),
            (&["RUN x".to_owned()][..], &["/bin/bash", "-c"].map(str::to_owned)[..])
        );
        assert!(config.args_escaped && config.other.len() == 2);
        assert_eq!(config.other["x"], serde_json::json!([1]));
    }

    #[test]
    fn stored_image_configuration_can_be_read_again() {
        let config = ImageConfig {
            entrypoint: vec!["/a".to_owned()],
            user: Some("1:2".to_owned()),
            exposed_ports: vec!["53/udp".to_owned()],
            volumes: vec!["/data".to_owned()],
            labels: BTreeMap::from([("k".to_owned(), "v".to_owned())]),
            health: Some(ImageHealthCheck { test: vec!["NONE".to_owned()], retries: 4, ..ImageHealthCheck::default() }),
            other: BTreeMap::from([("StopTimeout".to_owned(), Value::from(3))]),
            ..ImageConfig::default()
        };
        let written = OciConfig::new(config.clone(), vec![Digest::of(b"")], rfc3339(1));
        let read: OciConfig = serde_json::from_slice(&serde_json::to_vec(&written).unwrap()).unwrap();
        assert_eq!(read.image_config(), config);
        assert_eq!(read.other_platform(&Platform::of_this_machine()), None);
    }
}
