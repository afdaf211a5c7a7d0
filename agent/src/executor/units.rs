//! Assigns units of generic resources, such as GPUs, to tasks.
//!
//! The scheduler only counts the units. The node chooses the specific units, because only the node
//! knows which units its containers still use. Each container has a label that lists its units. A
//! restarted daemon reads these labels to find out which units are in use.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use skep_proto::model::GenericResource;
use skep_runtime::{ContainerInfo, ContainerSpec, ContainerStatus, Runtime};
use tokio::sync::{Mutex, MutexGuard};

use super::cdi::{CdiDevice, read_devices};
use super::container::UNITS_LABEL;
use crate::order::TaskOrder;
use crate::sys::ExecError;

/// The generic resources of this node.
#[derive(Debug, Default)]
pub struct NodeUnits {
    resources: Vec<GenericResource>,
    devices: Vec<CdiDevice>,
    /// This lock is held from choosing a task's units until the task's container has been created.
    choosing: Mutex<()>,
}

/// The reason why a resource cannot be offered or used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// An option of the daemon is malformed.
    #[error(
        "use {0:?} as a generic resource: write KIND=NUMBER once, or KIND=NAME for each unit, as in gpu=2; a name \
         contains no comma"
    )]
    Option(String),
    /// An option of the daemon refers to an unknown CDI device.
    #[error("offer the device {0}: no CDI file describes it; check --cdi-spec-dir")]
    NoDevice(String),
    /// Two options of the daemon refer to the same CDI device.
    #[error("offer the device {0}: another --node-generic-resource already offers it; remove one of them")]
    SharedDevice(String),
    /// Not enough units are free, because other containers are using them.
    #[error("this node has {free} free units of {kind}, and the task needs {wanted}")]
    Taken {
        /// Kind of the resource.
        kind: String,
        /// Number of free units.
        free: usize,
        /// Number of units that the task has reserved.
        wanted: u64,
    },
}

impl NodeUnits {
    /// Reads the CDI files in these directories, and adds the resources from the daemon's options.
    /// A malformed file is only logged and skipped, because CDI files come from other programs.
    ///
    /// # Errors
    /// If an option is malformed or refers to an unknown device.
    pub fn discover(options: &[String], directories: &[PathBuf]) -> Result<Self, UnitError> {
        let mut devices: Vec<CdiDevice> = Vec::new();
        for found in directories.iter().flat_map(|directory| cdi_files(directory)).map(|path| read_file(&path)) {
            // A later directory overrides an earlier one.
            devices.retain(|old| !found.iter().any(|new| new.name == old.name));
            devices.extend(found);
        }
        Self::new(options, devices)
    }

    /// Merges the resources from the daemon's options with the discovered devices. If a resource
    /// kind appears in both, the options take precedence.
    fn new(options: &[String], devices: Vec<CdiDevice>) -> Result<Self, UnitError> {
        let mut resources: Vec<GenericResource> = Vec::new();
        for text in options {
            let added = text.split_once('=').is_some_and(|(kind, value)| add_units(&mut resources, kind, value));
            if !added {
                return Err(UnitError::Option(text.clone()));
            }
        }
        // CDI files can give several names to one device. Offer only the first, so that no two tasks
        // share the device.
        let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
        let mut is_new = |device: &CdiDevice| {
            let new_paths = device.own_paths.iter().filter(|path| paths.insert((*path).clone())).count();
            names.insert(device.name.clone()) && (new_paths > 0 || device.own_paths.is_empty())
        };
        for name in resources.iter().flat_map(|resource| &resource.names).filter(|name| name.contains('=')) {
            let device = devices.iter().find(|it| it.name == *name).ok_or_else(|| UnitError::NoDevice(name.clone()))?;
            if !is_new(device) {
                return Err(UnitError::SharedDevice(name.clone()));
            }
        }
        let configured = resources.len();
        for device in devices.iter().filter(|device| !device.name.ends_with("=all")) {
            if !resources[..configured].iter().any(|resource| resource.is_kind(&device.class)) && is_new(device) {
                add_units(&mut resources, &device.class, &device.name);
            }
        }
        Ok(Self { resources, devices, choosing: Mutex::default() })
    }

    /// Returns the resources for the description of the node.
    #[must_use]
    pub fn resources(&self) -> &[GenericResource] {
        &self.resources
    }

    /// Adds the generic resources of a task to the task's container. The caller must hold the
    /// returned lock until the container exists.
    pub(super) async fn give_to(
        &self,
        order: &TaskOrder,
        runtime: &Runtime,
        spec: &mut ContainerSpec,
    ) -> Result<Option<MutexGuard<'_, ()>>, ExecError> {
        let wanted = &order.template.spec.generic_reservations;
        if wanted.is_empty() {
            return Ok(None);
        }
        let choice = self.choosing.lock().await;
        let failed = |error: UnitError| ExecError::of_node("choose the generic resources", error);
        self.give(wanted, &used_units(runtime.list().into_iter()), Path::exists, spec).map_err(failed)?;
        Ok(Some(choice))
    }

    /// Chooses units that are not in `used`, and adds them to the container. Devices with a missing
    /// node come last, so that one failed device does not block the others.
    fn give(
        &self,
        wanted: &[GenericResource],
        used: &BTreeSet<String>,
        exists: fn(&Path) -> bool,
        spec: &mut ContainerSpec,
    ) -> Result<(), UnitError> {
        let is_missing = |name: &str| {
            self.devices.iter().filter(|it| it.name == name).flat_map(|it| &it.own_paths).any(|path| !exists(path))
        };
        let mut given = Vec::new();
        for need in wanted {
            let resource = self.resources.iter().find(|resource| resource.is_kind(&need.kind));
            let key = |name: &str| format!("{}={name}", need.kind.to_ascii_lowercase());
            let mut value = need.count.to_string();
            if resource.is_none_or(|resource| !resource.names.is_empty()) {
                let count = usize::try_from(need.count).unwrap_or(usize::MAX);
                let names = resource.into_iter().flat_map(|resource| &resource.names).map(String::as_str);
                let mut chosen: Vec<&str> = names.filter(|name| !used.contains(&key(name))).collect();
                chosen.sort_by_cached_key(|name| is_missing(name));
                chosen.truncate(count);
                if chosen.len() < count {
                    return Err(UnitError::Taken { kind: need.kind.clone(), free: chosen.len(), wanted: need.count });
                }
                self.devices.iter().filter(|it| chosen.contains(&it.name.as_str())).for_each(|it| it.add_to(spec));
                given.extend(chosen.iter().map(|name| key(name)));
                value = chosen.join(",");
            }
            spec.env.push(format!("DOCKER_RESOURCE_{}={value}", need.kind.to_ascii_uppercase()));
        }
        spec.labels.extend((!given.is_empty()).then(|| (UNITS_LABEL.to_owned(), given.join(","))));
        Ok(())
    }
}

/// Returns the units of all containers that are running or can still start.
fn used_units(containers: impl Iterator<Item = ContainerInfo>) -> BTreeSet<String> {
    let living = containers.filter(|info| info.status != ContainerStatus::Exited);
    let labels: Vec<String> = living.filter_map(|info| info.spec.labels.get(UNITS_LABEL).cloned()).collect();
    labels.iter().flat_map(|label| label.split(',')).map(str::to_owned).collect()
}

/// Adds `value`, which is either a unit count or the name of one unit, to the resource `kind`.
/// Returns `false` if `value` is malformed or conflicts with an earlier value for `kind`.
fn add_units(resources: &mut Vec<GenericResource>, kind: &str, value: &str) -> bool {
    let (count, known) = (value.parse::<u64>().ok(), resources.iter().position(|resource| resource.is_kind(kind)));
    let is_new_name = |names: &[String]| !names.is_empty() && !names.iter().any(|name| name == value);
    match (count, known) {
        _ if kind.is_empty() || value.is_empty() || kind.contains(',') || value.contains(',') => return false,
        (Some(count), None) => resources.push(GenericResource::counted(kind, count)),
        (None, None) => {
            resources.push(GenericResource { names: vec![value.to_owned()], ..GenericResource::counted(kind, 1) })
        }
        (None, Some(index)) if is_new_name(&resources[index].names) => {
            resources[index].names.push(value.to_owned());
            resources[index].count += 1;
        }
        (_, Some(_)) => return false,
    }
    true
}

/// Returns the CDI files in a directory, sorted by name. On most machines, the directory does not
/// exist.
#[expect(clippy::disallowed_methods, reason = "driver: lists the CDI files")]
fn cdi_files(directory: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|end| end == "json" || end == "yaml")).collect()
}

#[expect(clippy::disallowed_methods, reason = "driver: reads a CDI file")]
fn read_file(path: &Path) -> Vec<CdiDevice> {
    let read = fs::read_to_string(path).map_err(|error| error.to_string()).and_then(|text| read_devices(&text));
    let file = path.display();
    match &read {
        Err(error) => tracing::warn!(%file, error, "a CDI file cannot be read; its devices are not offered"),
        Ok(devices) if devices.iter().any(|device| device.has_hooks) => {
            tracing::warn!(%file, "a CDI file has hooks; tasks get its devices, but the hooks are not run");
        }
        Ok(_) => {}
    }
    read.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::cdi::tests::TWO_CARDS;
    use super::*;

    fn units(options: &[&str]) -> Result<NodeUnits, UnitError> {
        let options: Vec<String> = options.iter().map(|text| (*text).to_owned()).collect();
        NodeUnits::new(&options, read_devices(TWO_CARDS).unwrap())
    }

    #[test]
    fn configured_gpus_override_discovered_gpus() {
        let counts = |options: &[&str]| {
            units(options).unwrap().resources.iter().map(|it| format!("{}={}", it.kind, it.count)).collect::<Vec<_>>()
        };
        assert_eq!(counts(&["licence=4", "fpga=a", "FPGA=b"]), ["licence=4", "fpga=2", "gpu=2"]);
        assert_eq!(counts(&["GPU=example.com/gpu=1"]), ["GPU=1"]);
        for bad in
            [&["gpu"][..], &["=1"], &["a=1", "a=2"], &["a=1", "a=x"], &["a=x", "a=x"], &["a=x,y"], &["gpu=a/b=c"]]
        {
            assert!(units(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn device_is_offered_only_once() {
        let offered = |options: &[&str]| {
            units(options).map(|it| it.resources.iter().flat_map(|it| it.names.clone()).collect::<Vec<_>>())
        };
        assert_eq!(
            offered(&["card=example.com/gpu=serial-of-0"]).unwrap(),
            ["example.com/gpu=serial-of-0", "example.com/gpu=1"]
        );
        let twice = offered(&["a=example.com/gpu=0", "b=example.com/gpu=serial-of-0"]);
        assert_eq!(twice, Err(UnitError::SharedDevice("example.com/gpu=serial-of-0".to_owned())));
        let files = [TWO_CARDS, &TWO_CARDS.replace("example.com", "example.org")];
        let devices = files.into_iter().flat_map(|file| read_devices(file).unwrap()).collect();
        assert_eq!(NodeUnits::new(&[], devices).unwrap().resources[0].count, 2);
    }

    #[test]
    fn device_whose_node_is_missing_does_not_block_the_others() {
        let (mut spec, wanted) = (ContainerSpec::default(), [GenericResource::counted("gpu", 1)]);
        units(&[]).unwrap().give(&wanted, &BTreeSet::new(), |path| !path.ends_with("card0"), &mut spec).unwrap();
        assert_eq!(spec.labels[UNITS_LABEL], "gpu=example.com/gpu=1");
    }

    /// Docker Swarm has no device or GPU flags for services.
    #[test]
    fn task_gets_only_gpus_that_are_not_in_use() {
        let (units, mut spec) = (units(&["licence=4"]).unwrap(), ContainerSpec::default());
        let used = BTreeSet::from(["gpu=example.com/gpu=0".to_owned()]);
        let wanted = |gpus| [GenericResource::counted("GPU", gpus), GenericResource::counted("licence", 2)];
        units.give(&wanted(1), &used, |_| true, &mut spec).unwrap();
        assert_eq!(spec.env, ["SECOND=1", "DOCKER_RESOURCE_GPU=example.com/gpu=1", "DOCKER_RESOURCE_LICENCE=2"]);
        assert_eq!(spec.labels[UNITS_LABEL], "gpu=example.com/gpu=1");
        let refusal = units.give(&wanted(2), &used, |_| true, &mut spec).unwrap_err();
        assert_eq!(refusal.to_string(), "this node has 1 free units of GPU, and the task needs 2");
    }
}
