//! Flags that control how a container is isolated from the host. This file does no I/O.

use anyhow::Context;
use clap::Args;
use skep_docker::model::{DeviceMapping, HostConfig, ThrottleDevice, Ulimit, WeightDevice};

use super::resources::signed;
use crate::error::usage;
use crate::flags::disks::DiskFlags;
use crate::flags::labels::labels;
use crate::flags::placement::capability;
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
            devices: Some(self.device.iter().map(|text| device(text)).collect::<anyhow::Result<_>>()?),
            device_cgroup_rules: some(self.device_cgroup_rule.clone()),
            ulimits: Some(self.ulimit.iter().map(|text| ulimit(text)).collect::<anyhow::Result<_>>()?),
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

/// Parses a value of `--device`.
pub(crate) fn device(text: &str) -> anyhow::Result<DeviceMapping> {
    let parts: Vec<&str> = text.split(':').collect();
    let is_mode = |mode: &str| !mode.is_empty() && mode.chars().all(|letter| "rwm".contains(letter));
    let (host, inside, mode) = match parts[..] {
        [host] => (host, host, "rwm"),
        [host, mode] if is_mode(mode) => (host, host, mode),
        [host, inside] => (host, inside, "rwm"),
        [host, inside, mode] if is_mode(mode) => (host, inside, mode),
        _ => ("", "", ""),
    };
    if !host.starts_with('/') || !inside.starts_with('/') {
        return Err(usage(format!("failed to use {text:?} as a device: write /dev/NAME or /dev/NAME:/dev/OTHER:rwm")));
    }
    let [path_on_host, path_in_container, cgroup_permissions] = [host, inside, mode].map(str::to_owned);
    Ok(DeviceMapping { path_on_host, path_in_container, cgroup_permissions })
}

/// Parses a value of `--ulimit`.
pub(crate) fn ulimit(text: &str) -> anyhow::Result<Ulimit> {
    let read = || {
        let (name, limits) = text.split_once('=')?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let limits = (soft.parse().ok()?, hard.parse().ok()?);
        let (soft, hard): (i64, i64) = limits;
        let is_valid = !name.is_empty() && (hard == -1 || (soft != -1 && soft <= hard));
        is_valid.then(|| Ulimit { name: name.to_owned(), hard, soft })
    };
    read().ok_or_else(|| {
        usage(format!(
            "failed to use {text:?} as a ulimit: write NAME=SOFT:HARD, as in nofile=1024:2048, with SOFT not above HARD"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_flag_has_the_same_format_as_in_docker() {
        let read =
            |text| device(text).map(|it| [it.path_on_host, it.path_in_container, it.cgroup_permissions].join(" "));
        assert_eq!(read("/dev/fuse").unwrap(), "/dev/fuse /dev/fuse rwm");
        assert_eq!(read("/dev/sda:r").unwrap(), "/dev/sda /dev/sda r");
        assert_eq!(read("/dev/sda:/dev/x:rw").unwrap(), "/dev/sda /dev/x rw");
        for text in ["", "fuse", "/dev/sda:/dev/x:q", "/a:/b:r:w"] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn soft_limit_must_not_exceed_the_hard_limit() {
        assert_eq!(ulimit("nofile=100").unwrap(), Ulimit { name: "nofile".into(), hard: 100, soft: 100 });
        assert_eq!(ulimit("core=0:-1").unwrap(), Ulimit { name: "core".into(), hard: -1, soft: 0 });
        for text in ["nofile", "=1", "nofile=2:1", "nofile=-1:5", "nofile=x"] {
            assert!(ulimit(text).is_err(), "{text}");
        }
    }
}
