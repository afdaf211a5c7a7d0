//! Converts the container of a task between messages and validated values. Options with default
//! values are omitted from the message. So a spec without new options has the same encoding as in
//! older versions of Skep.

use prost::Message;

use super::error::ConvertError;
use super::fields::{each, in_range, millis, span};
use crate::model::ContainerSpec;
use crate::model::container::{CgroupSettings, HealthCheck, HealthTest, Hook, PreStartStep, Privileges};
use crate::pb;

impl TryFrom<pb::ContainerSpec> for ContainerSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::ContainerSpec) -> Result<Self, ConvertError> {
        if spec.image.is_empty() {
            return Err(ConvertError::Missing { message: "service", field: "the image" });
        }
        Ok(Self {
            stop_grace: span(spec.stop_grace_ms, "the stop grace period")?,
            image: spec.image,
            image_digest: spec.image_digest,
            command: spec.command,
            args: spec.args,
            env: spec.env,
            labels: spec.labels,
            dir: spec.dir,
            user: spec.user,
            hostname: spec.hostname,
            read_only: spec.read_only,
            stop_signal: spec.stop_signal,
            cap_add: spec.cap_add,
            cap_drop: spec.cap_drop,
            hosts: spec.hosts,
            dns: spec.dns,
            mounts: each(spec.mounts)?,
            secrets: each(spec.secrets)?,
            configs: each(spec.configs)?,
            health: spec.health.unwrap_or_default().try_into()?,
            groups: spec.groups,
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            init: spec.init,
            dns_search: spec.dns_search,
            dns_options: spec.dns_options,
            sysctls: spec.sysctls,
            ulimits: spec.ulimits,
            oom_score_adj: spec.oom_score_adj,
            privileges: with_device_defaults(spec.privileges.unwrap_or_default()),
            shm_bytes: spec.shm_bytes,
            domainname: spec.domainname,
            cgroup: spec.cgroup.unwrap_or_default().try_into()?,
            log_driver: spec.log_driver.unwrap_or_default(),
            post_start: spec.post_start.into_iter().map(Into::into).collect(),
            pre_stop: spec.pre_stop.into_iter().map(Into::into).collect(),
            pre_start: spec.pre_start.into_iter().map(Into::into).collect(),
        })
    }
}

impl From<&ContainerSpec> for pb::ContainerSpec {
    fn from(spec: &ContainerSpec) -> Self {
        Self {
            stop_grace_ms: millis(spec.stop_grace),
            image: spec.image.clone(),
            image_digest: spec.image_digest.clone(),
            command: spec.command.clone(),
            args: spec.args.clone(),
            env: spec.env.clone(),
            labels: spec.labels.clone(),
            dir: spec.dir.clone(),
            user: spec.user.clone(),
            hostname: spec.hostname.clone(),
            read_only: spec.read_only,
            stop_signal: spec.stop_signal.clone(),
            cap_add: spec.cap_add.clone(),
            cap_drop: spec.cap_drop.clone(),
            hosts: spec.hosts.clone(),
            dns: spec.dns.clone(),
            mounts: spec.mounts.iter().cloned().map(Into::into).collect(),
            secrets: spec.secrets.iter().cloned().map(Into::into).collect(),
            configs: spec.configs.iter().cloned().map(Into::into).collect(),
            health: unless_default(spec.health.clone().into()),
            groups: spec.groups.clone(),
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            init: spec.init,
            dns_search: spec.dns_search.clone(),
            dns_options: spec.dns_options.clone(),
            sysctls: spec.sysctls.clone(),
            ulimits: spec.ulimits.clone(),
            oom_score_adj: spec.oom_score_adj,
            privileges: unless_default(spec.privileges.clone()),
            shm_bytes: spec.shm_bytes,
            domainname: spec.domainname.clone(),
            cgroup: unless_default(spec.cgroup.clone().into()),
            log_driver: unless_default(spec.log_driver.clone()),
            post_start: spec.post_start.iter().cloned().map(Into::into).collect(),
            pre_stop: spec.pre_stop.iter().cloned().map(Into::into).collect(),
            pre_start: spec.pre_start.iter().cloned().map(Into::into).collect(),
        }
    }
}

/// Returns the message, or `None` if none of its fields is set. This function checks the encoded
/// length, because comparing with the default message is much slower. That comparison includes
/// empty strings, and some processors need hundreds of cycles to compare two of them.
pub(super) fn unless_default<T: Message>(part: T) -> Option<T> {
    (part.encoded_len() > 0).then_some(part)
}

impl TryFrom<pb::HealthCheck> for HealthCheck {
    type Error = ConvertError;

    fn try_from(part: pb::HealthCheck) -> Result<Self, ConvertError> {
        let test = match part.test.split_first().map(|(kind, words)| (kind.as_str(), words)) {
            None => HealthTest::Inherit,
            Some(("NONE", [])) => HealthTest::None,
            Some(("CMD", words @ [_, ..])) => HealthTest::Command(words.to_vec()),
            Some(("CMD-SHELL", words @ [_, ..])) => HealthTest::Shell(words.join(" ")),
            Some(_) => {
                let rule = "write NONE, or CMD with a program and its arguments, or CMD-SHELL with a command line";
                return Err(ConvertError::Form { field: "the health check", value: part.test.join(" "), rule });
            }
        };
        Ok(Self {
            test,
            interval: span(part.interval_ms, "the interval of the health check")?,
            timeout: span(part.timeout_ms, "the timeout of the health check")?,
            retries: part.retries,
            start_period: span(part.start_period_ms, "the start period of the health check")?,
            start_interval: span(part.start_interval_ms, "the start interval of the health check")?,
        })
    }
}

impl From<HealthCheck> for pb::HealthCheck {
    fn from(part: HealthCheck) -> Self {
        let test = match part.test {
            HealthTest::Inherit => Vec::new(),
            HealthTest::None => vec!["NONE".to_owned()],
            HealthTest::Command(words) => ["CMD".to_owned()].into_iter().chain(words).collect(),
            HealthTest::Shell(line) => vec!["CMD-SHELL".to_owned(), line],
        };
        Self {
            test,
            interval_ms: millis(part.interval),
            timeout_ms: millis(part.timeout),
            retries: part.retries,
            start_period_ms: millis(part.start_period),
            start_interval_ms: millis(part.start_interval),
        }
    }
}

/// Fills in the path and the access of each device that leaves them out.
fn with_device_defaults(mut privileges: Privileges) -> Privileges {
    for device in &mut privileges.devices {
        if device.path.is_empty() {
            device.path.clone_from(&device.host_path);
        }
        if device.access.is_empty() {
            device.access = "rwm".to_owned();
        }
    }
    privileges
}

impl TryFrom<pb::CgroupSettings> for CgroupSettings {
    type Error = ConvertError;

    fn try_from(part: pb::CgroupSettings) -> Result<Self, ConvertError> {
        if part.blkio_weight != 0 {
            in_range(part.blkio_weight.into(), "the weight for block I/O", 10, 1_000)?;
        }
        in_range(part.memory_swappiness.unwrap_or(0).into(), "the memory swappiness", 0, 100)?;
        Ok(Self {
            cpu_shares: part.cpu_shares,
            cpuset_cpus: part.cpuset_cpus,
            cpuset_mems: part.cpuset_mems,
            memory_reservation_bytes: part.memory_reservation_bytes,
            memory_swap_bytes: part.memory_swap_bytes,
            memory_swappiness: part.memory_swappiness,
            blkio_weight: u16::try_from(part.blkio_weight).expect("the weight is at most 1,000"),
            oom_kill_disable: part.oom_kill_disable,
            cpu_quota_us: part.cpu_quota_us,
            cpu_period_us: part.cpu_period_us,
            device_weights: part.device_weights,
            device_read_bps: part.device_read_bps,
            device_write_bps: part.device_write_bps,
            device_read_iops: part.device_read_iops,
            device_write_iops: part.device_write_iops,
        })
    }
}

impl From<CgroupSettings> for pb::CgroupSettings {
    fn from(part: CgroupSettings) -> Self {
        Self {
            cpu_shares: part.cpu_shares,
            cpuset_cpus: part.cpuset_cpus,
            cpuset_mems: part.cpuset_mems,
            memory_reservation_bytes: part.memory_reservation_bytes,
            memory_swap_bytes: part.memory_swap_bytes,
            memory_swappiness: part.memory_swappiness,
            blkio_weight: part.blkio_weight.into(),
            oom_kill_disable: part.oom_kill_disable,
            cpu_quota_us: part.cpu_quota_us,
            cpu_period_us: part.cpu_period_us,
            device_weights: part.device_weights,
            device_read_bps: part.device_read_bps,
            device_write_bps: part.device_write_bps,
            device_read_iops: part.device_read_iops,
            device_write_iops: part.device_write_iops,
        }
    }
}

impl From<pb::Hook> for Hook {
    fn from(pb::Hook { command, user, dir, env, privileged }: pb::Hook) -> Self {
        Self { command, user, dir, env, privileged }
    }
}

impl From<Hook> for pb::Hook {
    fn from(Hook { command, user, dir, env, privileged }: Hook) -> Self {
        Self { command, user, dir, env, privileged }
    }
}

impl From<pb::PreStartStep> for PreStartStep {
    fn from(pb::PreStartStep { image, hook }: pb::PreStartStep) -> Self {
        Self { image, hook: hook.unwrap_or_default().into() }
    }
}

impl From<PreStartStep> for pb::PreStartStep {
    fn from(PreStartStep { image, hook }: PreStartStep) -> Self {
        Self { image, hook: Some(hook.into()) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prost::Message;

    use super::*;
    use crate::model::container::{Device, LogDriver, Ulimit};
    use crate::model::mount::{BindOptions, TmpfsOptions, VolumeOptions};
    use crate::model::{FileReference, Mount, MountKind, ObjectId, OnChange};

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn container_with_all_options_survives_a_round_trip() {
        let mount = |kind| Mount { kind, source: "s".into(), target: "/t".into(), read_only: true, ..Mount::default() };
        let hook =
            Hook { command: texts(&["a"]), user: "u".into(), dir: "/d".into(), env: texts(&["A=1"]), privileged: true };
        let file =
            FileReference { id: Some(ObjectId::new(3)), uid: 7, gid: 8, mode: 0o400, ..FileReference::named("a") };
        let device = Device { host_path: "/dev/a".into(), path: "/dev/b".into(), access: "r".into() };
        let spec = ContainerSpec {
            image: "web".into(),
            mounts: vec![
                mount(MountKind::Volume(VolumeOptions { no_copy: true, ..VolumeOptions::default() })),
                mount(MountKind::Bind(BindOptions { create_source: true, ..BindOptions::default() })),
                mount(MountKind::Tmpfs(TmpfsOptions { size_bytes: 9, mode: 0o700, options: texts(&["exec"]) })),
                Mount { subpath: "bin".into(), ..mount(MountKind::Image) },
            ],
            secrets: vec![FileReference { on_change: OnChange::Signal("HUP".into()), ..file.clone() }],
            configs: vec![FileReference { version: Some(2), on_change: OnChange::Roll, ..file }],
            health: HealthCheck {
                test: HealthTest::Command(texts(&["a", "b"])),
                interval: Duration::from_secs(1),
                timeout: Duration::from_secs(2),
                retries: 3,
                start_period: Duration::from_secs(4),
                start_interval: Duration::from_secs(5),
            },
            ulimits: vec![Ulimit { name: "nofile".into(), soft: 1, hard: -1 }],
            privileges: Privileges {
                host_pid: true,
                ipc_container: "db".into(),
                devices: vec![device],
                ..Privileges::default()
            },
            cgroup: CgroupSettings {
                memory_reservation_bytes: 9,
                memory_swappiness: Some(0),
                blkio_weight: 10,
                ..CgroupSettings::default()
            },
            log_driver: LogDriver { name: "none".into(), ..LogDriver::default() },
            pre_start: vec![PreStartStep { image: "tools".into(), hook: hook.clone() }],
            post_start: vec![hook.clone()],
            pre_stop: vec![hook, Hook::default()],
            ..ContainerSpec::default()
        };
        assert_eq!(ContainerSpec::try_from(pb::ContainerSpec::from(&spec)), Ok(spec));
    }

    #[test]
    fn options_with_default_values_are_omitted_from_the_message() {
        let spec = ContainerSpec { image: "a".into(), stop_grace: Duration::ZERO, ..ContainerSpec::default() };
        assert_eq!(pb::ContainerSpec::from(&spec).encode_to_vec(), b"\x0a\x01a");
    }

    #[test]
    fn malformed_health_check_command_is_refused() {
        for test in [&["curl", "x"][..], &["CMD"], &["CMD-SHELL"], &["NONE", "x"]] {
            let check = pb::HealthCheck { test: texts(test), ..pb::HealthCheck::default() };
            assert!(HealthCheck::try_from(check).is_err(), "{test:?}");
        }
    }
}
