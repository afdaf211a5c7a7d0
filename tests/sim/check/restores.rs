//! Checks restores, and the recoveries that the leader begins by itself.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::store::State;
use skep_proto::model::NodeState;
use skep_proto::pb::{self, BackupFailure, BackupJobPhase as Phase};

use super::super::agent::SimAgent;
use super::super::scenarios::Scenarios;
use super::data::running;
use super::{Verdict, violated};

/// A program that writes a replaced volume loses what it acknowledges. A user may give up a machine whose programs
/// still run. The leader must not, so its own restores have no writer on any machine.
pub(crate) fn invariant_restore_never_installs_beside_a_writer(
    agents: &[SimAgent],
    installer: usize,
    job: &pb::BackupJob,
) -> Verdict {
    for agent in agents.iter().filter(|agent| agent.index == installer || job.attempt().is_some()) {
        if let Some((task, _)) = running(agent).find(|(_, data)| job.volumes.iter().any(|it| it.source == data.source))
        {
            let details = format!("restore {} is installed while task {task} runs on agent {}", job.id, agent.index);
            return violated("restore_never_installs_beside_a_writer", details);
        }
    }
    Ok(())
}

/// Only a user may give up the writes that a standby has. A former standby on a lost machine is unknown to the leader.
pub(crate) fn invariant_recovery_takes_the_newest_copy(
    agents: &[SimAgent],
    state: &State,
    job: &pb::BackupJob,
) -> Verdict {
    for volume in job.volumes.iter().filter(|it| job.attempt().is_some() && it.standby.is_empty()) {
        let Some(standby) = state.volume_backup(&volume.backup).and_then(|it| it.current_standby()) else { continue };
        let mut copies = agents.iter().filter_map(|agent| agent.executor.disk.standbys.get(&standby.id));
        // The lost node may return during the restore, and feed its standby again.
        if copies.any(|it| (volume.repositories[0].saved_at + 1..job.started_at).contains(&it.copy.saved_at)) {
            let details = format!("restore {} takes a snapshot that is older than standby {}", job.id, standby.id);
            return violated("recovery_takes_the_newest_copy", details);
        }
    }
    Ok(())
}

/// What has become of the recoveries of the leader.
#[derive(Debug, Default)]
pub(crate) struct RecoveryChecker {
    /// The ids of all their jobs.
    seen: BTreeSet<String>,
    /// The jobs that have got the order to install.
    committed: BTreeSet<String>,
    /// The jobs that a user has cancelled.
    cancelled: BTreeSet<String>,
    /// The lost nodes whose recovery a user has cancelled, and that have not been back since.
    vetoed: BTreeSet<String>,
}

impl RecoveryChecker {
    /// Checks the jobs after an entry.
    pub(super) fn check(&mut self, state: &State, seen: &mut Scenarios) -> Verdict {
        let mut attempts = BTreeMap::<&str, Vec<&pb::BackupJob>>::new();
        for job in state.backup_jobs() {
            job.attempt().into_iter().for_each(|attempt| attempts.entry(attempt).or_default().push(job));
        }
        for jobs in attempts.values() {
            seen.count_if(jobs.len() > 1 && !self.seen.contains(&jobs[0].id), "recoveries of several volumes");
            jobs.iter().try_for_each(|job| self.invariant_veto_outlasts_leaders(job, seen))?;
            self.invariant_volumes_of_a_stack_install_all_or_none(jobs)?;
        }
        for node in state.nodes().filter(|node| node.status.state == NodeState::Ready) {
            self.vetoed.remove(&node.id.to_string());
        }
        Ok(())
    }

    /// The user may know that the machine will return with newer data. A new leader knows no better.
    fn invariant_veto_outlasts_leaders(&mut self, job: &pb::BackupJob, seen: &mut Scenarios) -> Verdict {
        let node = job.recovery.as_ref().map(|cause| cause.node_id.clone()).unwrap_or_default();
        if self.seen.insert(job.id.clone()) && self.vetoed.contains(&node) {
            return violated("veto_outlasts_leaders", format!("restore {} recovers node {node} after a veto", job.id));
        }
        if job.has_failed_for(BackupFailure::Cancelled) && self.cancelled.insert(job.id.clone()) {
            seen.count("recoveries cancelled");
            self.vetoed.insert(node);
        }
        Ok(())
    }

    /// If the lost machine returned after half of a recovery, the stack would run on data of two different times.
    fn invariant_volumes_of_a_stack_install_all_or_none(&mut self, jobs: &[&pb::BackupJob]) -> Verdict {
        let installing =
            jobs.iter().filter(|job| matches!(job.phase(), Phase::Installing | Phase::Binding | Phase::Done));
        self.committed.extend(installing.map(|job| job.id.clone()));
        let (committed, others): (Vec<&&pb::BackupJob>, Vec<_>) =
            jobs.iter().partition(|it| self.committed.contains(&it.id));
        match committed.first().zip(others.iter().find(|job| job.phase() == Phase::Failed)) {
            Some((first, failed)) => violated(
                "volumes_of_a_stack_install_all_or_none",
                format!("restore {} installs, but {} has failed: {}", first.id, failed.id, failed.error),
            ),
            None => Ok(()),
        }
    }
}
