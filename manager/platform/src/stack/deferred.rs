//! Applies the updates and removals that have waited for other services.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use skep_manager_swarm::data::LastUses;
use skep_proto::model::stack::StackContent;
use skep_proto::model::{Moment, OnChange, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::draft::keep_scaled_replicas;
use super::progress::is_due;
use super::rollback::last_autoscaled_spec;
use skep_manager_state::store::{Change, State};

/// Returns the deferred changes whose dependencies are satisfied, and removes them from `rollout`.
///
/// # Errors
/// If the store would refuse an update, for example because another service has taken its port in
/// the meantime. The error is a message for the stack history.
pub(super) fn due_changes(
    state: &State,
    (stack, rollout): (&StackContent, &mut pb::StackRollout),
    overdue: &BTreeSet<ServiceId>,
    now: Moment,
) -> Result<Vec<Change>, String> {
    let mut due = BTreeMap::new();
    rollout.deferred.retain(|waiting| {
        let service = ServiceId::from_bytes(&waiting.id).ok().and_then(|id| state.service(id));
        let Some(service) = service.filter(|service| !service.removing) else { return false };
        let is_due = is_due(state, (service, &waiting.dependencies), overdue, now);
        due.extend(is_due.then_some((service.spec.name.as_str(), &**service)));
        !is_due
    });
    let Some(newest) = stack.revisions.last().filter(|_| !due.is_empty()) else { return Ok(Vec::new()) };
    let snapshot = pb::StackSnapshot::decode(newest.snapshot.clone());
    let mut changes = Vec::new();
    for spec in snapshot.map_err(|error| format!("its revision cannot be read: {error}"))?.services {
        let Some(live) = due.remove(spec.name.as_str()) else { continue };
        let mut spec = ServiceSpec::try_from(spec).map_err(|error| format!("an update has failed to {error}"))?;
        let scaled = if stack.is_rollback() { last_autoscaled_spec(live) } else { &live.spec };
        keep_scaled_replicas(Some(scaled), &mut spec);
        keep_rotated_files(state, (&live.spec, &mut spec), Moment(newest.created_at));
        if spec != live.spec {
            changes.push(Change::UpdateService { service: live.id, if_version: live.meta.version, spec: spec.into() });
        }
    }
    // The revision has no spec for a service that it removes.
    changes.extend(due.into_values().flat_map(|it| state.service_removal(it)));
    match state.dry_run(&changes, now).first() {
        Some((_, refusal)) => Err(format!("an update that had waited for other services has failed to {refusal}")),
        None => Ok(changes),
    }
}

/// Keeps the versions of secrets and configs that have rolled into the service while it waited.
fn keep_rotated_files(state: &State, (live, spec): (&ServiceSpec, &mut ServiceSpec), since: Moment) {
    for (kind, file) in spec.task.container.files_mut().filter(|(_, file)| file.on_change == OnChange::Roll) {
        let is_rotated = file.id.and_then(|id| state.object(kind, id)).is_some_and(|it| it.meta.updated_at > since);
        if let Some((_, old)) = live.task.container.files().find(|(_, old)| is_rotated && old.id == file.id) {
            file.version = file.version.max(old.version);
        }
    }
}
