//! Gives the volumes of a task the files of its image and its project, and reports the files that stay hidden.

use skep_common::kept_volume::KEPT_BY_REPLICA;
use skep_common::project_volume::FOLLOWED_LABEL;
use skep_engine::container::{ContainerDetails, ContainerState, VolumeMount};
use skep_engine::volume::{ANONYMOUS, CoveredDirectory, CoveredMount, ImageDirectory, ImageFiles, OnChange};
use skep_proto::model::TaskId;
use tokio::task::spawn_blocking;

use super::RuntimeExecutor;
use crate::executor::container::container_id;
use crate::sys::ExecError;

/// Returns whether a volume starts with the files of the image.
fn is_filled_by_image(mount: &VolumeMount) -> bool {
    !mount.no_copy && mount.subpath.is_empty() && mount.driver_options.is_empty()
}

fn note(task: TaskId, mount: &VolumeMount) -> CoveredMount {
    CoveredMount { task: task.to_string(), target: mount.target.clone(), ..CoveredMount::default() }
}

fn failure(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ExecError {
    ExecError::of_node("give the volumes the files of this version", source)
}

impl RuntimeExecutor {
    /// Gives the kept volumes of a container the files of its image, unless a task has changed the earlier ones.
    pub(super) async fn follow_image(&self, task: TaskId, container: &ContainerDetails) -> Result<(), ExecError> {
        let (volumes, mut mounts) = (self.containers.volumes().clone(), self.image_volumes(container));
        mounts.retain(|it| is_filled_by_image(it) && !it.labels.contains_key(KEPT_BY_REPLICA));
        let image = self.runtime.images().get(&container.image_id).map_err(failure)?;
        let follow = move || {
            let mut notes = Vec::new();
            for mount in &mounts {
                let source = ImageDirectory { image: &image.id, layers: &image.layers, path: &mount.target };
                match volumes.follow_image(&mount.name, source).map_err(failure)? {
                    ImageFiles::Changed(path) => notes.push(CoveredMount { changed: Some(path), ..note(task, mount) }),
                    ImageFiles::Unlisted
                        if let Ok(CoveredDirectory::Newer(path)) = volumes.covered(&mount.name, source) =>
                    {
                        notes.push(CoveredMount { newer: Some(path), ..note(task, mount) });
                    }
                    ImageFiles::Current | ImageFiles::Unlisted => {}
                }
            }
            Ok::<_, ExecError>(notes)
        };
        self.report_covered(spawn_blocking(follow).await.map_err(failure)??).await;
        Ok(())
    }

    /// Gives the volumes that follow the project its files, before the first program of a task starts.
    pub(super) async fn follow_project(&self, task: TaskId) -> Result<(), ExecError> {
        let found = self.containers.get(container_id(&self.runtime, task).as_str());
        let is_due = |it: &ContainerDetails| {
            it.state == ContainerState::Created && it.config.spec.labels.contains_key(FOLLOWED_LABEL)
        };
        let Some(ContainerDetails { config, .. }) = found.ok().filter(is_due) else { return Ok(()) };
        let volumes = self.containers.volumes().clone();
        let follow = move || {
            let mut notes = Vec::new();
            for mount in config.volumes.iter().filter(|mount| config.lists(FOLLOWED_LABEL, mount)) {
                let Some((layers, path)) = config.seed_of(mount) else { continue };
                let renewed = volumes.renew(&mount.name, layers, path, OnChange::Keep).map_err(failure)?;
                if let ImageFiles::Changed(path) = renewed
                    && mount.subpath.is_empty()
                {
                    notes.push(CoveredMount { changed: Some(path), ..note(task, mount) });
                }
            }
            Ok::<_, ExecError>(notes)
        };
        self.report_covered(spawn_blocking(follow).await.map_err(failure)??).await;
        Ok(())
    }

    /// Gives the volumes that a failed task has renewed the files of their newest other task. After a failed migration,
    /// nothing replaces the old servers.
    pub(super) async fn return_project_files(&self, task: TaskId) {
        let Ok(failed) = self.containers.get(container_id(&self.runtime, task).as_str()) else { return };
        let is_live = |it: &ContainerDetails| matches!(it.state, ContainerState::Created | ContainerState::Running);
        for mount in failed.config.volumes.iter().filter(|mount| failed.config.lists(FOLLOWED_LABEL, mount)) {
            let (volumes, mount) = (self.containers.volumes().clone(), mount.clone());
            let users = volumes.get(&mount.name).into_iter().flat_map(|it| it.users).filter(|id| *id != failed.id);
            let users = users.filter_map(|id| self.containers.get(&id).ok()).filter(is_live);
            let Some(newest) = users.max_by_key(|it| it.created_ns) else { continue };
            let renew = move || {
                let (layers, path) = newest.config.seed_of(&mount)?;
                volumes.renew(&mount.name, layers, path, OnChange::Keep).err()
            };
            if let Ok(Some(error)) = spawn_blocking(renew).await {
                tracing::warn!(task.id = %task, %error, "a volume keeps the files of a failed task");
            }
        }
    }

    /// Reports the named volumes that cover files of the image. Call it when the task is ready, because many programs
    /// copy these files at their start.
    pub(super) async fn compare_named_volumes(&self, task: TaskId) {
        let Ok(container) = self.containers.get(container_id(&self.runtime, task).as_str()) else { return };
        let mut mounts = container.config.volumes.clone();
        mounts.retain(|it| is_filled_by_image(it) && !it.labels.contains_key(ANONYMOUS));
        if mounts.is_empty() {
            return;
        }
        let Ok(image) = self.runtime.images().get(&container.image_id) else { return };
        let volumes = self.containers.volumes().clone();
        let compare = move |mount: &VolumeMount| {
            let source = ImageDirectory { image: &image.id, layers: &image.layers, path: &mount.target };
            match volumes.covered(&mount.name, source).ok()? {
                CoveredDirectory::Empty => None,
                CoveredDirectory::NotNewer => Some(note(task, mount)),
                CoveredDirectory::Newer(path) => Some(CoveredMount { newer: Some(path), ..note(task, mount) }),
            }
        };
        let notes = spawn_blocking(move || mounts.iter().filter_map(compare).collect()).await;
        self.report_covered(notes.unwrap_or_default()).await;
    }

    /// Waits for the report, so that the managers have it before a deploy ends. Forgets the notes of removed tasks.
    async fn report_covered(&self, notes: Vec<CoveredMount>) {
        if notes.is_empty() {
            return;
        }
        let exists = |task: TaskId| self.runtime.inspect(&container_id(&self.runtime, task)).is_ok();
        let mut outdated = self.containers.volumes().bindings().covered.clone();
        outdated.retain(|old| !old.task.parse().is_ok_and(exists) || notes.contains(old));
        self.containers.volumes().edit_bindings(|bindings| {
            bindings.covered.retain(|old| !outdated.contains(old));
            bindings.covered.extend(notes);
        });
        self.inventory.store_bindings();
        self.inventory.until_reported().await;
    }
}
