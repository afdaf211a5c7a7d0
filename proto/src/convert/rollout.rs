//! Converts update settings, autoscaler settings, rollbacks and earlier specs between messages and
//! validated values.

use std::sync::Arc;
use std::time::Duration;

use super::error::ConvertError;
use super::fields::{exact_span, in_range, millis, moment, moment_ms, port, required, span, span_rest_ns, unknown};
use super::spec::REPLICAS_MAX;
use crate::model::rollout::DEADLINE_DEFAULT;
use crate::model::spec::MONITOR_DEFAULT;
use crate::model::{
    Autoscale, FailureAction, FailureRatio, MetricTarget, Moment, Rollback, ScaleEvent, SpecHistory, SpecOutcome,
    SpecRecord, TaskFailure, UpdateConfig,
};
use crate::pb;

/// Maximum target of the autoscaler in percent. A target can be above 100, because a task may use
/// more resources than it reserves.
const PERCENT_MAX: u64 = 100_000;

/// Converts milliseconds to a duration. Zero means `default`.
pub(super) fn span_or(ms: u64, field: &'static str, default: Duration) -> Result<Duration, ConvertError> {
    if ms == 0 { Ok(default) } else { span(ms, field) }
}

/// Converts a duration to milliseconds. Returns zero if the duration equals `default`.
pub(super) fn span_ms_unless(span: Duration, default: Duration) -> u64 {
    if span == default { 0 } else { millis(span) }
}

impl TryFrom<pb::UpdateConfig> for UpdateConfig {
    type Error = ConvertError;

    fn try_from(part: pb::UpdateConfig) -> Result<Self, ConvertError> {
        let failure_action = match pb::FailureAction::try_from(part.failure_action) {
            Ok(pb::FailureAction::Pause) => FailureAction::Pause,
            Ok(pb::FailureAction::Continue) => FailureAction::Continue,
            Ok(pb::FailureAction::Rollback) => FailureAction::Rollback,
            Err(_) => return Err(unknown("update config", "failure action", part.failure_action)),
        };
        let max_failure_ratio = FailureRatio::new(part.max_failure_ratio.into()).ok_or_else(|| ConvertError::Form {
            field: "the maximum failure ratio",
            value: part.max_failure_ratio.to_string(),
            rule: "it must be between 0 and 1",
        })?;
        Ok(Self {
            parallelism: part.parallelism,
            delay: exact_span(part.delay_ms, part.delay_rest_ns, "the update delay")?,
            monitor: span_or(part.monitor_ms, "the monitor time of updates", MONITOR_DEFAULT)?,
            start_first: part.start_first,
            failure_action,
            max_failure_ratio,
            deadline: span_or(part.deadline_ms, "the deadline of new tasks", DEADLINE_DEFAULT)?,
        })
    }
}

impl From<&UpdateConfig> for pb::UpdateConfig {
    #[expect(clippy::cast_possible_truncation, reason = "a ratio has six digits, and an f32 holds seven")]
    fn from(part: &UpdateConfig) -> Self {
        let failure_action = match part.failure_action {
            FailureAction::Pause => pb::FailureAction::Pause,
            FailureAction::Continue => pb::FailureAction::Continue,
            FailureAction::Rollback => pb::FailureAction::Rollback,
        };
        Self {
            parallelism: part.parallelism,
            delay_ms: millis(part.delay),
            delay_rest_ns: span_rest_ns(part.delay),
            start_first: part.start_first,
            monitor_ms: millis(part.monitor),
            failure_action: failure_action.into(),
            max_failure_ratio: part.max_failure_ratio.share() as f32,
            deadline_ms: span_ms_unless(part.deadline, DEADLINE_DEFAULT),
        }
    }
}

impl TryFrom<pb::Rollback> for Rollback {
    type Error = ConvertError;

    fn try_from(part: pb::Rollback) -> Result<Self, ConvertError> {
        Ok(Self { from: part.from, to: part.to, cause: part.cause.map(TaskFailure::try_from).transpose()? })
    }
}

impl From<&Rollback> for pb::Rollback {
    fn from(part: &Rollback) -> Self {
        Self { from: part.from, to: part.to, cause: part.cause.as_ref().map(Into::into) }
    }
}

impl TryFrom<pb::SpecHistory> for SpecHistory {
    type Error = ConvertError;

    fn try_from(part: pb::SpecHistory) -> Result<Self, ConvertError> {
        let past = part.past.into_iter().map(|record| record.try_into().map(Arc::new)).collect::<Result<_, _>>()?;
        Ok(Self { past, changed_at: moment(part.changed_at), restores: version(part.restores) })
    }
}

impl From<&SpecHistory> for pb::SpecHistory {
    fn from(part: &SpecHistory) -> Self {
        Self {
            past: part.past.iter().map(|record| (&**record).into()).collect(),
            changed_at: moment_ms(part.changed_at),
            restores: part.restores.unwrap_or(0),
        }
    }
}

fn version(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

impl TryFrom<pb::SpecRecord> for SpecRecord {
    type Error = ConvertError;

    fn try_from(part: pb::SpecRecord) -> Result<Self, ConvertError> {
        let outcome = match part.outcome() {
            pb::SpecOutcome::Unfinished => SpecOutcome::Unfinished,
            pb::SpecOutcome::Completed => SpecOutcome::Completed,
            pb::SpecOutcome::Failed => SpecOutcome::Failed,
            pb::SpecOutcome::Paused => SpecOutcome::Paused,
        };
        Ok(Self {
            spec_version: part.spec_version,
            spec: required(part.spec, "earlier version", "spec")?.try_into()?,
            created_at: moment(part.created_at),
            restores: version(part.restores),
            outcome,
        })
    }
}

impl From<&SpecRecord> for pb::SpecRecord {
    fn from(part: &SpecRecord) -> Self {
        let outcome = match part.outcome {
            SpecOutcome::Unfinished => pb::SpecOutcome::Unfinished,
            SpecOutcome::Completed => pb::SpecOutcome::Completed,
            SpecOutcome::Failed => pb::SpecOutcome::Failed,
            SpecOutcome::Paused => pb::SpecOutcome::Paused,
        };
        Self {
            spec_version: part.spec_version,
            spec: Some((&part.spec).into()),
            created_at: moment_ms(part.created_at),
            restores: part.restores.unwrap_or(0),
            outcome: outcome.into(),
            is_before_release: false,
            failure: String::new(),
        }
    }
}

impl TryFrom<pb::Autoscale> for Autoscale {
    type Error = ConvertError;

    fn try_from(part: pb::Autoscale) -> Result<Self, ConvertError> {
        let min = in_range(part.min_replicas.into(), "the minimum number of replicas", 1, REPLICAS_MAX)?;
        in_range(part.max_replicas.into(), "the maximum number of replicas", min, REPLICAS_MAX)?;
        let percent =
            |value: u32, field| in_range(value.into(), field, 0, PERCENT_MAX).map(|_| (value != 0).then_some(value));
        Ok(Self {
            min_replicas: part.min_replicas,
            max_replicas: part.max_replicas,
            cpu_percent: percent(part.cpu_percent, "the percentage of CPU use")?,
            memory_percent: percent(part.memory_percent, "the percentage of memory use")?,
            metric: part.metric.map(MetricTarget::try_from).transpose()?,
            quiet: span(part.quiet_ms, "the quiet period of the autoscaler")?,
        })
    }
}

impl From<&Autoscale> for pb::Autoscale {
    fn from(part: &Autoscale) -> Self {
        Self {
            min_replicas: part.min_replicas,
            max_replicas: part.max_replicas,
            cpu_percent: part.cpu_percent.unwrap_or(0),
            memory_percent: part.memory_percent.unwrap_or(0),
            metric: part.metric.as_ref().map(Into::into),
            quiet_ms: millis(part.quiet),
        }
    }
}

impl TryFrom<pb::MetricTarget> for MetricTarget {
    type Error = ConvertError;

    fn try_from(part: pb::MetricTarget) -> Result<Self, ConvertError> {
        // The path becomes a part of an HTTP request, so it must not contain spaces or line breaks.
        let is_plain = part.path.len() <= 256 && part.path.bytes().all(|byte| byte.is_ascii_graphic());
        if !part.path.starts_with('/') || !is_plain {
            let rule = "it must begin with / and have at most 256 ASCII characters, without spaces";
            return Err(ConvertError::Form { field: "the path of the metric", value: part.path, rule });
        }
        Ok(Self {
            port: port(part.port, "the port of the metric", 1)?,
            path: part.path,
            target_millis: in_range(part.target_millis, "the thousandths of the metric's target", 1, u64::MAX)?,
        })
    }
}

impl From<&MetricTarget> for pb::MetricTarget {
    fn from(part: &MetricTarget) -> Self {
        Self { port: part.port.into(), path: part.path.clone(), target_millis: part.target_millis }
    }
}

impl From<pb::ScaleEvent> for ScaleEvent {
    fn from(part: pb::ScaleEvent) -> Self {
        Self { at: Moment(part.at), from: part.from, to: part.to, reason: part.reason }
    }
}

impl From<&ScaleEvent> for pb::ScaleEvent {
    fn from(part: &ScaleEvent) -> Self {
        Self { at: part.at.0, from: part.from, to: part.to, reason: part.reason.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_config_survives_a_round_trip_through_protobuf() {
        for share in [0.0, 0.000_001, 0.1, 0.7, 0.999_999, 1.0] {
            let config = UpdateConfig {
                failure_action: FailureAction::Rollback,
                max_failure_ratio: FailureRatio::new(share).unwrap(),
                deadline: Duration::from_secs(7),
                ..UpdateConfig::default()
            };
            assert_eq!(UpdateConfig::try_from(pb::UpdateConfig::from(&config)), Ok(config));
        }
    }

    #[test]
    fn update_config_with_an_impossible_value_is_refused() {
        for max_failure_ratio in [-0.5, 1.5, f32::NAN] {
            assert!(UpdateConfig::try_from(pb::UpdateConfig { max_failure_ratio, ..Default::default() }).is_err());
        }
        assert!(UpdateConfig::try_from(pb::UpdateConfig { failure_action: 9, ..Default::default() }).is_err());
    }

    #[test]
    fn metric_path_cannot_inject_http_headers() {
        let read =
            |path: &str| MetricTarget::try_from(pb::MetricTarget { port: 80, path: path.into(), target_millis: 1 });
        assert!(read("/load?unit=1").is_ok());
        assert!(["", "load", "/a b", "/a\r\nHost: x"].iter().all(|path| read(path).is_err()));
    }
}
