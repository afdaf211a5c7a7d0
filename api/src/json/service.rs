//! Converts services to the JSON of Docker's API.

use serde_json::{Value, json};
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use super::parts::{each_or_null, id_text, or_null, time, with_meta};
use super::port::port_list;
use super::spec::{add_zero_values, spec_or_null};

/// Returns a service as `service inspect` shows it.
///
/// The `Version` field contains the spec version, not the version of the whole service. Clients
/// send this field back with an update. The version of the whole service changes with every status
/// write, so updates would fail with version conflicts. Docker clients do not retry after a
/// conflict.
pub fn service(service: &pb::Service) -> Value {
    let spec = spec_or_null(service.spec.as_ref());
    let address = |part: &pb::NetworkAddress| json!({"NetworkID": id_text(&part.network_id), "Addr": part.address});
    let scale = |it: &pb::ScaleEvent| json!({"At": time(it.at), "From": it.from, "To": it.to, "Reason": it.reason});
    let fields = json!({
        "Version": {"Index": service.spec_version},
        "PreviousSpec": spec_or_null(service.previous_spec.as_ref()),
        "Endpoint": {
            "Spec": spec["EndpointSpec"].clone(),
            "Ports": port_list(&service.ports),
            "VirtualIPs": each_or_null(&service.virtual_addresses, address),
        },
        "UpdateStatus": service.update_status.as_ref().map_or(Value::Null, update_status),
        "JobStatus": job_status(service),
        "LastScale": service.last_scale.as_ref().map(scale),
        "Spec": spec,
    });
    with_meta(service.meta.as_ref(), fields)
}

/// Returns a service for Docker clients, which compare its specs with their own.
pub fn service_for_docker(stored: &pb::Service) -> Value {
    let mut shown = service(stored);
    for place in ["/Spec/TaskTemplate", "/PreviousSpec/TaskTemplate"] {
        shown.pointer_mut(place).into_iter().for_each(add_zero_values);
    }
    shown
}

/// Returns the value of `ServiceStatus`, which contains the numbers of tasks.
///
/// The `docker` command adds the desired and the completed tasks to get the total of a global job.
/// So the unfinished tasks of a failed run count as desired. Otherwise, the run would look complete.
pub fn service_status(entry: &pb::ServiceEntry) -> Value {
    let is_global = |service: &&pb::Service| {
        matches!(service.spec.as_ref().and_then(|spec| spec.mode.as_ref()), Some(Mode::GlobalJob(_)))
    };
    let run = entry.service.as_ref().filter(is_global).and_then(|service| service.job_status.as_ref()?.runs.last());
    let failed = run.filter(|run| run.state() == pb::RunState::Failed);
    let desired = failed.map_or(entry.desired, |run| run.total.saturating_sub(run.completed));
    json!({"RunningTasks": entry.running, "DesiredTasks": desired, "CompletedTasks": entry.completed})
}

/// Returns the value of `JobStatus`. The field is set even before the first run of a job, because
/// the `docker` command crashes if the field is missing.
fn job_status(service: &pb::Service) -> Value {
    let mode = service.spec.as_ref().and_then(|spec| spec.mode.as_ref());
    if !matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_))) {
        return Value::Null;
    }
    let status = service.job_status.clone().unwrap_or_default();
    json!({
        "JobIteration": {"Index": status.iteration},
        "LastExecution": time(status.started_at),
        "NextExecution": time_or_null(status.next_run_at),
        "Runs": each_or_null(&status.runs, job_run),
        "Skipped": or_null(status.skipped),
        "LastSkipReason": or_null(&status.last_skip_reason),
    })
}

fn job_run(run: &pb::JobRun) -> Value {
    json!({
        "Iteration": run.iteration,
        "State": run.state().as_str_name().trim_start_matches("RUN_STATE_").to_ascii_lowercase(),
        "StartedAt": time(run.started_at),
        "EndedAt": time_or_null(run.ended_at),
        "Failures": run.failures,
        "Message": or_null(&run.message),
    })
}

fn time_or_null(ms: u64) -> Value {
    if ms == 0 { Value::Null } else { time(ms).into() }
}

/// Returns Docker's name for the state of an update. As in Docker, an update that did not need to
/// replace any task has no state.
pub fn update_word(status: &pb::UpdateStatus) -> Option<&'static str> {
    Some(match status.state() {
        pb::UpdateState::RollbackStarted => "rollback_started",
        pb::UpdateState::RollbackPaused => "rollback_paused",
        pb::UpdateState::RollbackCompleted => "rollback_completed",
        _ if !status.replaces => return None,
        pb::UpdateState::Paused => "paused",
        pb::UpdateState::Completed => "completed",
        pb::UpdateState::Updating | pb::UpdateState::Unspecified => "updating",
    })
}

fn update_status(status: &pb::UpdateStatus) -> Value {
    let Some(state) = update_word(status) else { return Value::Null };
    json!({
        "State": state,
        "StartedAt": time(status.started_at),
        "CompletedAt": time_or_null(status.completed_at),
        "Message": status.message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(mode: Mode) -> Value {
        let meta = pb::Meta { id: vec![0; 16], version: 57, created_at: 1_795_455_292_991, updated_at: 0 };
        let spec = pb::ServiceSpec { name: "s2".into(), mode: Some(mode), ..Default::default() };
        service(&pb::Service { meta: Some(meta), spec: Some(spec), spec_version: 3, ..Default::default() })
    }

    #[test]
    fn service_json_uses_the_spec_version_as_its_version() {
        let shown = shown(Mode::Global(pb::Global {}));
        assert_eq!(shown["Version"]["Index"], 3);
        assert_eq!((&shown["CreatedAt"], &shown["Spec"]["Name"]), (&json!("2026-11-23T17:34:52.991Z"), &json!("s2")));
    }

    #[test]
    fn job_has_a_status_before_its_first_run() {
        assert_eq!(shown(Mode::GlobalJob(pb::GlobalJob {}))["JobStatus"]["JobIteration"]["Index"], 0);
    }

    #[test]
    fn update_status_is_null_if_no_task_is_replaced() {
        let shown = |state: pb::UpdateState, replaces| {
            let status = pb::UpdateStatus { state: state.into(), replaces, ..Default::default() };
            service(&pb::Service { update_status: Some(status), ..Default::default() })["UpdateStatus"]["State"].clone()
        };
        assert_eq!(shown(pb::UpdateState::Paused, true), "paused");
        assert_eq!(shown(pb::UpdateState::Updating, true), "updating");
        assert_eq!(shown(pb::UpdateState::Completed, true), "completed");
        assert_eq!(shown(pb::UpdateState::Completed, false), Value::Null);
        assert_eq!(shown(pb::UpdateState::RollbackCompleted, false), "rollback_completed");
    }

    #[test]
    fn empty_fields_of_a_service_are_null() {
        let shown = shown(Mode::Replicated(pb::Replicated { replicas: 1 }));
        let command = "/Spec/TaskTemplate/ContainerSpec/Command";
        for path in ["/PreviousSpec", "/UpdateStatus", "/JobStatus", command, "/Spec/Mode/Global"] {
            assert_eq!(shown.pointer(path), Some(&Value::Null), "{path}");
        }
    }
}
