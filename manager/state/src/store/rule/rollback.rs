//! The rules for a service's spec history, for rollbacks, and for scaling by the autoscaler.

use std::sync::Arc;

use prost::Message;
use skep_proto::model::{
    FailureEvidence, Mode, Rollback, ScaleEvent, Service, ServiceId, ServiceSpec, SpecHistory, SpecOutcome, SpecRecord,
    TaskFailure, UpdateState, UpdateStatus,
};
use skep_proto::pb;

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::migrate::OldRule;

/// Maximum number of earlier specs of one service.
const HISTORY_SPECS_MAX: usize = 10;

/// Maximum total size in bytes of the earlier specs of one service. Most specs have less than 2
/// KiB. A service with a very large spec keeps fewer earlier specs, but always keeps the previous
/// spec.
const HISTORY_BYTES_MAX: usize = 64 << 10;

impl ApplyContext<'_> {
    /// Returns the history that a service has after its current spec is replaced.
    pub(super) fn history_after(&self, before: &Service) -> SpecHistory {
        if self.state.follows(OldRule::NoSpecHistory) {
            return SpecHistory::default();
        }
        let mut past = before.history.past.clone();
        past.push(Arc::new(before.current_record()));
        let mut sizes: Vec<usize> = past.iter().map(|it| pb::ServiceSpec::from(&it.spec).encoded_len()).collect();
        while past.len() > HISTORY_SPECS_MAX || sizes.iter().sum::<usize>() > HISTORY_BYTES_MAX {
            let place = least_useful(&past, !self.state.follows(OldRule::RestartsDisplaceHistory));
            past.remove(place);
            sizes.remove(place);
        }
        SpecHistory { past, changed_at: Some(self.at), restores: None }
    }

    pub(in super::super) fn rollback_service(
        &mut self,
        id: ServiceId,
        was: u64,
        (to, keeps_replicas): (u64, bool),
        cause: Option<TaskFailure>,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        let missing = || Refusal::NoSpec { name: before.spec.name.to_string(), version: to };
        let with_replicas =
            |spec: ServiceSpec| if keeps_replicas { ServiceSpec { mode: before.spec.mode, ..spec } } else { spec };
        let spec = restored_spec(&before, to).map(with_replicas).ok_or_else(missing);
        match (spec.and_then(|spec| self.update_service(id, was, spec)), cause) {
            (Ok(()), cause) => self.mark_as_rollback(id, Rollback { from: before.spec_version, to, cause }),
            (Err(refusal), None) => Err(refusal),
            // If an automatic rollback is impossible, pause the update. If the change were refused
            // instead, the orchestrator would propose the same rollback forever.
            (Err(_), failure @ Some(_)) => {
                let message = format!(
                    "update paused, because version {to} cannot be restored: its ports, hosts, networks, secrets or \
                     configs are no longer available"
                );
                let begun = before.update_status.clone().unwrap_or_else(|| UpdateStatus::begun(true, 0, self.at));
                self.set_update_status(
                    id,
                    was,
                    Some(UpdateStatus { state: UpdateState::Paused, message, failure, ..begun }),
                )
            }
        }
    }

    /// Marks the newly stored spec as the result of a rollback.
    fn mark_as_rollback(&mut self, id: ServiceId, rollback: Rollback) -> Result<(), Refusal> {
        let mut service = Service::clone(self.state.service(id).ok_or(Refusal::NoService(id))?);
        service.history.restores = Some(rollback.to);
        let mut message = "manually requested rollback".to_owned();
        if let Some(cause) = &rollback.cause {
            message = match cause.evidence() {
                FailureEvidence::Requests if !self.state.follows(OldRule::RollbackBlamesTask) => {
                    "update rolled back due to failed requests".to_owned()
                }
                FailureEvidence::Image => "update rolled back due to a failed pull".to_owned(),
                _ => format!("update rolled back due to failure or early termination of task {}", cause.task),
            };
            // As in Docker, clear the previous spec, so that a second rollback cannot restore the
            // failed spec.
            service.previous_spec = None;
            if let Some(failed) = service.history.past.last_mut().filter(|last| last.spec_version == rollback.from) {
                Arc::make_mut(failed).outcome = SpecOutcome::Failed;
            }
        }
        let running = service.update_status.as_ref().map_or(0, |status| status.running);
        let begun = UpdateStatus::begun(true, running, self.at);
        // A job has no rolling update. The job only runs again with the earlier spec.
        if !service.spec.mode.is_job() {
            service.update_status = Some(UpdateStatus { message, rollback: Some(rollback), ..begun });
        }
        self.write_service(id, Some(service));
        Ok(())
    }

    pub(in super::super) fn scale_service(
        &mut self,
        id: ServiceId,
        was: u64,
        replicas: u32,
        reason: String,
    ) -> Result<(), Refusal> {
        let before = self.service(id, was)?;
        let Mode::Replicated { replicas: from } = before.spec.mode else {
            return Err(Refusal::Immutable { name: before.spec.name.to_string(), field: "mode" });
        };
        let last_scale = Some(ScaleEvent { at: self.at, from, to: replicas, reason });
        let mut after = Service { meta: self.new_meta(Some(&before.meta)), last_scale, ..Service::clone(&before) };
        after.spec.mode = Mode::Replicated { replicas };
        self.write_service(id, Some(after));
        Ok(())
    }
}

/// Returns the spec that a service gets when it rolls back to `version`. An autoscaled service
/// keeps its number of replicas, because the earlier number was chosen for an earlier load. If the
/// rollback restores the autoscaling itself, the earlier number is the best that is known.
fn restored_spec(service: &Service, version: u64) -> Option<ServiceSpec> {
    let mut spec = service.past_spec(version)?.clone();
    if let (Some(autoscale), Mode::Replicated { replicas }) = (&spec.autoscale, service.spec.mode)
        && service.spec.autoscale.is_some()
    {
        spec.mode = Mode::Replicated { replicas: autoscale.bounded(replicas) };
    }
    Some(spec)
}

/// Returns the index of the history entry to evict. The first choice is the oldest spec that
/// differs from the next spec only in the replica count. The second choice is the oldest spec. The
/// most recent spec that was deployed successfully is kept as long as possible, because a failed
/// update rolls back to it.
///
/// With `ignores_restarts`, the restart counter counts like the replica count.
fn least_useful(past: &[Arc<SpecRecord>], ignores_restarts: bool) -> usize {
    let good = past.iter().rposition(|record| record.outcome == SpecOutcome::Completed);
    let was_scaled = |place: &usize| {
        let next = past.get(place + 1).map(|next| &next.spec);
        next.is_some_and(|next| {
            let mut spec = ServiceSpec { mode: next.mode, ..past[*place].spec.clone() };
            if ignores_restarts {
                spec.task.force_update = next.task.force_update;
            }
            spec == *next
        })
    };
    let mut others = (0..past.len()).filter(|place| Some(*place) != good);
    others.clone().find(was_scaled).or_else(|| others.next()).unwrap_or(0)
}
