//! The volumes and host paths of a simulated machine. They survive a power cut, and the machine's
//! membership in the cluster.

use std::collections::BTreeMap;

use skep_agent::executor::template::expand;
use skep_agent::executor::{data_refusal, required_copies};
use skep_agent::order::{Fault, FaultKind, TaskOrder};
use skep_engine::volume::{BoundCopy, DataBindings};
use skep_proto::model::data::is_path;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::{DataKind, NodeData, ServiceId, VolumeMoveId};
use skep_proto::pb;

use super::super::backups::{SimStandby, StagedRestore};
use super::super::rng::SimRng;
use super::is_database;

/// Says whether containers can mount a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyState {
    Current,
    Leaving(VolumeMoveId),
    Old,
}

/// A volume or a directory.
#[derive(Clone, Debug)]
pub(crate) struct DataCopy {
    pub(crate) id: DataId,
    pub(crate) generation: u32,
    pub(crate) state: CopyState,
    /// The numbers of the rows, in ascending order.
    pub(crate) rows: Vec<u64>,
}

impl DataCopy {
    pub(crate) fn has_row(&self, row: u64) -> bool {
        self.rows.binary_search(&row).is_ok()
    }

    fn mark(&self) -> DataMark {
        let content = if self.rows.is_empty() { DataContent::Empty } else { DataContent::Filled };
        DataMark { id: Some(self.id), generation: self.generation, content }
    }
}

/// The data that a container mounts.
#[derive(Clone, Debug)]
pub(crate) struct TaskData {
    pub(crate) service: ServiceId,
    pub(crate) service_name: String,
    pub(crate) slot: u32,
    pub(crate) source: String,
    /// Whether the spec forbids a start without the data.
    pub(crate) is_guarded: bool,
    pub(crate) is_database: bool,
}

impl TaskData {
    /// Returns the data of a task. A simulated service has at most one mount.
    pub(crate) fn of(order: &TaskOrder) -> Option<Self> {
        let spec = &order.template.spec;
        Some(Self {
            service: order.template.service,
            service_name: order.template.service_name.clone(),
            slot: order.slot,
            source: expand(&spec.container.mounts.first()?.source, order, "").expect("the name is valid"),
            is_guarded: spec.placement.volume_move_after.is_none(),
            is_database: is_database(spec),
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Filesystem {
    pub(crate) copies: BTreeMap<String, DataCopy>,
    /// The complete copies that moves have brought, and that are not installed yet.
    pub(super) incoming: BTreeMap<String, (VolumeMoveId, DataCopy)>,
}

/// A disk for all data, and the directories below its mount point.
#[derive(Debug, Default)]
pub(crate) struct DataDisk {
    pub(crate) visible: Filesystem,
    hidden: Filesystem,
    pub(super) is_unmounted: bool,
    /// The index of the agent that first ran on this machine, if the machine has joined again.
    pub(crate) first_agent: Option<usize>,
    /// The daemon stores this list on the root filesystem.
    bindings: DataBindings,
    /// The committed moves whose copies were on the missing disk.
    pub(super) missed_moves: Vec<VolumeMoveId>,
    /// The id and the generation of each old copy whose move has an unknown result.
    pub(super) undecided: Vec<(DataId, u32)>,
    pub(crate) watched_paths: Vec<String>,
    /// The copies of each restore, by the id of its job.
    pub(crate) restores: BTreeMap<String, StagedRestore>,
    /// The standbys of other machines, by their ids.
    pub(crate) standbys: BTreeMap<String, SimStandby>,
}

impl DataDisk {
    /// Returns the inventory for the node's description.
    pub(crate) fn report(&self) -> NodeData {
        let mut data = NodeData { is_complete: true, ..NodeData::default() };
        data.marks.first_writes = Some(Box::default());
        data.marks.deleted.clone_from(&self.bindings.deleted);
        data.marks.given_up.clone_from(&self.bindings.given_up);
        for (name, copy) in self.visible.copies.iter().filter(|(name, _)| !is_path(name)) {
            let kind = if copy.state == CopyState::Old { DataKind::Old } else { DataKind::Local };
            data.volumes.insert(name.clone(), kind);
            data.marks.sources.insert(name.clone(), copy.mark());
        }
        let bound = self.bindings.copies.iter().map(|copy| &copy.source).filter(|source| is_path(source));
        for path in self.watched_paths.iter().chain(bound) {
            let kind = match self.visible.copies.get(path) {
                None => DataKind::Missing,
                Some(copy) if copy.rows.is_empty() => DataKind::Empty,
                Some(_) => DataKind::Created,
            };
            data.paths.insert(path.clone(), kind);
            data.marks.sources.insert(path.clone(), self.mark(path));
        }
        data
    }

    fn mark(&self, source: &str) -> DataMark {
        self.visible.copies.get(source).map(DataCopy::mark).unwrap_or_default()
    }

    /// Applies the lists that come with the assignments.
    pub(crate) fn receive(&mut self, message: &pb::Assignments) {
        if let Some(watched) = &message.watched_paths {
            self.watched_paths.clone_from(&watched.paths);
        }
        if let Some(bound) = message.bound_copies.clone() {
            let copy = |pb::BoundCopy { source, service, id, is_filled, is_in_use }| BoundCopy {
                source,
                service,
                id: DataId::new(id),
                is_filled,
                is_in_use,
            };
            let [given_up, restored] = [&bound.given_up, &bound.restored].map(|list| pb::CopyEvent::read_all(list));
            self.bindings.forget_given_up(bound.copies.iter().map(|copy| copy.id), &restored);
            self.bindings.add_given_up(given_up, &restored);
            self.bindings.copies = bound.copies.into_iter().map(copy).collect();
        }
    }

    /// Ends the bindings, because the machine has left the cluster. A prune still keeps the volumes.
    pub(crate) fn unbind(&mut self) {
        self.bindings.copies.retain(|copy| !is_path(&copy.source));
        self.bindings.copies.iter_mut().for_each(|copy| (copy.id, copy.is_in_use) = (None, false));
    }

    /// Checks the data of a task, and creates its source if it is missing.
    pub(crate) fn mount(&mut self, rng: &mut SimRng, task: &TaskData) -> Result<&mut DataCopy, Fault> {
        let refused = |reason| Fault { kind: FaultKind::Node, reason };
        let required = required_copies(&self.bindings, &task.service_name, &task.source);
        let refusal = data_refusal(&required, &self.bindings.stale, &task.service_name, Some(self.mark(&task.source)));
        if let Some(reason) = refusal.filter(|_| task.is_guarded) {
            return Err(refused(reason));
        }
        let new = || DataCopy { id: new_id(rng), generation: 0, state: CopyState::Current, rows: Vec::new() };
        match self.visible.copies.entry(task.source.clone()).or_insert_with(new) {
            copy if copy.state == CopyState::Current => Ok(copy),
            copy => Err(refused(format!("volume {} is {:?}", task.source, copy.state))),
        }
    }

    /// Mounts the disk if it was missing, or the reverse. No program may run.
    pub(super) fn toggle_mount(&mut self) {
        std::mem::swap(&mut self.visible, &mut self.hidden);
        self.is_unmounted = !self.is_unmounted;
    }

    /// Returns whether a row is anywhere on this machine.
    pub(crate) fn has_row(&self, source: &str, row: u64) -> bool {
        [&self.visible, &self.hidden].into_iter().any(|files| {
            let incoming = files.incoming.get(source).map(|(_, copy)| copy);
            files.copies.get(source).into_iter().chain(incoming).any(|copy| copy.has_row(row))
        })
    }

    /// Removes an old copy, or an empty volume to which no slot is bound. Only services write rows, and
    /// the record of a volume names its writer.
    pub(super) fn prune(&mut self, name: &str) -> bool {
        let is_bound = self.bindings.copies.iter().any(|copy| copy.source == name);
        let has_moved =
            |copy: &DataCopy| copy.state == CopyState::Old && !self.undecided.contains(&(copy.id, copy.generation));
        let is_free = |copy: &DataCopy| has_moved(copy) || (copy.rows.is_empty() && !is_bound);
        self.visible.copies.get(name).is_some_and(is_free) && self.visible.copies.remove(name).is_some()
    }

    /// Removes a volume by force. Returns it, and whether the removal releases the claims on it.
    pub(super) fn remove(&mut self, name: &str) -> Option<(DataCopy, bool)> {
        let copy = self.visible.copies.remove(name)?;
        let is_needed = self.bindings.copies.iter().any(|copy| copy.source == name && copy.is_in_use);
        let releases = !is_needed && copy.state != CopyState::Old;
        self.bindings.deleted.extend(releases.then_some(copy.id));
        Some((copy, releases))
    }

    /// Makes an old copy usable. It gets a new id, because it differs from the current copy.
    pub(super) fn restore(&mut self, rng: &mut SimRng, name: &str) {
        if let Some(copy) = self.visible.copies.get_mut(name).filter(|copy| copy.state == CopyState::Old) {
            (copy.id, copy.generation, copy.state) = (new_id(rng), 0, CopyState::Current);
        }
    }
}

fn new_id(rng: &mut SimRng) -> DataId {
    DataId::MIN.saturating_add(rng.below(u64::MAX))
}
