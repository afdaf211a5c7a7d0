//! Tests of the rise from earlier levels.

use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::{
    Availability, Cluster, DataKind, FeatureLevel, Mode, Mount, NodeId, ServiceId, ServiceName, ServiceSpec, Slot,
};
use skep_proto::pb;

use super::{claims, log};
use crate::data::DataView;
use crate::fixture::records::transaction;
use crate::fixture::{World, replicated};
use skep_manager_state::feature::{NEWEST, OLDEST};
use skep_manager_state::store::EarlierView;
use skep_manager_state::store::{Change, ChangedObjects, Refusal, State};

const PER_SLOT: &str = "data-{{.Task.Slot}}";

fn with_volume(name: &str, replicas: u32, volume: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(replicas) };
    spec.task.container.mounts = vec![Mount { source: volume.into(), ..Mount::default() }];
    spec
}

fn scale(world: &mut World, service: ServiceId, replicas: u32) -> Vec<Option<NodeId>> {
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas });
    world.settle_with_scheduler(service);
    world.nodes_of_slots(service)
}

/// Returns a swarm of an earlier level with a running service. Only the records of that level say where its data is.
fn old_swarm(level: u32, spec: ServiceSpec) -> (World, ServiceId) {
    let mut world = World::new(9);
    world.create_cluster(0);
    let cluster = Cluster { feature_level: FeatureLevel(level), ..Cluster::clone(world.state.cluster().unwrap()) };
    world.apply(vec![Change::PutCluster(Box::new(cluster))]);
    let service = world.create(spec);
    world.settle_with_scheduler(service);
    (world, service)
}

/// Deletes the claims, which no leader has made at these levels, and raises the level.
fn rise(world: &mut World) {
    for key in world.state.claims.iter().map(|claim| claim.key()).collect::<Vec<_>>() {
        world.state.claims.set(key, None);
    }
    world.apply(vec![Change::RaiseFeatureLevel(NEWEST)]);
}

#[test]
fn stopped_service_returns_to_its_data_after_the_rise() {
    for (level, replicas, volume) in
        [(3, 1, "data"), (3, 4, PER_SLOT), (4, 1, "data"), (4, 4, PER_SLOT), (7, 1, "data")]
    {
        let (mut world, db) = old_swarm(level, with_volume("db", replicas, volume));
        let homes = world.nodes_of_slots(db);
        scale(&mut world, db, 0);
        rise(&mut world);
        assert_eq!(scale(&mut world, db, replicas), homes, "{volume} at level {level}");
    }
}

#[test]
fn successor_of_a_removed_service_waits_for_its_data_after_the_rise() {
    for (level, name, volume) in [(3, "db", "data"), (3, "pg", PER_SLOT), (4, "pg", "data"), (7, "db", PER_SLOT)] {
        let (mut world, db) = old_swarm(level, with_volume("db", 1, volume));
        let (homes, home) = (world.nodes_of_slots(db), world.first_node(db));
        world.remove(db);
        world.settle_with_scheduler(db);
        rise(&mut world);
        world.set_availability(home, Availability::Drain);
        let next = world.create(with_volume(name, 1, volume));
        world.settle_with_scheduler(next);
        assert_eq!(world.nodes_of_slots(next), [None], "{volume} at level {level}");
        world.set_availability(home, Availability::Active);
        world.settle_with_scheduler(next);
        assert_eq!(world.nodes_of_slots(next), homes, "{volume} at level {level}");
    }
}

#[test]
fn service_that_has_grown_keeps_its_original_data_after_the_rise() {
    let (mut world, db) = old_swarm(4, with_volume("db", 1, "data"));
    let homes = world.nodes_of_slots(db);
    scale(&mut world, db, 5);
    rise(&mut world);
    assert_eq!(world.state.claims.iter().map(|claim| Some(claim.node)).collect::<Vec<_>>(), homes);
    assert_eq!(scale(&mut world, db, 1), homes);
}

#[test]
fn converted_claim_follows_the_first_report_of_its_node() {
    let filled = DataMark { id: DataId::new(7), generation: 0, content: DataContent::Filled };
    for (kind, mark) in [(DataKind::Local, Some(filled)), (DataKind::Missing, None)] {
        let (mut world, db) = old_swarm(3, with_volume("db", 1, "data"));
        let home = world.first_node(db);
        scale(&mut world, db, 0);
        rise(&mut world);
        let node = world.state.node(crate::fixture::node_id(home)).unwrap().clone();
        let mut description = Box::new(node.description.clone());
        description.data.volumes.insert("data".to_owned(), kind);
        description.data.marks.sources.extend(mark.map(|mark| ("data".to_owned(), mark)));
        world.apply(vec![Change::SetNodeStatus {
            node: node.id,
            status: node.status.clone(),
            description: Some(description),
        }]);
        world.settle_with_scheduler(db);
        assert_eq!(world.state.claims.iter().map(|claim| claim.mark).collect::<Vec<_>>(), Vec::from_iter(mark));
    }
}

/// Raises a copy of the state, and compares the homes of its slots. Returns the number of these slots.
fn assert_rise_keeps_homes(old: &State) -> usize {
    let mut new = old.clone();
    let rise = transaction(1, vec![Change::RaiseFeatureLevel(NEWEST)]);
    new.apply(old.index() + 1, vec![rise], &mut ChangedObjects::default()).remove(0).unwrap();
    assert!(new.nodes().all(|node| node.status.kept_volumes.is_empty()));
    let mut count = 0;
    for service in old.services().filter(|it| !it.removing) {
        let after = new.service(service.id).unwrap();
        assert!(after.placement_status.volume_nodes.is_empty() && after.placement_status.last_node.is_none());
        let slots = service.placement_status.volume_nodes.keys().copied().map(Slot::Replica);
        let slots =
            if service.spec.task.has_slot_data() { slots.collect() } else { vec![old.earlier_only_slot(service)] };
        for slot in slots {
            let view = EarlierView::of(old, service, service.current());
            // Claims outrank the records, and the living rules read them.
            let living = DataView::of(old, service, service.current());
            let by_records = view.ties(slot).is_empty() && living.ties(slot).is_empty();
            let expected = if by_records { view.home(slot, None) } else { living.home(slot, None) };
            let Some((home, _)) = expected else { continue };
            let found = DataView::of(&new, after, after.current()).home(slot, None).map(|(node, _)| node);
            let claims: Vec<_> = new.claims.of_service(&service.spec.name.folded()).collect();
            let data = found.and_then(|id| new.node(id)).map(|it| &it.description.data);
            // A record did not follow its volume to a newer generation on another node, but a claim does.
            let has_moved = claims.iter().filter(|it| it.node == home && it.mark.id.is_some()).any(|claim| {
                let mark = data.and_then(|it| it.marks.sources.get(&claim.source));
                mark.is_some_and(|it| it.id == claim.mark.id && it.generation > claim.mark.generation)
            });
            let entry = old.index();
            assert!(
                found == Some(home) || has_moved,
                "{slot:?} after {entry}: {found:?} for {home}; {claims:?} {data:?}"
            );
            count += 1;
        }
    }
    count
}

#[test]
fn rise_at_any_entry_of_an_old_log_keeps_the_home_of_each_slot() {
    let logs = log::RECORDED.iter().map(|(_, log, _)| log.to_vec()).chain([5, 8].map(claims::log));
    let mut compared = 0;
    for log in logs {
        let mut state = State::default();
        for (index, transactions) in log::entries(&log) {
            drop(state.apply(index, transactions, &mut ChangedObjects::default()));
            if state.feature_level() < FeatureLevel(8) && index.is_multiple_of(3) {
                compared += assert_rise_keeps_homes(&state);
            }
        }
    }
    assert!(compared > 500, "{compared}");
}

#[test]
fn old_state_takes_no_change_but_the_rise() {
    let remove = Change::RemoveService { service: ServiceId::new(1), if_version: 1 };
    assert_eq!([FeatureLevel(7), OLDEST].map(|level| remove.missing_level(level)), [Some(OLDEST), None]);
    assert_eq!(Change::RaiseFeatureLevel(NEWEST).missing_level(FeatureLevel(1)), None);
}

#[test]
fn change_with_a_new_field_needs_the_newest_level() {
    for (needed_pause_ms, needed) in [(0, None), (1, Some(NEWEST))] {
        let repositories =
            vec![pb::RepositoryStatus::default(), pb::RepositoryStatus { needed_pause_ms, ..Default::default() }];
        let volume = pb::VolumeBackup { repositories, ..Default::default() };
        let change = Change::put_backup(pb::backup_record::Record::Volume(volume));
        assert_eq!([OLDEST, NEWEST].map(|level| change.missing_level(level)), [needed, None]);
    }
}

#[test]
fn level_can_only_rise() {
    let (mut world, _) = old_swarm(7, replicated(0));
    for level in [6, 7] {
        let rise = transaction(1, vec![Change::RaiseFeatureLevel(FeatureLevel(level))]);
        let results = world.state.apply(world.state.index() + 1, vec![rise], &mut ChangedObjects::default());
        assert!(matches!(results[0], Err(Refusal::Cluster(_))), "level {level}");
    }
}
