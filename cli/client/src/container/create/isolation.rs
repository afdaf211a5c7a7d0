//! Flags that control how a container is isolated from the host. This file does no I/O.

use anyhow::Context;
use clap::Args;
use skep_wire::bodies::{HostConfig, ThrottleDevice, WeightDevice};

use crate::flags::disks::DiskFlags;
use crate::flags::labels::labels;
use crate::flags::limits::{device, signed, ulimit};
use crate::flags::placement::capability;
use crate::flags::values::read_all;
use crate::format::units::parse_size;

/// Flags for namespaces, capabilities, devices and kernel limits.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct IsolationFlags {
    /// Give extended privileges to this container
    #[arg(long)]
    privileged: bool,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    read_only: bool,
    /// Add Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Add additional groups to join
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Security Options
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Cgroup namespace to use (host|private)
    #[arg(long, value_name = "MODE")]
    cgroupns: Option<String>,
    /// IPC mode to use
    #[arg(long, value_name = "MODE")]
    ipc: Option<String>,
    /// PID namespace to use
    #[arg(long, value_name = "MODE")]
    pid: Option<String>,
    /// UTS namespace to use
    #[arg(long, value_name = "MODE")]
    uts: Option<String>,
    /// User namespace to use
    #[arg(long, value_name = "MODE")]
    userns: Option<String>,
    /// Sysctl options
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<String>,
    /// Size of /dev/shm
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    shm_size: Option<u64>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i32).range(-1000..=1000))]
    oom_score_adj: Option<i32>,
    /// Optional parent cgroup for the container
    #[arg(long, value_name = "CGROUP")]
    cgroup_parent: Option<String>,
    /// Add a host device to the container
    #[arg(long, value_name = "PATH[:PATH[:rwm]]")]
    device: Vec<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule: Vec<String>,
    /// Ulimit options
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit: Vec<String>,
    #[command(flatten)]
    disks: DiskFlags,
}

impl IsolationFlags {
    /// Adds the settings to `host`.
    ///
    /// # Errors
    /// If the value of a flag is invalid.
    pub(super) fn apply(&self, host: HostConfig) -> anyhow::Result<HostConfig> {
        let capabilities = |names: &[String]| some(names.iter().map(|name| capability(name)).collect());
        Ok(HostConfig {
            privileged: self.privileged,
            readonly_rootfs: self.read_only,
            cap_add: capabilities(&self.cap_add),
            cap_drop: capabilities(&self.cap_drop),
            group_add: some(self.group_add.clone()),
            security_opt: some(self.security_opt.clone()),
            cgroupns_mode: self.cgroupns.clone().unwrap_or_default(),
            ipc_mode: self.ipc.clone().unwrap_or_default(),
            pid_mode: self.pid.clone().unwrap_or_default(),
            uts_mode: self.uts.clone().unwrap_or_default(),
            userns_mode: self.userns.clone().unwrap_or_default(),
            sysctls: labels(&self.sysctl)?,
            shm_size: self.shm_size.map_or(0, signed),
            oom_score_adj: self.oom_score_adj.unwrap_or_default(),
            cgroup_parent: self.cgroup_parent.clone().unwrap_or_default(),
            devices: Some(read_all(&self.device, device)?),
            device_cgroup_rules: some(self.device_cgroup_rule.clone()),
            ulimits: Some(read_all(&self.ulimit, ulimit)?),
            blkio_weight_device: weights(&self.disks.blkio_weight_device)?,
            blkio_device_read_bps: rates(&self.disks.device_read_bps),
            blkio_device_write_bps: rates(&self.disks.device_write_bps),
            blkio_device_read_iops: rates(&self.disks.device_read_iops),
            blkio_device_write_iops: rates(&self.disks.device_write_iops),
            ..host
        })
    }
}

/// Returns the weights of disks, without those that are zero.
fn weights(given: &[(String, u64)]) -> anyhow::Result<Option<Vec<WeightDevice>>> {
    let mut devices = Vec::new();
    for (path, weight) in given.iter().filter(|(_, weight)| *weight != 0) {
        let refusal = || format!("use {weight} as the weight of {path}: the maximum is 1000");
        devices.push(WeightDevice { path: path.clone(), weight: u16::try_from(*weight).ok().with_context(refusal)? });
    }
    Ok(some(devices))
}

/// Returns the rate limits of disks, without those that are zero.
fn rates(given: &[(String, u64)]) -> Option<Vec<ThrottleDevice>> {
    let limited = given.iter().filter(|(_, rate)| *rate != 0);
    some(limited.map(|(path, rate)| ThrottleDevice { path: path.clone(), rate: *rate }).collect())
}

/// Wraps a list in `Some`, or returns `None` if it is empty. For `None`, the API uses its default.
pub(super) fn some<T>(list: Vec<T>) -> Option<Vec<T>> {
    Some(list).filter(|list| !list.is_empty())
}
