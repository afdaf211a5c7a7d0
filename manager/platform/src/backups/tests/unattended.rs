//! Tests when the leader recovers a stack without a user.

use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::stack::{NAMESPACE_LABEL, RECOVER_LABEL};
use skep_proto::model::{Availability, DownCause, Moment, OnDisconnect, Seed, TaskId};

use super::undo::save;
use super::*;
use crate::backups::recovery::{LostNode, RecoveryDraft};
use crate::backups::recovery_notes;
use crate::backups::removal::cancellation;
use crate::backups::unattended::{Decision, Hold, RecoveryOutlook, lost_stacks};
use skep_manager_swarm::requests::FreeDisks;

const MINUTE: Duration = Duration::from_secs(60);
const AFTER: Duration = Duration::from_secs(300);

/// The stack `shop` with the label. Its two services have one volume each, and a task, on node 1.
struct Shop {
    world: World,
    tasks: Vec<TaskId>,
    leading_since: Moment,
}

impl Shop {
    fn new(on_disconnect: OnDisconnect) -> Self {
        let mut world = World::new(3);
        world.create_cluster(2);
        let target = pb::BackupTarget { name: "safe".into(), location: "/safe".into(), ..Default::default() };
        world.apply(vec![Change::put_backup(Record::Target(target))]);
        let mut tasks = Vec::new();
        for (id, name) in [(1, "db"), (2, "uploads")] {
            let mut spec = replicated(1);
            spec.name = ServiceName::new(name).unwrap();
            spec.labels = [(NAMESPACE_LABEL, "shop"), (RECOVER_LABEL, "5m")].map(|(a, b)| (a.into(), b.into())).into();
            spec.task.on_disconnect = on_disconnect;
            spec.task.container.mounts = vec![Mount { source: name.into(), target: "/d".into(), ..Mount::default() }];
            let service = world.create(spec.clone());
            let mark = report_volume(&mut world, 1, name, id);
            let claim =
                DataView::of_spec(&world.state, service, &spec).new_claim(name, "/d", Slot::Replica(1), node_id(1));
            world.apply(vec![Change::SetDataClaims(vec![DataClaim { mark, ..claim }])]);
            tasks.push(world.task(service, Slot::Replica(1)));
        }
        world.place();
        tasks.iter().for_each(|task| world.report(*task, TaskState::Running));
        Self { leading_since: world.now, world, tasks }
    }

    /// Returns the stack after node 1 has gone down with snapshots of this age.
    fn lost(age: Duration) -> Self {
        let mut shop = Self::new(OnDisconnect::StopAfter(AFTER));
        save(&mut shop.world);
        shop.world.wait(age);
        shop.world.set_node_state(1, NodeState::Down);
        shop
    }

    fn fence(&mut self) {
        self.tasks.iter().for_each(|task| self.world.report_by_manager(*task, TaskState::Orphaned));
    }

    fn due() -> Self {
        let mut shop = Self::lost(MINUTE);
        shop.world.wait(AFTER + MINUTE);
        shop.fence();
        shop
    }

    fn decide(&self) -> Option<Decision> {
        let World { state, now, .. } = &self.world;
        lost_stacks(state, &Default::default()).first().map(|it| it.decide(state, self.leading_since, *now))
    }

    fn edit_node(&mut self, availability: Availability, cause: DownCause) {
        self.world.set_availability(1, availability);
        let Node { id: node, mut status, .. } = Node::clone(self.world.state.node(node_id(1)).unwrap());
        status.down_cause = cause;
        self.world.apply(vec![Change::SetNodeStatus { node, status, description: None }]);
    }

    /// Plans the recovery with the last snapshots, after `edit` has changed them. Starts it unless it is refused.
    fn start(&mut self, edit: impl Fn(&mut pb::VolumeSnapshot)) -> Result<(), String> {
        let (seed, state) = (self.world.seed(), &self.world.state);
        let snapshot = |record: &pb::VolumeBackup| pb::VolumeSnapshot {
            id: "0123456789".to_owned(),
            backup: record.name.clone(),
            target: "safe".to_owned(),
            created_at: record.saved_at().unwrap(),
            epoch: state.epoch_of_claims(),
            files: 1,
            ..Default::default()
        };
        let mut found =
            pb::VolumeSnapshots { snapshots: state.volume_backups().map(snapshot).collect(), errors: Vec::new() };
        edit(&mut found.snapshots[0]);
        let standbys = &Default::default();
        let lost = lost_stacks(state, standbys).remove(0);
        let (node, disks) = (&LostNode::of_stack(lost.node, lost.name), &FreeDisks([].into()));
        let plan = RecoveryDraft { state, node, found: &found, disks, standbys, now: self.world.now }.plan(seed);
        lost.refusal(state, &plan, &found).map_or(Ok(()), |hold| Err(hold.to_string()))?;
        self.world.apply(plan.reply.jobs.into_iter().flat_map(jobs::put).collect());
        Ok(())
    }

    fn restores(&mut self) -> Vec<pb::BackupJob> {
        lead(&mut self.world);
        self.world.state.backup_jobs().filter(|it| it.kind() == Kind::Restore).cloned().collect()
    }
}

#[test]
fn long_pauses_slow_the_minute_and_the_outlook_names_the_real_loss() {
    let mut shop = Shop::new(OnDisconnect::StopAfter(AFTER));
    let outlook = |world: &World| {
        let service = world.state.service_by_name("db").unwrap();
        let outlook = RecoveryOutlook::of(&world.state, service.id, &service.spec).unwrap();
        outlook.gist() + &outlook.figures()
    };
    assert!(outlook(&shop.world).ends_with("on its standby, without about 10 seconds of writes"));
    let service = shop.world.state.service_by_name("db").unwrap().id;
    shop.world.update(service, |spec| drop(spec.labels.insert(POLICY_LABEL.into(), "tar_command=dump".into())));
    shop.world.wait(MINUTE);
    assert!(outlook(&shop.world).contains("about a minute of writes (if its snapshots prove too costly"));
    let mut minutes = Vec::new();
    for minute in 0..=12 {
        let pause_ms = if minute < 4 { 60 } else { 2_000 };
        let jobs = lead(&mut shop.world);
        minutes.extend(jobs.first().map(|_| minute));
        jobs.into_iter().for_each(|job| finish(&mut shop.world, pb::BackupJob { pause_ms, ..job }));
        if minute == 3 {
            assert!(outlook(&shop.world).ends_with("a minute of writes (each snapshot pauses the services for 60ms)"));
        }
        shop.world.wait(MINUTE);
    }
    assert_eq!(minutes, [0, 1, 2, 3, 4, 5, 6]);
    let slow = "MORE than a minute of writes: it loses up to 8 minutes of writes, with a snapshot every 8 minutes, \
                because each snapshot pauses the services for 2s";
    assert!(outlook(&shop.world).ends_with(slow), "{}", outlook(&shop.world));
    shop.world.set_node_state(1, NodeState::Down);
    assert!(matches!(shop.decide(), Some(Decision::DueAt(_))), "a snapshot within the pace is not overdue");
}

#[test]
fn volume_without_a_standby_gets_a_snapshot_each_minute() {
    let mut shop = Shop::new(OnDisconnect::StopAfter(AFTER));
    assert_eq!((save(&mut shop.world).len(), save(&mut shop.world).len()), (2, 0));
    shop.world.wait(MINUTE);
    assert_eq!(save(&mut shop.world).len(), 2);
}

#[test]
fn recovery_is_left_to_a_person_for_each_doubt() {
    let held = |hold| Some(Decision::Held(hold));
    assert_eq!(Shop::due().decide(), Some(Decision::Due));
    assert_eq!(Shop::lost(4 * MINUTE).decide(), held(Hold::Stale("volume db".into(), 4 * MINUTE)));
    for (on_disconnect, hold) in [
        (OnDisconnect::Keep, Hold::Unfenced("db".into())),
        (OnDisconnect::StopAfter(AFTER), Hold::Unsaved("volume db".into())),
    ] {
        let mut shop = Shop::new(on_disconnect);
        shop.world.set_node_state(1, NodeState::Down);
        shop.world.wait(HOUR);
        assert_eq!(shop.decide(), held(hold.clone()));
        shop.fence();
        assert_eq!(shop.decide(), held(hold));
    }
    for (availability, cause, hold) in [
        (Availability::Pause, DownCause::Unspecified, Hold::Paused),
        (Availability::Drain, DownCause::Unspecified, Hold::Paused),
        (Availability::Pause, DownCause::DaemonLost, Hold::Withdrawn),
        (Availability::Active, DownCause::DaemonLost, Hold::DaemonLost),
    ] {
        let mut shop = Shop::due();
        shop.edit_node(availability, cause);
        assert_eq!(shop.decide(), held(hold));
    }
}

#[test]
fn snapshots_that_the_targets_have_are_checked_again() {
    assert!(Shop::due().start(|it| it.epoch += 1).unwrap_err().contains("the managers were restored"));
    assert!(Shop::due().start(|it| it.created_at -= 600_000).unwrap_err().contains("was already 11 minutes old"));
    assert!(Shop::due().start(|it| it.backup.clear()).unwrap_err().contains("keeps waiting for volume db"));
}

#[test]
fn no_restore_of_a_stack_installs_before_all_copies_are_whole() {
    let mut shop = Shop::due();
    shop.start(|_| {}).unwrap();
    let [first, second] = shop.restores().try_into().unwrap();
    assert!(!crate::answers::job_for_node(&shop.world.state, &first).volumes[0].accepts_loss);
    finish(&mut shop.world, first);
    assert!(shop.restores().iter().all(|it| it.phase() < pb::BackupJobPhase::Installing));
    let notes = recovery_notes::of_jobs(&shop.world.state, |_| 0, shop.world.now);
    assert_eq!(
        Vec::from_iter(notes.iter().map(|it| (it.stage(), it.services.len()))),
        [(pb::RecoveryStage::Running, 2)]
    );
    let request =
        pb::RebindDataRequest { r#ref: "db".into(), choice: pb::DataChoice::StartEmpty.into(), ..Default::default() };
    let refusal = skep_manager_swarm::requests::data::rebind(&shop.world.state, &request).unwrap_err();
    assert!(refusal.to_string().contains("is being recovered"), "{refusal}");
    finish(&mut shop.world, pb::BackupJob { error: "a pack is damaged".into(), ..second });
    assert_eq!(Vec::from_iter(shop.restores().into_iter().map(|it| it.error)), ["a pack is damaged"; 2]);
    assert!(shop.world.state.claims().iter().all(|it| it.node == node_id(1)));
}

#[test]
fn damaged_snapshot_is_tried_only_once() {
    let mut shop = Shop::due();
    shop.start(|_| {}).unwrap();
    let [first, second] = shop.restores().try_into().unwrap();
    finish(&mut shop.world, first);
    let (error, failure) = ("a pack is damaged".to_owned(), pb::BackupFailure::DamagedSnapshot.into());
    finish(&mut shop.world, pb::BackupJob { error: error.clone(), failure, ..second });
    for _ in 0..2 {
        shop.restores();
        assert_eq!(shop.decide(), Some(Decision::Held(Hold::Damaged(error.clone()))));
        shop.world.wait(100 * HOUR);
    }
}

#[test]
fn pause_of_the_lost_node_ends_a_running_recovery() {
    let mut shop = Shop::due();
    shop.start(|_| {}).unwrap();
    shop.restores();
    shop.world.set_availability(1, Availability::Pause);
    assert!(shop.restores().iter().all(|it| it.error.contains("has paused")), "{:?}", shop.restores());
}

#[test]
fn cancelled_recovery_does_not_start_again_during_its_outage() {
    let mut shop = Shop::due();
    shop.start(|_| {}).unwrap();
    let name = shop.restores()[0].volumes[0].backup.clone();
    shop.world.apply(cancellation(&shop.world.state, &[name], shop.world.now).unwrap());
    for _ in 0..2 {
        assert!(shop.restores().iter().all(|it| it.has_ended()));
        assert_eq!(shop.decide(), Some(Decision::Held(Hold::Cancelled)));
        shop.world.wait(100 * HOUR);
    }
}

#[test]
fn recovery_is_never_due_beside_a_writer_or_early_in_any_order_of_events() {
    let mut due = 0;
    for number in 0..100 {
        let (mut shop, mut seed) = (Shop::lost(Duration::ZERO), Seed::new(number));
        let mut down_since = Some(shop.world.now);
        for _ in 0..12 {
            match seed.draw() % 8 {
                0 => shop.leading_since = shop.world.now,
                1 => {
                    down_since = down_since.xor(Some(shop.world.now));
                    shop.world.set_node_state(1, if down_since.is_some() { NodeState::Down } else { NodeState::Ready });
                }
                2 | 3 if down_since.is_some() => shop.fence(),
                _ => shop.world.wait(2 * MINUTE),
            }
            if shop.decide() == Some(Decision::Due) {
                due += 1;
                assert!(shop.world.state.tasks_on(node_id(1)).all(|it| !it.holds_resources()), "seed {number}");
                assert!(
                    down_since.is_some_and(|at| at.max(shop.leading_since) + AFTER <= shop.world.now),
                    "seed {number}"
                );
            }
        }
    }
    assert!(due > 20, "{due}");
}
