//! The spec of a service, in responses and in the requests that create and update it.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};
use skep_proto::model::autoscale::millis_text;
use skep_proto::model::{Constraint, PortConfig, PublishMode, RestartPolicy, UpdateConfig};
use skep_proto::pb;
use skep_proto::pb::FailureAction::{Continue, Pause, Rollback};
use skep_proto::pb::RestartCondition::{self, Any, OnFailure};
use skep_proto::pb::service_spec::Mode;

use super::body::{JsonBody, bodies, each, or_empty};
use super::container::ContainerSpecBody;
use super::fields::{
    BodyError, DriverBody, Keywords, TextMap, choice, keyword, ms, ms_and_rest, refuse_if, replace_set, unless_default,
};
use super::parts::{each_or_null, nanos, or_null};
use super::port::{PortBody, merge_ports};

const ENDPOINT_MODES: Keywords<pb::EndpointMode> =
    &[("vip", pb::EndpointMode::Vip), ("dnsrr", pb::EndpointMode::Dnsrr)];
const CONDITIONS: Keywords<RestartCondition> =
    &[("any", Any), ("on-failure", OnFailure), ("none", RestartCondition::None)];
const ACTIONS: Keywords<pb::FailureAction> = &[("pause", Pause), ("continue", Continue), ("rollback", Rollback)];
const ORDERS: Keywords<bool> = &[("stop-first", false), ("start-first", true)];

bodies! {
    /// The spec of a service.
    pub struct ServiceBody for spec: pb::ServiceSpec {
        name: String => spec.name.clone(),
        labels: TextMap = labels,
        task_template: TaskBody => or_empty(&spec.task),
        mode: ModeBody => ModeBody::new(spec.mode.as_ref()),
        update_config: Option<UpdateBody> => Some(UpdateBody::of(&spec.update.unwrap_or_else(default_update))),
        rollback_config: Option<UpdateBody> => Some(UpdateBody::of(&spec.rollback.unwrap_or_else(default_update))),
        endpoint_spec: EndpointBody => EndpointBody::of(spec),
    } + request_only {
        /// Clients of API versions before 1.44 may put the networks here.
        networks: Vec<AttachmentBody>,
    } + response_only {
        autoscale => spec.autoscale.as_ref().map(autoscale),
        routes => each_or_null(&spec.routes, |route| json!(route.to_string())),
        min_available => spec.min_available.map(min_available),
        job_config => spec.job.as_ref().map(job),
    }

    /// The spec of a service's tasks.
    pub(super) struct TaskBody for spec: pb::TaskSpec {
        container_spec: ContainerSpecBody => or_empty(&spec.container),
        resources: ResourcesBody => ResourcesBody::of(spec),
        restart_policy: Option<RestartBody> => spec.restart.as_ref().map(RestartBody::of),
        placement: PlacementBody => or_empty(&spec.placement),
        networks: Vec<AttachmentBody> | null => each(&spec.networks),
        /// In Docker's JSON, the log driver belongs to the task, not the container.
        log_driver: DriverBody | null => spec.container.as_ref().map(|it| or_empty(&it.log_driver)).unwrap_or_default(),
        force_update: u64 = force_update,
        runtime: String => "container".to_owned(),
    } + request_only {
        plugin_spec: Option<IgnoredAny>,
    } + response_only {
        stop_after => or_null(nanos(spec.stop_after_ms)),
    }

    struct ResourcesBody for spec: pb::TaskSpec {
        limits: AmountsBody => or_empty(&spec.limits),
        reservations: AmountsBody => AmountsBody {
            generic_resources: Some(generic_resources(&spec.generic_reservations)),
            ..or_empty(&spec.reservations)
        },
    } + request_only {
        swap_bytes: Option<IgnoredAny>,
        memory_swappiness: Option<IgnoredAny>,
    }

    /// An unset amount is null, and `inspect` omits null fields. So `inspect` shows `{}` if no
    /// amount is set, as Docker does.
    struct AmountsBody for amounts: pb::Resources {
        nano_cpus as "NanoCPUs": u64 | null = nano_cpus,
        memory_bytes: u64 | null = memory_bytes,
        /// A negative number means no limit.
        pids: i64 | null => amounts.pids.try_into().unwrap_or(i64::MAX),
        #[serde(skip_serializing_if = "Option::is_none")]
        generic_resources: Option<Vec<GenericBody>> | null => None,
    }

    struct DiscreteBody for resource: pb::GenericResource {
        kind: String = kind,
        value: u64 = count,
    }

    struct RestartBody for policy: pb::RestartPolicy {
        condition: String => keyword(policy.condition(), CONDITIONS),
        delay: Option<u64> => Some(nanos(policy.delay_ms).saturating_add(policy.delay_rest_ns.into())),
        max_attempts: u32 = max_attempts,
        window: Option<u64> => (policy.window_ms != 0 || policy.max_attempts != 0).then(|| nanos(policy.window_ms)),
    } + response_only {
        max_delay => or_null(nanos(policy.max_delay_ms)),
    }

    struct PlacementBody for part: pb::Placement {
        constraints: Vec<String> | null => part.constraints.iter().map(constraint_text).collect(),
        preferences: Vec<PreferenceBody> | null => each(&part.spread),
        max_replicas: u32 | null = max_replicas_per_node,
        platforms: Vec<PlatformBody> | null => each(&part.platforms),
    } + response_only {
        preferred_constraints => each_or_null(&part.preferred, |it| constraint_text(it).into()),
        affinities =>
            each_or_null(&part.affinities, |it| json!({"Service": it.service, "Anti": it.anti, "Soft": it.soft})),
        strategy => part.binpack.then_some("binpack"),
        priority => or_null(part.priority),
        volume_move_after => part.volume_move_after_ms.map(nanos),
        rebalance_every => or_null(nanos(part.rebalance_every_ms)),
    }

    struct PreferenceBody for label: String {
        spread: SpreadBody => SpreadBody::of(label),
    }

    struct SpreadBody for label: String {
        spread_descriptor: String => label.clone(),
    }

    struct PlatformBody for platform: pb::Platform {
        architecture: String | null = architecture,
        os as "OS": String = os,
    }

    struct AttachmentBody for attachment: pb::NetworkAttachment {
        target: String = network,
        aliases: Vec<String> | null = aliases,
        driver_opts: TextMap | null = driver_options,
    }

    struct UpdateBody for config: pb::UpdateConfig {
        parallelism: u32 = parallelism,
        delay: u64 => nanos(config.delay_ms).saturating_add(config.delay_rest_ns.into()),
        failure_action: String => keyword(config.failure_action(), ACTIONS),
        monitor: u64 => nanos(config.monitor_ms),
        #[serde(serialize_with = "shortest_decimal")]
        max_failure_ratio: f32 = max_failure_ratio,
        order: String => keyword(config.start_first, ORDERS),
    } + response_only {
        deadline => or_null(nanos(config.deadline_ms)),
    }

    struct EndpointBody for spec: pb::ServiceSpec {
        mode: String => keyword(spec.endpoint_mode(), ENDPOINT_MODES),
        ports: Vec<PortBody> | null => each(&spec.ports),
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct GenericBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    discrete_resource_spec: Option<DiscreteBody>,
    #[serde(skip_serializing_if = "Option::is_none")]
    named_resource_spec: Option<Value>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ModeBody {
    replicated: Option<CountsBody>,
    global: Option<Value>,
    replicated_job: Option<CountsBody>,
    global_job: Option<Value>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CountsBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_concurrent: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    total_completions: Option<u32>,
}

/// Converts a spec from its protobuf message to JSON. Returns null if there is no spec.
pub fn spec_or_null(spec: Option<&pb::ServiceSpec>) -> Value {
    json!(spec.map(ServiceBody::of))
}

impl ServiceBody {
    /// Writes Docker's fields into the spec. If the body has no service name, the name in the spec
    /// stays unchanged.
    ///
    /// # Errors
    /// If Skep does not support a field, or if a keyword is unknown.
    pub fn apply(mut self, spec: &mut pb::ServiceSpec) -> Result<(), BodyError> {
        self.copy_to(spec);
        if !self.name.is_empty() {
            spec.name = self.name;
        }
        if self.task_template.networks.is_empty() {
            self.task_template.networks = self.networks;
        }
        self.task_template.apply(spec.task.get_or_insert_default())?;
        spec.mode = Some(self.mode.apply(spec.mode.as_ref(), spec.autoscale.is_some())?);
        apply_update(self.update_config, &mut spec.update)?;
        apply_update(self.rollback_config, &mut spec.rollback)?;
        // Docker accepts `rollback` as the failure action of a rollback, and treats it as `pause`.
        if let Some(config) = spec.rollback.as_mut().filter(|it| it.failure_action() == Rollback) {
            config.set_failure_action(Pause);
        }
        spec.set_endpoint_mode(choice("resolution mode", &self.endpoint_spec.mode, ENDPOINT_MODES)?);
        let ports = merge_ports(self.endpoint_spec.ports, &spec.ports)?;
        replace_set(&mut spec.ports, ports);
        Ok(())
    }
}

impl TaskBody {
    fn apply(self, spec: &mut pb::TaskSpec) -> Result<(), BodyError> {
        let is_other = self.plugin_spec.is_some() || !matches!(self.runtime.as_str(), "" | "container");
        refuse_if(is_other, "Runtime", "the tasks of Skep are always containers")?;
        self.copy_to(spec);
        let container = spec.container.get_or_insert_default();
        self.container_spec.apply(container)?;
        container.log_driver = unless_default(self.log_driver.to_message());
        self.resources.apply(spec)?;
        self.restart_policy.unwrap_or_default().apply(spec.restart.get_or_insert_default())?;
        self.placement.apply(spec.placement.get_or_insert_default())?;
        replace_set(&mut spec.networks, self.networks.iter().map(AttachmentBody::to_message).collect());
        Ok(())
    }
}

impl ResourcesBody {
    fn apply(self, spec: &mut pb::TaskSpec) -> Result<(), BodyError> {
        let has_swap = self.swap_bytes.is_some() || self.memory_swappiness.is_some();
        refuse_if(has_swap, "a swap setting", "it belongs to version 1.52 of the API")?;
        let amounts =
            |part: &AmountsBody| pb::Resources { pids: part.pids.try_into().unwrap_or(0), ..part.to_message() };
        (spec.limits, spec.reservations) = (Some(amounts(&self.limits)), Some(amounts(&self.reservations)));
        let generic = self.reservations.generic_resources.into_iter().flatten().map(|part| {
            refuse_if(part.named_resource_spec.is_some(), "NamedResourceSpec", "a task reserves a number of units")?;
            Ok(part.discrete_resource_spec.unwrap_or_default().to_message())
        });
        replace_set(&mut spec.generic_reservations, generic.collect::<Result<_, BodyError>>()?);
        Ok(())
    }
}

impl RestartBody {
    fn apply(self, policy: &mut pb::RestartPolicy) -> Result<(), BodyError> {
        self.copy_to(policy);
        policy.set_condition(choice("restart condition", &self.condition, CONDITIONS)?);
        let default_ms = pb::RestartPolicy::from(&RestartPolicy::default()).delay_ms;
        (policy.delay_ms, policy.delay_rest_ns) = self.delay.map_or((default_ms, 0), ms_and_rest);
        policy.window_ms = self.window.map_or(0, ms);
        Ok(())
    }
}

impl PlacementBody {
    fn apply(self, placement: &mut pb::Placement) -> Result<(), BodyError> {
        self.copy_to(placement);
        placement.constraints = self.constraints.iter().map(|text| constraint(text)).collect::<Result<_, _>>()?;
        placement.spread = self.preferences.into_iter().map(|part| part.spread.spread_descriptor).collect();
        placement.platforms = self.platforms.iter().map(PlatformBody::to_message).collect();
        Ok(())
    }
}

fn constraint(text: &str) -> Result<pb::Constraint, BodyError> {
    let invalid = |error| BodyError::new(format!("failed to {error}"));
    Ok((&text.parse::<Constraint>().map_err(invalid)?).into())
}

fn constraint_text(part: &pb::Constraint) -> String {
    let constraint = Constraint::from(part.clone());
    constraint.spelling().map_or_else(|| constraint.to_string(), str::to_owned)
}

impl ModeBody {
    fn new(mode: Option<&Mode>) -> Self {
        let (mut body, mut counts) = (Self::default(), CountsBody::default());
        match mode {
            Some(Mode::Replicated(part)) => {
                body.replicated = Some(CountsBody { replicas: Some(part.replicas), ..counts })
            }
            Some(Mode::Global(_)) => body.global = Some(json!({})),
            Some(Mode::ReplicatedJob(job)) => {
                // Docker has no value for unlimited concurrency, so report the number of completions
                // instead.
                let concurrent = if job.max_concurrent == 0 { job.total_completions } else { job.max_concurrent };
                (counts.max_concurrent, counts.total_completions) = (Some(concurrent), Some(job.total_completions));
                body.replicated_job = Some(counts);
            }
            Some(Mode::GlobalJob(_)) => body.global_job = Some(json!({})),
            None => {}
        }
        body
    }

    fn apply(self, stored: Option<&Mode>, is_autoscaled: bool) -> Result<Mode, BodyError> {
        Ok(match (self.replicated, self.global, self.replicated_job, self.global_job) {
            (counts, None, None, None) => {
                let default = match stored {
                    Some(Mode::Replicated(scaled)) if is_autoscaled => scaled.replicas,
                    _ => 1,
                };
                Mode::Replicated(pb::Replicated {
                    replicas: counts.and_then(|counts| counts.replicas).unwrap_or(default),
                })
            }
            (None, Some(_), None, None) => Mode::Global(pb::Global {}),
            (None, None, Some(counts), None) => {
                let concurrent = counts.max_concurrent.unwrap_or(1);
                let total_completions = counts.total_completions.unwrap_or(concurrent);
                // Docker's API cannot express unlimited concurrency, so `inspect` reports the total
                // number of completions instead. If the client sends that number back, keep the
                // concurrency unlimited.
                let is_unlimited = matches!(stored, Some(Mode::ReplicatedJob(job))
                    if job.max_concurrent == 0 && job.total_completions == concurrent);
                let max_concurrent = if is_unlimited { 0 } else { concurrent };
                Mode::ReplicatedJob(pb::ReplicatedJob { max_concurrent, total_completions })
            }
            (None, None, None, Some(_)) => Mode::GlobalJob(pb::GlobalJob {}),
            _ => return Err(BodyError::new("must specify only one service mode")),
        })
    }
}

/// Writes the settings of an update or a rollback. Missing settings mean the defaults.
fn apply_update(body: Option<UpdateBody>, stored: &mut Option<pb::UpdateConfig>) -> Result<(), BodyError> {
    if body.is_none() && stored.is_none() {
        return Ok(());
    }
    let body =
        body.unwrap_or_else(|| UpdateBody { parallelism: default_update().parallelism, ..UpdateBody::default() });
    let config = stored.get_or_insert_default();
    body.copy_to(config);
    config.set_failure_action(choice("failure action", &body.failure_action, ACTIONS)?);
    config.start_first = choice("update order", &body.order, ORDERS)?;
    (config.delay_ms, config.delay_rest_ns) = ms_and_rest(body.delay);
    config.monitor_ms = ms(body.monitor);
    Ok(())
}

/// Returns the default settings of an update or a rollback.
fn default_update() -> pb::UpdateConfig {
    (&UpdateConfig::default()).into()
}

/// Writes a ratio. A direct conversion to JSON would turn 0.4 into 0.4000000059604645.
fn shortest_decimal<S: Serializer>(ratio: &f32, serializer: S) -> Result<S::Ok, S::Error> {
    ratio.to_string().parse::<Value>().unwrap_or_default().serialize(serializer)
}

/// Converts generic resources, such as GPUs. Each named unit gets its own entry. A resource that
/// has only a count gets one entry.
pub(super) fn generic_resources(resources: &[pb::GenericResource]) -> Vec<GenericBody> {
    let mut entries = Vec::new();
    for part in resources {
        if part.names.is_empty() {
            entries
                .push(GenericBody { discrete_resource_spec: Some(DiscreteBody::of(part)), named_resource_spec: None });
        }
        for name in &part.names {
            let named = json!({"Kind": part.kind, "Value": name});
            entries.push(GenericBody { discrete_resource_spec: None, named_resource_spec: Some(named) });
        }
    }
    entries
}

fn autoscale(part: &pb::Autoscale) -> Value {
    let metric = |it: &pb::MetricTarget| format!("{}{}={}", it.port, it.path, millis_text(it.target_millis));
    json!({
        "MinReplicas": part.min_replicas,
        "MaxReplicas": part.max_replicas,
        "CPUPercent": or_null(part.cpu_percent),
        "MemoryPercent": or_null(part.memory_percent),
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
        "TimeLimit": or_null(nanos(part.time_limit_ms)),
        "RemoveAfter": or_null(nanos(part.remove_after_ms)),
        "History": or_null(part.history),
        "ConcurrencyPolicy": concurrency,
        "Schedule": schedule.map(|schedule| &schedule.cron),
        "Timezone": schedule.map(|schedule| or_null(&schedule.timezone)),
        "MissedRuns": schedule.map(|schedule| if schedule.skip_missed { "skip" } else { "run-once" }),
    })
}

/// Returns the minimum number of available tasks as JSON: a number, or a percentage as a string.
/// Returns null if there is no minimum.
fn min_available(part: pb::MinAvailable) -> Value {
    if part.percent == 0 { or_null(part.tasks) } else { format!("{}%", part.percent).into() }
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

/// Returns the ports that are published in this mode. Skips ports that this version of skep cannot
/// read.
pub fn ports_with_mode(ports: &[pb::PortConfig], mode: PublishMode) -> Vec<PortConfig> {
    let known = ports.iter().filter_map(|port| PortConfig::try_from(port.clone()).ok());
    known.filter(|port| port.mode == mode).collect()
}
