//! Stores the backup targets, the status of the volumes in them, and the jobs of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use skep_proto::model::data::{ImageVolumeSource, is_path};
use skep_proto::model::data_mark::DataId;
use skep_proto::model::{NodeId, Slot, Task};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind, BackupJobPhase};

use super::apply::ApplyContext;
use super::{Change, Refusal, State};

/// All records about backups, each kind by its name.
#[derive(Clone, Debug, Default)]
pub(super) struct BackupTable {
    targets: BTreeMap<String, Arc<pb::BackupTarget>>,
    volumes: BTreeMap<String, Arc<pb::VolumeBackup>>,
    jobs: BTreeMap<String, Arc<pb::BackupJob>>,
    /// The id of the data and the name of each record in `volumes`.
    by_data: BTreeSet<(u64, String)>,
    /// Both ends of each standby, with the name of each of its records.
    by_standby_end: BTreeSet<(NodeId, String)>,
    /// The node and the id of each active job.
    by_node: BTreeSet<(NodeId, String)>,
    /// The restores whose users must wait.
    holding: BTreeSet<String>,
}

/// Stores or removes a value, and returns the previous one.
fn swap<T: Clone>(map: &mut BTreeMap<String, Arc<T>>, key: &str, value: &T, is_removed: bool) -> Option<T> {
    let before = if is_removed { map.remove(key) } else { map.insert(key.to_owned(), Arc::new(value.clone())) };
    before.map(Arc::unwrap_or_clone)
}

/// Returns the node of a volume and that of its standby, if it has one.
fn standby_ends(volume: &pb::VolumeBackup) -> impl Iterator<Item = NodeId> {
    volume.standby.iter().flat_map(|it| [&volume.node, &it.node]).filter_map(|id| NodeId::from_bytes(id).ok())
}

impl BackupTable {
    /// Stores or removes a record. Returns the argument that undoes the call.
    pub(super) fn set(&mut self, change: pb::BackupRecord) -> pb::BackupRecord {
        let is_removed = change.is_removed;
        let before = match &change.record {
            Some(Record::Target(it)) => swap(&mut self.targets, &it.name, it, is_removed).map(Record::Target),
            Some(Record::Volume(it)) => self.set_volume(it, is_removed).map(Record::Volume),
            Some(Record::Job(it)) => self.set_job(it, is_removed).map(Record::Job),
            None => None,
        };
        pb::BackupRecord { is_removed: before.is_none(), record: before.or(change.record) }
    }

    fn set_volume(&mut self, volume: &pb::VolumeBackup, is_removed: bool) -> Option<pb::VolumeBackup> {
        let before = swap(&mut self.volumes, &volume.name, volume, is_removed);
        if let Some(before) = &before {
            self.by_data.remove(&(before.data_id, before.name.clone()));
            for node in standby_ends(before) {
                self.by_standby_end.remove(&(node, before.name.clone()));
            }
        }
        if !is_removed {
            self.by_data.insert((volume.data_id, volume.name.clone()));
            self.by_standby_end.extend(standby_ends(volume).map(|node| (node, volume.name.clone())));
        }
        before
    }

    /// A job never changes its node.
    fn set_job(&mut self, job: &pb::BackupJob, is_removed: bool) -> Option<pb::BackupJob> {
        self.by_node.remove(&(job.node_id(), job.id.clone()));
        self.holding.remove(&job.id);
        if !is_removed && job.is_active() {
            self.by_node.insert((job.node_id(), job.id.clone()));
            if job.phase() >= BackupJobPhase::Stopping {
                self.holding.insert(job.id.clone());
            }
        }
        swap(&mut self.jobs, &job.id, job, is_removed)
    }

    /// Returns all records for a snapshot of the state.
    pub(super) fn records(&self) -> Vec<pb::BackupRecord> {
        let targets = self.targets.values().map(|it| Record::Target(pb::BackupTarget::clone(it)));
        let volumes = self.volumes.values().map(|it| Record::Volume(pb::VolumeBackup::clone(it)));
        let jobs = self.jobs.values().map(|it| Record::Job(pb::BackupJob::clone(it)));
        targets.chain(volumes).chain(jobs).map(|it| pb::BackupRecord { record: Some(it), is_removed: false }).collect()
    }
}

impl Change {
    /// Returns the change that stores a record about backups.
    #[must_use]
    pub fn put_backup(record: Record) -> Self {
        Self::SetBackupRecord(Box::new(pb::BackupRecord { record: Some(record), is_removed: false }))
    }

    /// Returns the change that removes a record about backups.
    #[must_use]
    pub fn remove_backup(record: Record) -> Self {
        Self::SetBackupRecord(Box::new(pb::BackupRecord { record: Some(record), is_removed: true }))
    }
}

impl ApplyContext<'_> {
    pub(super) fn set_backup_record(&mut self, mut change: pb::BackupRecord) -> Result<(), Refusal> {
        let table = &self.state.backups;
        let (name, stored, version) = match &mut change.record {
            Some(Record::Target(it)) => (&it.name, table.targets.get(&it.name).map(|it| it.version), &mut it.version),
            Some(Record::Volume(it)) => (&it.name, table.volumes.get(&it.name).map(|it| it.version), &mut it.version),
            Some(Record::Job(it)) => (&it.id, table.jobs.get(&it.id).map(|it| it.version), &mut it.version),
            None => return Ok(()),
        };
        let is = stored.unwrap_or(0);
        if is != *version {
            return Err(Refusal::Stale { what: format!("backup record {name}"), is, was: *version });
        }
        *version = self.state.index;
        if let Some(Record::Job(job)) = &change.record {
            self.effects.changed.assignments.insert(job.node_id());
            self.freed |= job.kind() == BackupJobKind::Restore || job.cause() == pb::SnapshotCause::Job;
        }
        if let Some(Record::Volume(volume)) = &change.record {
            let stored = self.state.volume_backup(&volume.name);
            self.effects.changed.assignments.extend(stored.into_iter().chain([volume]).flat_map(standby_ends));
        }
        self.write_backup_record(change);
        Ok(())
    }
}

impl State {
    /// Returns the backup targets with their secrets, ordered by name.
    pub fn backup_targets(&self) -> impl Iterator<Item = &pb::BackupTarget> {
        self.backups.targets.values().map(Arc::as_ref)
    }

    /// Returns a backup target with its secrets.
    #[must_use]
    pub fn backup_target(&self, name: &str) -> Option<&pb::BackupTarget> {
        self.backups.targets.get(name).map(Arc::as_ref)
    }

    /// Returns the records of all volumes that have or should have snapshots.
    pub fn volume_backups(&self) -> impl Iterator<Item = &pb::VolumeBackup> {
        self.backups.volumes.values().map(Arc::as_ref)
    }

    /// Returns the record with this name.
    #[must_use]
    pub fn volume_backup(&self, name: &str) -> Option<&pb::VolumeBackup> {
        self.backups.volumes.get(name).map(Arc::as_ref)
    }

    /// Returns the record of the data with this id.
    #[must_use]
    pub fn backup_of_data(&self, id: DataId) -> Option<&pb::VolumeBackup> {
        let (found, name) = self.backups.by_data.range((id.get(), String::new())..).next()?;
        self.volume_backup(name).filter(|_| *found == id.get())
    }

    /// Returns the records with a standby of which a node is one end.
    pub fn standbys_of(&self, node: NodeId) -> impl Iterator<Item = (&pb::VolumeBackup, &pb::Standby)> {
        let names = self.backups.by_standby_end.range((node, String::new())..).take_while(move |(end, _)| *end == node);
        names.filter_map(|(_, name)| self.volume_backup(name)).filter_map(|it| Some((it, it.standby.as_ref()?)))
    }

    /// Returns all backup jobs, including those that have ended recently.
    pub fn backup_jobs(&self) -> impl Iterator<Item = &pb::BackupJob> {
        self.backups.jobs.values().map(Arc::as_ref)
    }

    /// Returns one backup job.
    #[must_use]
    pub fn backup_job(&self, id: &str) -> Option<&pb::BackupJob> {
        self.backups.jobs.get(id).map(Arc::as_ref)
    }

    /// Returns the active backup jobs of a node. A job of an earlier epoch gives no right.
    pub fn backup_jobs_on(&self, node: NodeId) -> impl Iterator<Item = &pb::BackupJob> {
        let epoch = self.cluster().map_or(0, |cluster| cluster.epoch.0);
        let ids = self.backups.by_node.range((node, String::new())..).take_while(move |(other, _)| *other == node);
        ids.filter_map(|(_, id)| self.backup_job(id)).filter(move |job| job.epoch == epoch)
    }
}

impl State {
    /// Returns whether a task uses data that a restore replaces. `node` is its node, if that is known.
    pub fn is_user_of_restore(&self, job: &pb::BackupJob, task: &Task, node: Option<NodeId>) -> bool {
        job.volumes.iter().any(|volume| {
            self.mounts_source(task, job.node_id(), &volume.source)
                && node.is_none_or(|node| node == job.node_id() || volume.former_nodes.contains(&node.to_bytes()))
        })
    }

    /// Returns whether a task would mount a volume or a host path on a node.
    pub fn mounts_source(&self, task: &Task, node: NodeId, source: &str) -> bool {
        if let Some(anonymous) = ImageVolumeSource::parse(source) {
            return anonymous.service == task.service;
        }
        if !is_path(source) || !self.restores_paths() {
            let user = self.node(node).and_then(|node| self.volume_user(task, node));
            return user.is_some_and(|user| user.volumes.contains(source));
        }
        let Some(service) = self.service(task.service) else { return false };
        let slot = if let Slot::Replica(number) = task.slot { number } else { 0 };
        let mut mounts = service.revision_of(task).into_iter().flat_map(|it| it.task.data_mounts());
        mounts.any(|it| Path::new(&it.source_of(service.id, &service.spec, slot)).starts_with(source))
    }

    /// Returns whether a task must wait for the end of a restore.
    pub(super) fn waits_for_restore(&self, task: &Task, node: Option<NodeId>) -> bool {
        self.holding_restores().any(|job| self.is_user_of_restore(job, task, node))
    }

    /// Returns the restores whose users must wait.
    pub fn holding_restores(&self) -> impl Iterator<Item = &pb::BackupJob> {
        self.backups.holding.iter().filter_map(|id| self.backup_job(id))
    }
}
