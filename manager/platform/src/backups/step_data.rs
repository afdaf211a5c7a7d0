//! Finds the data that an awaited job, such as a migration, may change. The scheduler holds the job back
//! until `backups/safety.rs` has taken a snapshot of that data.

use std::collections::BTreeSet;
use std::time::Duration;

use easy_ext::ext;
use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, Service};
use skep_proto::pb::{self, DependencyCondition, SnapshotCause, StackState};

use crate::releases::all_dependencies;
use skep_manager_state::store::State;

/// A restore waits this long for its safety snapshot, and then goes on without it. A job does so if the snapshot
/// makes no progress for this long.
pub(crate) const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(30);

/// The snapshots for which the run of a job waits.
#[derive(Debug)]
pub(crate) struct SnapshotWait<'a> {
    /// The time at which the run begins without them.
    pub(crate) until: Moment,
    /// The volumes whose snapshot has not been ordered yet.
    pub(crate) unordered: Vec<&'a pb::VolumeBackup>,
}

/// Returns the services whose data a job reaches: itself, and all on which it depends. Returns `None` if
/// it declares no database, and so may use any service of its stack.
fn reached<'g>(
    graph: &'g [pb::ServiceDependencies],
    job: &'g str,
    has_data: impl Fn(&str) -> bool,
) -> Option<BTreeSet<&'g str>> {
    let mut found = all_dependencies(graph, job);
    found.insert(job);
    Some(found).filter(|found| found.len() > 1 && found.iter().any(|name| has_data(name)))
}

/// The snapshots for which the jobs of a deploy wait.
#[ext(StepData)]
pub(crate) impl State {
    /// Returns the snapshots for which the tasks of a job must wait at the time `now`, if any.
    fn snapshot_wait(&self, service: &Service, now: Moment) -> Option<SnapshotWait<'_>> {
        let run = service.job_status.as_ref()?.runs.last().filter(|run| run.is_active())?;
        let stack = stack_of(&service.spec.labels)?;
        let revision = self.stack(stack)?.1.revisions.last()?;
        let name = service.spec.name.as_str();
        let awaits = |it: &pb::Dependency| it.service == name && it.condition() == DependencyCondition::Completed;
        if !revision.dependencies.iter().flat_map(|own| &own.dependencies).any(awaits) {
            return None;
        }
        // The run of a new job begins long before the stack lets it have tasks.
        let tasks = self.tasks_of(service.id).filter(|task| task.job_iteration == run.iteration);
        let patience = tasks.map(|task| task.meta.created_at).min()? + SNAPSHOT_WAIT_MAX;
        // One snapshot serves all jobs of a deploy.
        let deployed_at = (revision.state() == StackState::Deploying).then_some(revision.created_at);
        let since = deployed_at.unwrap_or(run.started_at.0);
        let is_of_deploy = |record: &pb::VolumeBackup| {
            deployed_at.is_some_and(|at| {
                (!record.is_protected() || record.protected_since >= at)
                    && record.saved_at().is_none_or(|saved_at| saved_at >= at)
            })
        };
        let has_data = |name: &str| self.service_by_name(name).is_some_and(|it| self.has_local_data(it));
        let names = reached(&revision.dependencies, name, has_data);
        let is_reached = |it: &Service| names.as_ref().is_none_or(|names| names.contains(it.spec.name.as_str()));
        let users = self.services_of_stack(stack).filter(|it| !it.removing && is_reached(it));
        let mut wait = SnapshotWait { until: Moment(0), unordered: Vec::new() };
        for record in users.flat_map(|it| self.protected_data(it)) {
            let is_own = |job: &&pb::BackupJob| job.volumes.iter().any(|it| it.backup == record.name);
            let mut jobs = self.backup_jobs().filter(is_own).filter(|it| it.started_at >= since);
            // The deploy may have adopted these files, so their first snapshot must not see the job's work.
            let until = if is_of_deploy(record) {
                jobs.find(|job| !job.has_ended()).map(|_| patience)
            } else if let Some(job) = jobs.find(|it| it.cause() == SnapshotCause::Job) {
                // This time grows with the progress, and is 0 once only the upload remains.
                (!job.has_ended()).then_some(Moment(job.awaited_until))
            } else {
                wait.unordered.extend((patience > now).then_some(record));
                Some(patience)
            };
            wait.until = wait.until.max(until.unwrap_or_default());
        }
        (wait.until > now).then_some(wait)
    }
}

#[ext(PrivateStepData)]
impl State {
    /// Returns the records of the volumes that a service writes, and that get snapshots in an active target.
    fn protected_data(&self, service: &Service) -> Vec<&pb::VolumeBackup> {
        let mut records = Vec::new();
        for claim in self.claims().of_service(&service.spec.name.folded()).filter(|it| self.claimant(it).is_some()) {
            let Some(record) = claim.mark.id.and_then(|id| self.backup_of_data(id)) else { continue };
            // The record of a stack that has just returned may not be protected again yet.
            let returns = !record.is_protected() && claim.is_filled() && !claim.is_hold();
            let policy = service.spec.settings().policy(&claim.target);
            let is_usable = |it: &pb::RepositoryStatus| {
                (it.is_wanted() || (returns && policy.uses(&it.target)))
                    && self.backup_target(&it.target).is_some_and(pb::BackupTarget::is_active)
            };
            if record.repositories.iter().any(is_usable) {
                records.push(record);
            }
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_reaches_its_dependencies_or_else_the_whole_stack() {
        let graph = [("web", "migrate"), ("migrate", "pool"), ("pool", "db"), ("web", "cache")].map(|(own, other)| {
            let dependencies = vec![pb::Dependency { service: other.to_owned(), ..Default::default() }];
            pb::ServiceDependencies { service: own.to_owned(), dependencies }
        });
        assert_eq!(reached(&graph, "migrate", |name| name == "db"), Some(["db", "migrate", "pool"].into()));
        assert_eq!(reached(&graph, "migrate", |name| name == "cache"), None);
        assert_eq!(reached(&graph, "seed", |_| true), None);
    }
}
