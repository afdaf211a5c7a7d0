//! Reads a stack's graph of dependencies, and finds the steps whose changes a snapshot lacks.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{JobRun, Moment, RunState, Service};
use skep_proto::pb;

use crate::releases::all_dependencies;
use skep_manager_state::store::State;

/// Returns the names of the steps in a graph of dependencies.
pub(crate) fn step_names(graph: &[pb::ServiceDependencies]) -> BTreeSet<&str> {
    let all = graph.iter().flat_map(|own| &own.dependencies);
    all.filter(|it| it.condition() == pb::DependencyCondition::Completed).map(|it| it.service.as_str()).collect()
}

/// Returns the newest run of a job, if it belongs to the current spec.
pub(crate) fn current_run(service: &Service) -> Option<&JobRun> {
    service.job_status.as_ref()?.runs.last().filter(|run| run.spec_version == service.spec_version)
}

/// Returns the graph of the newest revision of a stack.
pub(crate) fn graph_of<'a>(state: &'a State, stack: &str) -> &'a [pb::ServiceDependencies] {
    state.stack(stack).and_then(|(_, it)| it.revisions.last()).map_or(&[], |newest| &newest.dependencies)
}

/// Returns the steps that can change the data of a service, and have succeeded after a snapshot of it.
pub(crate) fn later_steps<'a>(state: &'a State, writer: &Service, snapshot: &pb::VolumeSnapshot) -> Vec<&'a Service> {
    let graph = stack_of(&writer.spec.labels).map(|stack| graph_of(state, stack)).unwrap_or_default();
    let has_data = |name: &str| state.service_by_name(name).is_some_and(|it| state.has_local_data(it));
    let name = writer.spec.name.as_str();
    let reaches = |step: &&str| {
        let mut declared = all_dependencies(graph, step);
        declared.insert(step);
        // Without a declared database, a step can use each service that does not wait for it.
        let is_undeclared = !declared.iter().any(|it| has_data(it)) && !all_dependencies(graph, name).contains(step);
        declared.contains(name) || is_undeclared
    };
    let steps = step_names(graph).into_iter().filter(reaches).filter_map(|step| state.service_by_name(step));
    steps.map(AsRef::as_ref).filter(|step| has_succeeded_after(step, snapshot)).collect()
}

/// The version of a completed job is the Raft index of its end, which no clock falsifies. After a failure or a
/// rollback, only the time of the last success is known.
fn has_succeeded_after(step: &Service, snapshot: &pb::VolumeSnapshot) -> bool {
    let is_complete = current_run(step).is_some_and(|run| run.state == RunState::Complete);
    let succeeded_at = step.job_status.as_ref().and_then(|status| status.succeeded_at);
    (is_complete && step.meta.version > snapshot.counter) || succeeded_at > Some(Moment(snapshot.created_at))
}

/// Returns the steps that have changed the data of these snapshots afterwards, by their names.
pub(crate) fn missed_steps<'a>(state: &'a State, snapshots: &[&pb::VolumeSnapshot]) -> BTreeMap<&'a str, &'a Service> {
    let mut steps = BTreeMap::new();
    for snapshot in snapshots {
        let Some(record) = state.volume_backup(&snapshot.backup) else { continue };
        for writer in state.claims().on_source(&record.source).filter_map(|claim| state.claimant(claim)) {
            steps.extend(later_steps(state, writer, snapshot).into_iter().map(|it| (it.spec.name.as_str(), it)));
        }
    }
    steps
}
