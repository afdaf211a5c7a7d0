//! Checks rollbacks, paused updates and the autoscaler.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_manager::store::State;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{FailureAction, Mode, Service, ServiceId, ServiceSpec, Task, UpdateState};

use super::convergence::is_current;
use super::{Verdict, violated};

/// The earlier states of all services.
#[derive(Debug, Default)]
pub(crate) struct RolloutChecker {
    last_seen: BTreeMap<ServiceId, Arc<Service>>,
    /// The spec of each service version seen so far. The flag is true if a rollback created the
    /// version.
    specs: BTreeMap<(ServiceId, u64), (ServiceSpec, bool)>,
    /// Automatic spec changes since the last check. They come from rollbacks, the autoscaler, and
    /// new secret versions.
    pub(crate) spec_changes: Vec<(ServiceId, ServiceSpec)>,
    pub(crate) rollbacks: u64,
    pub(crate) scale_steps: u64,
}

impl RolloutChecker {
    /// Returns a service as it was at the last call of [`RolloutChecker::check`].
    pub(super) fn last_seen(&self, id: ServiceId) -> Option<&Service> {
        self.last_seen.get(&id).map(Arc::as_ref)
    }

    /// Returns the highest update parallelism among the specs that are newer than `version`. Zero
    /// means no limit.
    pub(super) fn highest_parallelism_after(&self, service: &Service, version: u64) -> u32 {
        let later = self.specs.range((service.id, version + 1)..=(service.id, u64::MAX));
        let configs = later.map(|(_, (spec, is_rollback))| if *is_rollback { &spec.rollback } else { &spec.update });
        let limits = configs.chain([service.rollout()]).map(|config| config.parallelism);
        limits.max_by_key(|limit| (*limit == 0, *limit)).unwrap_or(0)
    }

    /// Checks a service that has changed. The parameter `replaced` lists the running tasks that the
    /// update has just stopped.
    pub(super) fn check(&mut self, state: &State, service: &Arc<Service>, replaced: &[&Task]) -> Verdict {
        let before = self.last_seen.insert(service.id, Arc::clone(service));
        let is_new_version = before.as_ref().is_none_or(|before| before.spec_version != service.spec_version);
        let is_rollback = is_new_version && service.history.restores.is_some();
        let is_scaled = before.as_ref().is_some_and(|before| !is_new_version && before.spec != service.spec);
        let has_new_files = before
            .as_ref()
            .is_some_and(|before| before.spec.task.container.files().ne(service.spec.task.container.files()));
        if (is_rollback || is_scaled || has_new_files) && stack_of(&service.spec.labels).is_none() {
            self.spec_changes.push((service.id, service.spec.clone()));
        }
        self.rollbacks += u64::from(is_rollback);
        self.scale_steps += u64::from(is_scaled);
        if is_new_version {
            self.specs.insert((service.id, service.spec_version), (service.spec.clone(), is_rollback));
            self.invariant_rollback_restores_an_earlier_spec(service)?;
            self.invariant_only_a_failed_update_that_asks_for_it_is_rolled_back(service)?;
        }
        let Some(before) = before.filter(|_| !is_new_version) else { return Ok(()) };
        invariant_autoscaler_changes_only_the_replicas_within_their_bounds(&before, service)?;
        invariant_paused_update_replaces_no_task(state, &before, service, replaced)
    }

    /// A rollback must restore exactly the earlier spec. The only exception is the number of
    /// replicas, which an autoscaled service and a rollback by hand may keep.
    fn invariant_rollback_restores_an_earlier_spec(&self, service: &Service) -> Verdict {
        let Some((old, _)) = service.history.restores.and_then(|to| self.specs.get(&(service.id, to))) else {
            return Ok(());
        };
        let keeps_replicas = service.previous_spec.as_ref().is_some_and(|before| before.mode == service.spec.mode);
        let mode = if old.autoscale.is_some() || keeps_replicas { service.spec.mode } else { old.mode };
        if service.spec == (ServiceSpec { mode, ..old.clone() }) {
            return Ok(());
        }
        violated("rollback_restores_an_earlier_spec", format!("{} has another spec than {old:?}", service.id))
    }

    /// The managers may roll back automatically only if the failure action is `rollback`. They must
    /// never roll back a rollback, because two bad specs could then alternate forever.
    fn invariant_only_a_failed_update_that_asks_for_it_is_rolled_back(&self, service: &Service) -> Verdict {
        let automatic = service.rollback().filter(|rollback| rollback.cause.is_some());
        match automatic.and_then(|rollback| self.specs.get(&(service.id, rollback.from))) {
            Some((failed, was_rollback))
                if *was_rollback || failed.update.failure_action != FailureAction::Rollback =>
            {
                violated(
                    "only_a_failed_update_that_asks_for_it_is_rolled_back",
                    format!("{}: {automatic:?}", service.id),
                )
            }
            _ => Ok(()),
        }
    }
}

/// A spec must not change without a new spec version. The only exception is the replica count of an
/// autoscaled service, which must stay within its bounds.
fn invariant_autoscaler_changes_only_the_replicas_within_their_bounds(before: &Service, service: &Service) -> Verdict {
    let (old, new) = (&before.spec, &service.spec);
    let is_bounded = match (&new.autoscale, new.mode) {
        (Some(settings), Mode::Replicated { replicas }) => {
            (settings.min_replicas..=settings.max_replicas).contains(&replicas)
        }
        _ => false,
    };
    if old == new || (is_bounded && *new == ServiceSpec { mode: new.mode, ..old.clone() }) {
        return Ok(());
    }
    violated("autoscaler_changes_only_the_replicas_within_their_bounds", format!("{old:?} became {new:?}"))
}

/// Once the paused state of an update is stored, the update must not start to replace any more
/// tasks. This rule holds even if the orchestrator planned a replacement before the pause.
fn invariant_paused_update_replaces_no_task(
    state: &State,
    before: &Service,
    service: &Service,
    replaced: &[&Task],
) -> Verdict {
    let is_paused = before.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Paused);
    if !is_paused || before.update_status != service.update_status {
        return Ok(());
    }
    // Count only tasks that this log entry has written. A slot may have an earlier new task,
    // because its update began before the pause.
    let is_new =
        |task: &Task| task.is_live() && task.spec_version == service.spec_version && task.meta.version == state.index();
    let is_updated = |old: &&&Task| !is_current(state, service, old) && state.slot(service.id, old.slot).any(is_new);
    match replaced.iter().find(is_updated) {
        Some(old) => {
            violated("paused_update_replaces_no_task", format!("task {} of {} was stopped", old.id, service.id))
        }
        None => Ok(()),
    }
}
