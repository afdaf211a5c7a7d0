//! Container options for mounts, namespaces, devices, limits and streams.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_common::mask::SecretValues;
use skep_common::reach::{Reach, ReachTarget};

use super::ContainerId;

/// A file, directory or filesystem that is mounted into a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path of the mount point in the container. A missing mount point is created.
    pub target: String,
    /// The file, directory or filesystem that is mounted.
    pub source: MountSource,
    /// Whether the container can write to the mount.
    #[serde(default)]
    pub access: MountAccess,
    /// Mount propagation: whether new submounts appear both on the machine and in the container.
    #[serde(default)]
    pub propagation: Propagation,
}

/// The source of a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountSource {
    /// A file or directory on this machine (a bind mount). This variant is also used for volumes.
    Path {
        /// Path on the machine, which must exist.
        path: PathBuf,
        /// The part of `path` that is mounted, as a relative path. Symbolic links in `subpath`
        /// cannot lead out of `path`. If `subpath` is empty, `path` itself is mounted.
        #[serde(default)]
        subpath: String,
        /// Whether the mounts below `path` are included.
        recursive: bool,
    },
    /// An empty filesystem in memory.
    Tmpfs {
        /// Mount options in Docker's format, for example `size=64m,mode=1777,exec`. *Source:*
        /// `docker run --tmpfs`, tmpfs(5).
        options: String,
    },
    /// The root filesystem of an image. Containers cannot write to it.
    Layers {
        /// Directories of the unpacked layers, lowest first.
        layers: Vec<PathBuf>,
        /// Path in the image. An empty path means the root directory of the image.
        #[serde(default)]
        subpath: String,
    },
}

/// Whether a container can write to a mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountAccess {
    /// The container can write.
    #[default]
    Writable,
    /// The mount and all its submounts are read-only. On kernels before 5.12, the submounts stay
    /// writable.
    ReadOnly,
    /// The mount itself is read-only, but its submounts stay writable.
    ReadOnlyTop,
    /// Like [`Self::ReadOnly`], but mounting fails on kernels before 5.12.
    ReadOnlyStrict,
}

/// Mount propagation: whether new submounts appear both on the machine and in the container. The
/// variants have the same names as in mount(8). The prefix `R` (recursive) makes no difference,
/// because the propagation is always set recursively.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Propagation {
    /// Later mounts on the machine do not appear in the container. Later mounts in the container do
    /// not appear on the machine.
    Private,
    /// Later mounts on the machine do not appear in the container. Later mounts in the container do
    /// not appear on the machine.
    #[default]
    Rprivate,
    /// Later mounts on the machine also appear in the container. Later mounts in the container do
    /// not appear on the machine.
    Slave,
    /// Later mounts on the machine also appear in the container. Later mounts in the container do
    /// not appear on the machine.
    Rslave,
    /// Later mounts appear both on the machine and in the container.
    Shared,
    /// Later mounts appear both on the machine and in the container.
    Rshared,
}

/// The namespaces in which a container runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespaces {
    /// Network interfaces, addresses and ports.
    pub network: NetworkMode,
    /// Process ids.
    pub pid: NamespaceMode,
    /// Shared memory, semaphores and message queues, including `/dev/shm`.
    pub ipc: NamespaceMode,
    /// The UTS namespace (hostname). It cannot be shared with another container
    /// ([`NamespaceMode::Container`]).
    pub uts: NamespaceMode,
    /// The cgroup namespace. It cannot be shared with another container
    /// ([`NamespaceMode::Container`]).
    pub cgroup: NamespaceMode,
}

/// Selects which namespace a container uses, for example as its pid namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceMode {
    /// A new namespace for this container.
    #[default]
    Own,
    /// The namespace of the machine.
    Host,
    /// The namespace of another container, which must be running.
    Container(ContainerId),
}

/// The network of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// A new network namespace with an interface on each of the container's networks.
    #[default]
    Bridge,
    /// A new network namespace with only a loopback interface.
    None,
    /// The network of the machine.
    Host,
    /// The network of another container, which must be running.
    Container(ContainerId),
}

/// Keeps a confined container from its machine. It reaches no port of a node, and no link-local service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIsolation {
    /// The targets that it may reach nevertheless.
    pub reach: Vec<ReachTarget>,
    /// Whether it reaches no other address outside its networks.
    #[serde(default)]
    pub is_sealed: bool,
    /// Containers with the same text share their range of ids. `None` keeps the ids of the machine, and so does
    /// a kernel that cannot map mounts.
    pub id_owner: Option<String>,
    /// A directory in memory with files for this container alone. Those that it mounts get shifted owners,
    /// because kernels before 6.3 cannot map a tmpfs.
    pub own_files: Option<PathBuf>,
}

impl NodeIsolation {
    pub(crate) fn rules(&self) -> Reach {
        Reach { targets: self.reach.clone(), is_sealed: self.is_sealed }
    }
}

/// The standard input of a program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StdinMode {
    /// `/dev/null`.
    #[default]
    Null,
    /// A pipe that stays open when a client detaches.
    Open,
    /// A pipe that is closed when the first client detaches from standard input. Later clients can
    /// write input only if the program runs in a terminal.
    Once,
}

/// A device of the machine that a container can use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Path on the machine. If the path is a directory, all devices in the directory are added.
    pub host_path: PathBuf,
    /// Path in the container.
    pub path: String,
    /// Allowed kinds of access: `r` for reading, `w` for writing and `m` for `mknod`.
    pub access: String,
}

/// A resource limit that the kernel applies to each process separately. *Source:* getrlimit(2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Lowercase name without `RLIMIT_`, for example `nofile`.
    pub name: String,
    /// The limit that the kernel enforces. -1 means unlimited.
    pub soft: i64,
    /// The value up to which a process can raise its limit. -1 means unlimited.
    pub hard: i64,
}

/// The system call filter of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeccompProfile {
    /// Docker's default profile for the capabilities of the container.
    #[default]
    Default,
    /// No filter.
    Unconfined,
    /// A profile in Docker's JSON format.
    Custom(String),
}

/// The destination to which the shim writes the output of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogTarget {
    /// Log files of the container, which [`crate::Runtime::logs`] reads.
    Files {
        /// Size in bytes at which the log file is rotated.
        file_bytes: u64,
        /// Number of files that are kept.
        files: u64,
    },
    /// The output is not stored.
    None,
    /// A syslog server. The output is also stored in log files with the default limits, so that
    /// [`crate::Runtime::logs`] can read it. If the server is unreachable, the container keeps
    /// running, and the server misses some lines. The fields have the same format as the options of
    /// Docker's `syslog` log driver.
    Syslog {
        /// Server address: `udp://HOST[:PORT]`, `tcp://HOST[:PORT]` or `unix://PATH`. If empty,
        /// this machine's syslog server is used. A hostname is resolved when the container is
        /// created.
        address: String,
        /// Name or number of the syslog facility. If empty, `daemon` is used.
        facility: String,
        /// `rfc3164`, `rfc5424` or `rfc5424micro`. If empty, the format for local syslog servers is
        /// used.
        format: String,
        /// Tag that is added to each line. It can contain templates such as `{{.Name}}`. If empty,
        /// the tag is the first 12 characters of the container id.
        tag: String,
    },
    /// The journal of this machine. The output is also stored in log files, as for
    /// [`Self::Syslog`].
    Journald {
        /// Tag that is added to each line, as for [`Self::Syslog`].
        tag: String,
        /// Additional fields of each journal entry, for example labels of the container.
        fields: BTreeMap<String, String>,
    },
}

impl Default for LogTarget {
    fn default() -> Self {
        Self::Files { file_bytes: crate::logs::codec::FILE_MAX, files: crate::logs::codec::FILES_MAX }
    }
}

/// The settings of a log beyond its [`LogTarget`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogExtras {
    /// If set, the log files have the format of Docker's driver `json-file`.
    pub json: Option<JsonAttributes>,
    /// If set, the program never waits for syslog or the journal. Lines that do not fit into a
    /// buffer of this size are not sent.
    pub buffer_bytes: Option<u64>,
    /// Name of the image for tags and the journal. Empty means [`super::ContainerSpec::image`].
    pub image_name: String,
    /// If set, the log hides the secrets in the variables, and the content of the files that are mounted from these paths.
    pub secret_files: Option<Vec<PathBuf>>,
}

impl super::ContainerSpec {
    /// Returns the secrets that the log hides. Reads their files.
    #[must_use]
    pub fn secret_values(&self) -> Option<SecretValues> {
        let (files, mut values) = (self.log_extras.secret_files.as_ref()?, SecretValues::default());
        values.add_variables(&self.env);
        values.forget_parts_of(&self.log_extras.image_name);
        files.iter().flat_map(std::fs::read).for_each(|content| values.add(&content));
        Some(values)
    }
}

impl LogExtras {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The attributes that each line of a JSON log has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JsonAttributes {
    /// Template of the attribute `tag`. If empty, there is no such attribute.
    pub tag: String,
    /// The other attributes, for example labels of the container.
    pub fields: BTreeMap<String, String>,
}

/// Size of a terminal in characters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Number of lines.
    pub rows: u16,
    /// Number of columns.
    pub columns: u16,
}

/// Selects which containers can use a mount source after it is relabeled for SELinux.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relabel {
    /// All containers (`:z`).
    Shared,
    /// Only this container (`:Z`).
    Private,
}
