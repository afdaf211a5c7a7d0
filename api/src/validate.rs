//! Checks the specs of services and nodes. A spec is refused with an explanation if the service
//! could never run, or would not do what the user expects.

mod attachment;
mod container;
mod invalid;
mod length;
mod mounts;
mod options;
mod placement;
mod resources;
mod rollout;
mod routes;

use std::collections::BTreeMap;

use prost::Message;
use skep_proto::chain::chain;
use skep_proto::model::backup_policy::{BackupPolicy, POLICY_LABEL};
use skep_proto::model::moment::millis;
use skep_proto::model::{MinAvailable, Mode, NodeSpec, PortConfig, PublishMode, RestartPolicy, ServiceSpec, TaskSpec};
use skep_proto::pb;

pub use attachment::{ConnectionProblem, check_attachment};
pub use invalid::Invalid;
pub use length::hostnames;

use container::container;
use resources::{resources, within};

use crate::limits::{
    NAME_BYTES_MAX, NODE_LABELS_BYTES_MAX, RESTART_ATTEMPTS_MAX, SERVICE_PORTS_MAX, SERVICE_TEXT_BYTES_MAX,
};

/// Checks a service spec.
///
/// # Errors
/// If the spec is invalid. The error describes the first problem.
pub fn service(spec: &ServiceSpec) -> Result<(), Invalid> {
    labels(spec.labels.keys())?;
    backup_labels(spec)?;
    task(&spec.task)?;
    placement::check(spec)?;
    ports(&spec.ports)?;
    routes::check(spec)?;
    if spec.mode == Mode::Global && spec.min_available != MinAvailable::default() {
        return Err(Invalid::GlobalMinimum);
    }
    if spec.task.is_single_writer() && (spec.update.start_first || spec.rollback.start_first) {
        return Err(Invalid::StartFirst);
    }
    rollout::check(spec)?;
    host_ports(spec)?;
    size(spec)?;
    length::lengths(spec)
}

/// Validates a service spec without the cluster state, and returns the first problem that a deploy
/// would report. The returned text continues a sentence that starts with "failed to".
#[must_use]
pub fn service_problem(spec: &ServiceSpec) -> Option<String> {
    let mut spec = spec.clone();
    keep_scaled_replicas(None, &mut spec);
    let invalid = service(&spec).err().map(|error| chain(&error).to_string());
    let networks = &spec.task.networks;
    invalid.or_else(|| networks.iter().find_map(|it| Some(check_attachment(it, networks.len()).err()?.to_string())))
}

/// Keeps the number of replicas that `scaled` has, within the autoscaling bounds of the new spec.
pub fn keep_scaled_replicas(scaled: Option<&ServiceSpec>, spec: &mut ServiceSpec) {
    let mode = scaled.map_or(spec.mode, |scaled| scaled.mode);
    if let (Some(autoscale), Mode::Replicated { replicas }, Mode::Replicated { .. }) =
        (&spec.autoscale, mode, spec.mode)
    {
        spec.mode = Mode::Replicated { replicas: autoscale.bounded(replicas) };
    }
}

/// Checks a node spec.
///
/// # Errors
/// If the spec is invalid. The error describes the first problem.
pub fn node(spec: &NodeSpec) -> Result<(), Invalid> {
    labels(spec.labels.keys())?;
    at_most("bytes in the name of a node", spec.name.len(), NAME_BYTES_MAX)?;
    if spec.name.contains(char::is_control) {
        let rule = "it must not contain control characters";
        return Err(Invalid::Text { field: "the name of a node", text: spec.name.clone(), rule });
    }
    at_most("bytes of labels on one node", bytes(&spec.labels), NODE_LABELS_BYTES_MAX)
}

fn labels<'a>(mut keys: impl Iterator<Item = &'a String>) -> Result<(), Invalid> {
    keys.try_for_each(|key| if key.is_empty() { Err(Invalid::Empty { what: "label key" }) } else { Ok(()) })
}

fn backup_labels(spec: &ServiceSpec) -> Result<(), Invalid> {
    for (key, text) in &spec.labels {
        let is_policy = key.strip_prefix(POLICY_LABEL).is_some_and(|rest| rest.is_empty() || rest.starts_with("./"));
        if is_policy && text.parse::<BackupPolicy>().is_err() {
            let rule = "write false, or settings as in \"schedule=@daily; to=offsite; keep=daily:7,weekly:4\"";
            return Err(Invalid::Text { field: "the label skep.backup", text: text.clone(), rule });
        }
    }
    Ok(())
}

fn task(spec: &TaskSpec) -> Result<(), Invalid> {
    container(&spec.container)?;
    mounts::mounts(&spec.container)?;
    options::options(spec)?;
    resources(&spec.limits)?;
    resources(&spec.reservations)?;
    within(&spec.reservations, &spec.limits)?;
    restart(&spec.restart)
}

/// Checks that the restart limit can be reached. Only restarts within the policy's time window
/// count towards the limit. So the limit is unreachable if the restart delays add up to more than
/// the window.
fn restart(policy: &RestartPolicy) -> Result<(), Invalid> {
    let attempts = policy.max_attempts.unwrap_or(0);
    if attempts > RESTART_ATTEMPTS_MAX {
        let rule = "at most 10,000; omit the limit for unlimited restarts";
        return Err(Invalid::Number {
            field: "the maximum number of restart attempts",
            value: attempts.to_string(),
            rule,
        });
    }
    let (Some(attempts), Some(window)) = (policy.max_attempts, policy.window) else { return Ok(()) };
    let least = policy.delay.saturating_mul(attempts);
    if least.is_zero() || window > least {
        return Ok(());
    }
    let [window_ms, delay_ms, least_ms] = [window, policy.delay, least].map(millis);
    Err(Invalid::RestartWindow { attempts, window_ms, delay_ms, least_ms })
}

fn ports(ports: &[PortConfig]) -> Result<(), Invalid> {
    at_most("ports", ports.len(), SERVICE_PORTS_MAX)?;
    let mut taken: BTreeMap<_, Vec<&PortConfig>> = BTreeMap::new();
    for port in ports.iter().filter(|port| port.published != 0) {
        // An ingress port is open on every node, so it conflicts with a host-mode port of the same
        // number.
        let others = taken.entry((port.protocol, port.published)).or_default();
        if !others.iter().all(|other| other.pairs_with(port)) {
            return Err(Invalid::PortTwice { port: port.published });
        }
        others.push(port);
    }
    Ok(())
}

fn host_ports(spec: &ServiceSpec) -> Result<(), Invalid> {
    let host = spec.ports.iter().find(|port| port.mode == PublishMode::Host && port.published != 0);
    let Some(PortConfig { published: port, .. }) = host.copied() else { return Ok(()) };
    // Validate the spec with the autoscaler's maximum replica count, because it is not validated
    // again when the service scales up.
    let mode = spec.autoscale.as_ref().map_or(spec.mode, |it| Mode::Replicated { replicas: it.max_replicas });
    match (mode, spec.task.placement.max_replicas_per_node) {
        (Mode::Replicated { replicas }, Some(per_node)) if per_node > 1 && replicas > 1 => {
            Err(Invalid::HostPort { port, replicas, per_node })
        }
        _ => Ok(()),
    }
}

/// Checks the total size of all strings in the spec. A few extra bytes are counted for each string,
/// so that a million empty strings also exceed the limit.
fn size(spec: &ServiceSpec) -> Result<(), Invalid> {
    let (container, placement) = (&spec.task.container, &spec.task.placement);
    let texts = placement.spread.iter().map(|text| text.len() + 1);
    let constraints = placement.constraints.iter().chain(&placement.preferred).map(|part| part.to_string().len());
    let count = texts.chain(constraints).sum::<usize>()
        + bytes(&spec.labels)
        + pb::ContainerSpec::from(container).encoded_len();
    at_most("bytes of text in one service", count, SERVICE_TEXT_BYTES_MAX)
}

fn bytes(labels: &BTreeMap<String, String>) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len() + 1).sum()
}

/// Checks a count against its limit.
///
/// # Errors
/// If it is larger.
pub fn at_most(what: &'static str, count: usize, max: usize) -> Result<(), Invalid> {
    if count > max { Err(Invalid::TooMany { what, count, max }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
