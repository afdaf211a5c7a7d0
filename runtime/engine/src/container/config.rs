//! Defines the configuration of a container.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_runtime::{ContainerSpec, container::MountAccess};

use super::LogChoice;
use crate::network::NetworkRequest;

/// A request to create a container.
#[derive(Clone, Debug, Default)]
pub struct NewContainer {
    /// Name of the container: 2 or more characters of `[a-zA-Z0-9_.-]`. Empty for a generated name.
    pub name: String,
    /// Id of the container. `None` for a random one with 64 hex digits.
    pub id: Option<String>,
    /// Configuration of the container.
    pub config: ContainerConfig,
    /// Whether the container is transient, which means that it runs only once and a reboot removes
    /// it. Swarm tasks set this flag. Even without this flag, a reboot removes a container that has
    /// `auto_remove`.
    pub is_transient: bool,
}

/// Everything that a user can choose for a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerConfig {
    /// The program and its environment. The engine adds the container's name, its home directory
    /// and the mounts of its volumes.
    pub spec: ContainerSpec,
    /// Volumes of the container. When the engine creates the container, it adds the volumes of the
    /// image.
    pub volumes: Vec<VolumeMount>,
    /// Names or ids of containers whose volumes and bind mounts are also mounted in this container.
    /// The suffix `:ro` makes those mounts read-only.
    pub volumes_from: Vec<String>,
    /// The local networks of the container. If this field is set, these networks replace the
    /// endpoints in `spec`.
    pub networks: Option<Vec<NetworkRequest>>,
    /// Decides whether the container starts again after its program has ended.
    pub restart: RestartPolicy,
    /// Whether the container and its anonymous volumes are removed when its program ends.
    pub auto_remove: bool,
    /// The health check. `None` means the health check of the image.
    pub health: Option<HealthCheck>,
    /// Ports that the program listens on, for example `80/tcp`. When the engine creates the
    /// container, it adds the ports of the image.
    pub exposed_ports: Vec<String>,
    /// Whether all exposed ports are published on free ports of the machine.
    pub publish_all: bool,
    /// Time between the stop signal and SIGKILL. `None` means 10 seconds.
    pub stop_timeout: Option<Duration>,
    /// Replaces `stop_timeout` at a shutdown of the machine, if the program handles its stop signal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub long_stop_timeout: Option<Duration>,
    /// The log driver. When the engine creates the container, it adds the defaults of the daemon,
    /// and sets the log in `spec`. `None` leaves `spec` as it is.
    pub log: Option<LogChoice>,
    /// Opaque data that the caller stores with the container. The engine does not read it.
    pub api_data: String,
}

/// A volume that is mounted in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeMount {
    /// Name of the volume. Empty for a new anonymous volume, which gets a random name.
    pub name: String,
    /// Absolute path in the container.
    pub target: String,
    /// Whether the container can write to the volume.
    pub access: MountAccess,
    /// The part of the volume that is mounted, as a path in the volume. Empty for the whole volume.
    pub subpath: String,
    /// If `true`, an empty volume stays empty. Otherwise, the engine fills it with the image's
    /// files at `target`.
    pub no_copy: bool,
    /// Driver for a new volume. Empty for `local`.
    pub driver: String,
    /// Options for the driver of a new volume.
    pub driver_options: BTreeMap<String, String>,
    /// Labels of a new volume.
    pub labels: BTreeMap<String, String>,
}

/// Decides whether a container starts again after its program has ended. A failed automatic restart
/// counts as another exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// The container never restarts automatically.
    #[default]
    No,
    /// Restart only if the exit code is not 0.
    OnFailure {
        /// Maximum number of restarts in a row. 0 means no limit.
        tries: u32,
    },
    /// The container always restarts, except after `docker stop`. After a reboot, even a stopped
    /// container starts again.
    Always,
    /// The container always restarts, except after `docker stop`. A stopped container stays stopped
    /// after a reboot.
    UnlessStopped,
}

/// A command that regularly checks whether a container works. If a duration field is 0, Docker's
/// default is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthCheck {
    /// The command that checks the container.
    pub test: HealthTest,
    /// Time between two checks. The default is 30 seconds.
    pub interval: Duration,
    /// Maximum duration of a check. A check that takes longer has failed. The default is 30
    /// seconds.
    pub timeout: Duration,
    /// Grace period after the start of the container. Checks that fail in this period do not count.
    /// The default is 0.
    pub start_period: Duration,
    /// Time between two checks during `start_period`. The default is 5 seconds.
    pub start_interval: Duration,
    /// Number of consecutive failures after which the container is unhealthy. 0 selects the
    /// default, which is 3.
    pub retries: u32,
}

/// The command of a health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// Use the command from the image's health check. The other fields of [`HealthCheck`] override
    /// the image's values.
    #[default]
    Inherit,
    /// No check, even if the image has one.
    None,
    /// A program with its arguments.
    Command(Vec<String>),
    /// A command line for the shell of the image.
    Shell(String),
}
