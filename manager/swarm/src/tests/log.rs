//! Checks that the rules of released feature levels never change. Managers that run an older
//! version apply the same log with the old rules. If the rules changed, the managers' states would
//! silently diverge.
//!
//! The recorded logs contain random changes of every kind. A failing test means that your edit to
//! `apply` or to the encoding affects an existing level. Make the new behavior depend on a new
//! feature level instead (see `CONTRIBUTING.md`). To record the log of a new level, add it to
//! [`RECORDED`] and run the tests with `SKEP_RECORD_LOG=<level>`.
#![expect(clippy::disallowed_methods, reason = "a test: writes a new recorded log on request")]

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use prost::Message;
use ring::digest::{Context, SHA256};
use skep_proto::model::data_mark::{DataContent, DataId, DataMark, DataMarks, replica_key};
use skep_proto::model::{
    Cluster, DataKind, FeatureLevel, Mode, Moment, Mount, NetworkAttachment, NodeData, NodeDescription, ObjectContent,
    ObjectId, ObjectKind, Slot, TaskState,
};
use skep_proto::pb;

use crate::data::DataView;
use crate::fixture::World;
use crate::fixture::network::create_network;
use crate::fixture::random::random_change;
use crate::fixture::records::{service_id, task_id, transaction};
use skep_manager_state::feature::NEWEST;
use skep_manager_state::store::{Change, ChangedObjects, State, StateBuilder, Store, Transaction, codec};

/// The recorded feature levels. Each entry has the level, its Raft log and the expected digest. The
/// digest covers the final state and all results.
pub(super) const RECORDED: [(u32, &[u8], &str); 9] = [
    (1, include_bytes!("level-1.log"), "1aa292a00bdd85dec2bad2be0b13dcd2892c04ce42029f442719c1c30e5a8b17"),
    (2, include_bytes!("level-2.log"), "d9809c901600d795107e4d050ef194032366d4efa1338fd3af0e3cf84aee3a84"),
    (3, include_bytes!("level-3.log"), "57e9027a407813160427ad56a0297b561e0a60802df5e8369679d96368817773"),
    (4, include_bytes!("level-4.log"), "28ec5f1b14280593eae21d54a129cf9679356d924239341bc5e4783b5a3dd5a5"),
    (5, include_bytes!("level-5.log"), "0ea6431c23f25f96953786ac2786b138954cd228a82b3d770cec88bba1a48115"),
    (6, include_bytes!("level-6.log"), "30b0f506613277a0b55c9ff83ce42cd8c5a601281306b358c62c295a2b8e18c2"),
    (7, include_bytes!("level-7.log"), "f39b63db6fb318c25d2862c54dc17bd09d82e15e1df8433e3ec8ff127d4a3843"),
    (8, include_bytes!("level-8.log"), "de9a1ab90f6c3729f390cfd89bb39face58f224c86432962c366567cfb589d10"),
    (9, include_bytes!("level-9.log"), "e11623759533c16466ab56842ffe3b2b3d5f02527eb135974b970f6fe5617c89"),
];

/// Number of transactions in a recorded log.
const TRANSACTIONS: u64 = 1_500;

/// Returns the entries of a log with their indexes.
pub(super) fn entries(log: &[u8]) -> impl Iterator<Item = (u64, Vec<Transaction>)> {
    let decode = |transaction| {
        let entry = pb::Entry { transactions: vec![transaction] }.encode_to_vec();
        codec::decode(&entry).unwrap().into_iter().map(Result::unwrap).collect()
    };
    (1..).zip(pb::Entry::decode(log).unwrap().transactions.into_iter().map(decode))
}

pub(super) fn snapshot(state: &State) -> Vec<pb::SnapshotChunk> {
    let (store, _) = Store::new();
    store.install(state.clone());
    store.snapshot().map(Result::unwrap).collect()
}

/// Applies the entries of a log, and returns the digest of the state and the results.
fn replay(log: &[u8]) -> String {
    let (mut state, mut digest) = (State::default(), Context::new(&SHA256));
    for (index, transactions) in entries(log) {
        let results = state.apply(index, transactions, &mut ChangedObjects::default());
        results.iter().for_each(|result| digest.update(&[u8::from(result.is_ok())]));
    }
    snapshot(&state).iter().for_each(|chunk| digest.update(&chunk.encode_to_vec()));
    digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a random change to a config or a secret. These objects were introduced in feature level
/// 2.
fn object_change(state: &State, draw: u64) -> Change {
    let (id, kind) = (ObjectId::new(u128::from(draw % 7)), ObjectKind::ALL[usize::from(draw.is_multiple_of(2))]);
    let if_version = state.object(kind, id).map_or(0, |object| object.meta.version);
    match draw % 5 {
        0 => Change::RemoveObject { id, if_version },
        1 => Change::SetObjectLabels { id, if_version, labels: [("draw".to_owned(), draw.to_string())].into() },
        _ => Change::CreateObject { id, spec: crate::fixture::objects::spec(&format!("name{}", draw % 4), kind) },
    }
}

/// Returns a random change of a kind that was introduced in feature level 3.
fn workload_change(state: &State, draw: u64) -> Change {
    let (service, task) = (service_id(u128::from(draw % 3 + 1)), task_id(u128::from(draw % 11 + 1)));
    let (network, secret) = (ObjectId::new(u128::from(10 + draw % 2)), ObjectId::new(u128::from(draw % 7)));
    let version = |kind, id| state.object(kind, id).map_or(0, |object| object.meta.version);
    let stored = state.service(service);
    let if_version = stored.map_or(0, |service| service.meta.version);
    match (draw % 13, stored) {
        (0, _) => Change::RemoveObject { id: network, if_version: version(ObjectKind::Network, network) },
        (1, _) => Change::PreemptTask { task, if_version: state.task(task).map_or(0, |task| task.meta.version) },
        (2, _) => {
            let ObjectContent::Secret(content) = crate::fixture::objects::spec("a", ObjectKind::Secret).content else {
                panic!("a secret has the content of a secret")
            };
            Change::AddObjectVersion { id: secret, if_version: version(ObjectKind::Secret, secret), content }
        }
        (3, _) => Change::ScaleService { service, if_version, replicas: 3, reason: "load".to_owned() },
        (4 | 5, Some(stored)) => Change::RollbackService {
            service,
            if_version,
            to: stored.spec_version - 1,
            cause: None,
            keeps_replicas: false,
        },
        (6..=10, Some(stored)) => {
            let mut spec = Box::new(stored.spec.clone());
            spec.task.networks = vec![NetworkAttachment { network: network.to_string(), ..Default::default() }];
            Change::UpdateService { service, if_version, spec }
        }
        _ => create_network(network, &format!("network{}", draw % 2), &[]),
    }
}

/// Returns a random change that concerns the rules for local data in feature level 4.
fn data_change(state: &State, draw: u64) -> Change {
    let (service, volume) = (service_id(u128::from(draw % 3 + 1)), format!("data{}", draw % 2));
    let node = state.nodes().nth(usize::try_from(draw % 3).unwrap());
    match (draw % 5, state.service(service), node) {
        (0..=2, Some(stored), _) => {
            let mut spec = Box::new(stored.spec.clone());
            spec.task.container.mounts = vec![Mount { source: volume, target: "/data".to_owned(), ..Mount::default() }];
            if let Mode::Replicated { replicas } = &mut spec.mode {
                *replicas = 1;
            }
            Change::UpdateService { service, if_version: stored.meta.version, spec }
        }
        (_, _, Some(node)) => {
            let data =
                NodeData { is_complete: true, volumes: [(volume, DataKind::Local)].into(), ..NodeData::default() };
            let description = Some(Box::new(NodeDescription { data, ..node.description.clone() }));
            Change::SetNodeStatus { node: node.id, status: node.status.clone(), description }
        }
        _ => workload_change(state, draw),
    }
}

/// Returns the changes with which a task begins to run on a volume, and its node reports the volume.
fn identity_changes(state: &State, draw: u64) -> Vec<Change> {
    let report = identity_change(state, draw);
    let stored = state.services().find(|service| !service.removing);
    let (Some(stored), Change::SetNodeStatus { node, .. }) = (stored, &report) else { return vec![report] };
    let mut spec = Box::new(stored.spec.clone());
    let source = format!("data{}", draw / 7 % 2);
    spec.task.container.mounts = vec![Mount { source, target: "/data".to_owned(), ..Mount::default() }];
    let slot = if spec.mode.is_global() { Slot::Node(*node) } else { Slot::Replica(1 + u32::from(draw % 4 == 1)) };
    let mut task = crate::fixture::pending(u128::from(draw), stored.id, slot);
    (task.node, task.spec_version) = (Some(*node), stored.spec_version + 1);
    (task.status.state, task.status.running_since) = (TaskState::Running, Some(Moment(1)));
    let update = Change::UpdateService { service: stored.id, if_version: stored.meta.version, spec };
    vec![update, Change::CreateTask(Box::new(task)), report]
}

/// Returns a random change that concerns the identity of data in feature level 5.
fn identity_change(state: &State, draw: u64) -> Change {
    let Some(node) = state.nodes().nth(usize::try_from(draw % 3).unwrap()) else { return data_change(state, draw) };
    let content =
        [DataContent::Empty, DataContent::Filled, DataContent::Filled][usize::try_from(draw / 3 % 3).unwrap()];
    let mark =
        DataMark { id: DataId::new(node.id.bits().try_into().unwrap_or(1) + draw / 9 % 2), generation: 0, content };
    let volumes = ["data0", "data1"].map(str::to_owned);
    if let Some(service) = state.service(service_id(u128::from(draw / 5 % 3 + 1))).filter(|_| draw.is_multiple_of(5)) {
        let view = DataView::of(state, service, service.current());
        return Change::SetDataClaims(vec![view.new_claim(&volumes[0], "/data", Slot::Replica(1), node.id)]);
    }
    let deleted = mark.id.filter(|_| draw.is_multiple_of(13)).into_iter().collect();
    // Feature level 9 adds the hostnames of replicas, and the public addresses of a node.
    let named_after =
        state.services().map(|it| (replica_key(&it.spec.name.folded(), 1), task_id(draw.into()))).collect();
    let public_addresses = Some(vec![[203, 0, 113, draw.to_le_bytes()[0]].into()]);
    let sources = volumes.clone().map(|name| (name, mark)).into();
    let marks = DataMarks { sources, deleted, named_after, ..DataMarks::default() };
    let volumes = volumes.map(|name| (name, DataKind::Local)).into();
    let data = NodeData { is_complete: true, volumes, marks, ..NodeData::default() };
    let description = Some(Box::new(NodeDescription { data, public_addresses, ..node.description.clone() }));
    Change::SetNodeStatus { node: node.id, status: node.status.clone(), description }
}

/// Returns a change of a certificate, a backup target, the notifications or a route in feature level
/// 5. Some are stale, or name a host that is taken.
fn site_change(state: &State, draw: u64) -> Change {
    let name = format!("site{}.test", draw % 3);
    let staleness = u64::from(draw.is_multiple_of(7));
    let is_removed = draw.is_multiple_of(11);
    match (draw % 5, state.services().filter(|it| !it.removing).nth(usize::from(draw.is_multiple_of(2)))) {
        (0 | 1, Some(service)) => {
            let mut spec = Box::new(service.spec.clone());
            spec.routes = vec![pb::HttpRoute { host: name, port: 80, ..Default::default() }];
            Change::UpdateService { service: service.id, if_version: service.meta.version, spec }
        }
        (2, _) => {
            let version = state.backup_target(&name).map_or(0, |it| it.version) + staleness;
            let target = pb::BackupTarget { name, version, created_at: draw, ..Default::default() };
            let record = Some(pb::backup_record::Record::Target(target));
            Change::SetBackupRecord(Box::new(pb::BackupRecord { record, is_removed }))
        }
        (3, _) => {
            let version = state.notify.0.version + staleness;
            Change::notify(pb::NotifyState { version, url: name, ..Default::default() })
        }
        _ => {
            let version = state.certificates.hosts.get(&name).map_or(0, |it| it.version) + staleness;
            Change::certificates(pb::CertificateUpdate {
                issuers: Some(pb::CertificateIssuers { blocked_until: draw, ..state.certificates.issuers.clone() }),
                hosts: vec![pb::HostRecord { host: name.clone(), version, advice_at: draw, ..Default::default() }],
                removed: if is_removed { vec![name] } else { Vec::new() },
            })
        }
    }
}

/// Returns the claims that the leader records from feature level 6. Some are repeated, and so outdated.
fn claim_changes(state: &State, draw: u64) -> Vec<Change> {
    let due = crate::data::record::due_claims(state, &Default::default()).changes;
    let repeated = due.iter().filter(|_| draw.is_multiple_of(2)).cloned().collect();
    [due, repeated].concat()
}

/// Creates a log with random changes.
fn record(level: FeatureLevel) -> Vec<u8> {
    let mut world = World::new(0);
    world.create_cluster(5);
    let cluster = Cluster { feature_level: level, ..Cluster::clone(world.state.cluster().unwrap()) };
    let cluster = Cluster { meta: skep_proto::model::Meta::default(), ..cluster };
    let (mut state, mut log) = (State::default(), Vec::new());
    let mut runner = TestRunner::deterministic();
    for index in 1..=TRANSACTIONS {
        let mut random = || random_change().new_tree(&mut runner).unwrap().current();
        let changes = match index {
            1 => vec![Change::PutCluster(Box::new(cluster.clone()))],
            _ if index % 4 == 0 => vec![object_change(&state, index * 7_919)],
            _ if index % 5 == 0 => vec![workload_change(&state, index * 7_919)],
            _ if index % 7 == 0 => vec![data_change(&state, index * 7_919)],
            _ if index % 9 == 0 => identity_changes(&state, index / 9 * 7_919),
            _ if index % 9 == 1 => claim_changes(&state, index),
            _ if index % 11 == 0 => vec![site_change(&state, index / 11 / 2)],
            _ if index % 3 == 0 => vec![random().change(&state), random().change(&state)],
            _ => vec![random().change(&state)],
        };
        let transaction = Transaction { at: Moment(index), ..transaction(index, changes) };
        codec::append_encoded(&mut log, std::slice::from_ref(&transaction));
        drop(state.apply(index, vec![transaction], &mut ChangedObjects::default()));
    }
    log
}

#[test]
fn recorded_raft_logs_still_produce_the_same_state() {
    if let Ok(level) = std::env::var("SKEP_RECORD_LOG") {
        let log = record(FeatureLevel(level.parse().unwrap()));
        let path = format!("{}/src/tests/level-{level}.log", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(&path, &log).unwrap();
        panic!("recorded {path}; its digest is {}", replay(&log));
    }
    for (level, log, digest) in RECORDED {
        assert_eq!(replay(log), digest, "the rules of feature level {level} have changed");
    }
}

#[test]
fn manager_that_starts_from_a_snapshot_reaches_the_same_state() {
    assert_snapshots_lose_nothing(RECORDED[RECORDED.len() - 1].1, 1);
}

/// Compares a manager that keeps running with one that starts from a snapshot every `period` entries.
pub(super) fn assert_snapshots_lose_nothing(log: &[u8], period: u64) {
    let (mut running, mut restarted) = (State::default(), State::default());
    for (index, transactions) in entries(log) {
        if !index.is_multiple_of(period) {
            drop(running.apply(index, transactions.clone(), &mut ChangedObjects::default()));
            drop(restarted.apply(index, transactions, &mut ChangedObjects::default()));
            continue;
        }
        let mut builder = StateBuilder::default();
        snapshot(&restarted).into_iter().for_each(|chunk| builder.add(chunk).unwrap());
        restarted = builder.finish(restarted.index());
        let [wanted, found] = [&mut running, &mut restarted].map(|state| {
            let results = state.apply(index, transactions.clone(), &mut ChangedObjects::default());
            // Sort the tasks, because their order in a snapshot depends on earlier inserts and
            // removals in the task table.
            let mut chunks = snapshot(state);
            chunks.iter_mut().for_each(|chunk| chunk.tasks.sort_by_key(Message::encode_to_vec));
            (results, chunks)
        });
        assert_eq!(found, wanted, "entry {index}");
    }
}

#[test]
fn recorded_raft_log_of_level_5_has_claims_that_tasks_have_made() {
    let mut state = State::default();
    let mut made = std::collections::BTreeSet::new();
    for (index, transactions) in entries(RECORDED[4].1) {
        drop(state.apply(index, transactions, &mut ChangedObjects::default()));
        made.extend(state.claims().iter().filter(|claim| claim.mark.id.is_some()).map(|claim| claim.since));
    }
    assert!(made.len() >= 5, "{made:?}");
}

#[test]
fn recorded_raft_log_of_level_9_has_claims_with_hostnames() {
    let mut state = State::default();
    assert!(entries(RECORDED[8].1).any(|(index, transactions)| {
        drop(state.apply(index, transactions, &mut ChangedObjects::default()));
        state.claims().iter().any(|claim| claim.named_after.is_some())
    }));
}

#[test]
fn only_the_leader_makes_claims_from_level_6() {
    let has_claims = |with_updates: bool| {
        let mut state = State::default();
        entries(RECORDED[5].1).any(|(index, mut transactions)| {
            transactions.retain(|it| with_updates || !matches!(it.changes[..], [Change::UpdateClaims(_), ..]));
            drop(state.apply(index, transactions, &mut ChangedObjects::default()));
            state.claims().iter().any(|claim| claim.mark.id.is_some())
        })
    };
    assert_eq!([true, false].map(has_claims), [true, false]);
}

#[test]
fn recorded_raft_log_exists_for_the_newest_feature_level() {
    assert_eq!(RECORDED.last().map(|(level, ..)| FeatureLevel(*level)), Some(NEWEST), "record a log for the new level");
}
