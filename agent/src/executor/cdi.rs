//! Reads the files of the Container Device Interface (CDI). In such a file, a vendor describes what
//! a container needs in order to use a device.
//!
//! *Source*: the CDI specification, version 1.0.0, of the CNCF.

use std::path::PathBuf;

use serde_json::Value;
use skep_runtime::ContainerSpec;
use skep_runtime::container::{Device, Mount, MountAccess, MountSource, Propagation};

/// One device in a CDI file.
#[derive(Clone, Debug, PartialEq)]
pub struct CdiDevice {
    /// The class of the device, such as `gpu`.
    pub class: String,
    /// The full name, such as `nvidia.com/gpu=0`.
    pub name: String,
    /// Paths of the device's nodes on the machine, without the nodes that the whole file shares.
    pub own_paths: Vec<PathBuf>,
    /// Whether the CDI file defines hooks. Skep does not run CDI hooks.
    pub has_hooks: bool,
    env: Vec<String>,
    groups: Vec<String>,
    nodes: Vec<Device>,
    mounts: Vec<Mount>,
}

/// Reads the devices from a CDI file, which is in JSON or YAML format.
///
/// # Errors
/// Returns a message that describes the first problem in the file.
pub(crate) fn read_devices(text: &str) -> Result<Vec<CdiDevice>, String> {
    let file: Value = serde_yaml::from_str(text).map_err(|error| format!("it is neither JSON nor YAML: {error}"))?;
    let kind = word(&file["kind"]);
    let (_, class) = kind.split_once('/').ok_or("its kind must be VENDOR/CLASS")?;
    let read = |device: &Value| {
        let (name, own) = (word(&device["name"]), &device["containerEdits"]);
        if name.is_empty() || name.contains(',') {
            return Err("each device needs a name without a comma".to_owned());
        }
        let both =
            |field: &'static str| [&file["containerEdits"], own].into_iter().flat_map(move |it| items(&it[field]));
        Ok(CdiDevice {
            class: class.to_owned(),
            name: format!("{kind}={name}"),
            own_paths: items(&own["deviceNodes"]).iter().map(|node| device_node(node).host_path).collect(),
            has_hooks: both("hooks").next().is_some(),
            env: both("env").map(word).collect(),
            groups: both("additionalGids").map(word).collect(),
            nodes: both("deviceNodes").map(device_node).collect(),
            mounts: both("mounts").map(mount).collect::<Result<_, _>>()?,
        })
    };
    items(&file["devices"]).iter().map(read).collect()
}

impl CdiDevice {
    /// Adds the device and its settings to a container. Skips settings that the container already
    /// has, because devices of one vendor share many settings. If the user has a mount at the same
    /// path as one of the device's mounts, the user's mount is kept.
    pub fn add_to(&self, spec: &mut ContainerSpec) {
        add_missing(&mut spec.env, &self.env, |a, b| a == b);
        add_missing(&mut spec.groups, &self.groups, |a, b| a == b);
        add_missing(&mut spec.devices, &self.nodes, |a, b| a.path == b.path);
        add_missing(&mut spec.mounts, &self.mounts, |a, b| a.target == b.target);
    }
}

fn add_missing<T: Clone>(list: &mut Vec<T>, more: &[T], is_same: fn(&T, &T) -> bool) {
    for item in more {
        if !list.iter().any(|other| is_same(other, item)) {
            list.push(item.clone());
        }
    }
}

fn device_node(node: &Value) -> Device {
    let or = |text: String, default: &str| if text.is_empty() { default.to_owned() } else { text };
    let path = word(&node["path"]);
    Device { host_path: or(word(&node["hostPath"]), &path).into(), path, access: or(word(&node["permissions"]), "rwm") }
}

fn mount(part: &Value) -> Result<Mount, String> {
    let has = |option: &str| items(&part["options"]).iter().any(|given| given == option);
    let (path, target) = (word(&part["hostPath"]), word(&part["containerPath"]));
    if !["", "bind"].contains(&word(&part["type"]).as_str()) || !path.starts_with('/') || !target.starts_with('/') {
        return Err(format!("the mount at {target:?} must be a bind mount with absolute paths"));
    }
    Ok(Mount {
        target,
        source: MountSource::Path { path: path.into(), subpath: String::new(), recursive: has("rbind") },
        access: if has("ro") { MountAccess::ReadOnly } else { MountAccess::Writable },
        propagation: Propagation::default(),
    })
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[][..], Vec::as_slice)
}

/// Converts a string or a number to a string. Returns an empty string for any other value.
fn word(value: &Value) -> String {
    value.as_str().map(str::to_owned).or_else(|| value.as_number().map(ToString::to_string)).unwrap_or_default()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) const TWO_CARDS: &str = "\
kind: example.com/gpu
devices:
- {name: all, containerEdits: {deviceNodes: [{path: /dev/card0}, {path: /dev/card1}]}}
- {name: 0, containerEdits: {deviceNodes: [{path: /dev/card0}]}}
- {name: '1', containerEdits: {deviceNodes: [{path: /dev/card1, permissions: rw}], env: [SECOND=1]}}
- {name: serial-of-0, containerEdits: {deviceNodes: [{path: /dev/card0}]}}
containerEdits:
  deviceNodes:
  - path: /dev/control
  mounts:
  - {hostPath: /lib/driver.so, containerPath: /lib/driver.so, options: [ro, bind]}
";

    #[test]
    fn settings_shared_by_two_cdi_devices_are_added_once() {
        let (devices, mut spec) = (read_devices(TWO_CARDS).unwrap(), ContainerSpec::default());
        assert_eq!(devices.iter().map(|device| device.own_paths.len()).collect::<Vec<_>>(), [2, 1, 1, 1]);
        devices[1..3].iter().for_each(|device| device.add_to(&mut spec));
        let nodes: Vec<String> = spec.devices.iter().map(|node| format!("{} {}", node.path, node.access)).collect();
        assert_eq!(nodes, ["/dev/control rwm", "/dev/card0 rwm", "/dev/card1 rw"]);
        assert_eq!(
            (spec.env, spec.mounts.len(), spec.mounts[0].access),
            (vec!["SECOND=1".to_owned()], 1, MountAccess::ReadOnly)
        );
    }

    #[test]
    fn only_valid_cdi_files_are_accepted() {
        let json = r#"{"kind": "a.b/c", "devices": [{"name": "x", "containerEdits": {"hooks": [{}], "additionalGids": [44]}}]}"#;
        let device = read_devices(&json.replace(' ', "\n\t")).unwrap().remove(0);
        assert_eq!((device.name.as_str(), device.has_hooks, device.groups), ("a.b/c=x", true, vec!["44".to_owned()]));
        for bad in ["", "[", "text", "kind: gpu", "{kind: a/b, devices: [{}]}", &"[".repeat(99)] {
            assert!(read_devices(bad).is_err(), "{bad}");
        }
    }
}
