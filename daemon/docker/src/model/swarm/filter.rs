//! The filters for listing swarm objects.

use skep_api::json::node::role_word;
use skep_api::json::task::docker_desired_word;
use skep_api::json::{id_text, meta_id};
use skep_common::label::has_label;
use skep_common::name::has_prefix;
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use crate::error::HttpError;
use crate::request::{Filters, Query};

const MODES: [&str; 4] = ["replicated", "global", "replicated-job", "global-job"];

const TASK_STATES: [&str; 15] = [
    "new",
    "allocated",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "remove",
    "orphaned",
];

/// The filters for configs and secrets.
pub(crate) const OBJECT_FILTERS: [&str; 4] = ["id", "label", "name", "names"];

/// Returns the filters for a list of services.
///
/// # Errors
/// If a filter or its value is unknown.
pub(crate) fn service_filters(query: &Query) -> Result<Filters, HttpError> {
    let filters = query.filters(&["id", "label", "mode", "name", "runtime"])?;
    check_values(&filters, "mode", &MODES)?;
    Ok(filters)
}

/// Returns the filters for a list of nodes.
///
/// # Errors
/// If a filter or its value is unknown.
pub(crate) fn node_filters(query: &Query) -> Result<Filters, HttpError> {
    let filters = query.filters(&["id", "label", "membership", "name", "node.label", "role"])?;
    check_values(&filters, "role", &["manager", "worker"])?;
    check_values(&filters, "membership", &["accepted", "pending"])?;
    Ok(filters)
}

/// Returns the filters for a list of tasks. The progress display of the `docker` command uses the
/// undocumented filter `_up-to-date`.
///
/// # Errors
/// If a filter or its value is unknown.
pub(crate) fn task_filters(query: &Query) -> Result<Filters, HttpError> {
    let known = ["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];
    let filters = query.filters(&known)?;
    check_values(&filters, "desired-state", &TASK_STATES)?;
    Ok(filters)
}

fn check_values(filters: &Filters, name: &str, known: &[&str]) -> Result<(), HttpError> {
    match filters.values(name).find(|value| !known.iter().any(|word| word.eq_ignore_ascii_case(value))) {
        Some(value) => Err(HttpError::invalid(format!("Invalid {name} filter: '{value}'"))),
        None => Ok(()),
    }
}

/// Returns whether a client with these filters wants the service.
pub(crate) fn wants_service(filters: &Filters, service: &pb::Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    let mode = match spec.mode {
        Some(Mode::Replicated(_)) | None => "replicated",
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_)) => "replicated-job",
        Some(Mode::GlobalJob(_)) => "global-job",
    };
    filters.allows_prefix_of("id", &meta_id(service.meta.as_ref()))
        && allows_name(filters, &spec.name)
        && filters.allows_labels(&spec.labels)
        && allows_word(filters, "mode", mode)
        && filters.allows("runtime", "container")
}

/// Returns whether the node matches the filters. The `label` filter matches daemon labels, not node
/// labels.
pub(crate) fn wants_node(filters: &Filters, node: &pb::Node) -> bool {
    let (Some(spec), Some(description)) = (&node.spec, &node.description) else { return false };
    filters.allows_prefix_of("id", &meta_id(node.meta.as_ref()))
        && allows_name(filters, &description.hostname)
        && filters.allows_labels(&description.engine_labels)
        && filters.values("node.label").all(|wanted| has_label(&spec.labels, wanted))
        && allows_word(filters, "role", role_word(spec.role))
        && allows_word(filters, "membership", "accepted")
}

/// Returns the request that lists the tasks. It includes the service and node filters, so that the
/// managers do not have to send all tasks.
pub(crate) fn task_request(filters: &Filters) -> pb::ListTasksRequest {
    let values = |name| filters.values(name).map(str::to_owned).collect();
    pb::ListTasksRequest {
        services: values("service"),
        nodes: values("node"),
        with_spec: true,
        service_labels: values("label"),
        only_current: filters.has("_up-to-date"),
        ..Default::default()
    }
}

/// Returns whether a task passes the filters that are not part of [`task_request`].
pub(crate) fn wants_task(filters: &Filters, entry: &pb::TaskEntry) -> bool {
    let Some(task) = &entry.task else { return false };
    let id = meta_id(task.meta.as_ref());
    let slot = if task.slot == 0 { id_text(&task.slot_node) } else { task.slot.to_string() };
    filters.allows_prefix_of("id", &id)
        && allows_name(filters, &format!("{}.{slot}.{id}", entry.service_name))
        && allows_word(filters, "desired-state", docker_desired_word(task))
        && filters.allows("runtime", "container")
}

/// Returns whether a client with these filters wants the config or secret.
pub(crate) fn wants_object(filters: &Filters, object: &pb::Object) -> bool {
    let Some(spec) = &object.spec else { return false };
    filters.allows_prefix_of("id", &meta_id(object.meta.as_ref()))
        && allows_name(filters, &spec.name)
        && allows_word(filters, "names", &spec.name)
        && filters.allows_labels(&spec.labels)
}

/// Returns true if the filter "name" is not set, or if `name` begins with one of the filter's
/// values.
fn allows_name(filters: &Filters, name: &str) -> bool {
    !filters.has("name") || filters.values("name").any(|wanted| has_prefix(name, wanted))
}

fn allows_word(filters: &Filters, name: &str, word: &str) -> bool {
    !filters.has(name) || filters.values(name).any(|wanted| wanted.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(filters: &str) -> Query {
        Query::parse(&format!("filters={filters}"))
    }

    #[test]
    fn services_can_be_filtered() {
        let labels = [("a".to_owned(), "b".to_owned())].into();
        let spec = pb::ServiceSpec { name: "shop_web".into(), labels, ..Default::default() };
        let service = pb::Service { spec: Some(spec), ..Default::default() };
        for (text, expected) in [
            (r#"{"name":["SHOP","x"]}"#, true),
            (r#"{"name":["web"]}"#, false),
            (r#"{"label":["a"],"mode":["replicated"]}"#, true),
            (r#"{"label":["a=c"]}"#, false),
            (r#"{"mode":["global"]}"#, false),
            (r#"{"runtime":["plugin"]}"#, false),
        ] {
            assert_eq!(wants_service(&service_filters(&query(text)).unwrap(), &service), expected, "{text}");
        }
    }

    #[test]
    fn node_labels_and_daemon_labels_have_separate_filters() {
        let labels = [("zone".to_owned(), "a".to_owned())].into();
        let spec = pb::NodeSpec { labels, role: pb::NodeRole::Worker.into(), ..Default::default() };
        let node = pb::Node { spec: Some(spec), description: Some(Default::default()), ..Default::default() };
        let wants = |text| wants_node(&node_filters(&query(text)).unwrap(), &node);
        assert!(wants(r#"{"node.label":["zone=a"],"role":["worker"]}"#));
        assert!(!wants(r#"{"label":["zone"]}"#) && !wants(r#"{"membership":["pending"]}"#));
    }

    #[test]
    fn unknown_filter_values_are_refused() {
        assert_eq!(node_filters(&query(r#"{"role":["boss"]}"#)).unwrap_err().message, "Invalid role filter: 'boss'");
        assert!(task_filters(&query(r#"{"desired-state":["up"]}"#)).is_err());
    }
}
