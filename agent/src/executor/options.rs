//! Converts the mounts, the health check and the other options of a task into the configuration of
//! the engine.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use skep_common::path::clean_path;
use skep_common::project_volume::SENT_LABEL;
use skep_engine::container::{ContainerConfig, HealthCheck, HealthTest, LogChoice, VolumeMount};
use skep_proto::model::backup::TRIAL_LABEL;
use skep_proto::model::confine::ConfineMark;
use skep_proto::model::container::{CgroupSettings, Privileges, UNCONFINED};
use skep_proto::model::mount::{BindOptions, TmpfsOptions};
use skep_proto::model::stack::stack_of;
use skep_proto::model::template::TemplateError;
use skep_proto::model::{self, MountKind};
use skep_runtime::container::{
    BlockLimit, BlockLimitKind, Device, Mount, MountAccess, MountSource, NamespaceMode, NodeIsolation, Propagation,
    SeccompProfile, StdinMode, Ulimit,
};
use skep_runtime::security::selinux::{self, Relabel};
use skep_runtime::{ContainerSpec, Resources};

use super::template::expand;
use crate::order::TaskOrder;

/// Node-specific data that is needed to convert the options of a task.
#[derive(Debug)]
pub struct NodeFacts<'a> {
    /// Hostname of the node.
    pub hostname: &'a str,
    /// Address of the node in the container network.
    pub gateway: Ipv4Addr,
    /// The layers of each image that is mounted by the task. The key is the image name as written
    /// in the mount.
    pub image_layers: BTreeMap<String, Vec<PathBuf>>,
    /// The paths of the task's secrets and configs on this node, in the order of the spec.
    pub files: Vec<PathBuf>,
}

/// Adds the options of a task to the configuration of its container.
///
/// # Errors
/// If a placeholder is unknown.
pub(crate) fn add_options(
    config: &mut ContainerConfig,
    order: &TaskOrder,
    node: &NodeFacts<'_>,
) -> Result<(), TemplateError> {
    let (wanted, spec) = (&order.template.spec.container, &mut config.spec);
    spec.groups.clone_from(&wanted.groups);
    spec.domainname.clone_from(&wanted.domainname);
    spec.dns_search.clone_from(&wanted.dns_search);
    spec.dns_options.clone_from(&wanted.dns_options);
    spec.sysctls.extend(wanted.sysctls.clone());
    (spec.terminal, spec.init) = (wanted.tty, wanted.init);
    spec.shm_bytes = wanted.shm_bytes;
    spec.stdin = if wanted.open_stdin { StdinMode::Open } else { StdinMode::Null };
    let ulimit =
        |limit: &model::container::Ulimit| Ulimit { name: limit.name.clone(), soft: limit.soft, hard: limit.hard };
    spec.ulimits = wanted.ulimits.iter().map(ulimit).collect();
    for line in &mut spec.hosts {
        *line = line.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some(name) = line.strip_prefix("host-gateway ") {
            *line = format!("{} {name}", node.gateway);
        }
    }
    add_privileges(spec, &wanted.privileges);
    add_cgroup(&mut spec.resources, &wanted.cgroup);
    config.log = Some(LogChoice { driver: wanted.log_driver.name.clone(), options: wanted.log_driver.options.clone() });
    let files = wanted.files().zip(&node.files).map(|((kind, file), path)| Mount {
        target: file.path(kind),
        source: MountSource::Path { path: path.clone(), subpath: String::new(), recursive: false },
        access: MountAccess::ReadOnly,
        propagation: Propagation::default(),
    });
    spec.mounts.extend(files);
    spec.log_extras.secret_files = Some(node.files.iter().take(wanted.secrets.len()).cloned().collect());
    spec.relabel.extend(wanted.files().map(|(kind, file)| (clean_path(&file.path(kind)), Relabel::Private)));
    config.health = (wanted.health != model::HealthCheck::default()).then(|| health(&wanted.health));
    let host_ports = order.template.ports.iter().filter(|port| port.mode == model::PublishMode::Host);
    config.exposed_ports.extend(host_ports.map(|port| format!("{}/{}", port.target, port.protocol)));
    config.stop_timeout = Some(wanted.stop_grace);
    config.long_stop_timeout = order.template.long_grace();
    wanted.mounts.iter().try_for_each(|mount| add_mount(config, mount, order, node))
}

/// Returns the isolation of a confined task, or of a task in a trial restore. `dir` has its secrets, configs and API socket.
pub(super) fn isolation(order: &TaskOrder, dir: &Path) -> Option<NodeIsolation> {
    let template = &order.template;
    let own = ConfineMark::of(&template.spec.container.labels);
    let trial = template.service_labels.get(TRIAL_LABEL).map(|targets| ConfineMark::reaching(targets));
    let has_own_ids = own.is_some() && template.spec.keeps_node_ids().is_none();
    let is_sealed = trial.is_some();
    let reach = Vec::from_iter(trial.or(own)?.reach);
    let owner = match stack_of(&template.service_labels) {
        Some(stack) => format!("stack {}", stack.to_ascii_lowercase()),
        None => format!("service {}", template.service),
    };
    Some(NodeIsolation { reach, is_sealed, id_owner: has_own_ids.then_some(owner), own_files: Some(dir.to_owned()) })
}

fn add_privileges(spec: &mut ContainerSpec, wanted: &Privileges) {
    let mode = |is_host| if is_host { NamespaceMode::Host } else { NamespaceMode::Own };
    let namespaces = &mut spec.namespaces;
    (namespaces.pid, namespaces.ipc) = (mode(wanted.host_pid), mode(wanted.host_ipc));
    (namespaces.uts, namespaces.cgroup) = (mode(wanted.host_uts), mode(wanted.host_cgroup));
    (spec.privileged, spec.no_new_privileges) = (wanted.privileged, wanted.no_new_privileges);
    spec.apparmor.clone_from(&wanted.apparmor);
    spec.selinux.clone_from(&wanted.selinux_options);
    spec.selinux.extend(wanted.selinux_disabled.then(|| selinux::DISABLE.to_owned()));
    spec.seccomp = match wanted.seccomp.as_str() {
        "" => SeccompProfile::Default,
        UNCONFINED => SeccompProfile::Unconfined,
        profile => SeccompProfile::Custom(profile.to_owned()),
    };
    let device = |device: &model::container::Device| Device {
        host_path: device.host_path.clone().into(),
        path: device.path.clone(),
        access: device.access.clone(),
    };
    spec.devices.extend(wanted.devices.iter().map(device));
    spec.device_rules.extend(wanted.device_rules.iter().cloned());
}

fn add_cgroup(resources: &mut Resources, wanted: &CgroupSettings) {
    resources.cpu_shares = wanted.cpu_shares;
    resources.cpuset_cpus.clone_from(&wanted.cpuset_cpus);
    resources.cpuset_mems.clone_from(&wanted.cpuset_mems);
    resources.memory_reservation_bytes = wanted.memory_reservation_bytes;
    resources.memory_swap_bytes = wanted.memory_swap_bytes;
    resources.memory_swappiness = wanted.memory_swappiness.map(Into::into);
    resources.block_weight = wanted.blkio_weight;
    resources.oom_kill_disable = wanted.oom_kill_disable;
    (resources.cpu_quota_us, resources.cpu_period_us) = (wanted.cpu_quota_us, wanted.cpu_period_us);
    for (kind, limits) in [
        (BlockLimitKind::Weight, &wanted.device_weights),
        (BlockLimitKind::ReadBytes, &wanted.device_read_bps),
        (BlockLimitKind::WriteBytes, &wanted.device_write_bps),
        (BlockLimitKind::ReadOperations, &wanted.device_read_iops),
        (BlockLimitKind::WriteOperations, &wanted.device_write_iops),
    ] {
        let limits = limits.iter().map(|(path, value)| BlockLimit { device: path.into(), kind, value: *value });
        resources.block_limits.extend(limits);
    }
}

fn health(wanted: &model::HealthCheck) -> HealthCheck {
    let model::HealthCheck { test, interval, timeout, retries, start_period, start_interval } = wanted.clone();
    let test = match test {
        model::HealthTest::Inherit => HealthTest::Inherit,
        model::HealthTest::None => HealthTest::None,
        model::HealthTest::Command(words) => HealthTest::Command(words),
        model::HealthTest::Shell(line) => HealthTest::Shell(line),
    };
    HealthCheck { test, interval, timeout, start_period, start_interval, retries }
}

fn add_mount(
    config: &mut ContainerConfig,
    mount: &model::Mount,
    order: &TaskOrder,
    node: &NodeFacts<'_>,
) -> Result<(), TemplateError> {
    let text = |text: &str| expand(text, order, node.hostname);
    let values = |map: &BTreeMap<String, String>| -> Result<_, TemplateError> {
        map.iter().map(|(key, value)| Ok((key.clone(), text(value)?))).collect()
    };
    let (source, target, subpath) = (text(&mount.source)?, text(&mount.target)?, text(&mount.subpath)?);
    let access = if mount.read_only { MountAccess::ReadOnly } else { MountAccess::Writable };
    let (source, access, propagation) = match &mount.kind {
        MountKind::Volume(options) => {
            let (driver_options, labels) = (values(&options.driver_options)?, values(&options.labels)?);
            let (name, no_copy, driver) = (source, options.no_copy, options.driver.clone());
            config.volumes.push(VolumeMount { name, target, access, subpath, no_copy, driver, driver_options, labels });
            return Ok(());
        }
        MountKind::Bind(options) => {
            let source = MountSource::Path { path: source.into(), subpath, recursive: !options.non_recursive };
            (source, bind_access(options).unwrap_or(access), propagation(&options.propagation))
        }
        MountKind::Tmpfs(options) => (MountSource::Tmpfs { options: tmpfs(options) }, access, Propagation::default()),
        MountKind::Image => {
            let layers = node.image_layers.get(&mount.source).cloned().unwrap_or_default();
            let is_sent = order.template.service_labels.contains_key(SENT_LABEL);
            (
                MountSource::Layers { layers, subpath },
                if is_sent { access } else { MountAccess::ReadOnly },
                Propagation::default(),
            )
        }
    };
    config.spec.mounts.push(Mount { target, source, access, propagation });
    Ok(())
}

fn bind_access(options: &BindOptions) -> Option<MountAccess> {
    let top = options.read_only_non_recursive.then_some(MountAccess::ReadOnlyTop);
    top.or(options.read_only_force_recursive.then_some(MountAccess::ReadOnlyStrict))
}

fn propagation(name: &str) -> Propagation {
    match name {
        "private" => Propagation::Private,
        "slave" => Propagation::Slave,
        "rslave" => Propagation::Rslave,
        "shared" => Propagation::Shared,
        "rshared" => Propagation::Rshared,
        _ => Propagation::Rprivate,
    }
}

fn tmpfs(options: &TmpfsOptions) -> String {
    let size = (options.size_bytes > 0).then(|| format!("size={}", options.size_bytes));
    let mode = (options.mode != 0).then(|| format!("mode={:o}", options.mode));
    size.into_iter().chain(mode).chain(options.options.iter().cloned()).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_proto::model::FileReference;

    use super::*;
    use crate::executor::container::tests::order;

    fn config(edit: impl FnOnce(&mut model::ContainerSpec)) -> ContainerConfig {
        let mut order = order();
        edit(&mut Arc::make_mut(&mut order.template).spec.container);
        let (gateway, files) = (Ipv4Addr::new(172, 30, 0, 1), vec!["/files/0".into(), "/files/1".into()]);
        let node = NodeFacts { hostname: "m1", gateway, image_layers: BTreeMap::new(), files };
        let mut config = ContainerConfig::default();
        config.spec.hosts.clone_from(&order.template.spec.container.hosts);
        add_options(&mut config, &order, &node).unwrap();
        config
    }

    #[test]
    fn volumes_and_bind_mounts_of_a_task_are_translated() {
        let volume =
            model::Mount { source: "data-{{.Task.Slot}}".into(), target: "/data".into(), ..Default::default() };
        let options = BindOptions { propagation: "rslave".into(), read_only_non_recursive: true, ..Default::default() };
        let source = "/srv/{{.Node.Hostname}}".into();
        let bind = model::Mount { kind: MountKind::Bind(options), source, read_only: true, ..volume.clone() };
        let config = config(|spec| spec.mounts = vec![volume, bind]);
        assert_eq!((config.volumes[0].name.as_str(), config.volumes[0].access), ("data-3", MountAccess::Writable));
        let Mount { source, access, propagation, .. } = &config.spec.mounts[0];
        assert_eq!(*source, MountSource::Path { path: "/srv/m1".into(), subpath: String::new(), recursive: true });
        assert_eq!((*access, *propagation), (MountAccess::ReadOnlyTop, Propagation::Rslave));
    }

    #[test]
    fn secrets_and_configs_are_mounted_read_only_at_their_targets() {
        let config = config(|spec| {
            (spec.configs, spec.secrets) = (vec![FileReference::named("site")], vec![FileReference::named("key")]);
        });
        let seen = config.spec.mounts.iter().map(|mount| match &mount.source {
            MountSource::Path { path, .. } => (path.to_str().unwrap(), mount.target.as_str(), mount.access),
            other => panic!("{other:?}"),
        });
        let access = MountAccess::ReadOnly;
        assert_eq!(seen.collect::<Vec<_>>(), [("/files/0", "/run/secrets/key", access), ("/files/1", "/site", access)]);
    }

    #[test]
    fn container_gets_the_limits_of_its_task() {
        let config = config(|spec| {
            (spec.cgroup.cpu_quota_us, spec.cgroup.cpu_period_us) = (5_000, 20_000);
            spec.cgroup.device_write_bps = [("/dev/sda".into(), 7)].into();
            spec.cgroup.memory_reservation_bytes = 9;
            spec.privileges.apparmor = "web".into();
        });
        let (resources, kind) = (&config.spec.resources, BlockLimitKind::WriteBytes);
        assert_eq!((resources.cpu_quota_us, resources.cpu_period_us), (5_000, 20_000));
        assert_eq!(resources.block_limits, [BlockLimit { device: "/dev/sda".into(), kind, value: 7 }]);
        assert_eq!(resources.memory_reservation_bytes, 9);
        assert_eq!(config.spec.apparmor, "web");
    }

    #[test]
    fn host_gateway_becomes_the_address_of_the_node() {
        let config = config(|spec| spec.hosts = vec!["host-gateway\tnode".into(), "10.0.0.1 db  alias".into()]);
        assert_eq!(config.spec.hosts, ["172.30.0.1 node", "10.0.0.1 db alias"]);
    }
}
