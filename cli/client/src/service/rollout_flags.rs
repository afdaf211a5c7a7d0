//! The flags `--update-*` and `--rollback-*` of `service create` and `service update`. This file
//! does no I/O.

use std::time::Duration;

use clap::{Args, ValueEnum};
use skep_proto::model::rollout::DEADLINE_DEFAULT;
use skep_proto::model::rollout::{WRITTEN_MONITOR_LABEL, WRITTEN_ROLLBACK_MONITOR_LABEL};
use skep_proto::model::spec::MONITOR_DEFAULT;
use skep_proto::model::{FailureAction, FailureRatio, ServiceSpec, UpdateConfig};

use crate::format::units::parse_duration;

#[derive(Args, Clone, Debug, Default)]
pub(super) struct RolloutSettings {
    /// Maximum number of tasks updated at once, 0 for all (default: 1)
    #[arg(long, value_name = "NUMBER")]
    update_parallelism: Option<u32>,
    /// Delay between the updates of two tasks (default: 0s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    update_delay: Option<Duration>,
    /// Time that a new task must run before it counts as updated (default: 5s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    update_monitor: Option<Duration>,
    /// Time limit for a new task to start running; after that, it counts as failed (default: 10m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    update_deadline: Option<Duration>,
    /// Whether the update stops the old task or starts the new task first (default: stop-first)
    #[arg(long, value_enum, value_name = "ORDER")]
    update_order: Option<OrderArg>,
    /// Action if the update fails (default: pause)
    #[arg(long, value_enum, value_name = "ACTION")]
    update_failure_action: Option<UpdateActionArg>,
    /// Share of the tasks, from 0 to 1, that may fail during the update (default: 0)
    #[arg(long, value_name = "RATIO", value_parser = parse_ratio)]
    update_max_failure_ratio: Option<FailureRatio>,
    /// Maximum number of tasks rolled back at once, 0 for all (default: 1)
    #[arg(long, value_name = "NUMBER")]
    rollback_parallelism: Option<u32>,
    /// Delay between the rollbacks of two tasks (default: 0s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    rollback_delay: Option<Duration>,
    /// Time that a new task must run before it counts as rolled back (default: 5s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    rollback_monitor: Option<Duration>,
    /// Time limit for a new task to start running; after that, it counts as failed (default: 10m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    rollback_deadline: Option<Duration>,
    /// Whether the rollback stops the old task or starts the new task first (default: stop-first)
    #[arg(long, value_enum, value_name = "ORDER")]
    rollback_order: Option<OrderArg>,
    /// Action if the rollback fails (default: pause)
    #[arg(long, value_enum, value_name = "ACTION")]
    rollback_failure_action: Option<RollbackActionArg>,
    /// Share of the tasks, from 0 to 1, that may fail during the rollback (default: 0)
    #[arg(long, value_name = "RATIO", value_parser = parse_ratio)]
    rollback_max_failure_ratio: Option<FailureRatio>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum OrderArg {
    StartFirst,
    StopFirst,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum UpdateActionArg {
    Pause,
    Continue,
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum RollbackActionArg {
    Pause,
    Continue,
}

impl From<UpdateActionArg> for FailureAction {
    fn from(word: UpdateActionArg) -> Self {
        match word {
            UpdateActionArg::Pause => Self::Pause,
            UpdateActionArg::Continue => Self::Continue,
            UpdateActionArg::Rollback => Self::Rollback,
        }
    }
}

impl From<RollbackActionArg> for FailureAction {
    fn from(word: RollbackActionArg) -> Self {
        match word {
            RollbackActionArg::Pause => Self::Pause,
            RollbackActionArg::Continue => Self::Continue,
        }
    }
}

impl RolloutSettings {
    /// Writes the values of the given flags into the spec.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        GivenConfig {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            monitor: self.update_monitor,
            deadline: self.update_deadline,
            order: self.update_order,
            failure_action: self.update_failure_action.map(Into::into),
            max_failure_ratio: self.update_max_failure_ratio,
        }
        .apply(&mut spec.update);
        GivenConfig {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            monitor: self.rollback_monitor,
            deadline: self.rollback_deadline,
            order: self.rollback_order,
            failure_action: self.rollback_failure_action.map(Into::into),
            max_failure_ratio: self.rollback_max_failure_ratio,
        }
        .apply(&mut spec.rollback);
        let monitors =
            [(self.update_monitor, WRITTEN_MONITOR_LABEL), (self.rollback_monitor, WRITTEN_ROLLBACK_MONITOR_LABEL)];
        for (given, label) in monitors {
            match given {
                Some(MONITOR_DEFAULT) => drop(spec.labels.insert(label.to_owned(), "true".to_owned())),
                Some(_) => drop(spec.labels.remove(label)),
                None => {}
            }
        }
    }
}

/// The values of either the `--update-*` flags or the `--rollback-*` flags.
struct GivenConfig {
    parallelism: Option<u32>,
    delay: Option<Duration>,
    monitor: Option<Duration>,
    deadline: Option<Duration>,
    order: Option<OrderArg>,
    failure_action: Option<FailureAction>,
    max_failure_ratio: Option<FailureRatio>,
}

impl GivenConfig {
    fn apply(self, config: &mut UpdateConfig) {
        // As in Docker, a duration of zero selects the default. Any other duration is raised to at
        // least one millisecond, the smallest unit of the API.
        let span =
            |given: Duration, default| if given.is_zero() { default } else { given.max(Duration::from_millis(1)) };
        *config = UpdateConfig {
            parallelism: self.parallelism.unwrap_or(config.parallelism),
            delay: self.delay.unwrap_or(config.delay),
            monitor: self.monitor.map_or(config.monitor, |given| span(given, MONITOR_DEFAULT)),
            deadline: self.deadline.map_or(config.deadline, |given| span(given, DEADLINE_DEFAULT)),
            start_first: self.order.map_or(config.start_first, |word| word == OrderArg::StartFirst),
            failure_action: self.failure_action.unwrap_or(config.failure_action),
            max_failure_ratio: self.max_failure_ratio.unwrap_or(config.max_failure_ratio),
        };
    }
}

fn parse_ratio(text: &str) -> Result<FailureRatio, String> {
    let ratio = text.parse().ok().and_then(FailureRatio::new);
    ratio.ok_or_else(|| "the value must be a number from 0 to 1, such as 0.2".to_owned())
}
