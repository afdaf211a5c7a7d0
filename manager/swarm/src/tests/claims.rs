//! Checks that the released rules for data, routes, certificates and backups never change.
//!
//! The random changes of [`super::log`] rarely lead to a task that runs on its data. In these logs,
//! three machines report their disks, while users rename, remove and move what runs there. Each log begins one level
//! below its own. Its digest covers the claims after each entry, because later entries overwrite most of them.
//!
//! `SKEP_RECORD_CLAIMS=SEED` writes the log of the newest level. Never write that of a released level again.
#![expect(clippy::disallowed_methods, reason = "a test: reads its log, and writes it on request")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use ring::digest::{Context, SHA256};
use skep_proto::model::data::{image_volume_path, image_volume_source};
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    Cluster, ClusterEpoch, DataKind, DesiredState, Meta, Mode, Moment, Mount, MountKind, MovePhase, NodeData,
    NodeDescription, NodeId, NodeState, Seed, Service, ServiceId, ServiceName, ServiceSpec, Slot, Task, TaskState,
    TaskStatus, VolumeMove, VolumeMoveId,
};
use skep_proto::pb::{self, backup_record::Record};

use super::log::{assert_snapshots_lose_nothing, entries, snapshot};
use crate::data::DataView;
use crate::fixture::records::{node, spec, status, transaction};
use crate::fixture::{World, pending};
use skep_manager_state::feature::{NEWEST, OLDEST};
use skep_manager_state::store::{Change, ChangedObjects, DataClaim, ObservedStatus, State, TaskPlacement, codec};

/// The levels with such a log, and their digests.
const DIGESTS: [(u32, &str); 2] = [
    (5, "3d10e775e0a1cd69ea75238401518c001e63f37dbc6bc4b729f8ea8e965605a4"),
    (8, "7ccad78732022b015741659af1508527d18f5d1d57cca32adf77325a1fa7f011"),
];

/// The steps of a log, and those of them that are before the rise.
const STEPS: u32 = 1_200;
const EARLY_STEPS: u32 = 300;

const NAMES: [&str; 6] = ["shop_db", "shop_store", "mall_db", "mall_store", "solo", "single"];
const SOURCES: [&str; 6] = ["rows", "rows", "logs", "part-{{.Task.Slot}}", "/srv/rows", ""];
const HOSTS: [&str; 3] = ["a.test", "b.test", "c.test"];

/// Writes a log. Each step acts on the state that the earlier ones have left.
struct Recorder {
    state: State,
    log: Vec<u8>,
    seed: Seed,
    /// The present node of each machine, and its disk.
    machines: Vec<(NodeId, NodeData)>,
}

impl Recorder {
    fn below(&mut self, count: usize) -> usize {
        usize::try_from(self.seed.draw() % count as u128).unwrap()
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        let index = self.below(all.len().max(1));
        all.get(index).cloned()
    }

    fn pick_service(&mut self) -> Option<Service> {
        let all: Vec<_> = self.state.services().filter(|it| !it.removing).map(|it| Service::clone(it)).collect();
        self.pick(&all)
    }

    fn pick_claim(&mut self) -> Option<DataClaim> {
        let all: Vec<_> = self.state.claims().iter().map(|it| DataClaim::clone(it)).collect();
        self.pick(&all)
    }

    fn new_id(&mut self) -> Option<DataId> {
        DataId::new(1 + self.below(1 << 30) as u64)
    }

    fn write(&mut self, changes: Vec<Change>) {
        let (index, start) = (self.state.index() + 1, self.log.len());
        codec::append_encoded(&mut self.log, &[transaction(index * 1_000, changes)]);
        let (_, entry) = entries(&self.log[start..]).next().unwrap();
        drop(self.state.apply(index, entry, &mut ChangedObjects::default()));
    }

    fn step(&mut self) -> Option<()> {
        let machine = self.below(self.machines.len());
        match self.below(50) {
            0..=4 => self.deploy(),
            5..=8 => self.remove_or_rename(),
            9..=10 => self.update(),
            11..=22 => self.start_task(machine),
            23..=29 => self.end_task(),
            30..=35 => self.change_disk(machine),
            36 => self.lose(machine),
            37..=40 => self.choose(machine),
            41..=42 => self.move_volume(machine),
            43..=46 => self.back_up(machine),
            47..=48 => self.issue_certificate(),
            _ => self.begin_epoch(),
        }
    }

    fn named(&mut self, spec: ServiceSpec) -> Option<Box<ServiceSpec>> {
        let name = self.pick(&NAMES)?;
        let stack = name.split_once('_').map(|(stack, _)| (NAMESPACE_LABEL.to_owned(), stack.to_owned()));
        Some(Box::new(ServiceSpec { name: ServiceName::new(name).ok()?, labels: stack.into_iter().collect(), ..spec }))
    }

    /// Gives a spec new mounts and routes. Without a mount, its tasks write to a volume of the image.
    fn vary(&mut self, spec: &mut ServiceSpec) -> Option<()> {
        let source = self.pick(&SOURCES)?.to_owned();
        let kind = if source.starts_with('/') { MountKind::Bind(Default::default()) } else { MountKind::default() };
        let mount = Mount { kind, source, target: "/data".to_owned(), ..Mount::default() };
        spec.task.container.mounts = if mount.source.is_empty() { Vec::new() } else { vec![mount] };
        spec.task.placement.volume_move_after = self.one_in(5).then_some(Duration::ZERO);
        let route = pb::HttpRoute { host: self.pick(&HOSTS)?.to_owned(), port: 80, ..Default::default() };
        spec.routes = if self.one_in(3) { vec![route] } else { Vec::new() };
        Some(())
    }

    fn deploy(&mut self) -> Option<()> {
        let replicas = self.pick(&[1, 1, 1, 2])?;
        let mode = if self.one_in(8) { Mode::Global } else { Mode::Replicated { replicas } };
        let mut spec = self.named(spec("new", mode))?;
        self.vary(&mut spec)?;
        let service = ServiceId::new(self.seed.draw());
        self.write(vec![Change::CreateService { service, spec }]);
        Some(())
    }

    fn remove_or_rename(&mut self) -> Option<()> {
        let old = self.pick_service()?;
        let mut changes = vec![Change::RemoveService { service: old.id, if_version: old.meta.version }];
        if !self.one_in(3) {
            let (service, spec) = (ServiceId::new(self.seed.draw()), self.named(old.spec)?);
            changes.push(Change::CreateService { service, spec });
        }
        self.write(changes);
        Some(())
    }

    fn update(&mut self) -> Option<()> {
        let Service { id, meta, mut spec, .. } = self.pick_service()?;
        if self.one_in(2) || spec.mode.is_global() {
            self.vary(&mut spec)?;
        } else {
            spec.mode = Mode::Replicated { replicas: self.pick(&[0, 1, 1, 2])? };
        }
        self.write(vec![Change::UpdateService { service: id, if_version: meta.version, spec: Box::new(spec) }]);
        Some(())
    }

    fn report_disk(&mut self, machine: usize) {
        let (node, data) = self.machines[machine].clone();
        let description =
            Some(Box::new(NodeDescription { hostname: format!("m{machine}"), data, ..Default::default() }));
        self.write(vec![Change::SetNodeStatus { node, status: status(NodeState::Ready), description }]);
    }

    fn report_task(&mut self, task: &Task, state: TaskState) {
        let node = self.state.task(task.id).and_then(|it| it.node);
        let status = TaskStatus::new(state, Moment(1), "");
        self.write(vec![Change::Report(vec![ObservedStatus { task: task.id, node, status }])]);
    }

    /// Starts a task, mostly on the machine that has the data of its slot. The node reports its disk
    /// before or after the task.
    fn start_task(&mut self, other: usize) -> Option<()> {
        let service = self.pick_service()?;
        let number = if service.spec.mode.is_single() { 1 } else { self.pick(&[1, 2])? };
        let slot =
            if service.spec.mode.is_global() { Slot::Node(self.machines[other].0) } else { Slot::Replica(number) };
        let task = Task { spec_version: service.spec_version, ..pending(self.seed.draw(), service.id, slot) };
        self.write(vec![Change::CreateTask(Box::new(task.clone()))]);

        let home = self.state.claims().of_slot(&service.spec.name.folded(), slot).next().map(|claim| claim.node);
        let home = self.machines.iter().position(|(node, _)| Some(*node) == home);
        let machine = if task.node.is_none() && self.one_in(5) { other } else { home.unwrap_or(other) };
        let (node, if_version) = (self.machines[machine].0, self.state.task(task.id)?.meta.version);
        self.write(vec![Change::Assign(vec![TaskPlacement { task: task.id, if_version, node }])]);

        let view = DataView::of(&self.state, &service, service.current());
        let mounted = view.written_targets().next().map(|(mount, _)| view.source_on(&mount, slot, node, ""));
        let source = mounted.unwrap_or_else(|| image_volume_source(service.id, "/data"));
        let content = self.pick(&[DataContent::Empty, DataContent::Filled])?;
        let mark = DataMark { id: self.new_id(), generation: 0, content };
        let is_new = !self.machines[machine].1.marks.sources.contains_key(&source);
        if is_new {
            put(&mut self.machines[machine].1, &source, DataKind::Local, mark);
        }
        let is_disk_first = self.one_in(2);
        if is_new && is_disk_first {
            self.report_disk(machine);
        }
        let state = self.pick(&[TaskState::Running, TaskState::Running, TaskState::Running, TaskState::Failed])?;
        self.report_task(&task, state);
        if is_new && !is_disk_first {
            self.report_disk(machine);
        }
        Some(())
    }

    /// Stops some tasks, and removes them.
    fn end_task(&mut self) -> Option<()> {
        for _ in 0..2 {
            let all: Vec<Task> = self.state.tasks().cloned().collect();
            let task = self.pick(&all)?;
            let desired = self.pick(&[DesiredState::Shutdown, DesiredState::Remove])?;
            self.write(vec![Change::SetDesired { task: task.id, if_version: task.meta.version, desired }]);
            self.report_task(&task, TaskState::Shutdown);
            let if_version = self.state.task(task.id)?.meta.version;
            self.write(vec![Change::RemoveTask { task: task.id, if_version }]);
        }
        Some(())
    }

    fn change_disk(&mut self, machine: usize) -> Option<()> {
        let all: Vec<_> = self.machines[machine].1.marks.sources.clone().into_iter().collect();
        let (source, mark) = self.pick(&all)?;
        let (action, id) = (self.below(12), self.new_id());
        let chosen_at = (self.state.cluster()?.epoch.0, self.state.index());
        let disk = &mut self.machines[machine].1;
        let mut set = |kind, mark| put(disk, &source, kind, mark);
        match action {
            0..=3 => set(DataKind::Local, DataMark { content: DataContent::Filled, ..mark }),
            4 => set(DataKind::Local, DataMark { content: DataContent::Empty, ..mark }),
            5 => set(DataKind::Local, DataMark { content: DataContent::Scratch, ..mark }),
            6 => set(DataKind::Local, DataMark { id, ..mark }),
            7 => set(DataKind::Shared, DataMark { id: DataId::new(1), ..mark }),
            8 => disk.marks.given_up = mark.id.map(|id| (id, chosen_at)).into_iter().collect(),
            _ => {
                disk.volumes.remove(&source);
                disk.paths.remove(&source);
                disk.marks.sources.remove(&source);
                disk.marks.sources.retain(|source, _| image_volume_path(source).is_none());
                disk.marks.deleted = mark.id.filter(|_| action > 9).into_iter().collect();
            }
        }
        self.report_disk(machine);
        Some(())
    }

    /// Adds a node for a machine.
    fn join(&mut self, machine: usize) {
        let new = node(self.seed.draw());
        self.machines[machine].0 = new.id;
        self.write(vec![Change::PutNode(Box::new(new))]);
        self.report_disk(machine);
    }

    /// Removes the node of a machine, which then joins again with its disk.
    fn lose(&mut self, machine: usize) -> Option<()> {
        let node = self.machines[machine].0;
        if self.one_in(2) {
            self.write(vec![Change::SetNodeStatus { node, status: status(NodeState::Down), description: None }]);
        }
        let if_version = self.state.node(node)?.meta.version;
        self.write(vec![Change::RemoveNode { node, if_version }]);
        self.join(machine);
        Some(())
    }

    /// Lets a slot start on new data, use the copy of a node, or wait for a rival.
    fn choose(&mut self, machine: usize) -> Option<()> {
        let old = self.pick_claim().filter(|it| it.left == 0 && matches!(it.slot, Slot::Replica(_)))?;
        let (node, disk) = self.machines[machine].clone();
        let (since, epoch) = (self.state.index(), self.state.cluster()?.epoch.0);
        let new = DataClaim { since, epoch, replaces: old.mark.id, lost_at: Moment(0), ..old.clone() };
        let claim = match self.below(4) {
            0 => DataClaim { node: DataClaim::ANY_NODE, hostname: String::new(), mark: DataMark::default(), ..new },
            1 => {
                let mark = disk.marks.sources.get(&old.source).copied().unwrap_or_default();
                DataClaim { node, hostname: format!("m{machine}"), mark, ..new }
            }
            _ => {
                let service = self.pick_service()?.spec.name.folded();
                (service != old.service).then(|| DataClaim { service, rival: old.service.clone(), ..old })?
            }
        };
        self.write(vec![Change::SetDataClaims(vec![claim])]);
        Some(())
    }

    /// Moves a volume to the next machine. Sometimes the target loses it after the commit.
    fn move_volume(&mut self, from: usize) -> Option<()> {
        let to = (from + 1) % self.machines.len();
        let (source, disk) = self.machines[from].clone();
        let local: Vec<_> = disk.volumes.iter().filter(|(_, kind)| **kind == DataKind::Local).collect();
        let name = self.pick(&local)?.0.clone();
        let mark = *disk.marks.sources.get(&name)?;
        let it = VolumeMove::new(VolumeMoveId::new(self.seed.draw()), source, self.machines[to].0, vec![name.clone()]);
        let users: Vec<Task> = self.state.tasks_of_move(&it).into_iter().cloned().collect();
        users.iter().for_each(|task| self.report_task(task, TaskState::Shutdown));
        let error = if self.one_in(5) { "lost".to_owned() } else { String::new() };
        let copied = VolumeMove { is_target_done: true, ..it.in_phase(MovePhase::Copying) };
        let committed = it.in_phase(MovePhase::Committed);
        let done = VolumeMove { is_source_done: true, is_target_done: true, error: error.clone(), ..committed.clone() };
        for next in [it, copied, committed, done] {
            let version = self.state.volume_moves().find(|it| it.id == next.id).map_or(0, |it| it.version);
            self.write(vec![Change::SetVolumeMove(Box::new(VolumeMove { version, ..next }))]);
        }
        put(&mut self.machines[from].1, &name, DataKind::Old, mark);
        if error.is_empty() {
            let moved = DataMark { generation: mark.generation + 1, ..mark };
            put(&mut self.machines[to].1, &name, DataKind::Local, moved);
        }
        self.report_disk(from);
        self.report_disk(to);
        Some(())
    }

    /// Writes or removes a target, the record of a volume, or a job. Some changes are stale.
    fn back_up(&mut self, machine: usize) -> Option<()> {
        let (claim, name) = (self.pick_claim()?, format!("record{}", self.below(3)));
        let (staleness, node) = (u64::from(self.one_in(8)), self.machines[machine].0.to_bytes());
        let (source, data_id) = (claim.source, claim.mark.id.map_or(0, DataId::get));
        let record = match self.below(5) {
            0 => {
                let version = self.state.backup_target(&name).map_or(0, |it| it.version) + staleness;
                Record::Target(pb::BackupTarget { name, version, location: "/mnt".to_owned(), ..Default::default() })
            }
            1 | 2 => {
                let version = self.state.volume_backup(&name).map_or(0, |it| it.version) + staleness;
                let saved = pb::RepositoryStatus { snapshot: name.clone(), saved_at: version, ..Default::default() };
                let repositories = vec![saved];
                Record::Volume(pb::VolumeBackup {
                    name,
                    version,
                    source,
                    data_id,
                    node,
                    repositories,
                    ..Default::default()
                })
            }
            _ => {
                let version = self.state.backup_job(&name).map_or(0, |it| it.version) + staleness;
                let (kind, phase) = self.pick(&[(0, 1), (0, 5), (1, 6), (2, 1), (2, 2), (2, 4), (2, 5)])?;
                let volumes = vec![pb::BackupJobVolume { source, data_id, ..Default::default() }];
                Record::Job(pb::BackupJob { id: name, version, kind, phase, node, volumes, ..Default::default() })
            }
        };
        let change = if self.one_in(5) { Change::remove_backup(record) } else { Change::put_backup(record) };
        self.write(vec![change]);
        Some(())
    }

    fn issue_certificate(&mut self) -> Option<()> {
        let (host, staleness) = (self.pick(&HOSTS)?.to_owned(), u64::from(self.one_in(8)));
        let version = self.state.certificates.hosts.get(&host).map_or(0, |it| it.version) + staleness;
        let pem = Some(pb::CertificateWithKey { chain: format!("chain {version}"), key: format!("key {version}") });
        let acme = Some(pb::StoredCertificate { pem, not_after: self.state.index(), ..Default::default() });
        let removed = if self.one_in(6) { vec![host.clone()] } else { Vec::new() };
        let hosts = vec![pb::HostRecord { host, version, acme, ..Default::default() }];
        self.write(vec![Change::certificates(pb::CertificateUpdate { issuers: None, hosts, removed })]);
        Some(())
    }

    /// Raises the epoch, as a restore of the managers does.
    fn begin_epoch(&mut self) -> Option<()> {
        let cluster = Cluster::clone(self.state.cluster()?);
        let epoch = ClusterEpoch(cluster.epoch.0 + 1);
        self.write(vec![Change::PutCluster(Box::new(Cluster { epoch, ..cluster }))]);
        Some(())
    }
}

/// Stores a copy on a disk.
fn put(disk: &mut NodeData, source: &str, kind: DataKind, mark: DataMark) {
    disk.marks.sources.insert(source.to_owned(), mark);
    if image_volume_path(source).is_none() {
        let kinds = if source.starts_with('/') { &mut disk.paths } else { &mut disk.volumes };
        kinds.insert(source.to_owned(), kind);
    }
}

fn record(seed: Seed) -> Vec<u8> {
    let mut world = World::new(0);
    world.create_cluster(5);
    let cluster = Cluster::clone(world.state.cluster().unwrap());
    let machines = vec![(NodeId::new(0), NodeData { is_complete: true, ..NodeData::default() }); 3];
    let mut recorder = Recorder { state: State::default(), log: Vec::new(), seed, machines };
    let first = Cluster { meta: Meta::default(), feature_level: OLDEST, ..cluster };
    recorder.write(vec![Change::PutCluster(Box::new(first))]);
    (0..3).for_each(|machine| recorder.join(machine));
    for step in 0..STEPS {
        if step == EARLY_STEPS {
            recorder.write(vec![Change::RaiseFeatureLevel(NEWEST)]);
            (0..3).for_each(|machine| recorder.report_disk(machine));
        }
        recorder.step();
        // The leader is sometimes late, so that a removal or the rise meets slots without claims.
        let due = crate::data::record::due_claims(&recorder.state, &BTreeSet::new()).changes;
        if !due.is_empty() && !recorder.one_in(3) {
            recorder.write(due);
        }
    }
    recorder.log
}

fn path(level: u32) -> String {
    format!("{}/src/tests/level-{level}-claims.log", env!("CARGO_MANIFEST_DIR"))
}

pub(super) fn log(level: u32) -> Vec<u8> {
    std::fs::read(path(level)).unwrap()
}

fn replay(log: &[u8]) -> String {
    let (mut state, mut digest) = (State::default(), Context::new(&SHA256));
    let add_state = |digest: &mut Context, state: &State| {
        snapshot(state).iter().for_each(|chunk| digest.update(&chunk.encode_to_vec()));
    };
    for (index, transactions) in entries(log) {
        let results = state.apply(index, transactions, &mut ChangedObjects::default());
        results.iter().for_each(|result| digest.update(&[u8::from(result.is_ok())]));
        state.claims().iter().for_each(|claim| digest.update(&pb::DataClaim::from(&**claim).encode_to_vec()));
        if index.is_multiple_of(10) {
            add_state(&mut digest, &state);
        }
    }
    add_state(&mut digest, &state);
    digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Names what an entry has done to one claim.
fn claim_event(changes: &[Change], old: Option<&DataClaim>, new: Option<&DataClaim>) -> Option<&'static str> {
    Some(match (changes.first()?, old, new) {
        _ if old == new => return None,
        (Change::SetDataClaims(_), _, Some(new)) if new.node == DataClaim::ANY_NODE => "permit",
        (Change::SetDataClaims(_), _, Some(new)) if !new.rival.is_empty() => "wait",
        (Change::SetDataClaims(_), ..) => "choice",
        (_, None, Some(new)) if image_volume_path(&new.source).is_some() => "volume of an image",
        (Change::CreateTask(_), None, Some(_)) => "inherited after a rename",
        (Change::Report(_), None, Some(_)) => "made by a task",
        (Change::SetNodeStatus { .. }, None, Some(_)) => "made by a node",
        (Change::SetNodeStatus { .. }, Some(old), Some(new)) if new.mark.content > old.mark.content => "filled",
        (Change::SetNodeStatus { .. }, Some(_), None) => "deleted",
        (Change::RemoveService { .. }, _, Some(new)) if new.left > 0 => "left",
        (Change::RemoveService { .. }, Some(old), Some(_)) if !old.rival.is_empty() => "end of a wait",
        (Change::RemoveNode { .. }, ..) => "orphaned",
        (Change::SetVolumeMove(_), ..) => "moved",
        _ => return None,
    })
}

/// Names the result of a change that concerns routes, certificates or backups.
fn other_event(change: &Change, is_applied: bool) -> Option<&'static str> {
    let [applied, refused] = match change {
        Change::CreateService { spec, .. } | Change::UpdateService { spec, .. } if !spec.routes.is_empty() => {
            ["route", "refused route"]
        }
        Change::SetCertificates(_) => ["certificate", "stale record"],
        Change::SetBackupRecord(change) => match change.record.as_ref()? {
            Record::Target(_) => ["target", "stale record"],
            Record::Volume(_) => ["snapshot", "stale record"],
            Record::Job(_) => ["backup job", "stale record"],
        },
        _ => return None,
    };
    Some(if is_applied { applied } else { refused })
}

#[test]
fn recorded_log_still_produces_the_same_claims() {
    if let Ok(seed) = std::env::var("SKEP_RECORD_CLAIMS") {
        std::fs::write(path(NEWEST.0), record(Seed::new(seed.parse().unwrap()))).unwrap();
        panic!("recorded {}; its digest is {}", path(NEWEST.0), replay(&log(NEWEST.0)));
    }
    for (level, digest) in DIGESTS {
        assert_eq!(replay(&log(level)), digest, "the rules of feature level {level} have changed");
    }
}

#[test]
fn manager_that_starts_from_a_snapshot_reaches_the_same_claims() {
    DIGESTS.iter().for_each(|(level, _)| assert_snapshots_lose_nothing(&log(*level), 10));
}

#[test]
fn recorded_log_has_each_kind_of_event() {
    let (mut state, mut counts) = (State::default(), BTreeMap::<&str, u32>::new());
    for (index, transactions) in entries(&log(5)) {
        let (changes, before) = (transactions[0].changes.clone(), state.claims().clone());
        let is_applied = state.apply(index, transactions, &mut ChangedObjects::default())[0].is_ok();
        let of_claims = before.iter().chain(state.claims().iter()).filter_map(|it| {
            let [old, new] = [&before, state.claims()].map(|table| table.get(&it.source, it.slot, &it.service));
            claim_event(&changes, old, new)
        });
        let others = changes.iter().filter_map(|change| other_event(change, is_applied));
        let events: BTreeSet<_> = of_claims.chain(others).collect();
        events.into_iter().for_each(|event| *counts.entry(event).or_default() += 1);
    }
    assert!(counts.len() == 20 && counts.values().all(|count| *count >= 3), "{counts:#?}");
}
