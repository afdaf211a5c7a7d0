//! The spec of a service, in the requests that create and update it.

use serde::Deserialize;
use serde::de::IgnoredAny;
use skep_proto::model::{Constraint, RestartPolicy, UpdateConfig};
use skep_proto::pb;
use skep_proto::pb::service_spec::Mode;

use super::container::ContainerSpecBody;
use super::fields::{DriverBody, TextMap, choice, ms, ms_and_rest, refuse_if, replace_set, unless_default};
use super::port::{PortBody, merge_ports};
use crate::error::HttpError;

/// The spec of a service.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceBody {
    name: String,
    labels: TextMap,
    task_template: TaskBody,
    mode: ModeBody,
    update_config: Option<UpdateBody>,
    rollback_config: Option<UpdateBody>,
    /// Clients of API versions before 1.44 may put the networks here.
    networks: Vec<AttachmentBody>,
    endpoint_spec: EndpointBody,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TaskBody {
    container_spec: ContainerSpecBody,
    plugin_spec: Option<IgnoredAny>,
    resources: ResourcesBody,
    restart_policy: RestartBody,
    placement: PlacementBody,
    networks: Vec<AttachmentBody>,
    log_driver: DriverBody,
    force_update: u64,
    runtime: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ResourcesBody {
    limits: AmountsBody,
    reservations: AmountsBody,
    swap_bytes: Option<IgnoredAny>,
    memory_swappiness: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AmountsBody {
    nano_cpus: u64,
    memory_bytes: u64,
    /// A negative number means no limit.
    pids: i64,
    generic_resources: Vec<GenericBody>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GenericBody {
    discrete_resource_spec: DiscreteBody,
    named_resource_spec: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DiscreteBody {
    kind: String,
    value: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartBody {
    condition: String,
    delay: Option<u64>,
    max_attempts: u32,
    window: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PlacementBody {
    constraints: Vec<String>,
    preferences: Vec<PreferenceBody>,
    max_replicas: u32,
    platforms: Vec<PlatformBody>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PreferenceBody {
    spread: SpreadBody,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SpreadBody {
    spread_descriptor: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PlatformBody {
    architecture: String,
    os: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AttachmentBody {
    target: String,
    aliases: Vec<String>,
    driver_opts: TextMap,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ModeBody {
    replicated: Option<CountsBody>,
    global: Option<IgnoredAny>,
    replicated_job: Option<CountsBody>,
    global_job: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CountsBody {
    replicas: Option<u32>,
    max_concurrent: Option<u32>,
    total_completions: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct UpdateBody {
    parallelism: u32,
    delay: u64,
    failure_action: String,
    monitor: u64,
    max_failure_ratio: f32,
    order: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EndpointBody {
    mode: String,
    ports: Vec<PortBody>,
}

impl ServiceBody {
    /// Writes Docker's fields into the spec. If the body has no service name, the name in the spec
    /// stays unchanged.
    ///
    /// # Errors
    /// If Skep does not support a field, or if a keyword is unknown.
    pub(crate) fn apply(mut self, spec: &mut pb::ServiceSpec) -> Result<(), HttpError> {
        if !self.name.is_empty() {
            spec.name = self.name;
        }
        spec.labels = self.labels;
        if self.task_template.networks.is_empty() {
            self.task_template.networks = self.networks;
        }
        self.task_template.apply(spec.task.get_or_insert_default())?;
        spec.mode = Some(self.mode.apply(spec.mode.as_ref(), spec.autoscale.is_some())?);
        apply_update(self.update_config, &mut spec.update)?;
        apply_update(self.rollback_config, &mut spec.rollback)?;
        // Docker accepts `rollback` as the failure action of a rollback, and treats it as `pause`.
        if let Some(config) = spec.rollback.as_mut().filter(|it| it.failure_action() == pb::FailureAction::Rollback) {
            config.set_failure_action(pb::FailureAction::Pause);
        }
        let modes = [("vip", pb::EndpointMode::Vip), ("dnsrr", pb::EndpointMode::Dnsrr)];
        spec.set_endpoint_mode(choice("resolution mode", &self.endpoint_spec.mode, &modes)?);
        let ports = merge_ports(self.endpoint_spec.ports, &spec.ports)?;
        replace_set(&mut spec.ports, ports);
        Ok(())
    }
}

impl TaskBody {
    fn apply(self, spec: &mut pb::TaskSpec) -> Result<(), HttpError> {
        let is_other = self.plugin_spec.is_some() || !matches!(self.runtime.as_str(), "" | "container");
        refuse_if(is_other, "Runtime", "the tasks of Skep are always containers")?;
        let container = spec.container.get_or_insert_default();
        self.container_spec.apply(container)?;
        let DriverBody { name, options } = self.log_driver;
        container.log_driver = unless_default(pb::LogDriver { name, options });
        self.resources.apply(spec)?;
        self.restart_policy.apply(spec.restart.get_or_insert_default())?;
        self.placement.apply(spec.placement.get_or_insert_default())?;
        let attachment = |AttachmentBody { target, aliases, driver_opts }| pb::NetworkAttachment {
            network: target,
            aliases,
            driver_options: driver_opts,
        };
        replace_set(&mut spec.networks, self.networks.into_iter().map(attachment).collect());
        spec.force_update = self.force_update;
        Ok(())
    }
}

impl ResourcesBody {
    fn apply(self, spec: &mut pb::TaskSpec) -> Result<(), HttpError> {
        let has_swap = self.swap_bytes.is_some() || self.memory_swappiness.is_some();
        refuse_if(has_swap, "a swap setting", "it belongs to version 1.52 of the API")?;
        let amounts = |part: &AmountsBody| pb::Resources {
            nano_cpus: part.nano_cpus,
            memory_bytes: part.memory_bytes,
            pids: part.pids.try_into().unwrap_or(0),
        };
        (spec.limits, spec.reservations) = (Some(amounts(&self.limits)), Some(amounts(&self.reservations)));
        let generic = self.reservations.generic_resources.into_iter().map(|part| {
            refuse_if(part.named_resource_spec.is_some(), "NamedResourceSpec", "a task reserves a number of units")?;
            let DiscreteBody { kind, value } = part.discrete_resource_spec;
            Ok(pb::GenericResource { kind, count: value, names: Vec::new() })
        });
        replace_set(&mut spec.generic_reservations, generic.collect::<Result<_, HttpError>>()?);
        Ok(())
    }
}

impl RestartBody {
    fn apply(self, policy: &mut pb::RestartPolicy) -> Result<(), HttpError> {
        use pb::RestartCondition::{Any, None, OnFailure};
        let conditions = [("any", Any), ("on-failure", OnFailure), ("none", None)];
        policy.set_condition(choice("restart condition", &self.condition, &conditions)?);
        let default_ms = pb::RestartPolicy::from(&RestartPolicy::default()).delay_ms;
        (policy.delay_ms, policy.delay_rest_ns) = self.delay.map_or((default_ms, 0), ms_and_rest);
        (policy.max_attempts, policy.window_ms) = (self.max_attempts, ms(self.window));
        Ok(())
    }
}

impl PlacementBody {
    fn apply(self, placement: &mut pb::Placement) -> Result<(), HttpError> {
        placement.constraints = self.constraints.iter().map(|text| constraint(text)).collect::<Result<_, _>>()?;
        placement.spread = self.preferences.into_iter().map(|part| part.spread.spread_descriptor).collect();
        placement.max_replicas_per_node = self.max_replicas;
        let platform = |PlatformBody { architecture, os }| pb::Platform { os, architecture };
        placement.platforms = self.platforms.into_iter().map(platform).collect();
        Ok(())
    }
}

fn constraint(text: &str) -> Result<pb::Constraint, HttpError> {
    let invalid = |error| HttpError::invalid(format!("failed to {error}"));
    Ok((&text.parse::<Constraint>().map_err(invalid)?).into())
}

impl ModeBody {
    fn apply(self, stored: Option<&Mode>, is_autoscaled: bool) -> Result<Mode, HttpError> {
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
            _ => return Err(HttpError::invalid("must specify only one service mode")),
        })
    }
}

/// Writes the settings of an update or a rollback. Missing settings mean the defaults.
fn apply_update(body: Option<UpdateBody>, stored: &mut Option<pb::UpdateConfig>) -> Result<(), HttpError> {
    use pb::FailureAction::{Continue, Pause, Rollback};
    if body.is_none() && stored.is_none() {
        return Ok(());
    }
    let default = pb::UpdateConfig::from(&UpdateConfig::default());
    let body = body.unwrap_or_else(|| UpdateBody { parallelism: default.parallelism, ..UpdateBody::default() });
    let config = stored.get_or_insert_default();
    let actions = [("pause", Pause), ("continue", Continue), ("rollback", Rollback)];
    config.set_failure_action(choice("failure action", &body.failure_action, &actions)?);
    config.start_first = choice("update order", &body.order, &[("stop-first", false), ("start-first", true)])?;
    (config.parallelism, config.max_failure_ratio) = (body.parallelism, body.max_failure_ratio);
    (config.delay_ms, config.delay_rest_ns) = ms_and_rest(body.delay);
    config.monitor_ms = ms(body.monitor);
    Ok(())
}
