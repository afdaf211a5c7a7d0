//! Follows the data of tasks: checks it before a task starts, and notices if the task empties it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_engine::container::ContainerConfig;
use skep_engine::volume::NewVolume;
use skep_proto::chain::chain;
use skep_proto::model::TaskId;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_runtime::container::{MountAccess, MountSource};
use skep_runtime::disk::{RESPONSE_TIME_MAX, check_responds};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use super::Inventory;
use super::admission::{refusal, required};
use super::scratch::{WriterHistory, WriterPhase};
use super::source::{MountTable, Sighting, Source};
use crate::executor::template::expand;
use crate::order::TaskOrder;
use crate::sys::ExecError;

/// Time for which the stop of a task waits for a look at its data. After that, it goes on without.
const STOP_DELAY_MAX: Duration = Duration::from_millis(500);

const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// The data of the tasks that have not ended.
#[derive(Debug, Default)]
pub(super) struct TaskDataTable {
    tasks: BTreeMap<TaskId, TaskData>,
    /// The directories that their applications have emptied.
    scratch: BTreeSet<DataId>,
}

#[derive(Clone, Debug, Default)]
struct TaskData {
    service: String,
    /// The sources that must hold the bound data.
    checked: Vec<String>,
    written: BTreeMap<String, WriterHistory>,
    has_started: bool,
}

impl TaskData {
    fn observe(&mut self, phase: WriterPhase, seen: &BTreeMap<String, Sighting>, scratch: &mut BTreeSet<DataId>) {
        for (source, history) in &mut self.written {
            scratch.extend(seen.get(source).filter(|seen| history.observe(phase, **seen)).and_then(|it| it.mark.id));
        }
    }
}

impl TaskDataTable {
    /// Shows a check to the running tasks, and marks the scratch space in a report. Forgets the scratch
    /// space that is gone.
    pub(super) fn add_scratch(
        &mut self,
        seen: &BTreeMap<String, Sighting>,
        emptied: &[DataId],
        marks: &mut BTreeMap<String, DataMark>,
    ) {
        self.scratch.extend(emptied);
        for task in self.tasks.values_mut().filter(|task| task.has_started) {
            task.observe(WriterPhase::Running, seen, &mut self.scratch);
        }
        marks.values_mut().for_each(|mark| *mark = self.with_scratch(*mark));
        self.scratch = marks.values().filter(|it| it.content == DataContent::Scratch).filter_map(|it| it.id).collect();
    }

    fn with_scratch(&self, mark: DataMark) -> DataMark {
        let is_scratch = mark.id.is_some_and(|id| self.scratch.contains(&id));
        if is_scratch { DataMark { content: DataContent::Scratch, ..mark } } else { mark }
    }
}

impl Inventory {
    /// Checks the data of a new task, before anything is created for it.
    pub(in crate::executor) async fn admit(&self, order: &TaskOrder, hostname: &str) -> Result<(), ExecError> {
        let spec = &order.template.spec;
        let mut data = TaskData { service: order.template.service_name.clone(), ..TaskData::default() };
        for mount in spec.data_mounts() {
            // The creation of the container reports an invalid template.
            let Ok(source) = expand(&mount.source, order, hostname) else { continue };
            if mount.is_written {
                data.written.insert(source.clone(), WriterHistory::default());
            }
            if spec.placement.volume_move_after.is_none() {
                data.checked.push(source);
            }
        }
        if !data.checked.is_empty() || !data.written.is_empty() {
            self.check(&data, Vec::new()).await?;
            self.repair_volumes(&data).await;
            self.create_lost_volumes(order, hostname).await?;
            self.0.tasks.lock().tasks.insert(order.task, data);
        }
        Ok(())
    }

    /// Creates the directories of an admitted task's volumes again, if a user has deleted them.
    async fn repair_volumes(&self, data: &TaskData) {
        let volumes = self.0.containers.volumes();
        for name in data.written.keys() {
            if !volumes.get(name).is_ok_and(|volume| volume.options.is_empty()) {
                continue;
            }
            let request = NewVolume { name: name.clone(), ..NewVolume::default() };
            let volumes = volumes.clone();
            // The creation of the container reports a directory that is still missing.
            let _ = timeout(RESPONSE_TIME_MAX, spawn_blocking(move || volumes.create(request))).await;
        }
    }

    /// Follows a task that the previous daemon has prepared or started.
    pub(in crate::executor) fn adopt(&self, task: TaskId, config: &ContainerConfig, has_started: bool) {
        let service = config.spec.labels.get(SERVICE_LABEL).cloned().unwrap_or_default();
        let volumes = config.volumes.iter().map(|volume| (volume.name.clone(), volume.access));
        let paths = config.spec.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Path { path, .. } => Some((path.to_str()?.to_owned(), mount.access)),
            _ => None,
        });
        let bindings = self.0.containers.volumes().bindings();
        let mut data = TaskData { service, has_started, ..TaskData::default() };
        for (source, access) in volumes.chain(paths) {
            if access == MountAccess::Writable {
                let filled = required(&bindings, &data.service, &source).into_iter().find(|copy| copy.is_filled);
                let history = filled.filter(|_| has_started).map(|copy| WriterHistory::filled(copy.id));
                data.written.insert(source.clone(), history.unwrap_or_default());
            }
            data.checked.push(source);
        }
        if has_started && !data.written.is_empty() {
            // The previous daemon may have an older version.
            drop(self.record_writer(&data));
        }
        if !data.checked.is_empty() {
            self.0.tasks.lock().tasks.insert(task, data);
        }
    }

    /// Checks the data of a prepared task again, right before its first program starts. Later calls do
    /// nothing, because a pre-start step may change the data.
    pub(in crate::executor) async fn before_start(&self, task: TaskId) -> Result<(), ExecError> {
        let Some(data) = self.task(task).filter(|data| !data.has_started) else { return Ok(()) };
        let seen = self.check(&data, data.written.keys().cloned().collect()).await?;
        if !data.written.is_empty() {
            let _ = timeout(RESPONSE_TIME_MAX, self.record_writer(&data)).await;
        }
        self.observe(task, WriterPhase::Running, &seen);
        Ok(())
    }

    /// Begins to protect the volumes of a task from a prune. A full disk must not keep the task from
    /// starting, and the list of the managers protects them too.
    fn record_writer(&self, data: &TaskData) -> JoinHandle<()> {
        let volumes = self.0.containers.volumes().clone();
        let data = data.clone();
        spawn_blocking(move || {
            for name in data.written.keys() {
                if let Err(error) = volumes.record_writer(name, &data.service) {
                    tracing::warn!(volume = name, error = %chain(&error), "the service of a volume cannot be stored");
                }
            }
        })
    }

    /// Reports the data of a task at once, because its creation or start may have changed it.
    pub(in crate::executor) fn report_on(&self, task: TaskId) {
        if self.0.tasks.lock().tasks.contains_key(&task) {
            self.check_now();
        }
    }

    /// Looks at the data of a task that is about to be stopped, or has ended.
    pub(in crate::executor) async fn follow(&self, task: TaskId, phase: WriterPhase) {
        let Some(data) = self.task(task) else { return };
        if data.has_started {
            let seen = self.look_now(data.written.keys().cloned().collect(), STOP_DELAY_MAX).await;
            self.observe(task, phase, &seen);
        }
        if matches!(phase, WriterPhase::Ended { .. }) {
            if data.has_started && data.written.keys().any(|source| self.0.delivery.may_lack_files(source)) {
                self.until_reported().await;
            }
            self.forget(task);
        }
    }

    /// Stops following a task.
    pub(in crate::executor) fn forget(&self, task: TaskId) {
        self.report_on(task);
        self.0.tasks.lock().tasks.remove(&task);
    }

    fn task(&self, task: TaskId) -> Option<TaskData> {
        self.0.tasks.lock().tasks.get(&task).cloned()
    }

    fn observe(&self, task: TaskId, phase: WriterPhase, seen: &BTreeMap<String, Sighting>) {
        let TaskDataTable { tasks, scratch } = &mut *self.0.tasks.lock();
        if let Some(data) = tasks.get_mut(&task) {
            data.has_started = true;
            data.observe(phase, seen, scratch);
        }
    }

    /// Checks that the sources of a task hold the bound data. Returns their marks, and those of `more`.
    async fn check(&self, data: &TaskData, more: Vec<String>) -> Result<BTreeMap<String, Sighting>, ExecError> {
        let bindings = self.0.containers.volumes().bindings();
        let entries = data.checked.iter().map(|source| {
            let mut copies = required(&bindings, &data.service, source);
            // A reader has no way to give up the data of a removed service.
            copies.retain(|copy| copy.is_in_use || data.written.contains_key(source));
            (source, copies)
        });
        let entries: Vec<_> = entries.filter(|(_, required)| !required.is_empty()).collect();
        let sources = entries.iter().map(|(source, _)| (*source).clone()).chain(more).collect();
        let seen = self.look_now(sources, RESPONSE_TIME_MAX).await;
        for (source, required) in entries {
            let mark = seen.get(source).map(|seen| self.0.tasks.lock().with_scratch(seen.mark));
            if let Some(reason) = refusal(&required, &bindings.stale, &data.service, mark) {
                self.check_now();
                return Err(ExecError::of_node("check the data", reason));
            }
        }
        Ok(seen)
    }

    /// Reads the marks of some sources from the disk. Returns none if that takes longer than `limit`.
    async fn look_now(&self, sources: BTreeSet<String>, limit: Duration) -> BTreeMap<String, Sighting> {
        if sources.is_empty() {
            return BTreeMap::new();
        }
        let state = Arc::clone(&self.0);
        let look = move || {
            let (volumes, table) = (state.containers.volumes(), MountTable::read());
            volumes.follow_disk();
            let look = |name: String| {
                let source = Source::named(&state.containers, &name, &table);
                if source.mount.is_some() {
                    check_responds(&source.path, RESPONSE_TIME_MAX).ok()?;
                }
                Some((name, source.look(volumes)?))
            };
            sources.into_iter().filter_map(look).collect()
        };
        timeout(limit, spawn_blocking(look)).await.ok().and_then(Result::ok).unwrap_or_default()
    }
}
