//! Tests restores with the real orchestrator and scheduler, and with a simulated disk.

use std::collections::BTreeSet;

use skep_proto::model::{Mode, NodeState, ServiceId};
use skep_proto::pb::{self, BackupJobKind as Kind, BackupJobPhase as Phase, HandoverState};

use super::{HOUR, NAMES, database, finish, lead, report_volume, restore};
use crate::backups::jobs;
use crate::backups::removal::cancellation;
use crate::fixture::{World, node_id};
use crate::volumes::{Handover, HandoverJudge};
use skep_manager_state::store::LeaderState;
use skep_manager_swarm::requests::service_progress::placement_reason;
use skep_manager_swarm::scheduler::SchedulePlan;
use skep_manager_swarm::{orchestrator, scheduler};

const OLD: [u64; 2] = [1, 2];
const NEW: [u64; 2] = [11, 12];

/// A database that runs on node 1, and a restore in place.
struct RestoreBed {
    world: World,
    service: ServiceId,
    job: String,
    /// The ids of the data in the volumes `db` and `db2` of node 1.
    disk: [u64; 2],
    /// Why the second volume cannot be installed.
    obstacle: &'static str,
}

impl RestoreBed {
    fn new() -> Self {
        let mut world = database("schedule=@yearly");
        let service = world.state.services().next().unwrap().id;
        world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 1 });
        lead(&mut world);
        let job = restore(&mut world, &[(0, 1), (1, 1)]).unwrap();
        let mut bed = Self { world, service, job: job.id.clone(), disk: OLD, obstacle: "" };
        (0..4).for_each(|_| bed.run_tasks());
        assert_eq!(bed.world.running(service).len(), 1);
        bed.world.apply(jobs::put(job));
        bed
    }

    fn job(&self) -> pb::BackupJob {
        self.world.state.backup_job(&self.job).unwrap().clone()
    }

    fn lead(&mut self, silent: &[String]) {
        let silent: BTreeSet<String> = silent.iter().cloned().collect();
        jobs::advance(&self.world.state, self.world.now, &silent, &Default::default())
            .into_iter()
            .for_each(|it| self.world.apply(it));
    }

    fn run_tasks(&mut self) {
        let world = &mut self.world;
        let seed = world.seed();
        world.commit(&orchestrator::plan(&world.state, self.service, (world.now, world.led_since), seed).transactions);
        let seed = world.seed();
        let placed = scheduler::plan(&world.state, world.now, seed).placed;
        world.commit(SchedulePlan::transaction(placed, world.now).as_slice());
        world.run_agents();
    }

    /// Lets node 1 take one step: it reports on its disk, and replaces at most one volume.
    fn work(&mut self) {
        if self.world.state.node(node_id(1)).is_none_or(|node| node.status.state == NodeState::Down) {
            return;
        }
        for (name, id) in ["db", "db2"].into_iter().zip(self.disk) {
            report_volume(&mut self.world, 1, name, id);
        }
        let safety = self.world.state.backup_jobs_on(node_id(1)).find(|it| it.kind() == Kind::Snapshot).cloned();
        safety.into_iter().for_each(|job| finish(&mut self.world, job));
        let mut job = self.job();
        match job.phase() {
            Phase::Running => finish(&mut self.world, job),
            Phase::Installing if self.disk == OLD => self.disk[0] = NEW[0],
            Phase::Installing if !self.obstacle.is_empty() => {
                let obstacle = self.obstacle.to_owned();
                let report = pb::BackupJobReport { id: job.id, phase: job.phase, obstacle, ..Default::default() };
                self.world.apply(jobs::after_report(&self.world.state, node_id(1), &report, self.world.now));
            }
            Phase::Installing if self.disk != NEW => self.disk = NEW,
            Phase::Installing => {
                job.volumes.iter_mut().zip(NEW).for_each(|(volume, id)| volume.data_id = id);
                finish(&mut self.world, job);
            }
            _ => {}
        }
    }

    /// Lets one party act, and checks that no task sees volumes of two moments.
    fn step(&mut self, number: u32) {
        match number % 3 {
            0 => self.lead(&[]),
            1 => self.work(),
            _ => self.run_tasks(),
        }
        let has_user = self.world.state.tasks_of(self.service).any(|task| task.holds_resources());
        assert!(!has_user || [OLD, NEW].contains(&self.disk), "{:?}", self.job());
    }

    fn settle(&mut self) {
        (0..60).for_each(|number| self.step(number));
    }

    fn claimed(&self) -> Vec<u64> {
        self.world.state.claims().iter().map(|it| it.mark.id.unwrap().get()).collect()
    }

    fn verdict(&self) -> pb::HandoverVerdict {
        let job = self.job();
        let judge =
            HandoverJudge { state: &self.world.state, leader_state: &LeaderState::default(), now: self.world.now };
        judge.judge(Handover::Restore(&job), &job.services)
    }

    /// Returns a bed whose node has replaced only the first volume.
    fn blocked() -> Self {
        let mut bed = Self { obstacle: "container plain uses volume db2", ..Self::new() };
        bed.settle();
        assert_eq!((bed.job().phase(), bed.disk), (Phase::Installing, [NEW[0], OLD[1]]));
        bed
    }
}

#[test]
fn database_runs_on_one_whole_moment_after_its_node_was_down_at_any_step() {
    let mut outcomes = BTreeSet::new();
    for steps in 0..36 {
        let mut bed = RestoreBed::new();
        (0..steps).for_each(|number| bed.step(number));
        let phase = bed.job().phase();
        bed.world.set_node_state(1, NodeState::Down);
        bed.settle();
        bed.world.wait(HOUR);
        bed.world.set_node_state(1, NodeState::Ready);
        bed.settle();
        let (expected, state) =
            if phase >= Phase::Installing { (NEW, HandoverState::Done) } else { (OLD, HandoverState::Failed) };
        assert_eq!((bed.disk, bed.verdict().state()), (expected, state), "after {steps} steps");
        assert_eq!(bed.claimed(), expected, "after {steps} steps");
        assert_eq!(NAMES.map(|name| bed.world.state.volume_backup(name).unwrap().data_id), expected);
        assert_eq!(bed.world.running(bed.service).len(), 1, "after {steps} steps");
        outcomes.insert(phase);
    }
    assert_eq!(outcomes.len(), 6, "{outcomes:?}");
}

#[test]
fn restore_outwaits_an_obstacle_and_the_silence_of_its_node() {
    let mut bed = RestoreBed::blocked();
    let silent = [bed.job.clone()];
    bed.lead(&silent);
    bed.obstacle = "";
    bed.settle();
    assert_eq!((bed.job().phase(), bed.disk, bed.claimed()), (Phase::Done, NEW, NEW.to_vec()));
}

#[test]
fn verdict_and_waiting_task_name_the_obstacle() {
    let bed = RestoreBed::blocked();
    assert_eq!((bed.verdict().state(), bed.verdict().message.as_str()), (HandoverState::Waiting, bed.obstacle));
    let task = bed.world.state.tasks_of(bed.service).find(|task| task.is_live()).unwrap();
    let reason = placement_reason(&bed.world.state, task).unwrap();
    assert_eq!(reason, format!("waits for the restore of volumes db, db2: {}", bed.obstacle));
}

#[test]
fn half_restored_volumes_can_be_neither_cancelled_nor_moved() {
    let mut bed = RestoreBed::blocked();
    assert!(cancellation(&bed.world.state, &[NAMES[0].to_owned()], bed.world.now).is_err());
    let request = pb::MoveVolumesRequest { volume: "db".into(), target: "n2".into(), ..Default::default() };
    let seed = bed.world.seed();
    let refusal = crate::volumes::start(&bed.world.state, &request, &[1, 2].map(node_id).into(), seed).unwrap_err();
    assert!(refusal.to_string().contains("a restore is replacing volume db"), "{refusal}");
}

#[test]
fn removal_of_the_node_ends_a_committed_restore() {
    let mut bed = RestoreBed::blocked();
    bed.world.set_node_state(1, NodeState::Down);
    assert!(bed.verdict().message.contains("`skep node rm --force n1`"));
    bed.world.remove_node(1);
    bed.lead(&[]);
    assert_eq!(bed.verdict().state(), HandoverState::Failed);
}

#[test]
fn restore_to_another_node_binds_the_slot_only_when_all_volumes_are_reported() {
    let mut world = database("");
    world.set_node_state(1, NodeState::Down);
    lead(&mut world);
    let job = restore(&mut world, &[(0, 1), (1, 1)]).unwrap();
    world.apply(jobs::put(job));
    for _ in [Phase::Running, Phase::Installing] {
        let mut job = lead(&mut world).remove(0);
        job.volumes.iter_mut().zip(NEW).for_each(|(volume, id)| volume.data_id = id);
        finish(&mut world, job);
    }
    for (name, id, expected) in [("db", NEW[0], OLD), ("db2", NEW[1], NEW)] {
        report_volume(&mut world, 2, name, id);
        lead(&mut world);
        assert_eq!(world.state.claims().iter().map(|it| it.mark.id.unwrap().get()).collect::<Vec<_>>(), expected);
    }
}
