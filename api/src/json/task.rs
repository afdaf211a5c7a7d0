//! Converts tasks to the JSON of Docker's API.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skep_proto::model::{DesiredState, TaskId};
use skep_proto::pb;

use super::body::JsonBody;
use super::parts::{each_or_null, id_text, merged, or_null, subnet, time, with_meta};
use super::port::port_list;
use super::spec::{TaskBody, add_zero_values};

/// The swarm networks, keyed by binary id.
pub type NetworksById = BTreeMap<Vec<u8>, pb::Object>;

/// Returns a task as `inspect` shows it.
pub fn task(entry: &pb::TaskEntry) -> Value {
    let mut task = entry.task.clone().unwrap_or_default();
    name_container(&mut task);
    let only_image = || json!({"ContainerSpec": {"Image": entry.image}});
    let node = if task.node_id.is_empty() { &task.slot_node } else { &task.node_id };
    let fields = json!({
        "Labels": {},
        "Spec": entry.spec.as_ref().map_or_else(only_image, |spec| json!(TaskBody::of(spec))),
        "ServiceID": id_text(&task.service_id),
        "Slot": or_null(task.slot),
        "NodeID": or_null(id_text(node)),
        "Status": status(&task.status.clone().unwrap_or_default(), &displayed_state(entry)),
        "DesiredState": desired_word(task.desired),
        "NetworksAttachments": attachments(&task.addresses, &NetworksById::new()),
        "JobIteration": if task.job_iteration == 0 { Value::Null } else { json!({"Index": task.job_iteration}) },
    });
    with_meta(task.meta.as_ref(), fields)
}

/// Adds the container's id to the status of a task whose start has begun. An agent reports the id
/// only when the task runs, but users also need the container that does not become healthy.
fn name_container(task: &mut pb::Task) {
    let id = task.meta.as_ref().and_then(|meta| TaskId::from_bytes(&meta.id).ok());
    let Some((id, status)) = id.zip(task.status.as_mut()) else { return };
    let has_begun = matches!(status.state(), pb::TaskState::Starting | pb::TaskState::Failed);
    if status.container_id.is_empty() && (has_begun || status.exit_code.is_some()) {
        status.container_id = id.container_id();
    }
}

/// Returns a task for Docker clients. The result differs from [`task`] in four ways:
/// - A task on a lost node shows its last reported state instead of `unknown`, because some clients
///   reject a task list that contains `unknown`. The task's error message still says that the node
///   is lost.
/// - Job slots are numbered from 0, and job tasks have the desired state `complete`.
/// - Each network includes its name and settings.
/// - An ended task has no addresses, so that monitoring tools do not try to connect to it.
pub fn task_for_docker(entry: &pb::TaskEntry, networks: &NetworksById) -> Value {
    let mut shown = task(entry);
    add_zero_values(&mut shown["Spec"]);
    let Some(task) = &entry.task else { return shown };
    let status = task.status.clone().unwrap_or_default();
    shown["Status"]["State"] = state_word(status.state).into();
    shown["Status"]["Timestamp"] = time(status.at).into();
    shown["Slot"] = or_null(docker_slot(task));
    shown["DesiredState"] = docker_desired_word(task).into();
    let has_ended = status.state > i32::from(pb::TaskState::Running);
    shown["NetworksAttachments"] = if has_ended { Value::Null } else { attachments(&task.addresses, networks) };
    shown
}

fn docker_slot(task: &pb::Task) -> u32 {
    task.slot.saturating_sub((task.job_iteration != 0).into())
}

/// Returns the desired state of a task as Docker's clients see it.
pub fn docker_desired_word(task: &pb::Task) -> &'static str {
    let is_complete = task.status.as_ref().is_some_and(|status| status.state() == pb::TaskState::Complete);
    let must_complete = is_complete || task.desired() == pb::DesiredState::Running;
    if task.job_iteration != 0 && must_complete { "complete" } else { desired_word(task.desired) }
}

/// Returns one entry for each network, with all addresses of the task on this network.
fn attachments(addresses: &[pb::NetworkAddress], networks: &NetworksById) -> Value {
    let by_network: Vec<_> = addresses.chunk_by(|first, second| first.network_id == second.network_id).collect();
    each_or_null(&by_network, |addresses| {
        let id = &addresses[0].network_id;
        let details = networks.get(id).map_or(Value::Null, attached_network);
        json!({
            "Network": merged([details, json!({"ID": id_text(id)})]),
            "Addresses": each_or_null(addresses, |part| part.address.as_str().into()),
        })
    })
}

fn attached_network(object: &pb::Object) -> Value {
    let Some(spec) = &object.spec else { return Value::Null };
    let Some(pb::object_spec::Content::Network(network)) = &spec.content else { return Value::Null };
    let fields = json!({
        "Spec": {
            "Name": spec.name,
            "Labels": spec.labels,
            "DriverConfiguration": {"Name": "overlay"},
            "Attachable": or_null(network.attachable),
            "Internal": or_null(network.internal),
            "Scope": "swarm",
        },
        "DriverState": {"Name": "overlay", "Options": network.options},
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": each_or_null(&network.subnets, subnet)},
    });
    with_meta(object.meta.as_ref(), fields)
}

/// The state of a task, as the user sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DisplayedState {
    /// Name of the state.
    pub word: &'static str,
    /// Time when the state began, in Unix milliseconds.
    pub at: u64,
    /// Reason why the task does not run, or empty.
    pub error: String,
}

/// Returns the task state to display. A running task is shown as `unknown` if the managers have
/// lost contact with its node, because its last reported state may be stale.
pub fn displayed_state(entry: &pb::TaskEntry) -> DisplayedState {
    let status = entry.task.clone().unwrap_or_default().status.unwrap_or_default();
    let may_run = i32::from(pb::TaskState::Assigned)..=i32::from(pb::TaskState::Running);
    if !entry.node_down || !may_run.contains(&status.state) {
        return DisplayedState { word: state_word(status.state), at: status.at, error: status.error };
    }
    let error = format!("no contact with node {}: {}", entry.node_name, entry.node_down_reason);
    DisplayedState { word: "unknown", at: entry.node_down_since, error }
}

fn status(status: &pb::TaskStatus, displayed_state: &DisplayedState) -> Value {
    let container = json!({
        "ContainerID": status.container_id,
        "PID": status.pid,
        "ExitCode": status.exit_code.unwrap_or(0),
    });
    json!({
        "Timestamp": time(displayed_state.at),
        "State": displayed_state.word,
        "Message": status.message,
        "Err": or_null(&displayed_state.error),
        "ContainerStatus": if status.container_id.is_empty() { Value::Null } else { container },
        "PortStatus": {"Ports": port_list(&status.ports)},
    })
}

/// Returns the name of a task's current state. Returns `unknown` for a state that was added in a
/// newer version of Skep.
pub fn state_word(state: i32) -> &'static str {
    let known = pb::TaskState::try_from(state).ok();
    let known = known.and_then(|state| skep_proto::model::TaskState::try_from(state).ok());
    known.map_or("unknown", skep_proto::model::TaskState::name)
}

/// Returns the name of a task's desired state. Returns `unknown` for a state that was added in a
/// newer version of Skep.
pub fn desired_word(state: i32) -> &'static str {
    let known = pb::DesiredState::try_from(state).ok();
    known.and_then(|state| DesiredState::try_from(state).ok()).map_or("unknown", DesiredState::name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_json_has_the_same_fields_as_in_docker() {
        let status = pb::TaskStatus {
            state: pb::TaskState::Failed.into(),
            error: "task: non-zero exit (1)".into(),
            exit_code: Some(1),
            container_id: "c".into(),
            ..Default::default()
        };
        let inner = pb::Task { slot: 2, status: Some(status), desired: 640, ..Default::default() };
        let shown = task(&pb::TaskEntry { task: Some(inner), image: "busybox".into(), ..Default::default() });
        assert_eq!(shown["Slot"], 2);
        assert_eq!(shown["DesiredState"], "shutdown");
        assert_eq!(shown["Status"]["State"], "failed");
        assert_eq!(shown["Status"]["Err"], "task: non-zero exit (1)");
        assert_eq!(shown["Status"]["ContainerStatus"]["ExitCode"], 1);
        assert_eq!(shown["Spec"]["ContainerSpec"]["Image"], "busybox");
    }

    #[test]
    fn skep_specific_task_states_are_hidden_from_docker_clients() {
        let status = pb::TaskStatus { state: pb::TaskState::Running.into(), ..Default::default() };
        let inner = pb::Task { status: Some(status), ..Default::default() };
        let entry = pb::TaskEntry { task: Some(inner), node_down: true, node_name: "a".into(), ..Default::default() };
        assert_eq!(task(&entry)["Status"]["State"], "unknown");
        let shown = task_for_docker(&entry, &NetworksById::new());
        assert_eq!(shown["Status"]["State"], "running");
        assert!(shown["Status"]["Err"].as_str().unwrap().starts_with("no contact with node a"));
    }

    #[test]
    fn docker_api_hides_the_addresses_of_ended_tasks() {
        let networks = |state: pb::TaskState| {
            let status = Some(pb::TaskStatus { state: state.into(), ..Default::default() });
            let address = pb::NetworkAddress { network_id: vec![0; 16], address: "10.0.0.3/24".into() };
            let task = Some(pb::Task { status, addresses: vec![address], ..Default::default() });
            task_for_docker(&pb::TaskEntry { task, ..Default::default() }, &NetworksById::new())["NetworksAttachments"]
                .take()
        };
        assert_eq!(networks(pb::TaskState::Running)[0]["Addresses"], json!(["10.0.0.3/24"]));
        assert_eq!(networks(pb::TaskState::Shutdown), Value::Null);
    }

    #[test]
    fn job_slots_are_numbered_from_zero_for_docker_clients() {
        let inner = pb::Task { slot: 2, desired: 512, job_iteration: 3, ..Default::default() };
        let shown = task_for_docker(&pb::TaskEntry { task: Some(inner), ..Default::default() }, &NetworksById::new());
        assert_eq!((&shown["Slot"], &shown["DesiredState"]), (&json!(1), &json!("complete")));
        assert_eq!(shown["JobIteration"]["Index"], 3);
    }

    #[test]
    fn task_state_from_a_newer_daemon_is_shown_as_unknown() {
        assert_eq!((state_word(7), desired_word(7)), ("unknown", "unknown"));
    }
}
