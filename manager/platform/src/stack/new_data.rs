//! Finds the steps that must run again, because the data that they have prepared was replaced.
//!
//! The version of a job is the Raft index of the end of its last run, and a claim has the index at which
//! its slot has got its copy. So the comparison needs no record of its own.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::data::{image_volume_path, is_path};
use skep_proto::model::{RunState, Service, ServiceSpec, TaskState};
use skep_proto::pb;

use super::draft::StackDraft;
use super::progress::stored_progress;
use crate::releases::all_dependencies;
use crate::releases::steps::step_names;
use skep_manager_state::store::{DataClaim, State};
use skep_manager_swarm::data::overlap::holds_state;

/// The steps that run again, each with the services whose data is new.
pub(super) type RepeatedSteps = BTreeMap<String, BTreeSet<String>>;

/// Returns the volumes and paths that a spec writes, by their paths in the container.
fn written(spec: &ServiceSpec) -> BTreeMap<&str, String> {
    let written = spec.task.data_targets().filter(|(mount, _)| mount.is_written);
    written.map(|(mount, target)| (target, mount.source)).collect()
}

/// Returns whether a service has other data at one of its paths than during the last run of a step.
/// `is_awaited` says that the service has started before the step.
fn has_other_data(state: &State, service: &Service, step: &Service, is_awaited: bool) -> bool {
    let running = || state.tasks_of(service.id).filter(|it| it.is_live() && it.status.state == TaskState::Running);
    // After a failed run and its rollback, the version does not tell when the step has last succeeded.
    let has_failed =
        step.job_status.as_ref().and_then(|it| it.runs.last()).is_some_and(|it| it.state == RunState::Failed);
    // The claim of a first task can be younger than a short run, if its node has reported the data late.
    if !has_failed && running().any(|task| task.meta.created_at < step.meta.updated_at) {
        return false;
    }
    let name = service.spec.name.folded();
    let earlier: Vec<&DataClaim> =
        state.claims().of_service(&name).filter(|it| it.since <= step.meta.version).collect();
    // A further volume replaces nothing, and a named volume takes over the files of an anonymous one.
    let displaces = |claim: &DataClaim| {
        earlier.is_empty()
            || earlier.iter().any(|it| it.target == claim.target && image_volume_path(&it.source).is_none())
    };
    let is_new = |claim: &DataClaim| match claim.replaces {
        Some(_) => has_failed || claim.since > step.meta.version,
        None => is_awaited && claim.since > step.meta.version && displaces(claim),
    };
    let is_of_image = |it: &&DataClaim| image_volume_path(&it.source).is_some() && state.claimant(it).is_some();
    if state.claims().of_service(&name).filter(is_of_image).any(|it| it.replaces.is_some() && is_new(it)) {
        return true;
    }
    written(&service.spec).into_iter().any(|(target, source)| {
        let claims = state.claims().of_service(&name).filter(|it| it.target == target && state.claimant(it).is_some());
        let claims: Vec<&DataClaim> = claims.collect();
        if claims.is_empty() {
            let is_plain_volume = !is_path(&source) && !source.contains("{{");
            return is_plain_volume && running().next().is_none() && state.data_holders(&source).next().is_none();
        }
        claims.into_iter().all(|claim| is_new(claim) || state.nodes_with_data(claim).is_empty())
    })
}

/// Returns whether a restore or a user has replaced data that a step writes itself, since its last run.
fn has_replaced_data(state: &State, step: &Service) -> bool {
    let mut claims = state.claims().of_service(&step.spec.name.folded());
    claims.any(|it| it.replaces.is_some() && it.since > step.meta.version && state.claimant(it).is_some())
}

impl StackDraft<'_> {
    /// Changes the specs of the completed steps whose data is new, so that they run again.
    pub(super) fn repeat_steps(&mut self, specs: &mut [ServiceSpec], graph: &[pb::ServiceDependencies]) {
        let steps = step_names(graph);
        for spec in specs.iter().filter(|spec| steps.contains(spec.name.as_str())) {
            let Some(step) = self.live.get(&spec.name.folded()) else { continue };
            let awaited = all_dependencies(graph, spec.name.as_str());
            let own = written(spec);
            let is_new = |other: &&ServiceSpec| {
                let is_awaited = awaited.contains(other.name.as_str());
                let is_shared = || written(other).values().any(|source| own.values().any(|it| it == source));
                (is_awaited || is_shared()) && self.has_new_data(other, step, is_awaited)
            };
            let servers = specs.iter().filter(|it| !it.mode.is_job() && !steps.contains(it.name.as_str()));
            let mut renewed: BTreeSet<String> = servers.filter(is_new).map(|it| it.name.to_string()).collect();
            if renewed.is_empty() && has_replaced_data(self.state, step) {
                renewed.insert(spec.name.to_string());
            }
            if !renewed.is_empty() && stored_progress(self.state, step).converged {
                self.repeated_steps.insert(spec.name.to_string(), renewed);
            }
        }
        for spec in specs.iter_mut().filter(|spec| self.repeated_steps.contains_key(spec.name.as_str())) {
            spec.task.force_update = spec.task.force_update.wrapping_add(1);
        }
    }

    /// Returns whether a service of the deploy gets other data than the last run of a step has seen.
    fn has_new_data(&self, spec: &ServiceSpec, step: &Service, is_awaited: bool) -> bool {
        let next = written(spec);
        let Some(live) = self.live.get(&spec.name.folded()) else { return is_awaited && !next.is_empty() };
        let leaves_data = written(&live.spec).into_iter().any(|(target, source)| {
            let is_dropped = spec.task.data_mounts().all(|mount| mount.source != source);
            let is_data = !is_path(&source) || holds_state(&live.spec, target);
            is_dropped && (is_data || next.is_empty() || next.contains_key(target))
        });
        leaves_data || has_other_data(self.state, live, step, is_awaited)
    }

    /// Says why a step runs again, if it does. Call this right after the step was planned.
    pub(super) fn announce_repetition(&mut self, name: &str) {
        if let Some(services) = self.repeated_steps.get(name) {
            let services = Vec::from_iter(services.iter().map(String::as_str)).join(", ");
            self.notice(format!("job {name} runs again, because {services} has other data than in its last run"));
        }
    }
}
