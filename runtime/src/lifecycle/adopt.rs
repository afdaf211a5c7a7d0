//! Adopts the containers of the previous daemon, and cleans up incomplete containers.

use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::create::{open_pidfd, pid, read_state};
use super::endpoints::{self, Connections};
use super::registry::{Container, ContainerDirs, ContainerRecord, LiveState};
use super::runtime::Runtime;
use super::shim_connection::ShimConnection;
use super::{RuntimeError, devices, end, host_setup, json_log_dir, watch};
use crate::cgroup;
use crate::container::{ContainerId, PublishedPort};
use crate::disk::SHORT_RESPONSE_TIME;
use crate::rootfs::sys::check_sources;
use crate::shim::protocol::{SHIM_NAME, file};
use crate::shim::state::containers_dir;

/// Adopts all complete containers, and cleans up the incomplete ones.
pub(crate) fn adopt_all(runtime: &Arc<Runtime>) -> Result<(), RuntimeError> {
    host_setup::make_directories(&runtime.config)?;
    for name in names(&containers_dir(&runtime.config.run_dir)) {
        match adopt(runtime, &name) {
            Some(container) => {
                tracing::info!(container.id = %container.id, status = ?container.status(), "container adopted");
                runtime.registry.put(Arc::clone(&container));
                if container.shim.is_some()
                    && let Err(e) = endpoints::adopt(runtime, &container)
                {
                    tracing::warn!(container.id = %container.id, error = %e, "an adopted container cannot resolve names");
                }
                watch::watch_shim(runtime, &container);
            }
            None => remove_leftovers(runtime, &name),
        }
    }
    let groups = cgroup::children(&devices::all_parents(runtime));
    let data = containers_dir(&runtime.config.data_dir);
    for name in names(&data).into_iter().filter(|name| !json_log_dir::is_in_use(&data.join(name))).chain(groups) {
        let known = ContainerId::new(name.as_str()).is_ok_and(|id| runtime.registry.get(&id).is_ok());
        if !known {
            remove_leftovers(runtime, &name);
        }
    }
    report_hung_mounts(runtime);
    Ok(())
}

/// Logs the running containers that have a mount whose filesystem does not respond. The daemon does
/// not wait for the result.
fn report_hung_mounts(runtime: &Runtime) {
    let running = runtime.registry.all().into_iter().filter(|container| container.shim.is_some());
    let specs: Vec<_> = running.map(|container| (container.id.clone(), Arc::clone(&container.record.spec))).collect();
    std::thread::spawn(move || {
        for (id, spec) in specs {
            if let Err(error) = check_sources(&spec.mounts, SHORT_RESPONSE_TIME) {
                tracing::warn!(container.id = %id, container.name = spec.name, %error, "a mount of a container hangs");
            }
        }
    });
}

pub(super) fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|e| e.file_name().into_string().ok()).collect()
}

/// Adopts the container in the directory `name`. Returns `None` if the container is incomplete,
/// was created before a reboot, or is a build step.
fn adopt(runtime: &Arc<Runtime>, name: &str) -> Option<Arc<Container>> {
    let id = ContainerId::new(name).ok()?;
    let mut dirs = ContainerDirs::new(&runtime.config, name);
    let mut record: ContainerRecord = serde_json::from_slice(&fs::read(dirs.run.join(file::RECORD)).ok()?).ok()?;
    if record.boot_id != runtime.boot_id || record.image_id == super::build_step::IMAGE_ID {
        return None;
    }
    let state = read_state(&dirs.run).ok()?;
    dirs.home.clone_from(&record.spec.home);
    if let Err(e) = runtime.backend.pin(&record.image_id, &id) {
        // Adopt the container anyway, because a running container does not need the image store.
        tracing::warn!(container.id = %id, error = %e, "the image of a container cannot be pinned");
    }
    let shim = open_pidfd(state.shim);
    runtime.id_ranges.adopt(&id, &record.spec, record.id_range);
    let connections = restore_endpoints(runtime, &id, &mut record, &dirs.run, shim.is_some());
    let ports: Option<Vec<PublishedPort>> =
        fs::read(dirs.run.join(file::PORTS)).ok().and_then(|text| serde_json::from_slice(&text).ok());
    if shim.is_some() && state.started_ms.is_some() {
        publish_again(runtime, &id, connections.port_address(), ports.as_ref().unwrap_or(&record.spec.ports));
    }
    let connection = shim.as_ref().and_then(|_| ShimConnection::connect(&dirs.run).ok());
    let parent = record.cgroup_parent.get_or_insert_with(|| unrecorded_parent(runtime, name));
    let groups = devices::groups(runtime, parent, name, &record.spec);
    let live_state = LiveState {
        init: Some(state.init),
        started_ms: state.started_ms,
        ports,
        connections,
        is_paused: !super::hold::resume_if_held(&dirs.run, &groups) && cgroup::is_freeze_requested(&groups),
        ..LiveState::default()
    };
    Some(Arc::new(Container {
        groups,
        live_state: live_state.into(),
        connection: connection.into(),
        exit: tokio::sync::watch::Sender::new(None),
        watcher: None.into(),
        starting: Mutex::default(),
        removal: tokio::sync::Mutex::new(()),
        id,
        dirs,
        record,
        shim,
    }))
}

/// Returns the cgroup parent of a container that a release has started. Under systemd, a release
/// uses the default parent, and this daemon uses a cgroup of a unit.
fn unrecorded_parent(runtime: &Runtime, name: &str) -> String {
    let default = cgroup::groups(&runtime.hierarchies, cgroup::DEFAULT_PARENT, name);
    let is_in_default = default.iter().any(|group| group.dir.exists());
    if is_in_default { cgroup::DEFAULT_PARENT.to_owned() } else { runtime.config.cgroup_parent.clone() }
}

/// Returns the network connections of an adopted container, and registers them with the network
/// component. If the container has ended, its addresses are not registered, because another
/// container may already use them.
fn restore_endpoints(
    runtime: &Runtime,
    id: &ContainerId,
    record: &mut ContainerRecord,
    run_dir: &Path,
    is_alive: bool,
) -> Connections {
    let Some(network) = runtime.backend.network() else { return Connections::default() };
    if record.connections.endpoints.is_empty() {
        record.connections.endpoints.extend(record.lease.map(|lease| network.endpoint(lease)));
    }
    let connections = Connections::read(run_dir).unwrap_or_else(|| record.connections.clone());
    if let Some(isolation) = record.spec.isolation.as_ref().filter(|_| is_alive && !connections.endpoints.is_empty()) {
        network.confine(id, isolation.rules());
    }
    if !connections.endpoints.is_empty() {
        network.restore_endpoints(id, if is_alive { &connections.endpoints } else { &[] });
    }
    connections
}

/// Publishes the ports of an adopted container again, because a restarted daemon does not know them
/// yet.
fn publish_again(runtime: &Runtime, id: &ContainerId, address: Option<Ipv4Addr>, ports: &[PublishedPort]) {
    if let Err(e) = runtime.backend.publish(id, address, ports) {
        tracing::warn!(container.id = %id, error = %e, "the ports of an adopted container cannot be published");
    }
}

/// Removes the files, processes and cgroups of a container that cannot be adopted.
fn remove_leftovers(runtime: &Arc<Runtime>, name: &str) {
    let dirs = ContainerDirs::new(&runtime.config, name);
    let Ok(id) = ContainerId::new(name) else { return };
    if belongs_to_other_daemon(runtime, name) {
        let parent = &runtime.config.cgroup_parent;
        tracing::warn!(container.id = %id, cgroup.parent = %parent, "the cgroup parent has a container of another daemon; give each daemon its own cgroup parent");
        return;
    }
    let run_dir = fs::File::open(&dirs.run).ok();
    let has_record = fs::read(dirs.run.join(file::RECORD)).is_ok();
    if let (Ok(state), false) = (read_state(&dirs.run), has_record) {
        watch::kill_process(state.shim);
        watch::kill_process(state.init);
    }
    if !json_log_dir::is_in_use(&dirs.data) {
        runtime.keep_log(&id, &dirs.data);
    }
    let groups = devices::possible_groups(runtime, name);
    let mut erased = end::erase(runtime, &id, &dirs, &groups);
    if run_dir.is_some_and(|dir| kill_unregistered_shim(&dir)) {
        erased = erased.and(end::erase(runtime, &id, &dirs, &groups));
    }
    match erased {
        Ok(()) => tracing::info!(container.id = %id, "leftovers removed"),
        Err(e) => tracing::warn!(container.id = %id, error = %e, "leftovers cannot be removed"),
    }
}

/// Maximum time to wait for a killed shim to exit, in seconds. If the shim creates files after this
/// time, the daemon removes these files at its next start.
const KILLED_SHIM_SECONDS: i64 = 5;

/// Kills a shim that has not stored its process id yet, because that shim could recreate the
/// removed cgroups. Returns whether such a shim was found. The function searches for a shim whose
/// working directory is `dir`. No new shim can start in `dir`, because the directory was already
/// removed.
fn kill_unregistered_shim(dir: &fs::File) -> bool {
    let Ok(dir_metadata) = dir.metadata() else { return false };
    let works_there = |pid: &str| {
        // Check the name first, because another process can work on a filesystem that hangs.
        fs::read(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.starts_with(SHIM_NAME))
            && fs::metadata(format!("/proc/{pid}/cwd"))
                .is_ok_and(|cwd| (cwd.dev(), cwd.ino()) == (dir_metadata.dev(), dir_metadata.ino()))
    };
    let shim = names(Path::new("/proc")).into_iter().find(|name| works_there(name));
    let number = shim.as_ref().and_then(|name| pid(name.parse().ok()?));
    let Some(pidfd) = number.and_then(|number| pidfd_open(number, PidfdFlags::empty()).ok()) else { return false };
    // Check the working directory again, because the process may have ended and a new process may
    // have the same id.
    if shim.is_some_and(|name| works_there(&name)) && pidfd_send_signal(pidfd.as_fd(), Signal::KILL).is_ok() {
        let wait = Timespec { tv_sec: KILLED_SHIM_SECONDS, tv_nsec: 0 };
        let _ = poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&wait));
    }
    true
}

/// Returns whether the cgroups called `name` belong to another daemon's container. This happens if
/// two daemons use the same cgroup parent by mistake. The function checks the working directory of
/// the container's shim, because a shim works inside the run directory of its daemon. Returns false
/// if the container has no shim.
pub(crate) fn belongs_to_other_daemon(runtime: &Runtime, name: &str) -> bool {
    let groups = devices::possible_groups(runtime, name);
    let own_run_dir = ContainerDirs::new(&runtime.config, name).run;
    let shim_dirs =
        cgroup::members(&groups).into_iter().filter_map(|pid| shim_dir(parent_pid(pid.as_raw_nonzero().get())?));
    shim_dirs.into_iter().any(|dir| dir.trim_end_matches(" (deleted)") != own_run_dir.to_string_lossy())
}

fn parent_pid(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

fn shim_dir(pid: i32) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    let dir = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    (name == "skep:shim\n").then(|| dir.to_string_lossy().into_owned())
}
