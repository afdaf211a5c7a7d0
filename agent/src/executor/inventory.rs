//! Finds out which volumes and host paths this node has, and which data they hold. The managers place
//! tasks at their data with this report.
//!
//! The inventory writes no file into the directory of an application. The mount table decides whether
//! a path is on shared storage, and only separate threads touch such a path. So a dead file server
//! cannot block the report.
//!
//! Read next: `source.rs` finds a volume or path and reads its mark, and `shared.rs` does so on shared
//! storage. `tasks.rs` follows the data of tasks, with the rules in `admission.rs` and `scratch.rs`.
//! `owners.rs` keeps the owners of empty volumes. `delivery.rs` lets a task wait for a report.

mod admission;
mod delivery;
mod halt;
mod left;
mod owners;
mod scratch;
mod shared;
mod source;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::kept_volume::{KEPT_PATH, KEPT_SERVICE, KEPT_SERVICE_ID, KEPT_SLOT, KEPT_USED_AT};
use skep_engine::container::{ContainerState, Containers};
use skep_engine::volume::{ANONYMOUS, BoundCopy, CoveredMount, Volume};
use skep_proto::model::data::{
    DATA_BYTES_MAX, image_volume_path, image_volume_source, is_disposable, is_path, source_text,
};
use skep_proto::model::data_mark::{DataContent, DataId, DataMark, DataMarks};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, NodeData, ServiceId};
use skep_proto::pb;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

pub use self::admission::{refusal as data_refusal, required as required_copies};
use self::delivery::Delivery;
pub use self::halt::with_scratch_recorded;
pub(super) use self::scratch::WriterPhase;
use self::shared::SharedProbes;
pub(super) use self::source::create_source;
use self::source::{MountTable, Sighting, Source};
use self::tasks::TaskDataTable;

/// Time between two checks. The kernel sends no event for all the ways in which data can appear or
/// vanish, such as a mount or a new parent directory.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Maximum number of volumes without a container or a service that one check reads. The others get
/// their turn in the next checks.
const IDLE_VOLUMES_MAX: usize = 256;

/// The volumes and the watched paths of this node. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct Inventory(Arc<InventoryState>);

#[derive(Debug)]
struct InventoryState {
    containers: Containers,
    /// The watched paths. Each signal of this channel starts a check.
    paths: watch::Sender<Vec<String>>,
    reported: Mutex<NodeData>,
    delivery: Delivery,
    /// The watched paths that were on shared storage at some time.
    shared: Mutex<BTreeSet<String>>,
    /// Whether the managers know data by its identity.
    has_bindings: AtomicBool,
    storing: Mutex<Option<JoinHandle<()>>>,
    removing: Mutex<Option<JoinHandle<()>>>,
    probes: SharedProbes,
    tasks: Mutex<TaskDataTable>,
    /// The owners that empty volumes had on lost nodes.
    lost_owners: Mutex<BTreeMap<String, pb::DirectoryOwner>>,
    /// The volumes that replicas have left, once the managers have named them.
    left: Mutex<Option<Vec<pb::LeftVolume>>>,
}

impl Inventory {
    pub(super) fn new(containers: Containers) -> Self {
        let (paths, reported, shared, has_bindings, storing, probes, tasks, lost_owners) = Default::default();
        Self(Arc::new(InventoryState {
            containers,
            paths,
            reported,
            delivery: Delivery::default(),
            shared,
            has_bindings,
            storing,
            removing: Mutex::default(),
            probes,
            tasks,
            lost_owners,
            left: Mutex::default(),
        }))
    }

    pub(super) fn watch_paths(&self, paths: Vec<String>) {
        self.0.paths.send_replace(paths);
    }

    /// Replaces the list of the data to which slots are bound.
    pub(super) fn bind(&self, bound: &pb::BoundCopies) {
        let [given_up, restored] = [&bound.given_up, &bound.restored].map(|list| pb::CopyEvent::read_all(list));
        self.0.containers.volumes().edit_bindings(|bindings| {
            bindings.forget_given_up(bound.copies.iter().map(|copy| copy.id), &restored);
            bindings.add_given_up(given_up, &restored);
        });
        let copies = bound.copies.iter().cloned().map(|pb::BoundCopy { source, service, id, is_filled, is_in_use }| {
            BoundCopy { source, service, id: DataId::new(id), is_filled, is_in_use }
        });
        self.0.containers.volumes().bind(copies.collect());
        self.0.lost_owners.lock().clone_from(&bound.owners);
        *self.0.left.lock() = Some(bound.left.clone());
        self.0.has_bindings.store(true, Ordering::Relaxed);
        self.store_bindings();
        self.check_now();
    }

    /// Begins to store the bindings, unless an earlier write still waits for the disk.
    pub(super) fn store_bindings(&self) {
        let (volumes, mut storing) = (self.0.containers.volumes().clone(), self.0.storing.lock());
        if volumes.has_unstored_bindings() && storing.as_ref().is_none_or(JoinHandle::is_finished) {
            *storing = Some(spawn_blocking(move || volumes.store_bindings()));
        }
    }

    /// Begins to remove the volumes that replicas have left. No report waits for that.
    fn remove_left_volumes(&self) {
        let (volumes, mut removing) = (self.0.containers.volumes().clone(), self.0.removing.lock());
        if let Some(listed) = self.0.left.lock().clone()
            && removing.as_ref().is_none_or(JoinHandle::is_finished)
        {
            *removing = Some(spawn_blocking(move || left::remove(&volumes, &listed)));
        }
    }

    fn check_now(&self) {
        self.0.paths.send_modify(|_| ());
    }

    /// Returns the data that services write on this node's own disks, each with its path. The call
    /// blocks on these disks.
    pub(super) fn local_copies(&self) -> Vec<(BoundCopy, PathBuf)> {
        let containers = &self.0.containers;
        let mut copies = containers.volumes().bindings().copies.clone();
        copies.retain(|copy| copy.is_in_use);
        let table = if copies.is_empty() { MountTable::default() } else { MountTable::read() };
        let find = |copy: BoundCopy| {
            let source = Source::named(containers, &copy.source, &table);
            // The device of a volume is mounted at its directory while a task uses it.
            let is_device = source.path.as_os_str().is_empty();
            let path = if is_device { containers.volumes().get(&copy.source).ok()?.path } else { source.path };
            let is_own = source.kind.is_local() || source.kind == DataKind::Empty;
            (is_own && source.mount.is_none()).then_some((copy, path))
        };
        copies.into_iter().filter_map(find).collect()
    }

    /// Returns the data for a description.
    pub(super) async fn report(&self) -> NodeData {
        let read = self.0.delivery.begin_read();
        let data = self.read(None).await;
        self.0.reported.lock().clone_from(&data);
        self.0.delivery.set_reported(read);
        data
    }

    /// Waits until the data differs from the last report. The agent calls this after it has sent that report.
    pub(super) async fn changed(&self) {
        let volumes = self.0.containers.volumes();
        let (mut events, mut paths) = (volumes.changes(), self.0.paths.subscribe());
        self.0.delivery.set_sent(&self.0.reported.lock());
        for round in 0.. {
            self.store_bindings();
            self.remove_left_volumes();
            let read = self.0.delivery.begin_read();
            let data = self.read(Some(round)).await;
            if data != *self.0.reported.lock() {
                return;
            }
            self.0.delivery.set_unchanged(read);
            let has_work = data.sources().next().is_some()
                || !data.paths.is_empty()
                || volumes.list().iter().any(|volume| volume.labels.contains_key(KEPT_SERVICE_ID))
                || !volumes.bindings().copies.is_empty()
                || volumes.has_unstored_bindings();
            tokio::select! {
                _ = events.changed() => {}
                _ = paths.changed() => {}
                () = tokio::time::sleep(CHECK_EVERY), if has_work => {}
            }
        }
    }

    /// Reads the data. With the number of a check, reads only a part of the idle volumes.
    async fn read(&self, round: Option<usize>) -> NodeData {
        let state = Arc::clone(&self.0);
        spawn_blocking(move || state.read(round)).await.unwrap_or_default()
    }
}

fn covered_files(CoveredMount { task, target, newer, changed }: CoveredMount) -> pb::CoveredFiles {
    pb::CoveredFiles { task, target, newer, changed }
}

impl InventoryState {
    fn read(&self, round: Option<usize>) -> NodeData {
        self.containers.volumes().follow_disk();
        let (mut volumes, bindings) = self.containers.volumes().list_with_bindings();
        let marks = image_volumes(&self.containers, &volumes);
        volumes.retain(|volume| !volume.labels.contains_key(ANONYMOUS));
        let bound: BTreeSet<&str> = bindings.copies.iter().map(|copy| copy.source.as_str()).collect();
        let mut paths: BTreeSet<String> = self.paths.borrow().iter().cloned().collect();
        paths.extend(bound.iter().filter(|source| is_path(source)).map(|path| (*path).to_owned()));

        let mut data = NodeData { is_complete: true, stacks: stacks(&volumes), marks, ..NodeData::default() };
        data.marks.deleted.clone_from(&bindings.deleted);
        data.marks.given_up.clone_from(&bindings.given_up);
        data.marks.named_after = super::hostnames::of_bound_replicas(&bindings);
        data.marks.covered = bindings.covered.iter().cloned().map(covered_files).collect();
        if let Some(round) = round {
            self.skip_idle(&mut volumes, &bound, round, &mut data);
        }
        let table = if paths.is_empty() && volumes.is_empty() { MountTable::default() } else { MountTable::read() };
        let mut sources = Vec::new();
        for volume in volumes {
            let source = Source::of_volume(&volume, &table);
            data.volumes.insert(volume.name.clone(), source.kind);
            sources.push((volume.name, source));
        }
        for path in paths {
            let source = Source::of_bind_mount(&self.containers, &path, &table);
            data.paths.insert(path.clone(), source.kind);
            sources.push((path, source));
        }
        let seen = self.look(sources);
        data.marks.sources.extend(seen.iter().map(|(name, sighting)| (name.clone(), sighting.mark)));
        self.tasks.lock().add_scratch(&seen, &bindings.emptied, &mut data.marks.sources);
        data.marks.owners = owners::of_empty_volumes(self.containers.volumes(), &bound, &data.marks.sources);
        if !self.has_bindings.load(Ordering::Relaxed) {
            hide_mount_points(&mut data.paths, &mut self.shared.lock());
        }
        data.truncate(DATA_BYTES_MAX);
        data
    }

    /// Takes the idle volumes whose turn has not come out of `volumes`, and copies their last report.
    fn skip_idle(&self, volumes: &mut Vec<Volume>, bound: &BTreeSet<&str>, round: usize, data: &mut NodeData) {
        let (reported, turns, mut index) = (self.reported.lock(), volumes.len().div_ceil(IDLE_VOLUMES_MAX), 0);
        volumes.retain(|volume| {
            index += 1;
            let is_idle = volume.users.is_empty() && volume.options.is_empty() && !bound.contains(&*volume.name);
            let kind = if volume.is_old() { DataKind::Old } else { DataKind::Local };
            let is_skipped = is_idle && index % turns != round % turns && reported.kind(&volume.name) == Some(kind);
            if is_skipped {
                data.volumes.insert(volume.name.clone(), kind);
                data.marks
                    .sources
                    .extend(reported.marks.sources.get(&volume.name).map(|it| (volume.name.clone(), *it)));
            }
            !is_skipped
        });
    }

    /// Returns the marks that are known. The mark of shared storage can be from an earlier call.
    fn look(&self, sources: Vec<(String, Source)>) -> BTreeMap<String, Sighting> {
        let volumes = self.containers.volumes();
        let (shared, local): (Vec<_>, Vec<_>) = sources.into_iter().partition(|(_, source)| source.mount.is_some());
        let mut seen = self.probes.look(volumes, shared);
        seen.extend(local.into_iter().filter_map(|(name, source)| Some((name, source.look(volumes)?))));
        seen
    }
}

/// Returns the marks of the volumes that tasks have got from their images.
fn image_volumes(containers: &Containers, volumes: &[Volume]) -> DataMarks {
    let mut marks = DataMarks::default();
    let mut unwritten = BTreeSet::new();
    let mut written = BTreeMap::new();
    let is_running = |id: &str| containers.get(id).is_ok_and(|it| it.state != ContainerState::Exited);
    for volume @ Volume { name, labels, users, .. } in volumes {
        let Some(service) = labels.get(KEPT_SERVICE_ID).and_then(|id| id.parse::<ServiceId>().ok()) else { continue };
        let path = labels.get(KEPT_PATH).filter(|path| !is_disposable(Path::new(path)));
        let is_replica = labels.get(KEPT_SLOT).is_some_and(|slot| slot.parse::<u32>().is_ok());
        // This comes first, so that no write between the two looks is missed.
        let has_writer = users.iter().any(|id| is_running(id));
        if !containers.volumes().confirm_kept_data(name) {
            unwritten.extend(path.filter(|_| is_replica && has_writer).map(|it| image_volume_source(service, it)));
            continue;
        }
        marks.kept_for.insert(service);
        if let Some(path) = path {
            // A slot can have several such volumes, and none can move. So the machine identifies them.
            let source = image_volume_source(service, path);
            let id = containers.volumes().fingerprints().of_location(Path::new(&source)).ok();
            add_slot(written.entry(source.clone()).or_default(), volume, has_writer);
            marks.sources.insert(source, DataMark { id, generation: 0, content: DataContent::Filled });
        }
    }
    let first_writes = pb::FirstWrites { unwritten: Vec::from_iter(unwritten), written, is_inspected: false };
    DataMarks { hands_over: true, first_writes: Some(Box::new(first_writes)), ..marks }
}

/// Adds a written volume of an image to the report on its service and path.
fn add_slot(report: &mut pb::ReplicaVolumes, volume: &Volume, is_mounted: bool) {
    let label = |key: &str| volume.labels.get(key).map_or("", String::as_str);
    label(KEPT_SERVICE).clone_into(&mut report.service);
    stack_of(&volume.labels).unwrap_or_default().clone_into(&mut report.stack);
    let used_at = label(KEPT_USED_AT).parse().unwrap_or(volume.created_s.saturating_mul(1000));
    let slot = label(KEPT_SLOT).parse().unwrap_or(0);
    report.mounted.extend(is_mounted.then_some(slot));
    let last = report.used_at.entry(slot).or_default();
    *last = used_at.max(*last);
}

/// Returns the stacks after which volumes are named.
fn stacks(volumes: &[Volume]) -> BTreeSet<String> {
    let stacks =
        volumes.iter().filter_map(|it| stack_of(&it.labels).filter(|stack| it.name.starts_with(&format!("{stack}_"))));
    stacks.map(str::to_owned).collect()
}

/// Reports an empty directory as missing if shared storage was mounted there before. Otherwise managers
/// that ignore the marks would send tasks to the bare mount point.
fn hide_mount_points(paths: &mut BTreeMap<String, DataKind>, shared: &mut BTreeSet<String>) {
    shared.retain(|path| paths.contains_key(path));
    for (path, kind) in paths {
        match kind {
            DataKind::Shared => drop(shared.insert(path.clone())),
            DataKind::Empty if shared.contains(path) => *kind = DataKind::Missing,
            _ => {}
        }
    }
}

/// Names the data of existing services that is on this node's own disks, as in `volume data of service
/// db`. The call blocks on these disks.
#[must_use]
pub fn data_of_services(containers: &Containers) -> Vec<String> {
    let (bindings, table) = (containers.volumes().bindings(), MountTable::read());
    let is_here = |copy: &&BoundCopy| {
        if image_volume_path(&copy.source).is_some() {
            return copy.is_filled;
        }
        let source = Source::named(containers, &copy.source, &table);
        let is_it = |mark: DataMark| mark.id == copy.id && mark.content == DataContent::Filled;
        source.kind.is_local()
            && source.mount.is_none()
            && source.look(containers.volumes()).is_some_and(|seen| is_it(seen.mark))
    };
    let here = bindings.copies.iter().filter(|copy| copy.is_in_use).filter(is_here);
    let all = here.map(|copy| (copy.source.clone(), copy.service.clone()));
    let names: BTreeSet<_> =
        all.map(|(source, service)| format!("{} of service {service}", source_text(&source))).collect();
    names.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_without_its_shared_storage_is_missing() {
        let mut shared = BTreeSet::new();
        let reports = [DataKind::Empty, DataKind::Shared, DataKind::Empty, DataKind::Local].map(|kind| {
            let mut paths = BTreeMap::from([("/mnt/nfs".to_owned(), kind)]);
            hide_mount_points(&mut paths, &mut shared);
            paths["/mnt/nfs"]
        });
        assert_eq!(reports, [DataKind::Empty, DataKind::Shared, DataKind::Missing, DataKind::Local]);
    }
}
