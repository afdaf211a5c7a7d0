//! The container of a task: its program, its files, and its isolation from the node.

use std::collections::BTreeMap;
use std::time::Duration;

use super::file::{FileReference, OnChange};
use super::mount::Mount;
use super::object::ObjectKind;
pub use crate::pb::{Device, LogDriver, Privileges, Ulimit};

/// Specification of a container. If a field is empty, the value in the image is used.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerSpec {
    /// Image reference.
    pub image: String,
    /// The pinned image: `NAME@DIGEST` for an image from a registry, or the id of a loaded image.
    /// Empty if unknown. The digest is resolved when the spec is created, so all nodes run the same
    /// image even if the tag later points to another image. If a node can neither find nor pull the
    /// pinned image, the node uses the image name instead.
    pub image_digest: String,
    /// Command that replaces the image's entrypoint. `[""]` removes the entrypoint.
    pub command: Vec<String>,
    /// Arguments that replace the image's command.
    pub args: Vec<String>,
    /// Environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// Labels of the container.
    pub labels: BTreeMap<String, String>,
    /// Working directory.
    pub dir: String,
    /// User and group of the process, as `user[:group]`.
    pub user: String,
    /// Hostname. It can contain placeholders such as `{{.Task.Slot}}`.
    pub hostname: String,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// Signal that tells the container to stop.
    pub stop_signal: String,
    /// Time between the stop signal and SIGKILL.
    pub stop_grace: Duration,
    /// Capabilities in addition to the default set.
    pub cap_add: Vec<String>,
    /// Capabilities that are removed from the default set.
    pub cap_drop: Vec<String>,
    /// Lines for `/etc/hosts`, as `IP name`.
    pub hosts: Vec<String>,
    /// Name servers.
    pub dns: Vec<String>,
    /// Volumes and other mounts.
    pub mounts: Vec<Mount>,
    /// Secrets that appear as files.
    pub secrets: Vec<FileReference>,
    /// Configs that appear as files.
    pub configs: Vec<FileReference>,
    /// The health check. If it is left at its default, the image's health check is used.
    pub health: HealthCheck,
    /// Names or numbers of additional groups of the user.
    pub groups: Vec<String>,
    /// Whether the program runs in a terminal.
    pub tty: bool,
    /// Whether the program has a standard input to which a client can attach.
    pub open_stdin: bool,
    /// Whether a small init process runs the program, forwards signals and reaps orphans.
    pub init: bool,
    /// Search domains.
    pub dns_search: Vec<String>,
    /// Options for `/etc/resolv.conf`.
    pub dns_options: Vec<String>,
    /// Kernel parameters of the container's own namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Limits for each process. -1 means unlimited.
    pub ulimits: Vec<Ulimit>,
    /// A number from -1000 to 1000. If the node runs out of memory, the kernel first kills
    /// processes with a high number.
    pub oom_score_adj: i32,
    /// Settings that change how the container is isolated from its node. Each device has a path and
    /// an access, because the conversion fills in the defaults.
    pub privileges: Privileges,
    /// Size of `/dev/shm` in bytes. If zero, the size is 64 MiB.
    pub shm_bytes: u64,
    /// Domain name.
    pub domainname: String,
    /// Cgroup settings that the scheduler does not use.
    pub cgroup: CgroupSettings,
    /// The log driver, which receives the container's output.
    pub log_driver: LogDriver,
    /// Commands that run after the program has started. The task fails if one of them fails.
    pub post_start: Vec<Hook>,
    /// Commands that run before the stop signal, within the stop grace period.
    pub pre_stop: Vec<Hook>,
    /// Programs that run in order before the main program starts. The task fails if one of them
    /// fails.
    pub pre_start: Vec<PreStartStep>,
}

/// Maximum number of pre-start steps in a task spec. The limit is needed because each step gets its
/// own container while the task is prepared.
pub const PRE_START_STEPS_MAX: usize = 16;

/// Docker's default stop grace period.
pub const STOP_GRACE_DEFAULT: Duration = Duration::from_secs(10);

impl Default for ContainerSpec {
    fn default() -> Self {
        Self {
            image: String::new(),
            image_digest: String::new(),
            command: Vec::new(),
            args: Vec::new(),
            env: Vec::new(),
            labels: BTreeMap::new(),
            dir: String::new(),
            user: String::new(),
            hostname: String::new(),
            read_only: false,
            stop_signal: String::new(),
            stop_grace: STOP_GRACE_DEFAULT,
            cap_add: Vec::new(),
            cap_drop: Vec::new(),
            hosts: Vec::new(),
            dns: Vec::new(),
            mounts: Vec::new(),
            secrets: Vec::new(),
            configs: Vec::new(),
            health: HealthCheck::default(),
            groups: Vec::new(),
            tty: false,
            open_stdin: false,
            init: false,
            dns_search: Vec::new(),
            dns_options: Vec::new(),
            sysctls: BTreeMap::new(),
            ulimits: Vec::new(),
            oom_score_adj: 0,
            privileges: Privileges::default(),
            shm_bytes: 0,
            domainname: String::new(),
            cgroup: CgroupSettings::default(),
            log_driver: LogDriver::default(),
            post_start: Vec::new(),
            pre_stop: Vec::new(),
            pre_start: Vec::new(),
        }
    }
}

impl ContainerSpec {
    /// Returns the image name that a node uses if the pinned image is not available. For an image
    /// from `docker load`, the `docker` command stores the name as `NAME@IMAGE_ID`. In that case,
    /// this function returns only `NAME`.
    #[must_use]
    pub fn fallback_image(&self) -> &str {
        match self.image.split_once('@') {
            Some((name, digest)) if digest == self.image_digest => name,
            _ => &self.image,
        }
    }

    /// Returns the references to all secrets and configs, each with the kind of its object.
    pub fn files(&self) -> impl Iterator<Item = (ObjectKind, &FileReference)> {
        let secrets = self.secrets.iter().map(|file| (ObjectKind::Secret, file));
        secrets.chain(self.configs.iter().map(|file| (ObjectKind::Config, file)))
    }

    /// Does the same as [`ContainerSpec::files`], but the caller can change the references.
    pub fn files_mut(&mut self) -> impl Iterator<Item = (ObjectKind, &mut FileReference)> {
        let secrets = self.secrets.iter_mut().map(|file| (ObjectKind::Secret, file));
        secrets.chain(self.configs.iter_mut().map(|file| (ObjectKind::Config, file)))
    }

    /// Returns the container spec for a pre-start step. It inherits this container's files,
    /// environment and isolation settings, but not its labels, hooks or health check. *Source:*
    /// Compose Specification.
    #[must_use]
    pub fn of_step(&self, PreStartStep { image, hook }: &PreStartStep) -> Self {
        let mut step = Self {
            command: Vec::new(),
            args: hook.command.clone(),
            env: self.env.iter().chain(&hook.env).cloned().collect(),
            labels: BTreeMap::new(),
            health: HealthCheck { test: HealthTest::None, ..HealthCheck::default() },
            tty: false,
            open_stdin: false,
            post_start: Vec::new(),
            pre_stop: Vec::new(),
            pre_start: Vec::new(),
            ..self.clone()
        };
        if !image.is_empty() {
            // The step uses its own image, in which this container's user and groups may not exist.
            (step.image_digest, step.user, step.groups) = Default::default();
            step.image.clone_from(image);
        }
        for (field, text) in [(&mut step.user, &hook.user), (&mut step.dir, &hook.dir)] {
            if !text.is_empty() {
                field.clone_from(text);
            }
        }
        step.privileges.privileged |= hook.privileged;
        step.files_mut().for_each(|(_, file)| file.on_change = OnChange::Nothing);
        step
    }
}

/// A command that regularly checks a container. If a field is zero, its value comes from the image,
/// or else from Docker's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthCheck {
    /// The command.
    pub test: HealthTest,
    /// Time between two checks.
    pub interval: Duration,
    /// A check fails if it takes longer than this time.
    pub timeout: Duration,
    /// Number of failures in a row after which the container is unhealthy.
    pub retries: u32,
    /// Time after the start of the container during which failed checks are ignored.
    pub start_period: Duration,
    /// Time between two checks during the start period.
    pub start_interval: Duration,
}

/// The command of a health check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HealthTest {
    /// Uses the image's health check command.
    #[default]
    Inherit,
    /// No check, even if the image has one.
    None,
    /// A program with its arguments.
    Command(Vec<String>),
    /// A command line for the shell of the image.
    Shell(String),
}

/// The value of `seccomp` and `apparmor` that turns the protection off.
pub const UNCONFINED: &str = "unconfined";

/// The prefix in `container:NAME`, which selects the namespace of another container.
pub const CONTAINER_PREFIX: &str = "container:";

/// Cgroup settings that the scheduler does not use. If a field is zero or empty, the kernel's
/// default applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupSettings {
    /// Weight of the container when all CPUs are busy. The normal weight is 1024.
    pub cpu_shares: u64,
    /// CPUs that the container can use, for example `0-2,5`.
    pub cpuset_cpus: String,
    /// Memory nodes that the container can use.
    pub cpuset_mems: String,
    /// Soft limit in bytes. If the node is short of memory, the kernel first reclaims the memory
    /// above this limit.
    pub memory_reservation_bytes: u64,
    /// Combined limit for memory and swap, in bytes. -1 means no limit.
    pub memory_swap_bytes: i64,
    /// Tendency of the kernel to swap out the container's memory, from 0 to 100.
    pub memory_swappiness: Option<u32>,
    /// Weight of the container, from 10 to 1000, when the disk is busy.
    pub blkio_weight: u16,
    /// If `true`, the kernel suspends the container's processes at the memory limit instead of
    /// killing a process.
    pub oom_kill_disable: bool,
    /// CPU time in microseconds that the container can use in each period.
    pub cpu_quota_us: u64,
    /// Length in microseconds of the period to which `cpu_quota_us` applies.
    pub cpu_period_us: u64,
    /// Disk I/O weights, from 10 to 1000. The key is the path of the disk device on the node.
    pub device_weights: BTreeMap<String, u64>,
    /// Limit in bytes per second for reading from each disk.
    pub device_read_bps: BTreeMap<String, u64>,
    /// Limit in bytes per second for writing to each disk.
    pub device_write_bps: BTreeMap<String, u64>,
    /// Limit in operations per second for reading from each disk.
    pub device_read_iops: BTreeMap<String, u64>,
    /// Limit in operations per second for writing to each disk.
    pub device_write_iops: BTreeMap<String, u64>,
}

/// A command that runs in a container, after the container has started or before it stops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hook {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// User and group, as `user[:group]`. Empty for the user of the container.
    pub user: String,
    /// Working directory. Empty for the working directory of the container.
    pub dir: String,
    /// Additional environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// Whether the program has all capabilities.
    pub privileged: bool,
}

/// A program that runs to completion in a separate container before the task's main program starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreStartStep {
    /// Image reference. Empty for the image of the task.
    pub image: String,
    /// The program to run. It replaces the image's command, but not the image's entrypoint.
    pub hook: Hook,
}
