//! Converts a service's container spec to Docker API JSON.

use serde_json::{Value, json};
use skep_proto::model::container::CONTAINER_PREFIX;
use skep_proto::pb;

use super::parts::{
    base64, each_or_null, id_text, map_or_null, merged, nanos, number_or_null, object_or_null, or_null, text_or_null,
    true_or_null,
};

/// The name of the profile that switches seccomp or AppArmor off.
pub const UNCONFINED: &str = "unconfined";

/// Returns the value of `ContainerSpec`.
pub(super) fn container(spec: &pb::ContainerSpec) -> Value {
    merged([program(spec), surroundings(spec), extensions(spec)])
}

fn program(spec: &pb::ContainerSpec) -> Value {
    json!({
        "Image": spec.image,
        "Labels": map_or_null(&spec.labels),
        "Command": or_null(spec.command.clone()),
        "Args": or_null(spec.args.clone()),
        "Env": or_null(spec.env.clone()),
        "Dir": text_or_null(&spec.dir),
        "User": text_or_null(&spec.user),
        "Groups": or_null(spec.groups.clone()),
        "Init": true_or_null(spec.init),
        "TTY": true_or_null(spec.tty),
        "OpenStdin": true_or_null(spec.open_stdin),
        "StopSignal": text_or_null(&spec.stop_signal),
        "StopGracePeriod": nanos(spec.stop_grace_ms),
        "Healthcheck": spec.health.as_ref().map_or(Value::Null, health),
    })
}

fn surroundings(spec: &pb::ContainerSpec) -> Value {
    let ulimit = |part: &pb::Ulimit| json!({"Name": part.name, "Soft": part.soft, "Hard": part.hard});
    json!({
        "Hostname": text_or_null(&spec.hostname),
        "Hosts": or_null(spec.hosts.clone()),
        "DNSConfig": {
            "Nameservers": or_null(spec.dns.clone()),
            "Search": or_null(spec.dns_search.clone()),
            "Options": or_null(spec.dns_options.clone()),
        },
        "ReadOnly": true_or_null(spec.read_only),
        "Mounts": each_or_null(&spec.mounts, mount),
        "Secrets": each_or_null(&spec.secrets, |file| file_reference(file, ["SecretID", "SecretName"])),
        "Configs": each_or_null(&spec.configs, |file| file_reference(file, ["ConfigID", "ConfigName"])),
        "Privileges": spec.privileges.as_ref().map_or(Value::Null, privileges),
        "CapabilityAdd": or_null(spec.cap_add.clone()),
        "CapabilityDrop": or_null(spec.cap_drop.clone()),
        "Sysctls": map_or_null(&spec.sysctls),
        "Ulimits": each_or_null(&spec.ulimits, ulimit),
        "OomScoreAdj": (spec.oom_score_adj != 0).then_some(spec.oom_score_adj),
    })
}

/// Returns the Skep-specific settings, which Docker services do not have.
fn extensions(spec: &pb::ContainerSpec) -> Value {
    json!({
        "ImageDigest": text_or_null(&spec.image_digest),
        "Domainname": text_or_null(&spec.domainname),
        "ShmSize": number_or_null(spec.shm_bytes),
        "Cgroup": spec.cgroup.as_ref().map_or(Value::Null, cgroup),
        "PreStart": each_or_null(&spec.pre_start, pre_start_step),
        "PostStart": each_or_null(&spec.post_start, hook),
        "PreStop": each_or_null(&spec.pre_stop, hook),
    })
}

/// Returns the value of `LogDriver`. In Docker's JSON, it belongs to the task, not the container.
pub(super) fn log_driver(spec: &pb::ContainerSpec) -> Value {
    let Some(driver) = &spec.log_driver else { return Value::Null };
    object_or_null(json!({"Name": text_or_null(&driver.name), "Options": map_or_null(&driver.options)}))
}

fn health(check: &pb::HealthCheck) -> Value {
    object_or_null(json!({
        "Test": or_null(check.test.clone()),
        "Interval": number_or_null(nanos(check.interval_ms)),
        "Timeout": number_or_null(nanos(check.timeout_ms)),
        "Retries": number_or_null(check.retries.into()),
        "StartPeriod": number_or_null(nanos(check.start_period_ms)),
        "StartInterval": number_or_null(nanos(check.start_interval_ms)),
    }))
}

fn mount(part: &pb::Mount) -> Value {
    let (kind, name, options) = match part.kind() {
        pb::MountKind::Volume => ("volume", "VolumeOptions", volume_options(part)),
        pb::MountKind::Tmpfs => ("tmpfs", "TmpfsOptions", tmpfs_options(&part.tmpfs.clone().unwrap_or_default())),
        pb::MountKind::Image => ("image", "ImageOptions", json!({"Subpath": text_or_null(&part.subpath)})),
        pb::MountKind::Bind | pb::MountKind::Unspecified => {
            ("bind", "BindOptions", bind_options(&part.bind.clone().unwrap_or_default()))
        }
    };
    let mut shown = json!({
        "Type": kind,
        "Source": text_or_null(&part.source),
        "Target": part.target,
        "ReadOnly": true_or_null(part.read_only),
        "BindOptions": null,
        "VolumeOptions": null,
        "TmpfsOptions": null,
        "ImageOptions": null,
    });
    shown[name] = object_or_null(options);
    shown
}

fn bind_options(part: &pb::BindOptions) -> Value {
    json!({
        "Propagation": text_or_null(&part.propagation),
        "NonRecursive": true_or_null(part.non_recursive),
        "CreateMountpoint": true_or_null(part.create_source),
        "ReadOnlyNonRecursive": true_or_null(part.read_only_non_recursive),
        "ReadOnlyForceRecursive": true_or_null(part.read_only_force_recursive),
    })
}

fn volume_options(mount: &pb::Mount) -> Value {
    let part = mount.volume.clone().unwrap_or_default();
    let driver = json!({"Name": text_or_null(&part.driver), "Options": map_or_null(&part.driver_options)});
    json!({
        "NoCopy": true_or_null(part.no_copy),
        "Labels": map_or_null(&part.labels),
        "Subpath": text_or_null(&mount.subpath),
        "DriverConfig": object_or_null(driver),
    })
}

fn tmpfs_options(part: &pb::TmpfsOptions) -> Value {
    json!({
        "SizeBytes": number_or_null(part.size_bytes),
        "Mode": number_or_null(part.mode.into()),
        "Options": each_or_null(&part.options, |option| option.splitn(2, '=').collect()),
    })
}

/// Returns the path of a secret or config in the container. Uses the default path if the user gave
/// none.
pub fn file_target(file: &pb::FileReference) -> &str {
    if file.target.is_empty() { &file.name } else { &file.target }
}

fn file_reference(file: &pb::FileReference, [id_field, name_field]: [&str; 2]) -> Value {
    let [uid, gid] = [&file.uid, &file.gid].map(|id| if id.is_empty() { "0" } else { id });
    json!({
        "File": {"Name": file_target(file), "UID": uid, "GID": gid, "Mode": file.mode},
        id_field: id_text(&file.id),
        name_field: file.name,
        "ContentVersion": number_or_null(file.version.into()),
        "OnChange": if file.roll { Some("roll".to_owned()) } else { (!file.signal.is_empty()).then(|| format!("signal:{}", file.signal)) },
    })
}

fn privileges(part: &pb::Privileges) -> Value {
    let seccomp = match part.seccomp.as_str() {
        "" => Value::Null,
        UNCONFINED => json!({"Mode": UNCONFINED}),
        profile => json!({"Mode": "custom", "Profile": base64(profile.as_bytes())}),
    };
    let device = |part: &pb::Device| json!({"PathOnHost": part.host_path, "PathInContainer": part.path, "CgroupPermissions": part.access});
    let label = |name: &str| part.selinux_options.iter().rev().find_map(|option| option.strip_prefix(name));
    let host = |is_shared: bool| is_shared.then_some("host");
    let mode = |is_host: bool, container: &str| match container {
        "" => json!(host(is_host)),
        name => json!(format!("{CONTAINER_PREFIX}{name}")),
    };
    object_or_null(json!({
        "NoNewPrivileges": true_or_null(part.no_new_privileges),
        "SELinuxContext": object_or_null(json!({
            "Disable": true_or_null(part.selinux_disabled),
            "User": label("user:"),
            "Role": label("role:"),
            "Type": label("type:"),
            "Level": label("level:"),
        })),
        "Seccomp": seccomp,
        "AppArmor": if part.apparmor == UNCONFINED { json!({"Mode": "disabled"}) } else { Value::Null },
        "AppArmorProfile": if part.apparmor == UNCONFINED { Value::Null } else { text_or_null(&part.apparmor) },
        "Privileged": true_or_null(part.privileged),
        "Devices": each_or_null(&part.devices, device),
        "DeviceCgroupRules": or_null(part.device_rules.clone()),
        "PidMode": mode(part.host_pid, &part.pid_container),
        "IpcMode": mode(part.host_ipc, &part.ipc_container),
        "UTSMode": host(part.host_uts),
        "CgroupnsMode": host(part.host_cgroup),
    }))
}

fn cgroup(part: &pb::CgroupSettings) -> Value {
    let disks = |limits: &std::collections::BTreeMap<String, u64>| (!limits.is_empty()).then(|| json!(limits));
    object_or_null(json!({
        "CpuShares": number_or_null(part.cpu_shares),
        "CpusetCpus": text_or_null(&part.cpuset_cpus),
        "CpusetMems": text_or_null(&part.cpuset_mems),
        "MemoryReservation": number_or_null(part.memory_reservation_bytes),
        "MemorySwap": (part.memory_swap_bytes != 0).then_some(part.memory_swap_bytes),
        "MemorySwappiness": part.memory_swappiness,
        "BlkioWeight": number_or_null(part.blkio_weight.into()),
        "BlkioWeightDevice": disks(&part.device_weights),
        "BlkioDeviceReadBps": disks(&part.device_read_bps),
        "BlkioDeviceWriteBps": disks(&part.device_write_bps),
        "BlkioDeviceReadIOps": disks(&part.device_read_iops),
        "BlkioDeviceWriteIOps": disks(&part.device_write_iops),
        "CpuQuota": number_or_null(part.cpu_quota_us),
        "CpuPeriod": number_or_null(part.cpu_period_us),
        "OomKillDisable": true_or_null(part.oom_kill_disable),
    }))
}

fn pre_start_step(part: &pb::PreStartStep) -> Value {
    let mut step = hook(&part.hook.clone().unwrap_or_default());
    step["Image"] = text_or_null(&part.image);
    step
}

fn hook(part: &pb::Hook) -> Value {
    json!({
        "Command": part.command,
        "User": text_or_null(&part.user),
        "Dir": text_or_null(&part.dir),
        "Env": or_null(part.env.clone()),
        "Privileged": true_or_null(part.privileged),
    })
}
