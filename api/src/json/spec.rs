//! Converts specs of services to the JSON of Docker's API.

use serde_json::{Value, json};
use skep_proto::model::autoscale::millis_text;
use skep_proto::model::{Constraint, PortConfig, PublishMode, UpdateConfig};
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use super::container::{container, log_driver};
use super::parts::{each_or_null, map_or_null, nanos, number_or_null, or_null, text_or_null, true_or_null};

/// Converts a spec from its protobuf message to JSON. Returns null if there is no spec.
pub fn spec_or_null(spec: Option<&pb::ServiceSpec>) -> Value {
    let Some(spec) = spec else { return Value::Null };
    json!({
        "Name": spec.name,
        "Labels": spec.labels,
        "TaskTemplate": task_spec(&spec.task.clone().unwrap_or_default()),
        "Mode": mode(spec.mode.as_ref()),
        "UpdateConfig": spec.update.as_ref().map_or_else(default_update, update),
        "RollbackConfig": spec.rollback.as_ref().map_or_else(default_update, update),
        "Autoscale": spec.autoscale.as_ref().map_or(Value::Null, autoscale),
        "EndpointSpec": {
            "Mode": if spec.endpoint_mode() == pb::EndpointMode::Dnsrr { "dnsrr" } else { "vip" },
            "Ports": port_list(&spec.ports),
        },
        "Routes": each_or_null(&spec.routes, |route| json!(route.to_string())),
        "MinAvailable": min_available(spec.min_available.unwrap_or_default()),
        "JobConfig": spec.job.as_ref().map_or(Value::Null, job),
    })
}

fn autoscale(part: &pb::Autoscale) -> Value {
    let metric = |it: &pb::MetricTarget| format!("{}{}={}", it.port, it.path, millis_text(it.target_millis));
    json!({
        "MinReplicas": part.min_replicas,
        "MaxReplicas": part.max_replicas,
        "CPUPercent": number_or_null(part.cpu_percent.into()),
        "MemoryPercent": number_or_null(part.memory_percent.into()),
        "Metric": part.metric.as_ref().map(metric),
        "QuietPeriod": nanos(part.quiet_ms),
    })
}

fn job(part: &pb::JobSettings) -> Value {
    let concurrency = match part.concurrency() {
        pb::ConcurrencyPolicy::Forbid => "forbid",
        pb::ConcurrencyPolicy::Replace => "replace",
        pb::ConcurrencyPolicy::Allow => "allow",
    };
    let schedule = part.schedule.as_ref();
    json!({
        "BackoffLimit": part.backoff_limit,
        "TimeLimit": number_or_null(nanos(part.time_limit_ms)),
        "RemoveAfter": number_or_null(nanos(part.remove_after_ms)),
        "History": number_or_null(part.history.into()),
        "ConcurrencyPolicy": concurrency,
        "Schedule": schedule.map(|schedule| &schedule.cron),
        "Timezone": schedule.map(|schedule| text_or_null(&schedule.timezone)),
        "MissedRuns": schedule.map(|schedule| if schedule.skip_missed { "skip" } else { "run-once" }),
    })
}

/// Returns the spec of a service's tasks.
pub(super) fn task_spec(spec: &pb::TaskSpec) -> Value {
    let container_spec = spec.container.clone().unwrap_or_default();
    let mut reservations = resources(spec.reservations.unwrap_or_default());
    reservations["GenericResources"] = generic_resources(&spec.generic_reservations);
    json!({
        "ContainerSpec": container(&container_spec),
        "Resources": {"Limits": resources(spec.limits.unwrap_or_default()), "Reservations": reservations},
        "RestartPolicy": spec.restart.as_ref().map_or(Value::Null, restart),
        "Placement": placement(&spec.placement.clone().unwrap_or_default()),
        "Networks": each_or_null(&spec.networks, network),
        "LogDriver": log_driver(&container_spec),
        "ForceUpdate": spec.force_update,
        "StopAfter": number_or_null(nanos(spec.stop_after_ms)),
        "Runtime": "container",
    })
}

/// Adds the default values that Docker returns if a client has written them. Tools such as Ansible
/// would take a missing value for a change.
pub(super) fn add_zero_values(task_spec: &mut Value) {
    for (place, value) in [("/RestartPolicy/Window", json!(0)), ("/ContainerSpec/Init", json!(false))] {
        if let Some(field) = task_spec.pointer_mut(place).filter(|field| field.is_null()) {
            *field = value;
        }
    }
    if let Some(container) = task_spec.get_mut("ContainerSpec") {
        container["Isolation"] = "default".into();
    }
}

/// Converts resource amounts to JSON. An unset amount is null, and `inspect` omits null fields. So
/// `inspect` shows `{}` if no amount is set, as Docker does.
fn resources(part: pb::Resources) -> Value {
    json!({
        "NanoCPUs": number_or_null(part.nano_cpus),
        "MemoryBytes": number_or_null(part.memory_bytes),
        "Pids": number_or_null(part.pids),
    })
}

/// Converts generic resources, such as GPUs. Each named unit gets its own entry. A resource that
/// has only a count gets one entry.
pub(super) fn generic_resources(resources: &[pb::GenericResource]) -> Value {
    let entries = |part: &pb::GenericResource| -> Vec<Value> {
        if part.names.is_empty() {
            return vec![json!({"DiscreteResourceSpec": {"Kind": part.kind, "Value": part.count}})];
        }
        part.names.iter().map(|name| json!({"NamedResourceSpec": {"Kind": part.kind, "Value": name}})).collect()
    };
    or_null(resources.iter().flat_map(entries).collect())
}

fn restart(policy: &pb::RestartPolicy) -> Value {
    let condition = match policy.condition() {
        pb::RestartCondition::None => "none",
        pb::RestartCondition::OnFailure => "on-failure",
        pb::RestartCondition::Any | pb::RestartCondition::Unspecified => "any",
    };
    json!({
        "Condition": condition,
        "Delay": nanos(policy.delay_ms).saturating_add(policy.delay_rest_ns.into()),
        "MaxDelay": number_or_null(nanos(policy.max_delay_ms)),
        "MaxAttempts": policy.max_attempts,
        "Window": (policy.window_ms != 0 || policy.max_attempts != 0).then(|| nanos(policy.window_ms)),
    })
}

fn placement(part: &pb::Placement) -> Value {
    let platform = |part: &pb::Platform| json!({"Architecture": text_or_null(&part.architecture), "OS": part.os});
    let affinity = |part: &pb::Affinity| json!({"Service": part.service, "Anti": part.anti, "Soft": part.soft});
    json!({
        "Constraints": each_or_null(&part.constraints, constraint),
        "Preferences": each_or_null(&part.spread, |label| json!({"Spread": {"SpreadDescriptor": label}})),
        "MaxReplicas": number_or_null(part.max_replicas_per_node.into()),
        "Platforms": each_or_null(&part.platforms, platform),
        "PreferredConstraints": each_or_null(&part.preferred, constraint),
        "Affinities": each_or_null(&part.affinities, affinity),
        "Strategy": part.binpack.then_some("binpack"),
        "Priority": number_or_null(part.priority.into()),
        "VolumeMoveAfter": part.volume_move_after_ms.map(nanos),
        "RebalanceEvery": number_or_null(nanos(part.rebalance_every_ms)),
    })
}

fn constraint(part: &pb::Constraint) -> Value {
    let constraint = Constraint::from(part.clone());
    constraint.spelling().map_or_else(|| constraint.to_string(), str::to_owned).into()
}

fn network(part: &pb::NetworkAttachment) -> Value {
    json!({
        "Target": part.network,
        "Aliases": or_null(part.aliases.clone()),
        "DriverOpts": map_or_null(&part.driver_options),
    })
}

fn mode(mode: Option<&Mode>) -> Value {
    let mut shown = json!({"Replicated": null, "Global": null, "ReplicatedJob": null, "GlobalJob": null});
    match mode {
        Some(Mode::Replicated(part)) => shown["Replicated"] = json!({"Replicas": part.replicas}),
        Some(Mode::Global(_)) => shown["Global"] = json!({}),
        Some(Mode::ReplicatedJob(job)) => {
            // Docker has no value for unlimited concurrency, so report the number of completions
            // instead.
            let concurrent = if job.max_concurrent == 0 { job.total_completions } else { job.max_concurrent };
            shown["ReplicatedJob"] = json!({"MaxConcurrent": concurrent, "TotalCompletions": job.total_completions});
        }
        Some(Mode::GlobalJob(_)) => shown["GlobalJob"] = json!({}),
        None => {}
    }
    shown
}

/// Returns the default settings of an update or a rollback.
fn default_update() -> Value {
    update(&(&UpdateConfig::default()).into())
}

fn update(part: &pb::UpdateConfig) -> Value {
    let action = match part.failure_action() {
        pb::FailureAction::Pause => "pause",
        pb::FailureAction::Continue => "continue",
        pb::FailureAction::Rollback => "rollback",
    };
    // A direct conversion to JSON would turn 0.4 into 0.4000000059604645.
    let ratio: Value = part.max_failure_ratio.to_string().parse().unwrap_or_default();
    json!({
        "Parallelism": part.parallelism,
        "Delay": nanos(part.delay_ms).saturating_add(part.delay_rest_ns.into()),
        "FailureAction": action,
        "Monitor": nanos(part.monitor_ms),
        "MaxFailureRatio": ratio,
        "Deadline": number_or_null(nanos(part.deadline_ms)),
        "Order": if part.start_first { "start-first" } else { "stop-first" },
    })
}

/// Returns the minimum number of available tasks as JSON: a number, or a percentage as a string.
/// Returns null if there is no minimum.
fn min_available(part: pb::MinAvailable) -> Value {
    if part.percent == 0 { number_or_null(part.tasks.into()) } else { format!("{}%", part.percent).into() }
}

/// Returns the ports, or null if there are none.
pub(super) fn port_list(ports: &[pb::PortConfig]) -> Value {
    each_or_null(ports, port)
}

fn port(part: &pb::PortConfig) -> Value {
    let protocol = match part.protocol() {
        pb::Protocol::Tcp | pb::Protocol::Unspecified => "tcp",
        pb::Protocol::Udp => "udp",
        pb::Protocol::Sctp => "sctp",
    };
    json!({
        "Protocol": protocol,
        "TargetPort": part.target,
        "PublishedPort": number_or_null(part.published.into()),
        "PublishMode": if part.mode() == pb::PublishMode::Host { "host" } else { "ingress" },
        "HostIP": text_or_null(&part.bind_address),
        "LocalOnly": true_or_null(part.local_only),
    })
}

/// Returns the ports that are published in this mode. Skips ports that this version of skep cannot
/// read.
pub fn ports_with_mode(ports: &[pb::PortConfig], mode: PublishMode) -> Vec<PortConfig> {
    let known = ports.iter().filter_map(|port| PortConfig::try_from(port.clone()).ok());
    known.filter(|port| port.mode == mode).collect()
}
