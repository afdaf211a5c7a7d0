//! Runs the pre-start jobs of a service before the service gets a new spec.
//!
//! A pre-start job is a stack job with the label [`PRE_START_LABEL`]. A new service waits for the
//! job as for any other dependency. For an existing service, the update is deferred: the deploy
//! stores the new spec only in the stack revision, and the stack loop applies it later. While the
//! job runs, the service's old tasks are still restarted and moved as usual.

use std::collections::BTreeMap;

use prost::Message;
use ring::digest::{SHA256, digest};
use skep_proto::model::stack::{PRE_START_LABEL, StackContent};
use skep_proto::model::{Moment, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::draft::{StackDraft, keep_scaled_replicas};
use super::progress::is_satisfied;
use crate::store::{Change, State};

/// Label on a pre-start job that holds a hash of its service's task spec. When that spec changes,
/// the label changes too, which makes the job run again.
const HASH_LABEL: &str = "skep.stack.pre-start-hash";

/// Labels the pre-start jobs, so that each job runs again if its service gets new tasks.
pub(super) fn label_jobs(specs: &mut [ServiceSpec]) {
    let positions: BTreeMap<String, usize> = specs.iter().map(|spec| spec.name.to_string()).zip(0..).collect();
    for position in 0..specs.len() {
        let owner = specs[position].labels.get(PRE_START_LABEL).and_then(|name| positions.get(name));
        let Some(hash) = owner.map(|owner| task_hash(&specs[*owner])) else { continue };
        specs[position].labels.insert(HASH_LABEL.to_owned(), hash);
    }
}

impl StackDraft<'_> {
    /// Defers the update of a service if some of its dependencies are pre-start jobs.
    pub(super) fn defer_update(&mut self, id: ServiceId, jobs: Vec<pb::Dependency>) {
        if jobs.is_empty() {
            return;
        }
        let is_update = |change: &Change| matches!(change, Change::UpdateService { service, .. } if *service == id);
        let Some(position) = self.changes.iter().position(|(_, change)| is_update(change)) else { return };
        let update = self.changes.remove(position);
        self.deferred.push(update);
        self.rollout.deferred.push(pb::WaitingService { id: id.to_bytes(), dependencies: jobs });
    }
}

fn task_hash(spec: &ServiceSpec) -> String {
    let mut task = pb::ServiceSpec::from(spec).task.unwrap_or_default();
    // Exclude this counter from the hash, because `service update --force` changes it outside of a
    // deploy.
    task.force_update = 0;
    let hash = digest(&SHA256, &task.encode_to_vec());
    format!("{:016x}", hash.as_ref().iter().take(8).fold(0_u64, |all, byte| (all << 8) | u64::from(*byte)))
}

/// Returns the deferred service updates whose pre-start jobs have succeeded, and removes them from
/// `rollout`.
///
/// # Errors
/// If the store would refuse an update, for example because another service has taken its port in
/// the meantime. The error is a message for the stack history.
pub(super) fn due_updates(
    state: &State,
    (stack, rollout): (&StackContent, &mut pb::StackRollout),
    now: Moment,
) -> Result<Vec<Change>, String> {
    let mut due = BTreeMap::new();
    rollout.deferred.retain(|waiting| {
        let service = ServiceId::from_bytes(&waiting.id).ok().and_then(|id| state.service(id));
        let Some(service) = service.filter(|service| !service.removing) else { return false };
        let is_due = waiting.dependencies.iter().all(|job| is_satisfied(state, job));
        due.extend(is_due.then_some((service.spec.name.as_str(), &**service)));
        !is_due
    });
    let Some(newest) = stack.revisions.last().filter(|_| !due.is_empty()) else { return Ok(Vec::new()) };
    let snapshot = pb::StackSnapshot::decode(newest.snapshot.clone());
    let mut changes = Vec::new();
    for spec in snapshot.map_err(|error| format!("its revision cannot be read: {error}"))?.services {
        let Some(live) = due.get(spec.name.as_str()).copied() else { continue };
        let mut spec = ServiceSpec::try_from(spec).map_err(|error| format!("an update has failed to {error}"))?;
        keep_scaled_replicas(Some(&live.spec), &mut spec);
        changes.push(Change::UpdateService { service: live.id, if_version: live.meta.version, spec: Box::new(spec) });
    }
    match state.dry_run(&changes, now).first() {
        Some((_, refusal)) => Err(format!("an update after a pre-start job has failed to {refusal}")),
        None => Ok(changes),
    }
}
