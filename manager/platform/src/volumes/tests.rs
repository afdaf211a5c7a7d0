//! Tests moves with the real orchestrator and scheduler, and with simulated nodes.

mod verdicts;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::mount::BindOptions;
use skep_proto::model::{
    Availability, DataKind, Mode, Mount, MountKind, MovePhase, NodeDescription, NodeState, ServiceId, ServiceName,
    ServiceSpec, TaskState, VolumeMove,
};
use skep_proto::pb;

use super::advance::{STALL_MAX, advance, after_report};
use super::listing::cluster_volumes;
use super::start::start;
use super::volume_orders;
use crate::fixture::{World, node_id, spec};
use skep_manager_state::store::{Change, ChangedObjects, State, Transaction};
use skep_manager_swarm::scheduler::SchedulePlan;
use skep_manager_swarm::{orchestrator, scheduler};

/// The state of a volume on the disk of a simulated node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskCopy {
    Current,
    Leaving,
    Incoming,
    Old,
}

/// Three nodes. The service `db` runs on the first one, with the volumes `data` and `wal`.
#[derive(Debug)]
struct MoveBed {
    world: World,
    db: ServiceId,
    disks: BTreeMap<(u32, String), DiskCopy>,
    /// The node that reports an error instead of a copy.
    broken: Option<u32>,
}

fn mounting(name: &str, mode: Mode, volumes: &[&str]) -> ServiceSpec {
    let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..spec(mode) };
    let mount = |name: &&str| Mount { source: (*name).to_owned(), target: format!("/{name}"), ..Mount::default() };
    spec.task.container.mounts = volumes.iter().map(mount).collect();
    spec
}

const SINGLE: Mode = Mode::Replicated { replicas: 1 };

impl MoveBed {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(edit: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut world = World::new(3);
        world.create_cluster(5);
        let mut spec = mounting("db", SINGLE, &["data", "wal"]);
        edit(&mut spec);
        let db = world.create(spec);
        let mut bed = Self { world, db, disks: BTreeMap::new(), broken: None };
        bed.add_volumes(1, &["data", "wal"]);
        (2..=3).for_each(|node| bed.describe(node));
        bed.settle();
        assert_eq!(bed.nodes_of(db), [1]);
        bed
    }

    fn add_volumes(&mut self, node: u32, names: &[&str]) {
        self.disks.extend(names.iter().map(|name| ((node, (*name).to_owned()), DiskCopy::Current)));
        self.describe(node);
    }

    fn description(&self, node: u32) -> NodeDescription {
        let mut description = self.world.state.node(node_id(node)).unwrap().description.clone();
        let copies = self.disks.iter().filter(|((at, _), copy)| *at == node && **copy != DiskCopy::Incoming);
        let kind = |copy: &DiskCopy| if *copy == DiskCopy::Old { DataKind::Old } else { DataKind::Local };
        description.data.volumes = copies.map(|((_, name), copy)| (name.clone(), kind(copy))).collect();
        description.data.is_complete = true;
        description
    }

    fn describe(&mut self, node: u32) {
        self.send_description(node, self.description(node));
    }

    fn send_description(&mut self, node: u32, description: NodeDescription) {
        let status = self.world.state.node(node_id(node)).unwrap().status.clone();
        self.world.apply(vec![Change::SetNodeStatus {
            node: node_id(node),
            status,
            description: Some(description.into()),
        }]);
    }

    fn request(&mut self, [volume, source, target]: [&str; 3]) -> Result<Vec<VolumeMove>, String> {
        let request = pb::MoveVolumesRequest {
            volume: volume.into(),
            source: source.into(),
            target: target.into(),
            drains: false,
        };
        self.begin(&request)
    }

    fn begin(&mut self, request: &pb::MoveVolumesRequest) -> Result<Vec<VolumeMove>, String> {
        let (able, seed) = ((1..=3).map(node_id).collect(), self.world.seed());
        let (moves, _) = start(&self.world.state, request, &able, seed).map_err(|error| error.to_string())?;
        let new = moves.iter().filter(|it| it.version == 0);
        self.world.apply(new.map(|it| Change::SetVolumeMove(Box::new(it.clone()))).collect());
        Ok(moves)
    }

    fn lead(&mut self) {
        for it in self.world.state.volume_moves().cloned().collect::<Vec<_>>() {
            self.world.apply(advance(&self.world.state, &it, (self.world.now, self.world.led_since)));
        }
    }

    fn run_tasks(&mut self) {
        let world = &mut self.world;
        for service in world.state.services().map(|service| service.id).collect::<Vec<_>>() {
            let seed = world.seed();
            world.commit(&orchestrator::plan(&world.state, service, (world.now, world.led_since), seed).transactions);
        }
        let seed = world.seed();
        let placed = scheduler::plan(&world.state, world.now, seed).placed;
        let ids: Vec<_> = placed.iter().map(|placed| placed.task).collect();
        world.commit(SchedulePlan::transaction(placed, world.now).as_slice());
        assert!(
            ids.iter().all(|id| world.state.task(*id).unwrap().holds_resources()),
            "the store accepts each placement"
        );
        world.run_agents();
    }

    /// Does what an agent does with its orders.
    fn follow_orders(&mut self, node: u32) {
        if self.world.state.node(node_id(node)).is_none_or(|node| node.status.state == NodeState::Down) {
            return;
        }
        let orders = volume_orders(&self.world.state, node_id(node)).orders.into_iter();
        let moves: Vec<VolumeMove> = orders.map(|order| order.state.unwrap().try_into().unwrap()).collect();
        let is_open = |name| moves.iter().any(|it| it.phase != MovePhase::Failed && it.volumes.contains(name));
        for ((at, name), copy) in &self.disks.clone() {
            match copy {
                _ if *at != node || is_open(name) => {}
                DiskCopy::Leaving => drop(self.disks.insert((node, name.clone()), DiskCopy::Current)),
                DiskCopy::Incoming => drop(self.disks.remove(&(node, name.clone()))),
                _ => {}
            }
        }
        for it in &moves {
            let is_target = it.target == node_id(node);
            let has = |at, copy| {
                it.volumes
                    .iter()
                    .all(|name| self.disks.iter().any(|(key, it)| (node_id(key.0), &key.1, *it) == (at, name, copy)))
            };
            let (copy, is_done) = match (it.phase, is_target) {
                (MovePhase::Queued | MovePhase::Stopping, _) => continue,
                (MovePhase::Checking | MovePhase::Failed, _) => (None, true),
                (MovePhase::Copying, false) => (Some(DiskCopy::Leaving), true),
                (MovePhase::Copying, true) => (Some(DiskCopy::Incoming), has(it.source, DiskCopy::Leaving)),
                (MovePhase::Committed, false) => (Some(DiskCopy::Old), true),
                (MovePhase::Committed, true) => {
                    assert!(has(it.target, DiskCopy::Incoming), "the target still has its copy");
                    (Some(DiskCopy::Current), true)
                }
            };
            self.disks.extend(it.volumes.iter().filter_map(|name| Some(((node, name.clone()), copy?))));
            let error =
                if self.broken == Some(node) && it.phase == MovePhase::Copying { "has a full disk" } else { "" };
            let phase = pb::VolumeMovePhase::from(it.phase).into();
            let report = pb::VolumeMoveReport {
                id: it.id.to_bytes(),
                phase,
                is_done,
                error: error.into(),
                ..Default::default()
            };
            let next = after_report(&self.world.state, node_id(node), &report);
            self.world.apply(next.into_iter().map(|next| Change::SetVolumeMove(Box::new(next))).collect());
        }
        self.describe(node);
    }

    /// Lets one party act, and checks that the database has its data.
    fn step(&mut self, number: u32) {
        match number % 5 {
            0 => self.lead(),
            4 => self.run_tasks(),
            node => self.follow_orders(node),
        }
        let current = self.disks.iter().filter(|((_, name), copy)| name == "data" && **copy == DiskCopy::Current);
        let current: Vec<_> = current.map(|((node, _), _)| node_id(*node)).collect();
        assert!(current.len() <= 1, "{:?}", self.disks);
        for task in self.world.state.tasks_of(self.db).filter(|task| task.holds_resources()) {
            assert_eq!(current, [task.node.unwrap()], "{:?}", self.disks);
        }
    }

    fn settle(&mut self) {
        (0..150).for_each(|number| self.step(number));
    }

    fn run_until(&mut self, holds: impl Fn(&VolumeMove) -> bool) {
        let found = (0..150).any(|number| {
            self.step(number);
            holds(self.last_move())
        });
        assert!(found, "{:?}", self.last_move());
    }

    fn last_move(&self) -> &VolumeMove {
        self.world.state.nodes().flat_map(|node| &node.status.volume_moves).max_by_key(|it| it.version).unwrap()
    }

    fn nodes_of(&self, service: ServiceId) -> Vec<u128> {
        self.world.running(service).iter().map(|task| task.node.unwrap().bits()).collect()
    }

    fn listing(&self) -> Vec<String> {
        let line = |it: pb::ClusterVolume| format!("{} {} {} {}", it.name, it.node_name, it.state, it.users.join(","));
        cluster_volumes(&self.world.state, &BTreeMap::new()).into_iter().map(line).collect()
    }
}

#[test]
fn last_move_drains_its_source_unless_another_one_has_failed() {
    use skep_proto::model::Availability::{Active, Drain};
    for (fails, expected) in [(false, Drain), (true, Active)] {
        let mut bed = MoveBed::new();
        bed.add_volumes(1, &["other"]);
        bed.world.create(mounting("other", SINGLE, &["other"]));
        bed.settle();
        let availability = |bed: &MoveBed| bed.world.state.node(node_id(1)).unwrap().spec.availability;
        let moves = bed.begin(&pb::MoveVolumesRequest { source: "n1".into(), drains: true, ..Default::default() });
        let first = bed.world.state.volume_moves().find(|it| it.id == moves.as_ref().unwrap()[0].id).unwrap().clone();
        if fails {
            bed.world.apply(vec![Change::SetVolumeMove(Box::new(first.failed("no room".into())))]);
        }
        bed.run_until(|it| it.phase == MovePhase::Committed);
        assert_eq!(availability(&bed), Active);
        bed.settle();
        assert_eq!(availability(&bed), expected);
    }
}

#[test]
fn all_users_and_their_volumes_move_together_and_back() {
    let mut bed = MoveBed::new();
    bed.add_volumes(1, &["dumps", "other"]);
    let backup = bed.world.create(mounting("backup", SINGLE, &["wal", "dumps"]));
    let other = bed.world.create(mounting("other", SINGLE, &["other"]));
    bed.settle();
    let moves = bed.request(["data", "", "n2"]).unwrap();
    assert_eq!(moves[0].volumes, ["data", "dumps", "wal"]);
    assert_eq!(bed.request(["wal", "", "n2"]).unwrap()[0].id, moves[0].id, "the same request finds the move");
    assert!(bed.request(["data", "", "n3"]).unwrap_err().contains("another move"));
    bed.settle();
    assert_eq!([bed.db, backup, other].map(|id| bed.nodes_of(id)), [[2], [2], [1]]);
    assert_eq!(bed.world.state.tasks_of(other).count(), 1);
    assert_eq!(bed.listing()[5..], ["wal n1 old ", "wal n2 current backup,db"]);

    bed.request(["data", "", "n1"]).unwrap();
    bed.settle();
    assert_eq!([bed.db, backup].map(|id| bed.nodes_of(id)), [[1], [1]]);
    assert_eq!(bed.world.state.volume_moves().count(), 0);
}

#[test]
fn exactly_one_copy_is_current_after_a_crash_at_any_step() {
    let mut outcomes = BTreeMap::new();
    for (steps, crashed) in (0..60).flat_map(|steps| (0..=2).map(move |crashed| (steps, crashed))) {
        let mut bed = MoveBed::new();
        bed.request(["data", "", "n2"]).unwrap();
        (0..steps).for_each(|number| bed.step(number));
        let was_committed = bed.last_move().phase == MovePhase::Committed;
        if crashed == 0 {
            // A new leader has only the stored form of the nodes.
            for node in 1..=2 {
                let node = bed.world.state.node(node_id(node)).unwrap();
                assert_eq!(**node, pb::Node::from(&**node).try_into().unwrap());
            }
            bed.world.wait(2 * STALL_MAX);
            bed.world.led_since = bed.world.now;
        } else {
            bed.world.set_node_state(crashed, NodeState::Down);
            bed.settle();
            bed.world.set_node_state(crashed, NodeState::Ready);
        }
        bed.settle();
        let (home, listed) = match was_committed || crashed == 0 {
            true => (2, vec!["data n1 old ", "data n2 current db", "wal n1 old ", "wal n2 current db"]),
            false => (1, vec!["data n1 current db", "wal n1 current db"]),
        };
        assert_eq!(bed.nodes_of(bed.db), [home], "node {crashed} after {steps} steps");
        assert_eq!(bed.listing(), listed, "node {crashed} after {steps} steps");
        assert!(bed.last_move().is_settled() && bed.disks.len() == listed.len(), "{:?}", bed.disks);
        *outcomes.entry((crashed, home)).or_insert(0) += 1;
    }
    assert_eq!(outcomes.len(), 5, "each node has crashed before and after the commit: {outcomes:?}");
}

#[test]
fn failed_copy_restarts_the_users_where_they_were() {
    let mut bed = MoveBed { broken: Some(2), ..MoveBed::new() };
    bed.request(["data", "", "n2"]).unwrap();
    bed.settle();
    assert_eq!((bed.last_move().phase, bed.last_move().error.as_str()), (MovePhase::Failed, "node n2 has a full disk"));
    assert_eq!((bed.nodes_of(bed.db), bed.disks.len()), (vec![1], 2));
    assert!(bed.world.state.tasks_of(bed.db).any(|task| task.status.state == TaskState::Shutdown));
}

#[test]
fn move_fails_without_progress_or_after_a_change_of_its_users() {
    let copying = || {
        let mut bed = MoveBed::new();
        bed.request(["data", "", "n2"]).unwrap();
        bed.run_until(|it| it.phase == MovePhase::Copying);
        bed
    };
    let mut bed = copying();
    bed.world.wait(STALL_MAX);
    bed.lead();
    assert_eq!(bed.last_move().phase, MovePhase::Copying);
    bed.world.wait(Duration::from_secs(1));
    bed.lead();
    assert!(bed.last_move().error.contains("no progress for 5 minutes"));

    let mut bed = copying();
    bed.add_volumes(1, &["more"]);
    bed.world.update(bed.db, |spec| *spec = mounting("db", SINGLE, &["data", "wal", "more"]));
    bed.settle();
    assert!(bed.last_move().error.contains("volume more"));
    assert_eq!(bed.nodes_of(bed.db), [1]);
}

#[test]
fn stale_descriptions_do_not_undo_the_commit() {
    let mut bed = MoveBed::new();
    let stale = [1, 2].map(|node| (node, bed.description(node)));
    bed.request(["data", "", "n2"]).unwrap();
    bed.run_until(|it| it.phase == MovePhase::Committed);
    stale.into_iter().for_each(|(node, description)| bed.send_description(node, description));
    assert_eq!(bed.listing()[..2], ["data n1 old ", "data n2 current db"]);
    bed.settle();
    bed.add_volumes(1, &["data"]);
    assert_eq!(bed.listing()[0], "data n1 current ", "a later description counts");
}

#[test]
fn store_refuses_steps_out_of_order() {
    let is_accepted = |state: &State, next: VolumeMove| {
        let transaction = Transaction { changes: vec![Change::SetVolumeMove(Box::new(next))], at: Default::default() };
        state.clone().apply(state.index() + 1, vec![transaction], &mut ChangedObjects::default())[0].is_ok()
    };
    let mut bed = MoveBed::new();
    let new = bed.request(["data", "", "n2"]).unwrap().remove(0);
    let rival = VolumeMove::new(skep_proto::model::VolumeMoveId::new(1), new.source, node_id(3), new.volumes);
    assert!(!is_accepted(&bed.world.state, rival));
    bed.run_until(|it| it.phase == MovePhase::Stopping);
    assert!(!is_accepted(&bed.world.state, bed.last_move().in_phase(MovePhase::Copying)), "a task still runs");
    bed.run_until(|it| it.phase == MovePhase::Copying);
    assert!(!is_accepted(&bed.world.state, bed.last_move().in_phase(MovePhase::Committed)), "there is no copy");
    let late_failure = bed.last_move().failed("late".into());
    assert!(is_accepted(&bed.world.state, late_failure.clone()));
    bed.run_until(|it| it.phase == MovePhase::Committed);
    assert!(!is_accepted(&bed.world.state, late_failure));
    assert!(!is_accepted(&bed.world.state, bed.last_move().failed("late".into())));
}

#[test]
fn impossible_moves_are_refused_with_their_reason() {
    let refusal = |mut bed: MoveBed, request| bed.request(request).unwrap_err();
    let to_n2 = ["data", "", "n2"];
    assert!(refusal(MoveBed::new(), ["nope", "", "n2"]).contains("no node has it"));
    assert!(refusal(MoveBed::new(), ["data", "", "n1"]).contains("already on node n1"));
    assert!(refusal(MoveBed::new(), ["data", "n3", "n2"]).contains("n3 has no volume data"));
    let pinned = MoveBed::with(|spec| spec.task.placement.constraints = vec!["node.hostname!=n2".parse().unwrap()]);
    assert!(refusal(pinned, to_n2).contains("service db exclude node n2"));
    for (read_only, advice) in [(false, "path /srv/db of node n1"), (true, "path /srv/db; create it on node n2")] {
        let (mut bed, kind) = (MoveBed::new(), MountKind::Bind(BindOptions::default()));
        let path = Mount { kind, source: "/srv/db".into(), read_only, ..Mount::default() };
        bed.world.update(bed.db, |spec| spec.task.container.mounts.push(path));
        for (node, kind) in [(1, DataKind::Local), (2, DataKind::Missing)] {
            let mut description = bed.description(node);
            description.data.paths.insert("/srv/db".into(), kind);
            bed.send_description(node, description);
        }
        assert!(refusal(bed, to_n2).contains(advice));
    }

    let edited = |edit: &dyn Fn(&mut MoveBed)| {
        let mut bed = MoveBed::new();
        edit(&mut bed);
        refusal(bed, to_n2)
    };
    assert!(edited(&|bed| bed.add_volumes(2, &["wal"])).contains("n2 has a different volume wal"));
    assert!(edited(&|bed| bed.add_volumes(3, &["data"])).contains("--from"));
    assert!(edited(&|bed| bed.world.set_availability(2, Availability::Drain)).contains("n2 accepts no tasks"));
    assert!(edited(&|bed| bed.world.set_node_state(1, NodeState::Down)).contains("n1 is not ready"));
    let global = |bed: &mut MoveBed| {
        bed.world.create(mounting("agent", Mode::Global, &["wal"]));
        bed.settle();
    };
    assert!(edited(&global).contains("global service agent"));
}

#[test]
fn drain_moves_one_group_at_a_time_and_leaves_unused_volumes() {
    let mut bed = MoveBed::new();
    bed.add_volumes(1, &["cache-1", "unused"]);
    let cache = bed.world.create(mounting("cache", SINGLE, &["cache-{{.Task.Slot}}"]));
    bed.settle();
    let moves = bed.request(["", "n1", ""]).unwrap();
    assert_eq!(moves.iter().map(|it| it.volumes.join(" ")).collect::<Vec<_>>(), ["cache-1", "data wal"]);
    bed.world.set_availability(1, Availability::Drain);
    for number in 0..200 {
        bed.step(number);
        assert!(
            bed.world.state.volume_moves().filter(|it| it.phase > MovePhase::Queued && !it.has_ended()).count() <= 1
        );
    }
    assert_eq!([cache, bed.db].map(|id| bed.nodes_of(id)), [[2], [3]]);
}

#[test]
fn managers_do_not_believe_in_a_copy_that_the_target_has_lost() {
    // Without an error, the target has lost its disk right after the installation.
    for error in ["has lost its copy", ""] {
        let mut bed = MoveBed::new();
        bed.request(["data", "", "n2"]).unwrap();
        bed.run_until(|it| it.phase == MovePhase::Committed);
        let report = pb::VolumeMoveReport {
            id: bed.last_move().id.to_bytes(),
            phase: pb::VolumeMovePhase::Committed.into(),
            is_done: true,
            error: error.into(),
            ..Default::default()
        };
        let next = after_report(&bed.world.state, node_id(2), &report).unwrap();
        bed.world.apply(vec![Change::SetVolumeMove(Box::new(next))]);
        if error.is_empty() {
            bed.describe(2);
        }
        assert_eq!(bed.world.state.node(node_id(2)).unwrap().description.data.kind("data"), Some(DataKind::Missing));
    }
}
