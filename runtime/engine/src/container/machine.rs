//! The interface through which the engine uses the runtime, the image store and the volumes. Tests
//! use a fake implementation, which simulates programs and failures.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skep_common::task::blocking;
use skep_image::{Image, ImageError};
use skep_runtime::container::{ExecSpec, ProgramStreams, RunningExec, StreamSelection};
use skep_runtime::{ContainerExit, ContainerId, ContainerInfo, ContainerSpec, Resources, Runtime, RuntimeError};

use crate::container::VolumeMount;
use crate::network::NetworkHost;
use crate::random::is_random_id;
use crate::volume::{ANONYMOUS, NewVolume, Volume, VolumeError, Volumes};

/// The host operations that the engine needs to run containers. The methods from `list` to
/// `exec` mirror the [`Runtime`] methods with the same names.
#[async_trait]
pub(super) trait MachineAccess: Debug + Send + Sync {
    /// Returns the current time in Unix nanoseconds.
    fn now_ns(&self) -> u64;
    /// Returns the runtime. The engine needs it to access the files, terminal, processes and usage of a
    /// container, and to change the networks of a running container.
    fn runtime(&self) -> &Arc<Runtime>;
    fn volumes(&self) -> &Volumes;
    fn network_host(&self) -> Arc<dyn NetworkHost>;
    fn list(&self) -> Vec<ContainerInfo>;
    fn temporary_home(&self, id: &ContainerId) -> PathBuf;
    async fn create(&self, id: &ContainerId, spec: ContainerSpec) -> Result<ContainerInfo, RuntimeError>;
    async fn start(&self, id: &ContainerId) -> Result<ContainerInfo, RuntimeError>;
    async fn wait(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError>;
    async fn signal(&self, id: &ContainerId, number: i32) -> Result<(), RuntimeError>;
    async fn ask_to_stop(&self, id: &ContainerId, signal: i32) -> Result<(), RuntimeError>;
    async fn kill(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError>;
    async fn remove(&self, id: &ContainerId) -> Result<(), RuntimeError>;
    async fn discard(&self, dir: PathBuf) -> Result<(), RuntimeError>;
    async fn pause(&self, id: &ContainerId) -> Result<(), RuntimeError>;
    async fn unpause(&self, id: &ContainerId) -> Result<(), RuntimeError>;
    fn was_held_within(&self, id: &ContainerId, time: Duration) -> bool;
    async fn update(&self, id: &ContainerId, resources: Resources) -> Result<(), RuntimeError>;
    async fn attach(&self, id: &ContainerId, streams: StreamSelection) -> Result<ProgramStreams, RuntimeError>;
    async fn exec(&self, id: &ContainerId, spec: ExecSpec, io: StreamSelection) -> Result<RunningExec, RuntimeError>;
    async fn image(&self, reference: &str) -> Result<Image, ImageError>;
    /// Protects a container's image from removal until [`Self::release_image`] is called. Call this
    /// again whenever the container starts or exits, to update `is_running`.
    async fn keep_image(&self, container: &str, image: &str, is_running: bool) -> Result<(), ImageError>;
    fn release_image(&self, container: &str);

    /// Creates the volumes that do not exist yet, and reserves all volumes for a container. Returns
    /// the volumes in the order of `mounts`.
    async fn reserve_volumes(&self, container: &str, mounts: Vec<VolumeMount>) -> Result<Vec<Volume>, VolumeError>;
    /// Fills empty volumes with files from the image. Each volume gets the files that the image
    /// contains at the volume's mount point.
    async fn fill_volumes(&self, mounts: Vec<VolumeMount>, layers: Vec<PathBuf>) -> Result<(), VolumeError>;
    /// Mounts volumes for a container that starts. Returns the directories of the volumes in the
    /// order of `names`.
    async fn mount_volumes(&self, container: &str, names: Vec<String>) -> Result<Vec<PathBuf>, VolumeError>;
    /// Records that a container of the previous daemon has mounted these volumes.
    fn adopt_volumes(&self, container: &str, names: &[String]);
    async fn unmount_volumes(&self, container: &str);
    /// Releases the volumes that a container has reserved. Then removes each volume in the list
    /// `unneeded`, unless another container has reserved it, or it has the data of a task.
    async fn release_volumes(&self, container: &str, unneeded: Vec<String>);
    /// Leaves the anonymous volumes of a task that a reboot has ended to the agent.
    async fn keep_lost_volumes(&self, container: &str, names: Vec<String>);
    /// Unmounts all unused volumes that the previous daemon left mounted.
    async fn unmount_unused_volumes(&self);
    /// Removes the logs that a reboot has left of containers with `auto_remove`. The logs of tasks
    /// stay until the agent removes them.
    fn remove_unneeded_logs(&self);
}

/// The machine on which this process runs.
#[derive(Debug)]
pub(super) struct LocalMachine {
    pub(super) runtime: Arc<Runtime>,
    pub(super) volumes: Volumes,
}

impl LocalMachine {
    async fn with_volumes<T: Send + 'static>(&self, work: impl FnOnce(&Volumes) -> T + Send + 'static) -> T {
        let volumes = self.volumes.clone();
        blocking(move || work(&volumes)).await
    }
}

#[async_trait]
impl MachineAccess for LocalMachine {
    fn now_ns(&self) -> u64 {
        crate::now_ns()
    }

    fn runtime(&self) -> &Arc<Runtime> {
        &self.runtime
    }

    fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    fn network_host(&self) -> Arc<dyn NetworkHost> {
        Arc::<Runtime>::clone(&self.runtime)
    }

    fn list(&self) -> Vec<ContainerInfo> {
        self.runtime.list()
    }

    fn temporary_home(&self, id: &ContainerId) -> PathBuf {
        self.runtime.temporary_home(id)
    }

    async fn create(&self, id: &ContainerId, spec: ContainerSpec) -> Result<ContainerInfo, RuntimeError> {
        self.runtime.create(id.clone(), spec).await
    }

    async fn start(&self, id: &ContainerId) -> Result<ContainerInfo, RuntimeError> {
        self.runtime.start(id).await
    }

    async fn wait(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError> {
        self.runtime.wait(id).await
    }

    async fn signal(&self, id: &ContainerId, number: i32) -> Result<(), RuntimeError> {
        self.runtime.signal(id, number).await
    }

    async fn ask_to_stop(&self, id: &ContainerId, signal: i32) -> Result<(), RuntimeError> {
        self.runtime.ask_to_stop(id, signal).await
    }

    async fn kill(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError> {
        self.runtime.kill(id).await
    }

    async fn remove(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        self.runtime.remove(id).await
    }

    async fn discard(&self, dir: PathBuf) -> Result<(), RuntimeError> {
        self.runtime.discard(dir).await
    }

    async fn pause(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        self.runtime.pause(id).await
    }

    async fn unpause(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        self.runtime.unpause(id).await
    }

    fn was_held_within(&self, id: &ContainerId, time: Duration) -> bool {
        self.runtime.was_held_within(id, time)
    }

    async fn update(&self, id: &ContainerId, resources: Resources) -> Result<(), RuntimeError> {
        self.runtime.update(id, resources).await
    }

    async fn attach(&self, id: &ContainerId, streams: StreamSelection) -> Result<ProgramStreams, RuntimeError> {
        self.runtime.attach(id, streams).await
    }

    async fn exec(&self, id: &ContainerId, spec: ExecSpec, io: StreamSelection) -> Result<RunningExec, RuntimeError> {
        self.runtime.exec(id, spec, io).await
    }

    async fn image(&self, reference: &str) -> Result<Image, ImageError> {
        let (images, reference) = (self.runtime.images().clone(), reference.to_owned());
        blocking(move || images.get(&reference)).await
    }

    async fn keep_image(&self, container: &str, image: &str, is_running: bool) -> Result<(), ImageError> {
        let (images, container, image) = (self.runtime.images().clone(), container.to_owned(), image.to_owned());
        blocking(move || images.keep_for_container(&container, &image, is_running)).await
    }

    fn release_image(&self, container: &str) {
        self.runtime.images().release_container(container);
    }

    async fn reserve_volumes(&self, container: &str, mounts: Vec<VolumeMount>) -> Result<Vec<Volume>, VolumeError> {
        let container = container.to_owned();
        self.with_volumes(move |volumes| mounts.iter().map(|mount| reserve(volumes, &container, mount)).collect()).await
    }

    async fn fill_volumes(&self, mounts: Vec<VolumeMount>, layers: Vec<PathBuf>) -> Result<(), VolumeError> {
        let fill = move |volumes: &Volumes| {
            // If a container mounts only a subdirectory of a volume, the volume is not filled.
            // *Source:* Docker.
            let mut filled = mounts.iter().filter(|mount| !mount.no_copy && mount.subpath.is_empty());
            filled.try_for_each(|mount| volumes.fill(&mount.name, &layers, &mount.target).map(drop))
        };
        self.with_volumes(fill).await
    }

    async fn mount_volumes(&self, container: &str, names: Vec<String>) -> Result<Vec<PathBuf>, VolumeError> {
        let container = container.to_owned();
        self.with_volumes(move |volumes| names.iter().map(|name| volumes.mount(name, &container)).collect()).await
    }

    fn adopt_volumes(&self, container: &str, names: &[String]) {
        names.iter().for_each(|name| self.volumes.adopt(name, container));
    }

    async fn unmount_volumes(&self, container: &str) {
        let container = container.to_owned();
        self.with_volumes(move |volumes| volumes.unmount(&container)).await;
    }

    async fn release_volumes(&self, container: &str, unneeded: Vec<String>) {
        let container = container.to_owned();
        let release = move |volumes: &Volumes| {
            volumes.release(&container);
            for name in unneeded {
                let Some(Volume { labels, .. }) = volumes.get(&name).ok().filter(|it| it.users.is_empty()) else {
                    continue;
                };
                if volumes.has_kept_data(&name) {
                    tracing::info!(volume = %name, ?labels, "an anonymous volume stays, because a task has written to it");
                    continue;
                }
                match volumes.remove(&name, true) {
                    Ok(()) | Err(VolumeError::InUse { .. }) => {}
                    Err(error) => {
                        tracing::warn!(container.id = %container, volume = %name, %error, "an anonymous volume cannot be removed");
                    }
                }
            }
        };
        self.with_volumes(release).await;
    }

    async fn keep_lost_volumes(&self, container: &str, names: Vec<String>) {
        if !is_random_id(container) {
            let container = container.to_owned();
            self.with_volumes(move |volumes| volumes.keep_lost(&container, &names)).await;
        }
    }

    async fn unmount_unused_volumes(&self) {
        self.with_volumes(Volumes::unmount_unused).await;
    }

    fn remove_unneeded_logs(&self) {
        // The engine generates the ids of the containers of users.
        for id in self.runtime.kept_logs().iter().filter(|id| is_random_id(id.as_str())) {
            if let Err(error) = self.runtime.remove_kept_log(id) {
                tracing::warn!(container.id = %id, %error, "the log of a lost container cannot be removed");
            }
        }
    }
}

/// Reserves a volume for a container. Creates the volume if it does not exist. Fails if the options
/// of an existing volume differ from the options in `mount`.
fn reserve(volumes: &Volumes, container: &str, mount: &VolumeMount) -> Result<Volume, VolumeError> {
    if mount.driver_options.is_empty() {
        volumes.give_owner(&mount.name, &mount.labels)?;
    }
    if mount.driver.is_empty() && mount.driver_options.is_empty() {
        match volumes.reserve(&mount.name, container) {
            Err(VolumeError::NotFound { .. }) => {}
            result => return result,
        }
    }
    volumes.create(NewVolume {
        name: mount.name.clone(),
        driver: mount.driver.clone(),
        options: mount.driver_options.clone(),
        labels: mount.labels.clone(),
    })?;
    volumes.reserve(&mount.name, container)
}

/// Returns the labels of a new anonymous volume.
pub(super) fn anonymous_labels() -> BTreeMap<String, String> {
    BTreeMap::from([(ANONYMOUS.to_owned(), String::new())])
}
