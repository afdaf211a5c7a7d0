//! Creates containers. Their programs are started later.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io, iter};

use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use skep_image::Image;

use super::endpoints::{self, Connections};
use super::environment::Environment;
use super::registry::{Container, ContainerDirs, ContainerRecord, LiveState};
use super::runtime::Runtime;
use super::shim_connection::ShimConnection;
use super::{RuntimeError, confinement, devices, end, host_setup, json_log_dir, limits, log_config, watch};
use crate::cgroup::{ControlGroup, DeviceAccess, builds, device_access};
use crate::container::{ContainerId, ContainerSpec, PublishedPort, command, signal};
use crate::disk::RESPONSE_TIME_MAX;
use crate::logs::forward::check_receiver;
use crate::rootfs::sys::check_sources;
use crate::rootfs::{OverlayDirs, targets};
use crate::shim::options::ShimOptions;
use crate::shim::protocol::{ProcessId, ShimConfig, ShimReply, ShimState, WatchdogConfig, file};
use crate::shim::state::{self, is_alive, now_ms};
use crate::watchdog::{self, Watchdog};

/// Names of the writable layer, and of the working directory of overlayfs.
pub(super) const UPPER: &str = "upper";
const WORK: &str = "work";

/// A container that is being created.
struct ContainerBuilder<'a> {
    runtime: &'a Arc<Runtime>,
    id: &'a ContainerId,
    dirs: ContainerDirs,
    groups: Vec<ControlGroup>,
}

/// Creates a container and registers it. If this fails, removes all parts of the container.
pub(crate) fn create(
    runtime: &Arc<Runtime>,
    id: &ContainerId,
    spec: ContainerSpec,
    image: Option<Image>,
) -> Result<Arc<Container>, RuntimeError> {
    let parent = cgroup_parent(runtime, image.as_ref());
    let groups = devices::groups(runtime, &parent, id.as_str(), &spec);
    let dirs = ContainerDirs { home: spec.home.clone(), ..ContainerDirs::new(&runtime.config, id.as_str()) };
    let builder = ContainerBuilder { runtime, id, dirs, groups };
    match builder.build(spec, image) {
        Ok(container) => {
            runtime.registry.put(Arc::clone(&container));
            watch::watch_shim(runtime, &container);
            Ok(container)
        }
        Err(e) => {
            if let Err(leftover) = end::erase(runtime, id, &builder.dirs, &builder.groups) {
                tracing::warn!(container.id = %id, error = %leftover, "could not remove the remains of a container that could not be created");
            }
            runtime.registry.forget(id);
            Err(e)
        }
    }
}

fn is_build_step(image: &Image) -> bool {
    image.id == super::build_step::IMAGE_ID
}

fn cgroup_parent(runtime: &Runtime, image: Option<&Image>) -> String {
    let parent = &runtime.config.cgroup_parent;
    if image.is_some_and(is_build_step) { builds::parent(parent) } else { parent.clone() }
}

impl ContainerBuilder<'_> {
    fn build(&self, spec: ContainerSpec, image: Option<Image>) -> Result<Arc<Container>, RuntimeError> {
        let hung = |error: io::Error| RuntimeError::Make { reason: error.to_string() };
        check_sources(&spec.mounts, RESPONSE_TIME_MAX).map_err(hung)?;
        let image = image.map_or_else(|| self.runtime.backend.pin(&spec.image, self.id), Ok)?;
        if is_build_step(&image) {
            self.runtime.limit_builds()?;
        }
        let connections = endpoints::lease(self.runtime, self.id, &spec)?;
        let environment = Environment::new(self.runtime, self.id, &spec, &connections)?;
        let device_access = environment.device_access.clone();
        let shim_config = self.shim_config(&spec, &image, environment)?;
        if let Some(receiver) = &shim_config.log.receiver {
            check_receiver(receiver).map_err(|source| RuntimeError::Log { id: self.id.clone(), source })?;
        }
        let record = self.record(spec, &image, &shim_config, connections)?;
        let (connection, shim_end) = ShimConnection::pair().map_err(|source| self.spawn_failed(source))?;
        self.runtime.fork_server.spawn_shim(&self.dirs.run, &shim_end).map_err(|source| self.spawn_failed(source))?;
        drop(shim_end);
        match self.make_container(&connection, &shim_config, &record, &device_access) {
            Ok((live_state, pidfd)) => Ok(self.container(record, live_state, connection, pidfd)),
            Err(e) => {
                // Wait for the shim to exit, so that it cannot create files or cgroups after the
                // caller has cleaned up. Kill the init process first, because the shim does not
                // exit while the init process exists.
                if let Ok(state) = read_state(&self.dirs.run) {
                    watch::kill_process(state.init);
                }
                connection.abort_creation();
                Err(e)
            }
        }
    }

    fn shim_config(
        &self,
        spec: &ContainerSpec,
        image: &Image,
        environment: Environment,
    ) -> Result<ShimConfig, RuntimeError> {
        let command = command::command(spec, &image.config);
        if command.is_empty() {
            return Err(RuntimeError::NoCommand { id: self.id.clone(), image: spec.image.clone() });
        }
        let mut groups = limits::limited_groups(self.runtime, self.id, &self.groups, &spec.resources)?;
        device_access::add_settings(&mut groups, &environment.device_access);
        let (hostname, mut options) = (environment.hostname, environment.options);
        options.root.is_build_step = is_build_step(image);
        let base_layer = if options.root.is_build_step { host_setup::step_base_layer } else { host_setup::base_layer };
        // An image volume needs no directory if the user mounts something at the same path.
        let volumes = image.config.volumes.iter().filter(|path| !targets::is_covered(&spec.mounts, path));
        Ok(ShimConfig {
            overlay: OverlayDirs {
                layers: iter::once(base_layer(&self.runtime.config.data_dir))
                    .chain(image.layers.iter().cloned())
                    .collect(),
                upper: self.dirs.files().join(UPPER),
                work: self.dirs.files().join(WORK),
                is_durable: self.dirs.home.is_some(),
                target: self.dirs.run.clone(),
            },
            read_only: spec.read_only,
            log_dir: self.dirs.logs(spec),
            files: environment.files,
            files_dir: Some(self.dirs.generated_files().to_owned()),
            command,
            env: command::environment(spec, &image.config, &hostname),
            user: spec.user.clone().or_else(|| image.config.user.clone()).unwrap_or_default(),
            workdir: command::workdir(spec, &image.config),
            volumes: volumes.cloned().collect(),
            hostname,
            capabilities: environment.capabilities,
            groups,
            terminal: spec.terminal,
            stdin: spec.stdin,
            log: log_config::log_config(self.id, spec, image, &self.dirs.logs(spec))?,
            watchdog: spec.watchdog.map(|watchdog| self.watchdog_config(watchdog, spec, image)).transpose()?,
            options: (options != ShimOptions::default()).then(|| Box::new(options)),
        })
    }

    fn watchdog_config(
        &self,
        watchdog: Watchdog,
        spec: &ContainerSpec,
        image: &Image,
    ) -> Result<WatchdogConfig, RuntimeError> {
        let path = watchdog::refresh_file::file_path(&self.runtime.config.run_dir);
        Ok(WatchdogConfig {
            path,
            boot_id: self.runtime.boot_id.clone(),
            watchdog,
            stop_signal: stop_signal(spec, image)?,
        })
    }

    fn record(
        &self,
        spec: ContainerSpec,
        image: &Image,
        shim_config: &ShimConfig,
        connections: Connections,
    ) -> Result<ContainerRecord, RuntimeError> {
        Ok(ContainerRecord {
            boot_id: self.runtime.boot_id.clone(),
            stop_signal: stop_signal(&spec, image)?,
            image_id: image.id.clone(),
            command: shim_config.command.clone(),
            lease: None,
            connections,
            confinement: shim_config.options().confinement(),
            created_ms: now_ms(),
            cgroup_parent: Some(cgroup_parent(self.runtime, Some(image))),
            id_range: shim_config.options().id_range(),
            spec: Arc::new(spec),
        })
    }

    /// Creates the container, working in parallel with the shim. While the shim creates the
    /// cgroups, the daemon creates the directories. While the shim sets up the container, the
    /// daemon writes the container record.
    fn make_container(
        &self,
        connection: &ShimConnection,
        shim_config: &ShimConfig,
        record: &ContainerRecord,
        device_access: &DeviceAccess,
    ) -> Result<(LiveState, OwnedFd), RuntimeError> {
        fs::create_dir(&self.dirs.run).map_err(file_error("create", &self.dirs.run))?;
        self.runtime.restrict_devices(&self.groups, device_access)?;
        let text = serde_json::to_vec(shim_config).expect("a shim configuration can be written as JSON");
        connection.send_config(&text).map_err(|source| RuntimeError::Shim { id: self.id.clone(), source })?;
        self.make_data_dirs()?;
        if let (Some(home), Some(_)) = (&self.dirs.home, &shim_config.log.json) {
            let (root, dir) = (&self.runtime.config.data_dir, &self.dirs.data);
            json_log_dir::create(root, dir, home).map_err(file_error("create", dir))?;
        }
        if let Some(labels) = &record.confinement.selinux {
            confinement::label_files(&record.spec, &shim_config.overlay, labels)?;
        }
        // Ignore errors. Sending fails if the shim has aborted, and the shim's reply then reports
        // why.
        let _ = connection.send_directories_ready();
        let text = serde_json::to_vec(record).expect("a container record can be written as JSON");
        let path = self.dirs.run.join("record.new");
        fs::write(&path, &text).map_err(file_error("write", &path))?;
        self.wait_until_created(connection, shim_config, record)?;
        self.finish()
    }

    fn make_data_dirs(&self) -> Result<(), RuntimeError> {
        let ContainerDirs { data, home, .. } = &self.dirs;
        match home {
            None => fs::create_dir(data).map_err(file_error("create", data)).and_then(|()| make_layer(data)),
            // If the `work` directory exists, an earlier container has used this writable layer.
            // Keep the permissions of the root directory, because that container may have changed
            // them.
            Some(home) if home.join(WORK).exists() => Ok(()),
            Some(home) => fs::create_dir_all(home).map_err(file_error("create", home)).and_then(|()| make_layer(home)),
        }
    }

    fn spawn_failed(&self, source: io::Error) -> RuntimeError {
        RuntimeError::Spawn { id: self.id.clone(), source }
    }

    /// Waits until the shim has created the container. Attaches the network as soon as its
    /// namespace exists. If both the shim and the network setup fail, returns the error of the shim,
    /// because that error describes the real cause.
    fn wait_until_created(
        &self,
        connection: &ShimConnection,
        shim_config: &ShimConfig,
        record: &ContainerRecord,
    ) -> Result<(), RuntimeError> {
        let mut attached = Ok(());
        loop {
            match connection.receive().map_err(|source| RuntimeError::Shim { id: self.id.clone(), source })? {
                ShimReply::Cloned(pid) => {
                    if !record.connections.endpoints.is_empty() {
                        attached = endpoints::attach(self.runtime, (self.id, &record.spec), pid, &record.connections);
                    }
                    match (shim_config.waits_for_network(), &attached) {
                        // Sending fails only if the shim has ended, which the next call reports.
                        (true, Ok(())) => drop(connection.send_network_ready()),
                        (true, Err(_)) => return attached,
                        (false, _) => {}
                    }
                }
                ShimReply::Created => return attached,
                ShimReply::Failed(failure) => {
                    return Err(RuntimeError::Make { reason: failure.text });
                }
                ShimReply::Done | ShimReply::Running(_) | ShimReply::Ended(_) => {}
            }
        }
    }

    /// Moves the container's record file to its final path. This must be the last step, because a
    /// restarted daemon treats every container with that file as complete.
    fn finish(&self) -> Result<(LiveState, OwnedFd), RuntimeError> {
        let state = read_state(&self.dirs.run)?;
        let ended = || RuntimeError::Shim { id: self.id.clone(), source: io::ErrorKind::UnexpectedEof.into() };
        let pidfd = open_pidfd(state.shim).ok_or_else(ended)?;
        let path = self.dirs.run.join(file::RECORD);
        fs::rename(self.dirs.run.join("record.new"), &path).map_err(file_error("write", &path))?;
        Ok((LiveState { init: Some(state.init), ..LiveState::default() }, pidfd))
    }

    fn container(
        &self,
        record: ContainerRecord,
        live_state: LiveState,
        connection: ShimConnection,
        pidfd: OwnedFd,
    ) -> Arc<Container> {
        let live_state = LiveState { connections: record.connections.clone(), ..live_state };
        Arc::new(Container {
            id: self.id.clone(),
            dirs: self.dirs.clone(),
            record,
            groups: self.groups.clone(),
            live_state: live_state.into(),
            connection: Some(connection).into(),
            shim: Some(pidfd),
            exit: tokio::sync::watch::Sender::new(None),
            watcher: None.into(),
            starting: Mutex::default(),
            removal: tokio::sync::Mutex::new(()),
        })
    }
}

fn make_layer(dir: &Path) -> Result<(), RuntimeError> {
    let (upper, work) = (&dir.join(UPPER), &dir.join(WORK));
    fs::create_dir_all(upper).map_err(file_error("create", upper))?;
    // The container's root directory inherits the mode of this directory. So the mode must not
    // depend on the daemon's umask.
    let open = fs::Permissions::from_mode(0o755);
    fs::set_permissions(upper, open).map_err(file_error("set the mode of", upper))?;
    fs::create_dir(work).map_err(file_error("create", work))
}

/// Stores the published ports in a file if some port numbers were assigned automatically. A
/// restarted daemon must publish the same port numbers again.
pub(crate) fn save_ports(container: &Container, published: Vec<PublishedPort>) -> Result<(), RuntimeError> {
    if published == container.record.spec.ports {
        return Ok(());
    }
    let path = container.dirs.run.join(file::PORTS);
    let text = serde_json::to_vec(&published).expect("ports can be written as JSON");
    fs::write(&path, text).map_err(file_error("write", &path))?;
    container.live_state.lock().ports = Some(published);
    Ok(())
}

/// Converts a process id to the type that the rustix crate needs.
pub(crate) fn pid(number: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(number).ok()?)
}

/// Opens a pidfd for a process, or returns `None` if the process has ended. To guard against pid
/// reuse, the process start time is checked after the pidfd is opened.
pub(crate) fn open_pidfd(process: ProcessId) -> Option<OwnedFd> {
    let pidfd = pidfd_open(pid(process.pid)?, PidfdFlags::empty()).ok()?;
    is_alive(process).then_some(pidfd)
}

pub(crate) fn read_state(run_dir: &Path) -> Result<ShimState, RuntimeError> {
    state::read(run_dir).map_err(file_error("read", &run_dir.join(file::STATE)))
}

pub(crate) fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> RuntimeError + 'a {
    skep_common::disk::file_error(action, path)
}

/// Returns the number of the signal that asks the program to stop.
fn stop_signal(spec: &ContainerSpec, image: &Image) -> Result<i32, RuntimeError> {
    let name = spec.stop_signal.as_deref().or(image.config.stop_signal.as_deref()).unwrap_or("SIGTERM");
    signal::number(name).ok_or_else(|| RuntimeError::UnknownSignal { name: name.to_owned() })
}
