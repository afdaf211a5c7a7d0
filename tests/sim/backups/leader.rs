//! The leader's loop for backups, like `manager/platform/src/backups/run.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_manager::backups::{
    RecoveryWatch, RestoreFacts, StandbyFacts, StandbyReports, advance_jobs, plan_standbys, start_due_jobs,
};
use skep_manager::store::{Change, State, Store, Transaction};
use skep_proto::model::Moment;
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;

use super::super::queue::ProposalOwner;
use super::super::simulation::Simulation;

/// Time between two checks of a repository. It is short, so that checks compete with the other jobs.
const CHECK_PERIOD: Duration = Duration::from_secs(90);

/// The memory of the loop in one term.
#[derive(Debug, Default)]
pub(crate) struct BackupLoop {
    /// Created in the first round.
    watch: Option<RecoveryWatch>,
    pub(super) standbys: StandbyReports,
    pub(crate) is_proposing: bool,
}

pub(super) fn put(job: pb::BackupJob) -> Change {
    Change::put_backup(Record::Job(job))
}

impl Simulation {
    pub(super) fn backup_loop(&mut self, manager: usize) -> Option<&mut BackupLoop> {
        Some(&mut self.managers[manager].daemon.as_mut()?.term.as_mut()?.backups)
    }

    /// Returns the store and the time of a manager that believes that it leads, unless its loop waits.
    pub(super) fn idle_leader(&self, manager: usize) -> Option<(Store, Moment)> {
        let own = &self.managers[manager];
        let daemon = own.daemon.as_ref().filter(|_| own.frozen_until <= self.ctx.now)?;
        (!daemon.term.as_ref()?.backups.is_proposing).then(|| (daemon.store.clone(), own.wall(&self.ctx)))
    }

    /// Proposes steps. The loop plans again only when it knows their result.
    pub(super) fn propose_in_turn(&mut self, manager: usize, steps: Vec<Vec<Change>>, at: Moment) {
        let Some(own) = self.backup_loop(manager).filter(|_| !steps.is_empty()) else { return };
        own.is_proposing = true;
        let transactions = steps.into_iter().map(|changes| Transaction { changes, at }).collect();
        self.managers[manager].propose(&mut self.ctx, ProposalOwner::Backups, transactions);
    }

    pub(super) fn lead_backups(&mut self, manager: usize) {
        let Some((store, now)) = self.idle_leader(manager) else { return };
        let state = store.read();
        let reports = &self.backup_loop(manager).map(|own| own.standbys.clone()).unwrap_or_default();
        let mut steps = self.due_recoveries(manager, &state, reports, now);
        if steps.is_empty() {
            steps = advance_jobs(&state, now, &BTreeSet::new(), &Default::default());
        }
        if steps.is_empty() {
            steps = start_due_jobs(&state, now, CHECK_PERIOD, self.ctx.rng.seed());
            steps.extend(plan_standbys(
                &state,
                StandbyFacts { reports, room: Default::default(), now },
                self.ctx.rng.seed(),
            ));
        }
        drop(state);
        self.propose_in_turn(manager, steps, now);
    }

    fn due_recoveries(
        &mut self,
        manager: usize,
        state: &State,
        reports: &StandbyReports,
        now: Moment,
    ) -> Vec<Vec<Change>> {
        let watch = self.backup_loop(manager).and_then(|own| own.watch.take());
        let mut watch = watch.unwrap_or_else(|| RecoveryWatch::new(now));
        let mut steps = Vec::new();
        for data in watch.review(state, reports, |_| 0, now).1 {
            let facts = RestoreFacts::new(data.records(state, reports), self.target.list(), reports.clone(), now);
            let planned = watch.plan(state, &data, &facts, self.ctx.rng.seed());
            self.ctx.log(format_args!("manager {manager} recovers {data:?}: {:?}", planned.as_ref().map(|_| ())));
            let result = planned.map(|step| {
                let step = step?;
                steps.push(step.jobs.into_iter().filter(|job| job.version == 0).map(put).collect());
                steps.extend(step.empty.iter().filter_map(|slot| slot.release(state).ok()));
                None
            });
            watch.note_attempt(data, result, now);
        }
        if let Some(own) = self.backup_loop(manager) {
            own.watch = Some(watch);
        }
        steps.retain(|changes: &Vec<Change>| !changes.is_empty());
        steps
    }
}
