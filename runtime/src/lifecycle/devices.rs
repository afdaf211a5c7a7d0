//! Determines which devices of the machine a container can use. Also determines the cgroups of the
//! container, because the cgroups depend on the devices.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::fs::{major, minor};
use skep_common::path::clean_path;

use super::runtime::Runtime;
use crate::cgroup::device_access::{own_rules_parent, parse_access, parse_rule, use_own_rules};
use crate::cgroup::devices::DeviceRule;
use crate::cgroup::{self, ControlGroup, DeviceAccess};
use crate::container::{ContainerSpec, Device, OptionError};
use crate::rootfs::DeviceNode;

/// Directory with the devices of the machine. Privileged containers get all these devices.
const DEVICES: &str = "/dev";

/// Files and directories that are not copied from [`DEVICES`], because each container gets its own
/// version of them. *Source:* Docker.
const OWN_DEVICES: [&str; 9] = ["console", "ptmx", "pts", "shm", "fd", "mqueue", ".lxc", ".lxd-mounts", ".udev"];

/// Maximum number of devices of a container. Real machines have fewer devices, so a path that
/// contains more devices is probably a mistake.
const DEVICES_MAX: usize = 10_000;

/// The devices of a container.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    /// The device nodes that the container gets in addition to the standard devices.
    pub(crate) nodes: Vec<DeviceNode>,
    /// The devices that the container can use.
    pub(crate) access: DeviceAccess,
}

/// Returns the devices for this spec.
pub(crate) fn find(spec: &ContainerSpec) -> Result<Devices, OptionError> {
    if !has_own_rules(spec) {
        return Ok(Devices::default());
    }
    let (mut nodes, mut rules) = (Vec::new(), Vec::new());
    for device in &spec.devices {
        let first = nodes.len();
        let access = add_device(device, &mut nodes)
            .map_err(|reason| OptionError::Device { path: device.host_path.clone(), reason })?;
        rules.extend(nodes[first..].iter().map(|node| DeviceRule {
            block: node.is_block,
            major: Some(node.numbers.0),
            minor: Some(node.numbers.1),
            access,
        }));
    }
    for rule in &spec.device_rules {
        rules.extend(parse_rule(rule).ok_or_else(|| OptionError::DeviceRule { rule: rule.clone() })?);
    }
    if !spec.privileged {
        return Ok(Devices { nodes, access: DeviceAccess::Rules(rules) });
    }
    add_directory(Path::new(DEVICES), DEVICES, &mut nodes)
        .map_err(|reason| OptionError::Device { path: DEVICES.into(), reason })?;
    Ok(Devices { nodes, access: DeviceAccess::All })
}

/// Adds a device, or all devices in a directory, to `nodes`. Returns the permissions as a bit mask.
fn add_device(device: &Device, nodes: &mut Vec<DeviceNode>) -> Result<u32, String> {
    let access = parse_access(&device.access).ok_or("the access must consist of the letters r, w and m")?;
    let (path, first) = (clean_path(&device.path), nodes.len());
    if !device.path.starts_with('/') || path == "/" {
        return Err("its path in the container must be absolute".to_owned());
    }
    let found = fs::metadata(&device.host_path).map_err(|e| e.to_string())?;
    if found.is_dir() {
        add_directory(&device.host_path, &path, nodes)?;
    } else {
        nodes.extend(node(&found, path));
    }
    if nodes.len() == first {
        Err("it is neither a device nor a directory with devices".to_owned())
    } else {
        Ok(access)
    }
}

/// Adds all devices below a directory. Ignores links.
fn add_directory(dir: &Path, at: &str, nodes: &mut Vec<DeviceNode>) -> Result<(), String> {
    for entry in fs::read_dir(dir).map_err(|e| e.to_string())?.flatten() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        // Skip a device that has disappeared since the directory was read.
        let Ok(found) = entry.metadata() else { continue };
        if OWN_DEVICES.contains(&name.as_str()) {
            continue;
        }
        let path = format!("{at}/{name}");
        if found.is_dir() {
            add_directory(&entry.path(), &path, nodes)?;
        } else {
            nodes.extend(node(&found, path));
        }
        if nodes.len() > DEVICES_MAX {
            return Err(format!("it has more than {DEVICES_MAX} devices"));
        }
    }
    Ok(())
}

/// Returns the device node for a file, or `None` if the file is not a device.
fn node(found: &Metadata, path: String) -> Option<DeviceNode> {
    let kind = found.file_type();
    (kind.is_block_device() || kind.is_char_device()).then(|| DeviceNode {
        path,
        is_block: kind.is_block_device(),
        numbers: (major(found.rdev()), minor(found.rdev())),
        mode: found.mode() & 0o777,
        owner: (found.uid(), found.gid()),
    })
}

/// Returns whether the container can use more than the standard devices.
fn has_own_rules(spec: &ContainerSpec) -> bool {
    spec.privileged || !spec.devices.is_empty() || !spec.device_rules.is_empty()
}

/// Returns the cgroups of a container.
pub(crate) fn groups(runtime: &Runtime, parent: &str, id: &str, spec: &ContainerSpec) -> Vec<ControlGroup> {
    let mut groups = cgroup::groups(&runtime.hierarchies, parent, id);
    if has_own_rules(spec) {
        use_own_rules(&mut groups);
    }
    groups
}

/// Returns all cgroups that the container `id` can have. Some of these cgroups may not exist.
pub(crate) fn possible_groups(runtime: &Runtime, id: &str) -> Vec<ControlGroup> {
    let groups = cgroup::groups(&runtime.hierarchies, &runtime.config.cgroup_parent, id);
    let mut others = groups.clone();
    use_own_rules(&mut others);
    others.retain(|other| !groups.contains(other));
    let of_step = cgroup::groups(&runtime.hierarchies, &cgroup::builds::parent(&runtime.config.cgroup_parent), id);
    [groups, others, of_step].concat()
}

/// Returns all parent cgroups. This includes the separate parents of build steps, and of containers
/// that have their own device rules.
pub(crate) fn all_parents(runtime: &Runtime) -> Vec<ControlGroup> {
    let mut parents = cgroup::parents(&runtime.hierarchies, &runtime.config.cgroup_parent);
    parents.extend(own_rules_parent(&parents).map(|(_, parent)| parent));
    parents.extend(runtime.build_groups());
    parents
}
