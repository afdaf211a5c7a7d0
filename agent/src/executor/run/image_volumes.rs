//! Passes the data in an anonymous volume from one task of a slot to the next.
//!
//! **The rule.** A task starts on the volume that its slot has used last for the path, among those
//! that have data and no running task. If there is none, it gets a new one. So a slot never has more
//! volumes for a path than it had tasks at the same time. The engine keeps a volume that has data.
//!
//! The managers list the written volume of a single replica. Each task of that slot gets it, also beside its
//! predecessor, and also if its image has no such `VOLUME`.
//!
//! The image or the spec declares the path. Several replicas get a new volume at each path of the spec. That is
//! kept all the same, because a scale-down to one replica makes it data.
//!
//! A service of a stack continues with the volumes that it had before its removal. A named volume without files
//! gets a copy of the volume at its path, as long as the managers list that volume for this node.
//!
//! A task is prepared while its predecessor still runs, on the assumption that the predecessor stops
//! first. The start checks the rule, and prepares the task again if its volumes are the wrong ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_common::kept_volume::{
    KEPT_BY_REPLICA, KEPT_IMAGE, KEPT_PATH, KEPT_PREFIX, KEPT_SERVICE, KEPT_SERVICE_ID, KEPT_SLOT, KEPT_USED_AT,
    LOST_BY, TURN, USED_ONCE,
};
use skep_common::path::clean_path;
use skep_engine::container::{ContainerConfig, ContainerDetails, ContainerState, Containers, VolumeMount};
use skep_engine::volume::{ANONYMOUS, Volume, VolumeError};
use skep_proto::model::data::{ImageVolumeSource, JOB_LABEL, REPLICAS_LABEL, is_disposable};
use skep_proto::model::settings::ServiceSettings;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Mount, MountKind, TaskId, one_off};
use skep_runtime::container::MountAccess;
use tokio::task::spawn_blocking;

use super::RuntimeExecutor;
use crate::executor::container::{container_id, spec, task_id};
use crate::order::{DATA_REFUSED, TaskOrder};
use crate::run::clock::wall;
use crate::sys::{ExecError, Executor};
use crate::task_container::LABEL_PREFIX;

/// A task fails after this many preparations during which other tasks have taken its volumes.
const PREPARATIONS_MAX: usize = 4;

/// The tasks whose image has volumes, from their preparation until their program runs.
#[derive(Clone, Debug, Default)]
pub(super) struct UnstartedTasks {
    tasks: Arc<Mutex<BTreeMap<TaskId, UnstartedTask>>>,
    /// Held while a task checks and takes its volumes.
    taking: Arc<Mutex<()>>,
}

#[derive(Debug, Default)]
struct UnstartedTask {
    /// `None` if an earlier daemon has prepared the task.
    order: Option<TaskOrder>,
    /// Whether the task should start now, so it cannot wait for another one to stop.
    is_due: bool,
    /// The volumes that no other task may take.
    taken: Vec<String>,
}

impl UnstartedTasks {
    pub(super) fn forget(&self, task: TaskId) {
        self.tasks.lock().remove(&task);
    }

    fn edit<T>(&self, task: TaskId, edit: impl FnOnce(&mut UnstartedTask) -> T) -> T {
        edit(self.tasks.lock().entry(task).or_default())
    }
}

/// The kept volumes of a task's slot.
struct SlotVolumes {
    containers: Containers,
    unstarted: UnstartedTasks,
    task: TaskId,
    /// The labels that name the slot and its image.
    labels: BTreeMap<String, String>,
}

impl SlotVolumes {
    /// Returns the volumes for a path, the last used one first.
    fn at(&self, path: &str) -> Vec<Volume> {
        let has = |volume: &Volume, key: &str| volume.labels.get(key) == self.labels.get(key);
        let is_in_stack = |it: &Volume| self.labels.contains_key(NAMESPACE_LABEL) && has(it, NAMESPACE_LABEL);
        let is_former = |it: &Volume| has(it, KEPT_SERVICE) && (is_in_stack(it) || self.is_listed(it));
        let mut all = self.containers.volumes().list();
        all.retain(|it| it.labels.get(KEPT_PATH).is_some_and(|other| other == path) && has(it, KEPT_SLOT));
        all.retain(|it| has(it, KEPT_SERVICE_ID) || is_former(it));
        let newest = all.iter().max_by_key(|it| (has(it, KEPT_SERVICE_ID), it.created_s));
        let owner = newest.and_then(|it| it.labels.get(KEPT_SERVICE_ID)).cloned();
        all.retain(|it| it.labels.get(KEPT_SERVICE_ID) == owner.as_ref());
        all.sort_by_key(|it| Reverse(turn(it)));
        all
    }

    /// Returns whether the managers have bound a slot to a kept volume.
    fn is_listed(&self, volume: &Volume) -> bool {
        let source = ImageVolumeSource::from_labels(&volume.labels).map(|it| it.to_string());
        source.is_some_and(|source| self.containers.volumes().bindings().copies.iter().any(|it| it.source == source))
    }

    /// Returns whether a volume holds the data of a single replica, which no task of its slot may lack.
    fn is_bound(&self, volume: &Volume) -> bool {
        let source = ImageVolumeSource::from_labels(&volume.labels).map(|it| it.to_string());
        let bindings = self.containers.volumes().bindings();
        bindings.copies.iter().any(|it| it.is_in_use && it.is_filled && Some(&it.source) == source.as_ref())
    }

    /// Returns the paths at which the slot has volumes.
    fn paths(&self) -> BTreeSet<String> {
        let mut all = self.containers.volumes().list();
        all.retain(|it| [KEPT_SERVICE, KEPT_SLOT].iter().all(|key| it.labels.get(*key) == self.labels.get(*key)));
        all.into_iter().filter_map(|mut it| it.labels.remove(KEPT_PATH)).collect()
    }

    /// Returns the paths of the bound volumes, unless a task of the slot has gone on without them.
    fn bound_paths(&self) -> Vec<String> {
        let stays = |it: &Volume| self.is_bound(it) && !is_left(it);
        self.paths().into_iter().filter(|path| self.at(path).first().is_some_and(stays)).collect()
    }

    /// Notes that the slot goes on without its volumes at other paths than these.
    fn leave_others(&self, mounts: &[VolumeMount]) -> Result<(), VolumeError> {
        let others =
            self.paths().into_iter().filter(|path| mounts.iter().all(|mount| clean_path(&mount.target) != *path));
        let labels = BTreeMap::from([(KEPT_IMAGE.to_owned(), String::new())]);
        let mut volumes = others.flat_map(|path| self.at(&path)).filter(|it| !is_left(it));
        volumes.try_for_each(|it| self.containers.volumes().keep(&it.name, labels.clone(), false))
    }

    /// Returns the volume whose files belong into a named volume, if that is empty.
    fn predecessor_of(&self, mount: &VolumeMount) -> Option<Volume> {
        let is_named = !mount.name.is_empty() && !mount.labels.contains_key(ANONYMOUS);
        let is_plain = mount.driver_options.is_empty() && mount.subpath.is_empty();
        let path =
            (is_named && is_plain && mount.access == MountAccess::Writable).then(|| clean_path(&mount.target))?;
        let has_data = |it: &Volume| self.is_listed(it) && self.containers.volumes().has_kept_data(&it.name);
        self.at(&path).into_iter().find(has_data)
    }

    /// Copies the volumes of the image into the empty named volumes that take their places.
    fn hand_over(&self, mounts: &[VolumeMount]) -> Result<(), ExecError> {
        for (mount, old) in mounts.iter().filter_map(|mount| Some((mount, self.predecessor_of(mount)?))) {
            if !self.is_free(&old) {
                return Err(failure(format!(
                    "another task still writes the files that volume {} must get",
                    mount.name
                )));
            }
            let (Some(parent), Some(name)) = (old.path.parent(), old.path.file_name()) else { continue };
            let path = format!("/{}", name.to_string_lossy());
            self.containers.volumes().fill(&mount.name, &[parent.to_owned()], &path).map_err(failure)?;
        }
        Ok(())
    }

    fn is_free(&self, volume: &Volume) -> bool {
        // A starting task leaves the list after its container runs, so the list is read first.
        let is_taken =
            self.unstarted.tasks.lock().iter().any(|(id, it)| *id != self.task && it.taken.contains(&volume.name));
        let users = volume.users.iter().filter_map(|id| self.containers.get(id).ok());
        // A one-off container must not make the next task start on a new volume.
        let mut users = users.filter(|user| one_off::of_container(&user.id, &user.config.spec.labels).is_none());
        !is_taken && !users.any(|user| matches!(user.state, ContainerState::Running | ContainerState::Paused))
    }

    /// Returns the volume that the task should have at a path, or `None` for a new one.
    fn best(&self, path: &str, is_due: bool) -> Option<String> {
        let is_usable = |it: &Volume| !is_due || self.is_bound(it) || self.is_free(it);
        let fits = |it: &Volume| is_usable(it) && self.containers.volumes().has_kept_data(&it.name);
        self.at(path).into_iter().find(fits).map(|volume| volume.name)
    }

    /// Takes the volumes of these mounts for a start. Returns false if they do not follow the rule.
    fn take(&self, mounts: &[VolumeMount]) -> Result<bool, VolumeError> {
        let _turn = self.unstarted.taking.lock();
        let is_right = |mount: &VolumeMount| match self.best(&clean_path(&mount.target), true) {
            Some(best) => best == mount.name,
            None => self.containers.volumes().get(&mount.name).is_ok_and(|volume| self.is_free(&volume)),
        };
        if !mounts.iter().all(|mount| mount.labels.contains_key(KEPT_BY_REPLICA) || is_right(mount)) {
            return Ok(false);
        }
        self.hold(mounts);
        mounts.iter().try_for_each(|mount| self.label(mount, true)).map(|()| true)
    }

    fn hold(&self, mounts: &[VolumeMount]) {
        self.unstarted.edit(self.task, |it| it.taken = mounts.iter().map(|mount| mount.name.clone()).collect());
    }

    /// Makes the volume of a mount the last used one of its slot and path.
    fn label(&self, mount: &VolumeMount, is_unused: bool) -> Result<(), VolumeError> {
        let path = clean_path(&mount.target);
        let next = self.at(&path).first().map_or(1, |last| turn(last) + u64::from(last.name != mount.name));
        let mut labels = self.labels.clone();
        labels.extend([(KEPT_PATH.to_owned(), path), (TURN.to_owned(), next.to_string())]);
        labels.insert(KEPT_USED_AT.to_owned(), wall().0.to_string());
        let order = self.unstarted.tasks.lock().get(&self.task).and_then(|it| it.order.clone());
        let is_replica = order.is_some_and(|order| is_of_replica(&order, &clean_path(&mount.target)));
        let is_new = self.containers.volumes().get(&mount.name).is_ok_and(|it| turn(&it) == 0);
        if !mount.labels.contains_key(KEPT_BY_REPLICA) && (is_new || !is_replica) {
            labels.insert(KEPT_BY_REPLICA.to_owned(), if is_replica { "true" } else { "" }.to_owned());
        }
        self.containers.volumes().keep(&mount.name, labels, is_unused)
    }
}

/// Returns whether the files at a path are those of one among several replicas, and may go. A database's never do.
fn is_of_replica(order: &TaskOrder, path: &str) -> bool {
    order.template.service_labels.contains_key(REPLICAS_LABEL) && !order.template.spec.container.has_database_at(path)
}

/// Returns whether an anonymous volume in the spec of a task can become data.
fn may_become_data(order: &TaskOrder, mount: &VolumeMount) -> bool {
    let (labels, path) = (&order.template.service_labels, clean_path(&mount.target));
    let is_plain = mount.driver_options.is_empty() && mount.subpath.is_empty() && mount.access == MountAccess::Writable;
    let is_replica = order.slot > 0 && !labels.contains_key(JOB_LABEL);
    is_plain && is_replica && !ServiceSettings::of(labels).is_cache(&path) && !is_disposable(Path::new(&path))
}

fn turn(volume: &Volume) -> u64 {
    volume.labels.get(TURN).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns whether a task of its slot has run without a volume.
fn is_left(volume: &Volume) -> bool {
    volume.labels.get(KEPT_IMAGE).is_some_and(String::is_empty)
}

fn failure(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ExecError {
    ExecError::of_node("take over the volumes of the image", source)
}

impl RuntimeExecutor {
    fn slot_volumes(&self, task: TaskId, config: &ContainerConfig) -> SlotVolumes {
        let label = |key: &str| config.spec.labels.get(&format!("{LABEL_PREFIX}{key}")).map_or("", String::as_str);
        let slot = label("task.name").rsplit('.').nth(1).unwrap_or_default();
        let own = [(KEPT_SERVICE, label("service.name")), (KEPT_SERVICE_ID, label("service.id")), (KEPT_SLOT, slot)];
        let own = own.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        let stack = config.spec.labels.get(NAMESPACE_LABEL).map(|stack| (NAMESPACE_LABEL.to_owned(), stack.clone()));
        let labels = own.chain(stack).chain([(KEPT_IMAGE.to_owned(), config.spec.image.clone())]).collect();
        SlotVolumes { containers: self.containers.clone(), unstarted: self.unstarted.clone(), task, labels }
    }

    pub(super) fn declared_paths(&self, image: &str) -> Vec<String> {
        let image = self.runtime.images().get(image);
        image.map(|image| image.config.volumes.iter().map(|path| clean_path(path)).collect()).unwrap_or_default()
    }

    /// Returns the anonymous volumes that the slot of a container keeps.
    pub(super) fn image_volumes(&self, container: &ContainerDetails) -> Vec<VolumeMount> {
        let is_plain = |it: &&VolumeMount| it.labels.contains_key(ANONYMOUS) && it.driver_options.is_empty();
        let is_declared = |it: &&VolumeMount| {
            it.labels.contains_key(KEPT_PATH)
                || self.declared_paths(&container.image_id).contains(&clean_path(&it.target))
        };
        container.config.volumes.iter().filter(is_plain).filter(is_declared).cloned().collect()
    }

    /// Waits for a report on the volumes that a task has got from its image. The managers know them from no other source.
    pub(super) async fn report_image_volumes(&self, task: TaskId) {
        let container = self.containers.get(container_id(&self.runtime, task).as_str());
        if container.is_ok_and(|container| !self.image_volumes(&container).is_empty()) {
            self.inventory.until_reported().await;
        }
    }

    /// Mounts the kept volumes of the slot in a new container. The engine adds the missing ones.
    pub(super) async fn add_kept_volumes(
        &self,
        order: &TaskOrder,
        config: &mut ContainerConfig,
    ) -> Result<(), ExecError> {
        config.volumes.iter_mut().for_each(|mount| mount.labels.retain(|key, _| !key.starts_with(KEPT_PREFIX)));
        if config.volumes.iter().any(|mount| !mount.name.is_empty()) {
            let (slot, mut mounts) = (self.slot_volumes(order.task, config), std::mem::take(&mut config.volumes));
            // The files of the image must not take the place of those that the volume gets at the start.
            let keep_empty = move || {
                mounts.iter_mut().for_each(|mount| mount.no_copy |= slot.predecessor_of(mount).is_some());
                mounts
            };
            config.volumes = spawn_blocking(keep_empty).await.map_err(failure)?;
        }
        let slot = self.slot_volumes(order.task, config);
        let mut paths = BTreeSet::from_iter(spawn_blocking(move || slot.bound_paths()).await.map_err(failure)?);
        paths.extend(self.declared_paths(&config.spec.image));
        for mount in config.volumes.iter_mut().filter(|it| it.name.is_empty() && may_become_data(order, it)) {
            let path = clean_path(&mount.target);
            mount.labels.insert(KEPT_PATH.to_owned(), path.clone());
            if is_of_replica(order, &path) && !paths.contains(&path) {
                mount.labels.insert(KEPT_BY_REPLICA.to_owned(), USED_ONCE.to_owned());
            } else {
                paths.insert(path);
            }
        }
        for path in paths {
            let own = config.volumes.iter().position(|mount| clean_path(&mount.target) == path);
            let is_chosen = own
                .map(|at| &config.volumes[at])
                .is_some_and(|it| !it.name.is_empty() || !it.driver_options.is_empty());
            if is_chosen || config.spec.mounts.iter().any(|mount| clean_path(&mount.target) == path) {
                continue;
            }
            let is_due = self.unstarted.edit(order.task, |it| {
                it.order = Some(order.clone());
                it.is_due
            });
            let (slot, target) = (self.slot_volumes(order.task, config), path.clone());
            // A one-off container also shares a volume that has no data yet.
            let is_one_off = one_off::of_container(&order.task.container_id(), &config.spec.labels).is_some();
            let shared = if is_one_off { slot.at(&path).into_iter().next().map(|last| last.name) } else { None };
            let Some(name) = spawn_blocking(move || slot.best(&target, is_due)).await.map_err(failure)?.or(shared)
            else {
                continue;
            };
            let fresh = || VolumeMount { target: path.clone(), ..VolumeMount::default() };
            let mut mount = VolumeMount { name, ..own.map_or_else(fresh, |at| config.volumes.remove(at)) };
            mount.labels.extend([(ANONYMOUS.to_owned(), String::new()), (KEPT_PATH.to_owned(), path)]);
            config.volumes.push(mount);
        }
        Ok(())
    }

    /// Gives a task the right volumes before its first program starts.
    pub(super) async fn take_image_volumes(&self, task: TaskId) -> Result<(), ExecError> {
        for _ in 0..PREPARATIONS_MAX {
            let found = self.containers.get(container_id(&self.runtime, task).as_str());
            let Some(container) = found.ok().filter(|it| it.state == ContainerState::Created) else { return Ok(()) };
            if container.config.volumes.iter().any(|mount| mount.no_copy) {
                let (slot, mounts) = (self.slot_volumes(task, &container.config), container.config.volumes.clone());
                let copied = spawn_blocking(move || slot.hand_over(&mounts)).await.map_err(failure)?;
                copied.map_err(|error| failure(format!("{DATA_REFUSED}: {}", skep_proto::chain::chain(&error))))?;
            }
            let mounts = self.image_volumes(&container);
            let (slot, mounted) = (self.slot_volumes(task, &container.config), mounts.clone());
            if let Ok(Err(error)) = spawn_blocking(move || slot.leave_others(&mounted)).await {
                tracing::warn!(task.id = %task, %error, "an anonymous volume cannot be marked as left");
            }
            if mounts.is_empty() {
                return Ok(());
            }
            let slot = self.slot_volumes(task, &container.config);
            if self.steps(task).iter().any(|id| self.runtime.inspect(id).is_ok_and(|step| step.started_ms.is_some())) {
                slot.hold(&mounts);
                return Ok(());
            }
            if spawn_blocking(move || slot.take(&mounts)).await.map_err(failure)?.map_err(failure)? {
                return self.follow_image(task, &container).await;
            }
            let order = self.unstarted.edit(task, |it| {
                it.is_due = true;
                it.order.clone()
            });
            let Some(order) = order else { break };
            self.remove_containers(task).await?;
            self.supervisor.ended(task);
            self.supervisor.fetch_files(&order).await?;
            self.prepare(&order).await?;
        }
        Err(failure("another task of the slot has used them since this task was prepared"))
    }

    /// Returns the path of each anonymous volume of a task, in the engine's order, if the image declares it.
    pub(super) fn anonymous_paths(&self, order: &TaskOrder) -> Vec<Option<String>> {
        let container = &order.template.spec.container;
        let is_pinned =
            !container.image_digest.is_empty() && self.runtime.images().get(&container.image_digest).is_ok();
        let declared =
            self.declared_paths(if is_pinned { &container.image_digest } else { container.fallback_image() });
        let is_anonymous = |mount: &&Mount| matches!(mount.kind, MountKind::Volume(_)) && mount.source.is_empty();
        let own = container.mounts.iter().filter(is_anonymous).map(|mount| clean_path(&mount.target));
        let added =
            declared.iter().filter(|path| container.mounts.iter().all(|mount| clean_path(&mount.target) != **path));
        own.chain(added.cloned()).map(|path| declared.contains(&path).then_some(path)).collect()
    }

    /// Like [`Self::keep_earlier_volumes`], for tasks whose containers a reboot has removed.
    pub(super) async fn keep_lost_volumes(&self, started: &[TaskOrder]) {
        let mut lost = self.containers.volumes().list();
        lost.retain(|it| !it.labels.contains_key(TURN) && it.labels.keys().any(|key| key.starts_with(LOST_BY)));
        for order in started {
            let keys = order.task.container_ids().map(|id| format!("{LOST_BY}{id}"));
            let mount = |volume: &Volume| {
                let position: usize = keys.iter().find_map(|key| volume.labels.get(key))?.parse().ok()?;
                let target = self.anonymous_paths(order).into_iter().nth(position)??;
                Some(VolumeMount { name: volume.name.clone(), target, ..VolumeMount::default() })
            };
            for mount in lost.iter().filter_map(mount).collect::<Vec<_>>() {
                lost.retain(|volume| volume.name != mount.name);
                let Ok(spec) = spec(order, &self.hostname) else { continue };
                self.keep_earlier(order.task, &ContainerConfig { spec, ..ContainerConfig::default() }, mount).await;
            }
        }
        for Volume { name, .. } in lost {
            let volumes = self.containers.volumes().clone();
            if let Ok(Err(error)) = spawn_blocking(move || volumes.remove(&name, true)).await {
                tracing::warn!(%error, "an anonymous volume cannot be removed");
            }
        }
    }

    async fn keep_earlier(&self, task: TaskId, config: &ContainerConfig, mount: VolumeMount) {
        let slot = self.slot_volumes(task, config);
        if let Ok(Err(error)) = spawn_blocking(move || slot.label(&mount, false)).await {
            tracing::warn!(task.id = %task, %error, "an anonymous volume cannot be kept for the next task");
        }
    }

    /// Keeps the written anonymous volumes in the specs of running tasks. Version 0.4 did not keep them.
    pub(super) async fn keep_earlier_mounts(&self, started: &[TaskOrder]) {
        for order in started {
            let id = container_id(&self.runtime, order.task);
            let running = self.containers.get(id.as_str()).ok().filter(|it| it.state == ContainerState::Running);
            // The files of the image are older than this. The time of the start can lie after the first write.
            let since = self.runtime.inspect(&id).ok().map(|info| info.created_ms);
            let Some((container, since)) = running.zip(since) else { continue };
            let is_anonymous = |it: &&VolumeMount| it.labels.contains_key(ANONYMOUS) && may_become_data(order, it);
            let mut mounts = Vec::from_iter(container.config.volumes.iter().filter(is_anonymous).cloned());
            mounts.retain(|it| !is_of_replica(order, &clean_path(&it.target)));
            for mount in mounts {
                let slot = self.slot_volumes(order.task, &container.config);
                let keep = move || {
                    let volumes = slot.containers.volumes();
                    match turn(&volumes.get(&mount.name)?) {
                        0 => slot.label(&mount, !volumes.has_changed_since(&mount.name, since)),
                        _ => Ok(()),
                    }
                };
                if let Ok(Err(error)) = spawn_blocking(keep).await {
                    tracing::warn!(task.id = %order.task, %error, "an anonymous volume cannot be kept for the next task");
                }
            }
        }
    }

    /// Keeps the volumes of the tasks that an earlier version has started. All their files count as data.
    pub(super) async fn keep_earlier_volumes(&self) {
        let mut started: Vec<_> = self.runtime.list().into_iter().filter(|info| info.started_ms.is_some()).collect();
        started.sort_by_key(|info| info.started_ms);
        let with_container = |info| Some((task_id(info)?, self.containers.get(info.id.as_str()).ok()?));
        let tasks: Vec<_> = started.iter().filter_map(with_container).collect();
        let is_kept = |name: &str| self.containers.volumes().get(name).is_ok_and(|it| it.labels.contains_key(TURN));
        for (task, container) in &tasks {
            for mount in self.image_volumes(container).into_iter().filter(|mount| !is_kept(&mount.name)) {
                self.keep_earlier(*task, &container.config, mount).await;
            }
        }
    }
}
