//! Converts service specs between messages and validated values.

use std::time::Duration;

use super::error::ConvertError;
use super::fields::{each, exact_span, in_range, millis, port, required, span, span_rest_ns, unknown};
use super::network::{optional_address, optional_text};
use super::rollout::{span_ms_unless, span_or};
use crate::model::disconnect::{STOP_AFTER_MAX, STOP_AFTER_MIN};
use crate::model::rollout::RESTART_MAX_DELAY_DEFAULT;
use crate::model::{
    EndpointMode, JobSettings, MinAvailable, Mode, OnDisconnect, PortConfig, Protocol, PublishMode, Resources,
    RestartCondition, RestartPolicy, ServiceName, ServiceSpec, SharedTaskSpec, TaskSpec, UpdateConfig,
};
use crate::pb;

/// Maximum number of replicas of a service. The managers are tested with a million tasks. A larger
/// number is probably a typing error.
pub(super) const REPLICAS_MAX: u64 = 1_000_000;

impl TryFrom<pb::ServiceSpec> for ServiceSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::ServiceSpec) -> Result<Self, ConvertError> {
        Ok(Self {
            name: ServiceName::new(spec.name)?,
            labels: spec.labels,
            task: required(spec.task, "service spec", "task")?.try_into()?,
            mode: required(spec.mode, "service spec", "mode")?.try_into()?,
            job: spec.job.unwrap_or_default().try_into()?,
            ports: each(spec.ports)?,
            routes: spec.routes,
            endpoint_mode: EndpointMode::try_from(spec.endpoint_mode)
                .map_err(|_| unknown("service spec", "endpoint mode", spec.endpoint_mode))?,
            update: spec.update.map(UpdateConfig::try_from).transpose()?.unwrap_or_default(),
            rollback: spec.rollback.map(UpdateConfig::try_from).transpose()?.unwrap_or_default(),
            autoscale: spec.autoscale.map(TryInto::try_into).transpose()?,
            min_available: spec.min_available.unwrap_or_default().try_into()?,
        })
    }
}

impl From<&ServiceSpec> for pb::ServiceSpec {
    fn from(spec: &ServiceSpec) -> Self {
        Self {
            name: spec.name.as_str().to_owned(),
            labels: spec.labels.clone(),
            task: Some((&spec.task).into()),
            mode: Some(spec.mode.into()),
            job: (spec.job != JobSettings::default()).then(|| (&spec.job).into()),
            ports: spec.ports.iter().map(Into::into).collect(),
            routes: spec.routes.clone(),
            endpoint_mode: spec.endpoint_mode.into(),
            update: Some((&spec.update).into()),
            rollback: (spec.rollback != UpdateConfig::default()).then(|| (&spec.rollback).into()),
            autoscale: spec.autoscale.as_ref().map(Into::into),
            min_available: Some(spec.min_available.into()),
        }
    }
}

impl TryFrom<pb::MinAvailable> for MinAvailable {
    type Error = ConvertError;

    fn try_from(part: pb::MinAvailable) -> Result<Self, ConvertError> {
        match (part.tasks, part.percent) {
            (tasks, 0) => Ok(Self::Tasks(tasks)),
            (0, percent) => {
                in_range(percent.into(), "the percentage of tasks that stay available", 0, 100)?;
                Ok(Self::Percent(percent))
            }
            (tasks, _) => {
                let rule = "it is either a number of tasks or a percentage of them";
                let field = "the number of tasks that stay available";
                Err(ConvertError::Form { field, value: format!("{tasks} and {}%", part.percent), rule })
            }
        }
    }
}

impl From<MinAvailable> for pb::MinAvailable {
    fn from(part: MinAvailable) -> Self {
        match part {
            MinAvailable::Tasks(tasks) => Self { tasks, percent: 0 },
            MinAvailable::Percent(percent) => Self { tasks: 0, percent },
        }
    }
}

impl TryFrom<pb::service_spec::Mode> for Mode {
    type Error = ConvertError;

    fn try_from(mode: pb::service_spec::Mode) -> Result<Self, ConvertError> {
        match mode {
            pb::service_spec::Mode::Replicated(pb::Replicated { replicas }) => {
                in_range(replicas.into(), "the number of replicas", 0, REPLICAS_MAX)?;
                Ok(Self::Replicated { replicas })
            }
            pb::service_spec::Mode::Global(pb::Global {}) => Ok(Self::Global),
            pb::service_spec::Mode::ReplicatedJob(pb::ReplicatedJob { max_concurrent, total_completions }) => {
                in_range(total_completions.into(), "the number of completions", 0, REPLICAS_MAX)?;
                Ok(Self::ReplicatedJob { max_concurrent, total_completions })
            }
            pb::service_spec::Mode::GlobalJob(pb::GlobalJob {}) => Ok(Self::GlobalJob),
        }
    }
}

impl From<Mode> for pb::service_spec::Mode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Replicated { replicas } => Self::Replicated(pb::Replicated { replicas }),
            Mode::Global => Self::Global(pb::Global {}),
            Mode::ReplicatedJob { max_concurrent, total_completions } => {
                Self::ReplicatedJob(pb::ReplicatedJob { max_concurrent, total_completions })
            }
            Mode::GlobalJob => Self::GlobalJob(pb::GlobalJob {}),
        }
    }
}

impl TryFrom<pb::TaskSpec> for TaskSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::TaskSpec) -> Result<Self, ConvertError> {
        Ok(Self {
            container: required(spec.container, "task spec", "container")?.try_into()?,
            networks: spec.networks,
            limits: spec.limits.unwrap_or_default().into(),
            reservations: spec.reservations.unwrap_or_default().into(),
            generic_reservations: spec.generic_reservations,
            restart: spec.restart.map(RestartPolicy::try_from).transpose()?.unwrap_or_default(),
            placement: spec.placement.unwrap_or_default().try_into()?,
            force_update: spec.force_update,
            on_disconnect: on_disconnect(spec.stop_after_ms)?,
        })
    }
}

impl TryFrom<pb::TaskSpec> for SharedTaskSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::TaskSpec) -> Result<Self, ConvertError> {
        TaskSpec::try_from(spec).map(Self::from)
    }
}

impl From<&SharedTaskSpec> for pb::TaskSpec {
    fn from(spec: &SharedTaskSpec) -> Self {
        Self::from(&**spec)
    }
}

impl From<&TaskSpec> for pb::TaskSpec {
    fn from(spec: &TaskSpec) -> Self {
        Self {
            container: Some((&spec.container).into()),
            networks: spec.networks.clone(),
            limits: Some(spec.limits.into()),
            reservations: Some(spec.reservations.into()),
            generic_reservations: spec.generic_reservations.clone(),
            restart: Some((&spec.restart).into()),
            placement: Some((&spec.placement).into()),
            force_update: spec.force_update,
            stop_after_ms: spec.on_disconnect.stops_after().map_or(0, millis),
        }
    }
}

fn on_disconnect(stop_after_ms: u64) -> Result<OnDisconnect, ConvertError> {
    if stop_after_ms == 0 {
        return Ok(OnDisconnect::Keep);
    }
    let (min, max) = (millis(STOP_AFTER_MIN), millis(STOP_AFTER_MAX));
    in_range(stop_after_ms, "the milliseconds after which a cut-off node stops the task", min, max)?;
    Ok(OnDisconnect::StopAfter(Duration::from_millis(stop_after_ms)))
}

impl From<pb::Resources> for Resources {
    fn from(part: pb::Resources) -> Self {
        Self { nano_cpus: part.nano_cpus, memory_bytes: part.memory_bytes, pids: part.pids }
    }
}

impl From<Resources> for pb::Resources {
    fn from(part: Resources) -> Self {
        Self { nano_cpus: part.nano_cpus, memory_bytes: part.memory_bytes, pids: part.pids }
    }
}

impl TryFrom<pb::RestartPolicy> for RestartPolicy {
    type Error = ConvertError;

    fn try_from(policy: pb::RestartPolicy) -> Result<Self, ConvertError> {
        let condition = match policy.condition() {
            pb::RestartCondition::None => RestartCondition::None,
            pb::RestartCondition::OnFailure => RestartCondition::OnFailure,
            pb::RestartCondition::Any => RestartCondition::Any,
            pb::RestartCondition::Unspecified => {
                return Err(unknown("restart policy", "condition", policy.condition));
            }
        };
        let window = span(policy.window_ms, "the restart window")?;
        Ok(Self {
            condition,
            delay: exact_span(policy.delay_ms, policy.delay_rest_ns, "the restart delay")?,
            max_delay: span_or(policy.max_delay_ms, "the longest restart delay", RESTART_MAX_DELAY_DEFAULT)?,
            max_attempts: (policy.max_attempts != 0).then_some(policy.max_attempts),
            window: (!window.is_zero()).then_some(window),
        })
    }
}

impl From<&RestartPolicy> for pb::RestartPolicy {
    fn from(policy: &RestartPolicy) -> Self {
        let condition = match policy.condition {
            RestartCondition::None => pb::RestartCondition::None,
            RestartCondition::OnFailure => pb::RestartCondition::OnFailure,
            RestartCondition::Any => pb::RestartCondition::Any,
        };
        Self {
            condition: condition.into(),
            delay_ms: millis(policy.delay),
            delay_rest_ns: span_rest_ns(policy.delay),
            max_delay_ms: span_ms_unless(policy.max_delay, RESTART_MAX_DELAY_DEFAULT),
            max_attempts: policy.max_attempts.unwrap_or(0),
            window_ms: policy.window.map_or(0, millis),
        }
    }
}

impl TryFrom<pb::PortConfig> for PortConfig {
    type Error = ConvertError;

    fn try_from(part: pb::PortConfig) -> Result<Self, ConvertError> {
        let protocol = match part.protocol() {
            pb::Protocol::Tcp => Protocol::Tcp,
            pb::Protocol::Udp => Protocol::Udp,
            pb::Protocol::Sctp => Protocol::Sctp,
            pb::Protocol::Unspecified => return Err(unknown("port", "protocol", part.protocol)),
        };
        let mode = match part.mode() {
            pb::PublishMode::Ingress => PublishMode::Ingress,
            pb::PublishMode::Host => PublishMode::Host,
            pb::PublishMode::Unspecified => return Err(unknown("port", "publish mode", part.mode)),
        };
        let target = port(part.target, "the container's port", 1)?;
        let published = port(part.published, "the published port", 0)?;
        let bind_address = optional_address(&part.bind_address, "the address of a published port")?;
        Ok(Self {
            protocol,
            target,
            published,
            mode,
            bind_address,
            local_only: part.local_only,
            is_private: part.is_private,
        })
    }
}

impl From<Protocol> for pb::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::Tcp,
            Protocol::Udp => Self::Udp,
            Protocol::Sctp => Self::Sctp,
        }
    }
}

impl From<&PortConfig> for pb::PortConfig {
    fn from(part: &PortConfig) -> Self {
        let protocol = pb::Protocol::from(part.protocol);
        let mode = match part.mode {
            PublishMode::Ingress => pb::PublishMode::Ingress,
            PublishMode::Host => pb::PublishMode::Host,
        };
        Self {
            protocol: protocol.into(),
            target: part.target.into(),
            published: part.published.into(),
            mode: mode.into(),
            bind_address: optional_text(part.bind_address),
            local_only: part.local_only,
            is_private: part.is_private,
        }
    }
}
