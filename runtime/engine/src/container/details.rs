//! Describes the current state of containers.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_network::Endpoint;
use skep_runtime::PublishedPort;
use skep_runtime::container::ExecSpec;

use super::ContainerConfig;

/// State of a container. The states have the same names as in Docker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerState {
    /// The container was never started.
    #[default]
    Created,
    /// The container's program is running.
    Running,
    /// The container's processes are suspended.
    Paused,
    /// The container's program has ended, and the container waits for an automatic restart.
    Restarting,
    /// The container is being removed.
    Removing,
    /// The container's program has ended.
    Exited,
    /// Removing the container has failed. A user can try again.
    Dead,
}

impl ContainerState {
    /// Returns Docker's name of the state.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }
}

/// The current state of a container, for `inspect` and `ps`.
#[derive(Clone, Debug, Default)]
pub struct ContainerDetails {
    /// Id of the container.
    pub id: String,
    /// Name without a leading slash.
    pub name: String,
    /// Configuration of the container, including the settings that the engine has added from the
    /// image.
    pub config: Arc<ContainerConfig>,
    /// Digest of the image's configuration, `sha256:…`.
    pub image_id: String,
    /// The program and its arguments, including the image's defaults.
    pub command: Vec<String>,
    /// State of the container.
    pub state: ContainerState,
    /// Whether the container is between the stop and the start of a `docker restart`. During this
    /// time, `state` is `Running`.
    pub is_restarting_by_user: bool,
    /// Host PID of the container's first process, or 0.
    pub pid: u32,
    /// Last exit code.
    pub exit_code: i32,
    /// The reason why the last start failed, or why the program was terminated. Empty otherwise.
    pub error: String,
    /// Whether the kernel killed the program because it used too much memory.
    pub oom_killed: bool,
    /// Time of creation in Unix nanoseconds.
    pub created_ns: u64,
    /// Time of the last start in Unix nanoseconds, or 0.
    pub started_ns: u64,
    /// Time of the last exit in Unix nanoseconds, or 0.
    pub finished_ns: u64,
    /// Number of restarts by the restart policy since the last `start`.
    pub restarts: u32,
    /// Result of the health checks. `None` if the container has no health check.
    pub health: Option<HealthState>,
    /// The container's address to which published ports are forwarded. Set only while the container
    /// runs.
    pub address: Option<Ipv4Addr>,
    /// The connections to networks, while the container runs.
    pub endpoints: Vec<Endpoint>,
    /// The published ports, with the host port numbers that were chosen. Set only while the
    /// container runs.
    pub ports: Vec<PublishedPort>,
    /// All mounts that the user or the image has requested.
    pub mounts: Vec<MountPoint>,
    /// Ids of the exec programs (`docker exec`) that are running.
    pub execs: Vec<String>,
    /// Directory with the writable layer and the logs.
    pub home: PathBuf,
}

/// A mount of a container, for `docker inspect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountPoint {
    /// Kind of the mount.
    pub kind: MountKind,
    /// Name of the volume. Empty for other kinds.
    pub name: String,
    /// Path on the machine. Empty for an image and for a filesystem in memory.
    pub source: PathBuf,
    /// Path in the container.
    pub target: String,
    /// Driver of the volume. Empty for other kinds.
    pub driver: String,
    /// Whether the container can write to the mount.
    pub is_writable: bool,
    /// Propagation, for example `rprivate`. Empty for all kinds except `Bind`.
    pub propagation: String,
}

/// Kind of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    /// A file or directory of the machine.
    Bind,
    /// A volume.
    Volume,
    /// A filesystem in memory.
    Tmpfs,
    /// An image.
    Image,
}

/// The result of the health checks of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthState {
    /// Whether the container works.
    pub status: HealthStatus,
    /// Number of failed checks in a row.
    pub failing_streak: u32,
    /// The last five results, oldest first.
    pub log: Vec<HealthResult>,
}

/// Whether a container works, according to its health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// No check has succeeded yet, and the container is not unhealthy yet.
    #[default]
    Starting,
    /// The last check succeeded.
    Healthy,
    /// Too many checks in a row have failed, or the container has ended.
    Unhealthy,
}

impl HealthStatus {
    /// Returns Docker's name of the status.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// The result of one health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthResult {
    /// Start in Unix nanoseconds.
    pub start_ns: u64,
    /// End in Unix nanoseconds.
    pub end_ns: u64,
    /// Exit code of the command. -1 if it took too long or could not run.
    pub exit_code: i32,
    /// The first 4096 bytes of the command's output.
    pub output: String,
}

/// The result that a client gets after waiting for a container to end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitedExit {
    /// Exit code.
    pub code: i32,
    /// The reason why the container could not be removed or did not run. Empty if there was no such
    /// error.
    pub error: String,
}

/// A program that `docker exec` runs in a container. The engine keeps these details for five
/// minutes after the program has ended.
#[derive(Clone, Debug, Default)]
pub struct ExecDetails {
    /// Id with 64 hex digits.
    pub id: String,
    /// Id of the container.
    pub container: String,
    /// The program.
    pub spec: ExecSpec,
    /// Whether clients can attach to standard input, standard output and standard error, in this
    /// order.
    pub attached: [bool; 3],
    /// Whether the program runs.
    pub is_running: bool,
    /// Process id on the machine, or 0.
    pub pid: u32,
    /// Exit code. `None` until the program has ended.
    pub exit_code: Option<i32>,
}
