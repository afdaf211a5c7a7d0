//! Defines the parameters and results of the runtime's public functions.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use skep_common::ContainerId;
use skep_network::{Endpoint, EndpointSpec, PublishedPort};

use super::options::{
    Device, LogExtras, LogTarget, Mount, Namespaces, NodeIsolation, Relabel, SeccompProfile, StdinMode, Ulimit,
};
use crate::watchdog::Watchdog;

/// Paths and names that the runtime uses on this machine. Two runtimes with different values are
/// independent of each other.
#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// Directory for images, writable layers and logs. Its content must still exist after a reboot.
    pub data_dir: PathBuf,
    /// Directory for sockets and for the state of running containers. The directory must be on a
    /// tmpfs, so that it is empty after a reboot.
    pub run_dir: PathBuf,
    /// Name of the cgroup that contains the cgroups of all containers, in each hierarchy. The name
    /// has no slash at the start or end.
    pub cgroup_parent: String,
    /// Command that starts the fork server of the shims: the path of this binary, and the argument
    /// `shim`.
    pub shim_command: Vec<OsString>,
    /// Path of the executable for the image `skep/hello`. The file is read when the image is first
    /// used.
    pub builtin_executable: PathBuf,
    /// Name of the network bridge for the containers of this node, at most 15 bytes.
    pub bridge_name: String,
    /// Address of the bridge and prefix length of the node's container network, for example
    /// 172.30.0.1/16.
    pub bridge_address: Ipv4Net,
    /// Name of the nftables table, for example `skep`. Other programs must not use this table.
    pub nft_table: String,
}

/// Returns the default hostname of a container: the first 12 characters of its id, as in Docker. If
/// these characters are all digits, the name is extended to include the first letter in the id. The
/// reason is that resolvers parse a name of only digits as an IP address.
#[must_use]
pub fn default_hostname(id: &str) -> &str {
    const USUAL_LENGTH: usize = 12;
    let with_letter = id.bytes().position(|byte| !byte.is_ascii_digit()).map_or(0, |position| position + 1);
    id.get(..with_letter.max(USUAL_LENGTH)).unwrap_or(id)
}

/// Describes a container. If a field is empty or `None`, the image's value is used. If the image
/// has no value either, Docker's default is used.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// Name that users see, for example `web.3.x1y2z3`.
    pub name: String,
    /// Name of the image. The runtime looks up this name when it creates the container.
    pub image: String,
    /// If this list is not empty, it replaces the image's entrypoint, and the image's command is
    /// ignored. A list that contains a single empty string removes the entrypoint.
    pub entrypoint: Vec<String>,
    /// If this list is not empty, it replaces the image's command.
    pub args: Vec<String>,
    /// Environment variables, `NAME=value`. They override the image's variables.
    pub env: Vec<String>,
    /// Labels. The runtime stores them but does not use them.
    pub labels: BTreeMap<String, String>,
    /// User and group, `user[:group]`, with names or numbers. Names are looked up in the image's
    /// `/etc/passwd` and `/etc/group`.
    pub user: Option<String>,
    /// Names or numbers of additional groups of the user.
    pub groups: Vec<String>,
    /// Working directory. It is created if it is missing.
    pub workdir: Option<String>,
    /// Hostname. The default is the first 12 characters of the container id.
    pub hostname: Option<String>,
    /// Domain name. An empty string means no domain name.
    pub domainname: String,
    /// Whether the root filesystem is read-only.
    pub read_only: bool,
    /// Capabilities to add to Docker's default set. A name can have the prefix `CAP_`. `ALL` means
    /// all capabilities.
    pub cap_add: Vec<String>,
    /// Capabilities to remove from Docker's default set.
    pub cap_drop: Vec<String>,
    /// Additional lines for `/etc/hosts`. Each line has the form `IP name [name…]`.
    pub hosts: Vec<String>,
    /// Name servers. The default is the machine's name servers.
    pub dns: Vec<String>,
    /// Search domains. The default is the machine's search domains. A single `.` means no search
    /// domains.
    pub dns_search: Vec<String>,
    /// Options for `/etc/resolv.conf`. The default is the machine's options.
    pub dns_options: Vec<String>,
    /// Name or number of the signal that stops the program. The default is the image's signal, or
    /// else SIGTERM.
    pub stop_signal: Option<String>,
    /// Resource limits of the container.
    pub resources: Resources,
    /// Ports of this machine that are forwarded to the container.
    pub ports: Vec<PublishedPort>,
    /// Time limits of the container's watchdog, if any. The daemon resets the watchdog regularly.
    /// If a reset does not come in time, the shim stops the container.
    #[serde(rename = "lifeline")]
    pub watchdog: Option<Watchdog>,
    /// Whether the program runs in a terminal. Its standard error is then part of its standard
    /// output.
    pub terminal: bool,
    /// The standard input of the program.
    pub stdin: StdinMode,
    /// Whether the program runs as a child of a small init process, which forwards signals and
    /// reaps orphans.
    pub init: bool,
    /// Files, directories and filesystems that are mounted into the container.
    pub mounts: Vec<Mount>,
    /// The namespaces in which the container runs.
    pub namespaces: Namespaces,
    /// The networks of a container with [`super::NetworkMode::Bridge`]. An empty list means the
    /// default network.
    pub endpoints: Vec<EndpointSpec>,
    /// Whether the container has all privileges: all capabilities and devices, no system call
    /// filter, and no hidden or read-only paths.
    pub privileged: bool,
    /// Whether programs are prevented from gaining privileges, for example through setuid files.
    pub no_new_privileges: bool,
    /// The system call filter.
    pub seccomp: SeccompProfile,
    /// Name of an AppArmor profile that is loaded in the kernel, or `unconfined` for no profile. If
    /// empty, unprivileged containers get the default profile.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub apparmor: String,
    /// Overrides for the SELinux labels, for example `type:spc_t` or `disable`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub selinux: Vec<String>,
    /// The mounts whose sources are relabeled for SELinux. The key is the normalized mount target.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub relabel: BTreeMap<String, Relabel>,
    /// Whether the container can access the paths in `/proc` and `/sys` that Docker normally hides
    /// or protects.
    pub show_system_paths: bool,
    /// Devices of the machine that the container can use.
    pub devices: Vec<Device>,
    /// Additional rules that allow access to devices, in the format of cgroup v1, for example `c
    /// 10:200 rwm`.
    pub device_rules: Vec<String>,
    /// Namespaced kernel parameters by name, for example `net.core.somaxconn`.
    pub sysctls: BTreeMap<String, String>,
    /// Limits for each process of the container (ulimits). Limits that are not in this list have a
    /// fixed default.
    pub ulimits: Vec<Ulimit>,
    /// Size of `/dev/shm` in bytes. 0 means 64 MiB.
    pub shm_bytes: u64,
    /// A number from -1000 to 1000. If the memory of the machine is exhausted, the kernel first
    /// kills processes with a high number.
    pub oom_score_adj: i32,
    /// Where the output of the program is stored.
    pub log: LogTarget,
    /// Further settings of the log.
    #[serde(skip_serializing_if = "LogExtras::is_default")]
    pub log_extras: LogExtras,
    /// Directory for the writable layer and the log files. The directory belongs to the caller and
    /// stays after the container is removed, so that another container can reuse the files. `None`
    /// means a temporary directory, whose content is lost if the machine crashes.
    pub home: Option<PathBuf>,
    /// Set for a confined container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<NodeIsolation>,
}

/// The restrictions that the security modules of the kernel apply to a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityModules {
    /// Name of the AppArmor profile.
    pub apparmor: Option<String>,
    /// The SELinux labels.
    pub selinux: Option<SelinuxLabels>,
}

/// The SELinux labels of one container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelinuxLabels {
    /// Label of the processes.
    pub process: String,
    /// Label of the root filesystem and of the memory filesystems.
    pub mount: String,
}

/// Resource limits. 0 or an empty string means no limit, unless the comment of the field says
/// otherwise.
///
/// Some limits exist only in some kernels or in one cgroup version: `memory_swap_bytes`,
/// `memory_reservation_bytes`, `memory_swappiness`, `oom_kill_disable` and the limits for block
/// I/O. The runtime ignores such a limit if the kernel does not support it.
/// [`crate::Runtime::unsupported_limits`] returns the names of the ignored limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// CPU limit in billionths of one CPU.
    pub nano_cpus: u64,
    /// CPU time in microseconds that the container can use in each period. This is an alternative
    /// to `nano_cpus`, and at most one of the two fields can be set.
    pub cpu_quota_us: u64,
    /// Length of a period for `cpu_quota_us` in microseconds. 0 means 100,000.
    pub cpu_period_us: u64,
    /// Relative share of CPU time that the container gets when all CPUs are busy. The default is
    /// 1024.
    pub cpu_shares: u64,
    /// CPUs that the container can use, for example `0-2,5`.
    pub cpuset_cpus: String,
    /// Memory nodes that the container can use, for example `0`.
    pub cpuset_mems: String,
    /// Memory limit in bytes.
    pub memory_bytes: u64,
    /// Soft memory limit in bytes. When the machine is low on memory, the kernel tries to reduce
    /// the container's memory usage to this value.
    pub memory_reservation_bytes: u64,
    /// Limit in bytes for memory and swap together. 0 means twice `memory_bytes`, and -1 means no
    /// limit.
    pub memory_swap_bytes: i64,
    /// Tendency of the kernel to swap out the container's memory, from 0 to 100. `None` means the
    /// machine's value. Only cgroup v1 has this setting.
    pub memory_swappiness: Option<u64>,
    /// Whether the kernel suspends the container's processes when they reach the memory limit,
    /// instead of killing one process. Only cgroup v1 has this setting.
    pub oom_kill_disable: bool,
    /// Maximum number of processes and threads.
    pub pids: u64,
    /// Relative share of disk time that the container gets when the disk is busy, from 10 to 1000.
    pub block_weight: u16,
    /// Limits for individual disks.
    pub block_limits: Vec<BlockLimit>,
}

/// A limit for one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockLimit {
    /// Path of the block device on the machine, for example `/dev/sda`.
    pub device: PathBuf,
    /// The kind of the limit.
    pub kind: BlockLimitKind,
    /// The value: a weight from 10 to 1000, bytes per second, or operations per second.
    pub value: u64,
}

/// The kind of a [`BlockLimit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlockLimitKind {
    /// Share of the disk's time.
    Weight,
    /// Bytes read per second.
    ReadBytes,
    /// Bytes written per second.
    WriteBytes,
    /// Read operations per second.
    ReadOperations,
    /// Write operations per second.
    WriteOperations,
}

/// State of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerStatus {
    /// Namespaces, root filesystem and cgroups exist. The program was not started yet.
    Created,
    /// The program runs.
    Running,
    /// The program has ended. The files of the container still exist.
    Exited,
}

/// Describes how the program of a container ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerExit {
    /// Exit code, or 128 plus the number of the signal that ended the program.
    pub code: i32,
    /// Whether the kernel killed the program because it used too much memory.
    pub oom_killed: bool,
    /// Time of the exit in Unix milliseconds.
    pub at_ms: u64,
    /// The error that ended the container, for example that the shim was killed or that the program
    /// could not be executed. `None` if the program ended by itself.
    pub error: Option<String>,
}

/// The current state of a container, for `inspect` and `ps`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerInfo {
    /// Id of the container.
    pub id: ContainerId,
    /// The spec from the caller.
    pub spec: Arc<ContainerSpec>,
    /// Digest of the image's configuration, `sha256:…`.
    pub image_id: String,
    /// The program and its arguments, including the image's defaults.
    pub command: Vec<String>,
    /// State of the container.
    pub status: ContainerStatus,
    /// Whether all processes of the container are suspended.
    #[serde(default)]
    pub paused: bool,
    /// Process id of the container's init process in the machine's pid namespace. `None` if the
    /// container has exited.
    pub pid: Option<u32>,
    /// Address to which the published ports are forwarded. `None` if the container has no bridge
    /// network with external access.
    pub address: Option<Ipv4Addr>,
    /// The connections to networks, oldest first.
    #[serde(default)]
    pub endpoints: Vec<Endpoint>,
    /// Time of creation in Unix milliseconds.
    pub created_ms: u64,
    /// Start time of the program in Unix milliseconds. `None` if it was not started.
    pub started_ms: Option<u64>,
    /// Published ports, in the same order as in the spec. Port 0 in the spec is replaced by the
    /// port that the runtime assigned at container start.
    pub ports: Vec<PublishedPort>,
    /// The result of the program. `None` if the program has not ended.
    pub exit: Option<ContainerExit>,
}

/// Maximum time between the stop signal and SIGKILL. A longer grace period is probably a typing
/// error, so the runtime reduces it to this value.
pub const STOP_GRACE_MAX: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_hostname_contains_a_letter() {
        let cases = [("0123456789abcdef", "0123456789ab"), ("98372526364401a7ff", "98372526364401a"), ("web", "web")];
        for (id, hostname) in cases {
            assert_eq!(default_hostname(id), hostname);
        }
    }
}
