//! The backup target, and the part of a node in its jobs.

use std::collections::BTreeMap;

use skep_manager::backups::after_report;
use skep_manager::store::Transaction;
use skep_proto::model::data_mark::DataId;
use skep_proto::pb::{self, BackupFailure, BackupJobKind as Kind, BackupJobPhase as Phase};

use super::super::check;
use super::super::data::{CopyState, DataCopy};
use super::super::queue::ProposalOwner;
use super::super::simulation::Simulation;

/// Probability that a node ends a phase of a job in a round, in permille. A phase so takes about two seconds.
const WORK_PERMILLE: u64 = 120;

/// Probability that a restore finds its snapshot damaged, in permille.
const DAMAGE_PERMILLE: u64 = 60;

/// The snapshots by their ids, each with its rows.
#[derive(Debug, Default)]
pub(crate) struct SimTarget(BTreeMap<String, (pb::VolumeSnapshot, Vec<u64>)>);

impl SimTarget {
    pub(super) fn list(&self) -> pb::VolumeSnapshots {
        let snapshots = self.0.values().map(|(snapshot, _)| snapshot.clone()).collect();
        pb::VolumeSnapshots { snapshots, ..Default::default() }
    }
}

/// The copies that a restore has written beside the volumes of a machine.
#[derive(Debug)]
pub(crate) struct StagedRestore {
    copies: Vec<DataCopy>,
    is_installed: bool,
}

impl Simulation {
    /// Lets a node end the phases of some of its jobs, and report that.
    pub(super) fn work_on_backups(&mut self, agent: usize) {
        let Some((manager, store)) = self.sender_of_orders(agent) else { return };
        let node = self.agents[agent].node;
        let is_at_node = |job: &&pb::BackupJob| matches!(job.phase(), Phase::Running | Phase::Installing);
        let jobs: Vec<pb::BackupJob> = store.read().backup_jobs_on(node).filter(is_at_node).cloned().collect();
        for mut job in jobs {
            if self.agents[agent].frozen_until > self.ctx.now || !self.ctx.rng.chance(WORK_PERMILLE) {
                continue;
            }
            let verdict = check::invariant_recovery_takes_the_newest_copy(&self.agents, &store.read(), &job);
            self.record_verdict(verdict);
            if let Err(failure) = self.end_phase(agent, &mut job) {
                (job.error, job.failure) = ("an injected failure".to_owned(), failure.into());
            }
            let (kind, phase, error) = (job.kind(), job.phase(), &job.error);
            self.ctx.log(format_args!("agent {agent}: {kind:?} {} has ended {phase:?} {error}", job.id));
            let report =
                pb::BackupJobReport { id: job.id.clone(), phase: job.phase, result: Some(job), ..Default::default() };
            let at = self.managers[manager].wall(&self.ctx);
            let changes = after_report(&store.read(), node, &report, at);
            if !changes.is_empty() {
                let transactions = vec![Transaction { changes, at }];
                self.managers[manager].propose(&mut self.ctx, ProposalOwner::BackupCall, transactions);
            }
        }
    }

    fn end_phase(&mut self, agent: usize, job: &mut pb::BackupJob) -> Result<(), BackupFailure> {
        match (job.kind(), job.phase()) {
            (Kind::Restore, Phase::Installing) => self.install(agent, job),
            _ if self.ctx.rng.chance(self.ctx.faults.step_failures) => return Err(BackupFailure::Unspecified),
            (Kind::Restore, _) if job.volumes[0].standby.is_empty() && self.ctx.rng.chance(DAMAGE_PERMILLE) => {
                return Err(BackupFailure::DamagedSnapshot);
            }
            (Kind::Restore, _) => self.stage(agent, job),
            (Kind::Snapshot, _) => return self.store_snapshots(agent, job),
            (Kind::Check | Kind::Probe | Kind::Remove, _) => {}
        }
        Ok(())
    }

    fn store_snapshots(&mut self, agent: usize, job: &mut pb::BackupJob) -> Result<(), BackupFailure> {
        for volume in &mut job.volumes {
            let copy = self.agents[agent].executor.disk.visible.copies.get(&volume.source);
            let copy = copy.filter(|copy| copy.id.get() == volume.data_id).ok_or(BackupFailure::Unspecified)?;
            for place in &mut volume.repositories {
                place.snapshot = format!("{:016x}", self.ctx.rng.below(u64::MAX));
                let snapshot = pb::VolumeSnapshot {
                    id: place.snapshot.clone(),
                    volume: volume.volume.clone(),
                    backup: volume.backup.clone(),
                    target: place.target_name().to_owned(),
                    created_at: job.started_at,
                    epoch: job.epoch,
                    counter: job.counter,
                    files: 1,
                    cause: job.cause,
                    ..Default::default()
                };
                self.target.0.insert(place.snapshot.clone(), (snapshot, copy.rows.clone()));
                self.ctx.scenarios.count("snapshots stored");
            }
        }
        Ok(())
    }

    fn stage(&mut self, agent: usize, job: &pb::BackupJob) {
        self.ctx.scenarios.count_if(!job.volumes[0].standby.is_empty(), "standbys taken");
        let standbys = &self.agents[agent].executor.disk.standbys;
        let copy = |volume: &pb::BackupJobVolume| DataCopy {
            id: DataId::MIN.saturating_add(self.ctx.rng.below(u64::MAX)),
            generation: 0,
            state: CopyState::Current,
            rows: match volume.standby.as_str() {
                "" => self.target.0[&volume.repositories[0].snapshot].1.clone(),
                id => standbys.get(id).expect("a standby stays while a recovery takes it").rows[&volume.backup].clone(),
            },
        };
        let staged = StagedRestore { copies: job.volumes.iter().map(copy).collect(), is_installed: false };
        self.agents[agent].executor.disk.restores.entry(job.id.clone()).or_insert(staged);
    }

    /// Gives the staged copies the names of their volumes. A repeated order only repeats the report.
    fn install(&mut self, agent: usize, job: &mut pb::BackupJob) {
        let staged = self.agents[agent].executor.disk.restores.get_mut(&job.id).expect("the node has staged it");
        let (copies, is_repeated) = (staged.copies.clone(), std::mem::replace(&mut staged.is_installed, true));
        job.volumes.iter_mut().zip(&copies).for_each(|(volume, copy)| volume.data_id = copy.id.get());
        if is_repeated {
            return;
        }
        let verdict = check::invariant_restore_never_installs_beside_a_writer(&self.agents, agent, job);
        self.record_verdict(verdict);
        self.ctx.scenarios.count(if job.attempt().is_some() { "volumes recovered" } else { "volumes restored" });
        for (volume, copy) in job.volumes.iter().zip(copies) {
            self.checker.data.record_installation(&volume.source);
            self.agents[agent].executor.disk.visible.copies.insert(volume.source.clone(), copy);
        }
    }
}
