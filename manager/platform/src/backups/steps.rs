//! The decisions about jobs, in the form in which both the leader and the simulator call them.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, Seed};
use skep_proto::pb;

use super::restore::RestoreDraft;
use super::{SnapshotError, StandbyReports, choice, damage, jobs, removal, schedule};
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::FreeDisks;

/// Returns one transaction for each job that can take a step. `silent` has the jobs whose nodes have ceased to report.
#[must_use]
pub fn advance_jobs(state: &State, now: Moment, silent: &BTreeSet<String>, disks: &FreeDisks) -> Vec<Vec<Change>> {
    jobs::advance(state, now, silent, disks)
}

/// Returns the transactions that update the records of the volumes, or else those that start the due jobs.
#[must_use]
pub fn start_due_jobs(state: &State, now: Moment, check_period: Duration, seed: Seed) -> Vec<Vec<Change>> {
    schedule::plan(state, now, check_period, seed)
}

/// Returns the changes after a node has reported on one of its jobs.
#[must_use]
pub fn after_report(state: &State, node: NodeId, report: &pb::BackupJobReport, now: Moment) -> Vec<Change> {
    damage::after_report(state, node, report, now)
}

/// Returns the changes that end the restores of the records with these names.
///
/// # Errors
/// If no such restore can still be cancelled.
pub fn cancel_restores(state: &State, names: &[String], now: Moment) -> Result<Vec<Change>, SnapshotError> {
    removal::cancellation(state, names, now)
}

/// The result of reading the targets for a restore or a recovery.
#[derive(Debug)]
pub struct RestoreFacts {
    /// The names of the records that the request means.
    pub(super) names: Vec<String>,
    /// Their snapshots, and those of their partners.
    pub(super) found: pb::VolumeSnapshots,
    pub(super) disks: FreeDisks,
    pub(super) standbys: StandbyReports,
    /// The end of the reading.
    pub(super) now: Moment,
}

impl RestoreFacts {
    /// Returns the facts about the records with these names, if the room on the nodes is unknown.
    #[must_use]
    pub fn new(names: Vec<String>, found: pb::VolumeSnapshots, standbys: StandbyReports, now: Moment) -> Self {
        Self { names, found, disks: FreeDisks::default(), standbys, now }
    }
}

/// Returns the job for a user's request, or the same one if it is under way.
///
/// # Errors
/// If no snapshot or no node fits the request.
pub fn plan_restore(
    state: &State,
    request: &pb::RestoreSnapshotRequest,
    mut facts: RestoreFacts,
    seed: Seed,
) -> Result<pb::BackupJob, SnapshotError> {
    choice::narrow(state, &request.snapshot.clone().unwrap_or_default(), &mut facts.found);
    let draft = RestoreDraft { state, request, found: &facts.found, now: facts.now, disks: &facts.disks, planned: &[] };
    if let Some(job) = draft.in_place_of_snapshot(&facts.names, &facts.standbys, seed)? {
        return Ok(job);
    }
    draft.unless_futile(draft.plan(&facts.names, seed)?)
}
