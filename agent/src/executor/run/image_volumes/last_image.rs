//! Notes on each kept volume which image has used it last, or that its slot has gone on without it.
//!
//! The name of an image can come to mean one without that `VOLUME`. No spec changes then, so only the node can notice it.

use std::collections::BTreeSet;
use std::path::Path;

use skep_common::kept_volume::{KEPT_IMAGE, KEPT_LEFT_AT, KEPT_PATH, KEPT_SERVICE, LOST_BY, TURN};
use skep_engine::container::{ContainerConfig, VolumeMount};
use skep_engine::volume::{Volume, VolumeError, Volumes};
use skep_proto::model::data::{JOB_LABEL, is_disposable};
use skep_proto::model::{Mount, MountKind, TaskId, one_off};
use skep_proto::pb;
use skep_runtime::rootfs::targets::clean;
use tokio::task::spawn_blocking;

use super::{RuntimeExecutor, SlotVolumes, failure};
use crate::executor::container::spec;
use crate::order::{DATA_REFUSED, TaskOrder};
use crate::run::clock::wall;
use crate::sys::ExecError;

/// The label with the name of an image in which the managers have missed the `VOLUME`. They refuse the change or tell
/// the user, so a task with that image need not be held.
pub(super) const REVIEWED: &str = "skep.kept.reviewed";

/// Notes on the volumes of a service whether their paths are among those of its next image.
pub(in crate::executor) async fn note_review(volumes: Volumes, question: pb::ImageQuestion, paths: &[String]) {
    let paths: Vec<String> = paths.iter().map(|path| clean(path)).collect();
    let note = move || {
        let mut own = volumes.list();
        own.retain(|it| it.labels.get(KEPT_SERVICE) == Some(&question.service) && it.labels.contains_key(TURN));
        own.iter().try_for_each(|volume| {
            let is_declared = volume.labels.get(KEPT_PATH).is_some_and(|path| paths.contains(path));
            let image = if is_declared { String::new() } else { question.image.clone() };
            volumes.keep(&volume.name, [(REVIEWED.to_owned(), image)].into(), false)
        })
    };
    if let Ok(Err(error)) = spawn_blocking(note).await {
        tracing::warn!(%error, "the review of an image cannot be noted on an anonymous volume");
    }
}

impl SlotVolumes {
    /// Returns the volumes of the slot, except at these paths.
    fn except(&self, mounted: &[String]) -> Vec<Volume> {
        let mut all = self.containers.volumes().list();
        all.retain(|it| self.shares_label(it, KEPT_SERVICE));
        let paths: BTreeSet<&String> = all.iter().filter_map(|it| it.labels.get(KEPT_PATH)).collect();
        paths.into_iter().filter(|path| !mounted.contains(path)).flat_map(|path| self.at(path)).collect()
    }

    fn shares_label(&self, volume: &Volume, key: &str) -> bool {
        volume.labels.get(key) == self.labels.get(key)
    }

    /// Returns a path that is not among `mounted`, and at which an image with the same name has written files.
    fn left_path(&self, mounted: &[String]) -> Option<String> {
        let is_missed =
            |it: &Volume| self.shares_label(it, KEPT_IMAGE) && it.labels.get(REVIEWED) != it.labels.get(KEPT_IMAGE);
        self.except(mounted).into_iter().filter(is_missed).find_map(|volume| {
            let path = volume.labels.get(KEPT_PATH).filter(|it| !is_disposable(Path::new(it)))?;
            self.containers.volumes().has_kept_data(&volume.name).then(|| path.clone())
        })
    }

    /// Notes that the slot goes on without a volume, so that it holds no later task and no later deploy.
    fn leave(&self, volume: &Volume) -> Result<(), VolumeError> {
        if volume.labels.get(KEPT_IMAGE).is_some_and(String::is_empty) && volume.labels.contains_key(KEPT_LEFT_AT) {
            return Ok(());
        }
        let labels = [(KEPT_IMAGE.to_owned(), String::new()), (KEPT_LEFT_AT.to_owned(), wall().0.to_string())];
        self.containers.volumes().keep(&volume.name, labels.into(), false)
    }

    fn leave_others(&self, mounts: &[VolumeMount]) -> Result<(), VolumeError> {
        let mounted: Vec<String> = mounts.iter().map(|mount| clean(&mount.target)).collect();
        self.except(&mounted).iter().try_for_each(|volume| self.leave(volume))
    }

    fn note_missing_images(&self, is_mounted: impl Fn(&Volume) -> bool) -> Result<(), VolumeError> {
        let own = self.except(&[]);
        let used: BTreeSet<_> = own.iter().filter(|it| is_mounted(it)).map(|it| it.labels.get(KEPT_PATH)).collect();
        let note = |volume: &Volume| {
            let image = self.labels.get(KEPT_IMAGE).filter(|_| used.contains(&volume.labels.get(KEPT_PATH)));
            let label = (KEPT_IMAGE.to_owned(), image.cloned().unwrap_or_default());
            self.containers.volumes().keep(&volume.name, [label].into(), false)
        };
        own.iter().filter(|it| !it.labels.contains_key(KEPT_IMAGE)).try_for_each(note)
    }
}

impl RuntimeExecutor {
    pub(super) fn has_volume_without_image(&self) -> bool {
        self.containers
            .volumes()
            .list()
            .iter()
            .any(|it| it.labels.contains_key(TURN) && !it.labels.contains_key(KEPT_IMAGE))
    }

    /// Completes the volumes of a slot from its last task. Version 0.2 has noted no image on them.
    pub(super) async fn note_earlier_image(
        &self,
        task: TaskId,
        config: &ContainerConfig,
        is_mounted: impl Fn(&Volume) -> bool + Send + 'static,
    ) {
        let slot = self.slot_volumes(task, config);
        if let Ok(Err(error)) = spawn_blocking(move || slot.note_missing_images(is_mounted)).await {
            tracing::warn!(task.id = %task, %error, "the image of an anonymous volume cannot be noted");
        }
    }

    /// Like [`Self::note_earlier_image`], for tasks whose containers a reboot has removed.
    pub(in super::super) async fn note_lost_images(&self, running: &[TaskOrder]) {
        if !self.has_volume_without_image() {
            return;
        }
        for order in running {
            let Ok(mut spec) = spec(order, &self.hostname()) else { continue };
            self.pin_image(order, &mut spec);
            let keys = order.task.container_ids().map(|id| format!("{LOST_BY}{id}"));
            let is_mounted = move |volume: &Volume| keys.iter().any(|key| volume.labels.contains_key(key));
            self.note_earlier_image(order.task, &ContainerConfig { spec, ..ContainerConfig::default() }, is_mounted)
                .await;
        }
    }

    /// Refuses a task if the name of its image has come to mean an image without a written `VOLUME`. The spec
    /// is the same as before, so the managers have reviewed nothing.
    pub(in super::super) async fn check_retagged_image(
        &self,
        order: &TaskOrder,
        config: &ContainerConfig,
    ) -> Result<(), ExecError> {
        let spec = &order.template.spec;
        let image = &config.spec.image;
        let is_one_off = one_off::of_container(&order.task.container_id(), &config.spec.labels).is_some();
        let is_job = order.template.service_labels.contains_key(JOB_LABEL);
        if is_one_off || is_job || image.contains('@') || spec.placement.volume_move_after.is_some() {
            return Ok(());
        }
        let Ok(found) = self.runtime.images().get(image) else { return Ok(()) };
        self.unstarted.edit(order.task, |it| it.order = Some(order.clone()));
        let is_chosen = |it: &&Mount| !matches!(it.kind, MountKind::Volume(_)) || !it.source.is_empty();
        let targets = spec.container.mounts.iter().filter(is_chosen).map(|mount| &mount.target);
        let mounted: Vec<String> = found.config.volumes.iter().chain(targets).map(|path| clean(path)).collect();
        // If no task of version 0.2 is left to tell, all its files count as needed.
        self.note_earlier_image(order.task, config, |_| true).await;
        let slot = self.slot_volumes(order.task, config);
        let Some(path) = spawn_blocking(move || slot.left_path(&mounted)).await.map_err(failure)? else {
            return Ok(());
        };
        Err(failure(format!(
            "{DATA_REFUSED}: service {} has its data in anonymous volume {}, but the image named {image} on this node \
             has no such VOLUME any more; give that name to the former image, or start without this data by updating \
             the service to another tag of the new one",
            order.template.service_name,
            path.escape_debug()
        )))
    }

    /// Lets a slot leave the volumes that its task does not mount. It checks the image again, because the
    /// predecessor may have saved its first file since the preparation.
    pub(super) async fn leave_other_volumes(
        &self,
        task: TaskId,
        config: &ContainerConfig,
        mounts: Vec<VolumeMount>,
    ) -> Result<(), ExecError> {
        let order = self.unstarted.tasks.lock().get(&task).and_then(|it| it.order.clone());
        if let Some(order) = order {
            self.check_retagged_image(&order, config).await?;
        }
        let slot = self.slot_volumes(task, config);
        if let Ok(Err(error)) = spawn_blocking(move || slot.leave_others(&mounts)).await {
            tracing::warn!(task.id = %task, %error, "an anonymous volume cannot be marked as left");
        }
        Ok(())
    }
}
