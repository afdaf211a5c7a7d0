//! The operator of a stack that asks for recoveries. It loses machines, restores volumes, and cancels restores.

use std::time::Duration;

use skep_manager::backups::{RestoreFacts, cancel_restores, plan_restore};
use skep_manager::store::{Change, State, Transaction};
use skep_proto::model::stack::{NAMESPACE_LABEL, RECOVER_LABEL};
use skep_proto::model::{Affinity, Constraint, Moment, OnDisconnect, ServiceId};
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;

use super::super::data::database;
use super::super::executor::Phase;
use super::super::queue::{ProposalOwner, Side, SimEvent};
use super::super::simulation::Simulation;
use super::super::time::{Micros, SECOND};
use super::leader::put;

/// The services of the stack. Each has a volume with its name.
const SERVICES: [&str; 2] = ["safe_db", "safe_files"];

/// The shortest time that a stack may ask for.
const RECOVER_AFTER: Duration = Duration::from_secs(30);

/// Returns the changes that create the target and the stack. Its services prefer one worker, so they are lost together.
pub(crate) fn initial_changes() -> Vec<Change> {
    let target =
        pb::BackupTarget { name: "safe".into(), location: "/safe".into(), prefix: "c".into(), ..Default::default() };
    let services = (1..).zip(SERVICES).map(|(id, name)| {
        let mut spec = database(name, name, 1);
        spec.labels.insert(NAMESPACE_LABEL.to_owned(), "safe".to_owned());
        spec.labels.insert(RECOVER_LABEL.to_owned(), format!("{}s", RECOVER_AFTER.as_secs()));
        spec.task.on_disconnect = OnDisconnect::StopAfter(RECOVER_AFTER);
        spec.task.placement.constraints = vec![Constraint::new("node.role", true, "worker")];
        let others = SERVICES.into_iter().filter(|other| *other != name);
        spec.task.placement.affinities =
            others.map(|other| Affinity { service: other.to_owned(), is_anti: false, is_soft: true }).collect();
        Change::CreateService { service: ServiceId::new(id), spec: Box::new(spec) }
    });
    services.chain([Change::put_backup(Record::Target(target))]).collect()
}

impl Simulation {
    /// Sometimes acts. While a restore runs, the operator is much more likely to interfere.
    pub(super) fn operate_backups(&mut self) {
        let mut leaders = (0..self.managers.len()).filter_map(|index| Some((index, self.idle_leader(index)?)));
        let Some((manager, (store, now))) = leaders.next() else { return };
        let state = store.read().clone();
        let open = state.backup_jobs().filter(|it| it.kind() == pb::BackupJobKind::Restore && !it.has_ended());
        let job = self.ctx.rng.pick(&open.collect::<Vec<_>>());
        let has_snapshots = state.volume_backups().filter(|it| it.has_snapshot()).count() >= SERVICES.len();
        match (self.ctx.rng.below(1_000), job) {
            (0..25, Some(job)) => self.cancel(manager, &state, job, now),
            (25..45, Some(_)) => self.ctx.restore_links(),
            (45..60, Some(job)) => self.lose_machine_of(job),
            (60..75, Some(_)) => self.transfer_leadership(1),
            (0..25, None) if has_snapshots => self.lose_database(),
            (25..30, None) if has_snapshots => self.restore_volume(manager, &state, now),
            _ => {}
        }
    }

    fn cut_machine(&mut self, agent: usize, span: Micros) {
        self.ctx.log(format_args!("the machine of agent {agent} is lost for {} s", span / SECOND));
        for manager in 0..self.managers.len() {
            self.cut_agent(agent, manager, &[Side::Agent, Side::Manager], span);
        }
    }

    /// Cuts off a machine with a running database. Its programs run on, unless it also loses its power.
    fn lose_database(&mut self) {
        let runs =
            |agent: &usize| self.agents[*agent].executor.containers.values().any(|it| it.phase == Phase::Running);
        let reachable = (0..self.agents.len()).filter(runs).filter(|agent| self.sender_of_orders(*agent).is_some());
        let reachable: Vec<usize> = reachable.collect();
        let Some(agent) = self.ctx.rng.pick(&reachable) else { return };
        let span = self.ctx.rng.between(25, 130) * SECOND;
        self.cut_machine(agent, span);
        if self.ctx.rng.chance(300) {
            self.kill_agent(agent, true);
        }
    }

    fn lose_machine_of(&mut self, job: &pb::BackupJob) {
        let span = self.ctx.rng.between(2, 20) * SECOND;
        if let Some(agent) = self.agents.iter().position(|agent| agent.node == job.node_id()) {
            self.cut_machine(agent, span);
        }
    }

    /// Cancels a restore. Then the leader changes, and the lost machine stays away long enough for another recovery.
    fn cancel(&mut self, manager: usize, state: &State, job: &pb::BackupJob, at: Moment) {
        let Ok(changes) = cancel_restores(state, &[job.volumes[0].backup.clone()], at) else { return };
        self.ctx.log(format_args!("the operator cancels restore {}", job.id));
        self.managers[manager].propose(&mut self.ctx, ProposalOwner::BackupCall, vec![Transaction { changes, at }]);
        let lost = job.recovery.as_ref().map(|cause| cause.node_id.as_str());
        if let Some(agent) = self.agents.iter().position(|agent| Some(agent.node.to_string().as_str()) == lost) {
            self.cut_machine(agent, 60 * SECOND);
            self.ctx.schedule_in(3 * SECOND, SimEvent::TransferLeadership(1));
        }
    }

    fn restore_volume(&mut self, manager: usize, state: &State, now: Moment) {
        let Some(volume) = self.ctx.rng.pick(&SERVICES) else { return };
        let names = state.volume_backups().filter(|it| it.volume == volume).map(|it| it.name.clone()).collect();
        let snapshot = Some(pb::SnapshotSelector { volume: volume.to_owned(), ..Default::default() });
        let request = pb::RestoreSnapshotRequest { snapshot, ..Default::default() };
        let facts = RestoreFacts::new(names, self.target.list(), Default::default(), now);
        let planned = plan_restore(state, &request, facts, self.ctx.rng.seed());
        self.ctx.log(format_args!("the operator restores {volume}: {:?}", planned.as_ref().map(|job| &job.id)));
        let steps = planned.into_iter().filter(|job| job.version == 0).map(|job| vec![put(job)]).collect();
        self.propose_in_turn(manager, steps, now);
    }
}
