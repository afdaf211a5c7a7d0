//! Sets the resource limits of containers, and pauses and resumes containers.

use std::sync::Arc;

use skep_common::task::blocking;

use super::create::file_error;
use super::registry::{Container, ContainerRecord};
use super::runtime::Runtime;
use super::{RuntimeError, hold};
use crate::cgroup::Setting;
use crate::cgroup::{self, CgroupError, ControlGroup, Limits};
use crate::container::{ContainerId, ContainerStatus, Resources};
use crate::disk;
use crate::shim::protocol::file;

impl Runtime {
    /// Returns the names of the requested limits that this machine does not support, for example
    /// `swappiness`. These limits would have no effect.
    ///
    /// # Errors
    /// If the cgroups of the runtime cannot be created.
    pub async fn unsupported_limits(self: &Arc<Self>, resources: Resources) -> Result<Vec<&'static str>, RuntimeError> {
        let runtime = Arc::clone(self);
        blocking(move || {
            runtime.set_up_host()?;
            let parents = cgroup::parents(&runtime.hierarchies, &runtime.config.cgroup_parent);
            Ok(cgroup::unsupported_limits(&parents, &resources))
        })
        .await
    }

    /// Returns whether a container has run into its own memory limit. If not, a kill for the lack of
    /// memory came from outside. The answer holds until the container is removed.
    #[must_use]
    pub fn has_reached_memory_limit(&self, id: &ContainerId) -> bool {
        let Ok(container) = self.registry.get(id) else { return false };
        let group = container.groups.iter().find(|group| group.has("memory"));
        group.is_some_and(|group| cgroup::controllers::has_reached_limit(group.version, |file| read(group, file)))
    }
}

/// Returns a file of a group, or an empty text.
pub(super) fn read(group: &ControlGroup, file: &str) -> String {
    std::fs::read_to_string(group.dir.join(file)).unwrap_or_default()
}

/// Returns a copy of each cgroup in `groups`, with the settings for the resource limits of a new
/// container.
pub(crate) fn limited_groups(
    runtime: &Runtime,
    id: &ContainerId,
    groups: &[ControlGroup],
    resources: &Resources,
) -> Result<Vec<ControlGroup>, RuntimeError> {
    let devices = check(runtime, id, resources)?;
    if *resources != Resources::default() {
        let parents = cgroup::parents(&runtime.hierarchies, &runtime.config.cgroup_parent);
        for limit in cgroup::unsupported_limits(&parents, resources) {
            tracing::warn!(container.id = %id, limit, "the kernel does not support a limit; the container runs without it");
        }
    }
    let limits = Limits { resources, devices: &devices };
    let limited = |group: &ControlGroup| {
        let mut settings = cgroup::limits::initial(group, limits);
        settings.extend(default_process_limit(group, resources));
        ControlGroup { settings, ..group.clone() }
    };
    Ok(groups.iter().map(limited).collect())
}

/// Returns the limit on the processes of a container that has none of its own.
fn default_process_limit(group: &ControlGroup, resources: &Resources) -> Option<Setting> {
    if !group.has("pids") || resources.pids > 0 {
        return None;
    }
    cgroup::machine::process_limit(&|file: &str| read(group, file)).map(|most| Setting::optional("pids.max", most))
}

/// Checks the limits. Returns the device number of each disk that has a limit.
fn check(runtime: &Runtime, id: &ContainerId, resources: &Resources) -> Result<Vec<(u32, u32)>, RuntimeError> {
    let hierarchies = &runtime.hierarchies;
    cgroup::check_limits(resources, &|file| cgroup::available_list(hierarchies, file))
        .map_err(|source| RuntimeError::InvalidLimit { id: id.clone(), source })?;
    if let Some(controller) = cgroup::missing_controller(hierarchies, resources) {
        return Err(RuntimeError::NoController { id: id.clone(), controller });
    }
    cgroup::block_devices(resources).map_err(failed(id, "limit"))
}

fn failed(id: &ContainerId, action: &'static str) -> impl FnOnce(CgroupError) -> RuntimeError {
    move |source| RuntimeError::Control { id: id.clone(), action, source }
}

/// Replaces all limits of a container. If this fails, restores the old limits.
pub(crate) fn update(runtime: &Runtime, container: &Container, resources: Resources) -> Result<(), RuntimeError> {
    let _lock = container.starting.lock();
    let devices = check(runtime, &container.id, &resources)?;
    let old = container.live_state.lock().resources.clone().unwrap_or_else(|| container.record.spec.resources.clone());
    let result = replace(container, &resources, &devices).and_then(|()| save(container, &resources));
    if result.is_err() {
        let restored = check(runtime, &container.id, &old).and_then(|devices| replace(container, &old, &devices));
        if let Err(error) = restored {
            tracing::warn!(container.id = %container.id, %error, "the old limits of a container cannot be restored");
        }
        return result;
    }
    container.live_state.lock().resources = Some(resources);
    Ok(())
}

fn replace(container: &Container, resources: &Resources, devices: &[(u32, u32)]) -> Result<(), RuntimeError> {
    let limits = Limits { resources, devices };
    let replaced = container.groups.iter().try_for_each(|group| cgroup::replace_limits(group, limits));
    replaced.map_err(failed(&container.id, "limit"))
}

/// Saves the limits in the container's record file, so that they survive a daemon restart.
fn save(container: &Container, resources: &Resources) -> Result<(), RuntimeError> {
    let mut record = ContainerRecord::clone(&container.record);
    Arc::make_mut(&mut record.spec).resources.clone_from(resources);
    let text = serde_json::to_vec(&record).expect("a container record can be written as JSON");
    let path = container.dirs.run.join(file::RECORD);
    disk::replace(&path, &text).map_err(file_error("write", &path))
}

/// Suspends all processes of a running container.
pub(crate) fn pause(container: &Container) -> Result<(), RuntimeError> {
    let _lock = container.starting.lock();
    let status = container.status();
    if status != ContainerStatus::Running {
        return Err(RuntimeError::WrongState { id: container.id.clone(), action: "pause", status });
    }
    {
        let mut live_state = container.live_state.lock();
        if live_state.is_killed {
            return Err(being_killed(container));
        }
        if std::mem::replace(&mut live_state.is_paused, true) {
            return Err(RuntimeError::Paused { id: container.id.clone(), action: "pause" });
        }
    }
    hold::interrupt(container);
    let frozen = cgroup::freeze(&container.groups).map_err(failed(&container.id, "pause"));
    if frozen.is_err() {
        container.live_state.lock().is_paused = false;
    }
    // Another thread may have killed or stopped the container before the processes were suspended.
    // The processes must then be resumed, because suspended processes cannot end.
    if frozen.is_ok() && container.live_state.lock().is_killed {
        continue_all(container)?;
        return Err(being_killed(container));
    }
    frozen
}

fn being_killed(container: &Container) -> RuntimeError {
    RuntimeError::WrongState { id: container.id.clone(), action: "pause", status: ContainerStatus::Exited }
}

/// Resumes all processes of a paused container.
pub(crate) fn unpause(container: &Container) -> Result<(), RuntimeError> {
    let _lock = container.starting.lock();
    if container.status() != ContainerStatus::Running || !container.live_state.lock().is_paused {
        return Err(RuntimeError::NotPaused { id: container.id.clone() });
    }
    continue_all(container)
}

fn continue_all(container: &Container) -> Result<(), RuntimeError> {
    hold::interrupt(container);
    cgroup::thaw(&container.groups).map_err(failed(&container.id, "unpause"))?;
    container.live_state.lock().is_paused = false;
    Ok(())
}

/// Resumes the container if it is paused, because suspended processes do not react to a stop
/// signal.
pub(crate) fn continue_if_paused(container: &Container) {
    if !container.live_state.lock().is_paused {
        return;
    }
    if let Err(error) = continue_all(container) {
        tracing::warn!(container.id = %container.id, %error, "a paused container cannot be continued");
    }
}
