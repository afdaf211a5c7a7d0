//! Reconstructs the create request of a container that was not created through this API, such as a
//! task's container.

use skep_common::path::clean_path;
use skep_engine::container::{ContainerConfig, RestartPolicy};
use skep_engine::volume::ANONYMOUS;
use skep_runtime::ContainerSpec;
use skep_runtime::container::{
    BlockLimitKind, LogTarget, MountAccess, MountSource, NamespaceMode, NetworkMode, SeccompProfile, StdinMode,
};
use skep_wire::bodies::{
    self, ContainerBody, DeviceMapping, HostConfig, MountRequest, PortBinding, ThrottleDevice, Ulimit, VolumeDriver,
    VolumeOptions, WeightDevice,
};

use super::port;
use super::stored::add_defaults;

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn non_empty<T>(items: impl IntoIterator<Item = T>) -> Option<Vec<T>> {
    Some(Vec::from_iter(items)).filter(|items| !items.is_empty())
}

fn list(texts: &[String]) -> Option<Vec<String>> {
    non_empty(texts.to_vec())
}

pub(super) fn body_of(config: &ContainerConfig) -> ContainerBody {
    let spec = &config.spec;
    ContainerBody {
        hostname: spec.hostname.clone().unwrap_or_default(),
        domainname: spec.domainname.clone(),
        user: spec.user.clone().unwrap_or_default(),
        tty: spec.terminal,
        open_stdin: spec.stdin != StdinMode::Null,
        stdin_once: spec.stdin == StdinMode::Once,
        env: Some(spec.env.clone()),
        cmd: list(&spec.args),
        image: spec.image.clone(),
        working_dir: spec.workdir.clone().unwrap_or_default(),
        entrypoint: list(&spec.entrypoint),
        stop_signal: spec.stop_signal.clone().unwrap_or_default(),
        stop_timeout: config.stop_timeout.map(|time| signed(time.as_secs())),
        ..ContainerBody::default()
    }
}

pub(super) fn host_config_of(config: &ContainerConfig) -> HostConfig {
    let spec = &config.spec;
    let mut host = HostConfig {
        restart_policy: restart_policy_of(config.restart),
        auto_remove: config.auto_remove,
        mounts: mounts_of(config),
        volumes_from: list(&config.volumes_from),
        cap_add: list(&spec.cap_add),
        cap_drop: list(&spec.cap_drop),
        dns: spec.dns.clone(),
        dns_search: spec.dns_search.clone(),
        dns_options: spec.dns_options.clone(),
        group_add: list(&spec.groups),
        privileged: spec.privileged,
        readonly_rootfs: spec.read_only,
        oom_score_adj: spec.oom_score_adj,
        shm_size: signed(spec.shm_bytes),
        sysctls: spec.sysctls.clone(),
        init: spec.init.then_some(true),
        ..limits_of(spec)
    };
    add_isolation(&mut host, spec);
    if spec.namespaces.network == NetworkMode::Host {
        host.network_mode = "host".to_owned();
    }
    host.log_config.r#type = match &spec.log {
        LogTarget::Files { .. } => "json-file",
        LogTarget::None => "none",
        LogTarget::Syslog { .. } => "syslog",
        LogTarget::Journald { .. } => "journald",
    }
    .to_owned();
    if let LogTarget::Files { file_bytes, files } = spec.log
        && spec.log != LogTarget::default()
    {
        let options = [("max-size", file_bytes), ("max-file", files)];
        host.log_config.config = options.map(|(key, value)| (key.to_owned(), value.to_string())).into();
    }
    let host_entry = |line: &String| {
        let (address, names) = line.split_once(' ').unwrap_or_default();
        Vec::from_iter(names.split_whitespace().map(|name| format!("{name}:{address}")))
    };
    host.extra_hosts = non_empty(spec.hosts.iter().flat_map(host_entry));
    for published in &spec.ports {
        let key = format!("{}/{}", published.target, port::protocol_name(published.protocol));
        let binding = PortBinding {
            host_ip: published.address.map(|address| address.to_string()).unwrap_or_default(),
            host_port: if published.published == 0 { String::new() } else { published.published.to_string() },
        };
        host.port_bindings.entry(key).or_default().get_or_insert_default().push(binding);
    }
    add_defaults(&mut host, config);
    host
}

/// Returns the named volumes, the bind mounts and the tmpfs mounts of a task.
fn mounts_of(config: &ContainerConfig) -> Vec<MountRequest> {
    let request = |kind: &str, source: &str, target: &str, access| MountRequest {
        r#type: kind.to_owned(),
        source: source.to_owned(),
        target: target.to_owned(),
        read_only: access != MountAccess::Writable,
        ..MountRequest::default()
    };
    let volumes = config.volumes.iter().filter(|volume| !volume.labels.contains_key(ANONYMOUS)).map(|volume| {
        let driver = VolumeDriver { name: volume.driver.clone(), options: volume.driver_options.clone() };
        let options = VolumeOptions {
            no_copy: volume.no_copy,
            labels: volume.labels.clone(),
            subpath: volume.subpath.clone(),
            driver_config: Some(driver).filter(|driver| *driver != VolumeDriver::default()),
        };
        let volume_options = Some(options).filter(|options| *options != VolumeOptions::default());
        MountRequest { volume_options, ..request("volume", &volume.name, &volume.target, volume.access) }
    });
    // In a task, only secrets and configs are relabelled. Docker does not list them as mounts.
    let others =
        config.spec.mounts.iter().filter(|mount| !config.spec.relabel.contains_key(&clean_path(&mount.target)));
    let others = others.filter_map(|mount| match &mount.source {
        MountSource::Path { path, .. } => Some(request("bind", &path.to_string_lossy(), &mount.target, mount.access)),
        MountSource::Tmpfs { .. } => Some(request("tmpfs", "", &mount.target, mount.access)),
        MountSource::Layers { .. } => None,
    });
    volumes.chain(others).collect()
}

/// Returns a `HostConfig` in which only the container's resource limits are set.
fn limits_of(spec: &ContainerSpec) -> HostConfig {
    let resources = &spec.resources;
    let limits = |kind| {
        let limits = resources.block_limits.iter().filter(move |limit| limit.kind == kind);
        limits.map(|limit| (limit.device.display().to_string(), limit.value))
    };
    let throttled = |kind| non_empty(limits(kind).map(|(path, rate)| ThrottleDevice { path, rate }));
    let weight = |(path, value): (String, u64)| WeightDevice { path, weight: value.try_into().unwrap_or(u16::MAX) };
    let ulimits =
        spec.ulimits.iter().map(|limit| Ulimit { name: limit.name.clone(), hard: limit.hard, soft: limit.soft });
    HostConfig {
        memory: signed(resources.memory_bytes),
        memory_swap: resources.memory_swap_bytes,
        memory_reservation: signed(resources.memory_reservation_bytes),
        memory_swappiness: resources.memory_swappiness.map(signed),
        oom_kill_disable: resources.oom_kill_disable.then_some(true),
        nano_cpus: signed(resources.nano_cpus),
        cpu_shares: signed(resources.cpu_shares),
        cpu_quota: signed(resources.cpu_quota_us),
        cpu_period: signed(resources.cpu_period_us),
        cpuset_cpus: resources.cpuset_cpus.clone(),
        cpuset_mems: resources.cpuset_mems.clone(),
        pids_limit: Some(signed(resources.pids)),
        blkio_weight: resources.block_weight,
        blkio_weight_device: non_empty(limits(BlockLimitKind::Weight).map(weight)),
        blkio_device_read_bps: throttled(BlockLimitKind::ReadBytes),
        blkio_device_write_bps: throttled(BlockLimitKind::WriteBytes),
        blkio_device_read_iops: throttled(BlockLimitKind::ReadOperations),
        blkio_device_write_iops: throttled(BlockLimitKind::WriteOperations),
        ulimits: non_empty(ulimits),
        ..HostConfig::default()
    }
}

/// Adds the namespaces, the devices and the security options.
fn add_isolation(host: &mut HostConfig, spec: &ContainerSpec) {
    let mode = |mode: &NamespaceMode| match mode {
        NamespaceMode::Own => String::new(),
        NamespaceMode::Host => "host".to_owned(),
        NamespaceMode::Container(id) => format!("container:{id}"),
    };
    let namespaces = &spec.namespaces;
    (host.pid_mode, host.ipc_mode) = (mode(&namespaces.pid), mode(&namespaces.ipc));
    (host.uts_mode, host.cgroupns_mode) = (mode(&namespaces.uts), mode(&namespaces.cgroup));
    host.devices = non_empty(spec.devices.iter().map(|device| DeviceMapping {
        path_on_host: device.host_path.display().to_string(),
        path_in_container: device.path.clone(),
        cgroup_permissions: device.access.clone(),
    }));
    host.device_cgroup_rules = list(&spec.device_rules);
    let seccomp = match &spec.seccomp {
        SeccompProfile::Default => None,
        SeccompProfile::Unconfined => Some("seccomp=unconfined".to_owned()),
        SeccompProfile::Custom(profile) => Some(format!("seccomp={profile}")),
    };
    let options = [
        spec.no_new_privileges.then(|| "no-new-privileges".to_owned()),
        seccomp,
        (!spec.apparmor.is_empty()).then(|| format!("apparmor={}", spec.apparmor)),
    ];
    let labels = spec.selinux.iter().map(|option| format!("label={option}"));
    host.security_opt = non_empty(options.into_iter().flatten().chain(labels));
}

fn restart_policy_of(policy: RestartPolicy) -> bodies::RestartPolicy {
    let (name, tries) = match policy {
        RestartPolicy::No => ("no", 0),
        RestartPolicy::OnFailure { tries } => ("on-failure", tries),
        RestartPolicy::Always => ("always", 0),
        RestartPolicy::UnlessStopped => ("unless-stopped", 0),
    };
    bodies::RestartPolicy { name: name.to_owned(), maximum_retry_count: tries.into() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_runtime::container::{BlockLimit, Device};

    use super::*;

    #[test]
    fn inspecting_a_container_shows_its_host_config() {
        let mut config = ContainerConfig::default();
        let spec = &mut config.spec;
        spec.hosts = vec!["10.0.0.1 db cache".into()];
        spec.ulimits = vec![skep_runtime::container::Ulimit { name: "nofile".into(), soft: 1, hard: 2 }];
        spec.devices = vec![Device { host_path: "/dev/fuse".into(), path: "/dev/f".into(), access: "r".into() }];
        spec.resources.block_limits =
            vec![BlockLimit { device: "/dev/a".into(), kind: BlockLimitKind::ReadBytes, value: 5 }];
        (spec.no_new_privileges, spec.seccomp) = (true, SeccompProfile::Unconfined);
        (spec.namespaces.pid, spec.resources.cpu_quota_us) = (NamespaceMode::Host, 5_000);
        let shown = serde_json::to_value(host_config_of(&config)).unwrap();
        for (key, expected) in [
            ("ExtraHosts", json!(["db:10.0.0.1", "cache:10.0.0.1"])),
            ("Ulimits", json!([{"Name": "nofile", "Hard": 2, "Soft": 1}])),
            ("Devices", json!([{"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/f", "CgroupPermissions": "r"}])),
            ("BlkioDeviceReadBps", json!([{"Path": "/dev/a", "Rate": 5}])),
            ("SecurityOpt", json!(["no-new-privileges", "seccomp=unconfined"])),
            ("PidMode", json!("host")),
            ("CpuQuota", json!(5_000)),
        ] {
            assert_eq!(shown[key], expected, "{key}");
        }
    }
}
