//! The flags that both `service create` and `service update` have. Flags for lists are different in
//! the two commands, so they are not in this file. If the user omits a flag, its value in the spec
//! does not change. This file does no I/O.

use std::time::Duration;

use clap::{Args, ValueEnum};
use skep_proto::model::disconnect::{STOP_AFTER_MAX, STOP_AFTER_MIN};
use skep_proto::model::{
    ContainerSpec, MinAvailable, Mode, OnDisconnect, Resources, RestartCondition, RestartPolicy, ServiceSpec,
};

use super::job::flags::JobFlags;
use super::placement::PlacementSettings;
use crate::error::usage;
use crate::flags::values::set;
use crate::flags::words::words;
use crate::format::units::{parse_cpus, parse_duration, parse_size};

/// All flags that both `service create` and `service update` have.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ServiceSettings {
    /// Number of tasks
    #[arg(long, value_name = "NUMBER")]
    replicas: Option<u32>,
    /// Maximum number of tasks per node (0: no limit)
    #[arg(long, value_name = "NUMBER")]
    replicas_max_per_node: Option<u32>,
    #[command(flatten)]
    container: ContainerSettings,
    #[command(flatten)]
    job: JobFlags,
    #[command(flatten)]
    placement: PlacementSettings,
    #[command(flatten)]
    resources: ResourceSettings,
    #[command(flatten)]
    restart: RestartSettings,
    #[command(flatten)]
    rollout: super::rollout_flags::RolloutSettings,
    #[command(flatten)]
    autoscale: super::autoscale_flags::AutoscaleSettings,
    /// Minimum number or percentage of tasks that keep running while a node is drained, such as 2
    /// or 50% (default: 0)
    #[arg(long, value_name = "NUMBER|PERCENT%", value_parser = parse_min_available)]
    min_available: Option<MinAvailable>,
    /// What a task does when its node loses contact with the managers: keep running, or stop after
    /// a timeout so that it does not run at the same time as its replacement (default: keep)
    #[arg(long, value_name = "keep|stop-after=DURATION", value_parser = parse_on_disconnect)]
    on_disconnect: Option<OnDisconnect>,
}

#[derive(Args, Clone, Debug, Default)]
struct ContainerSettings {
    /// Overwrite the entrypoint of the image ("": no entrypoint)
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Username or UID, optionally with a group, such as 1000:1000
    #[arg(short, long)]
    user: Option<String>,
    /// Container hostname
    #[arg(long)]
    hostname: Option<String>,
    /// Mount the container's root filesystem as read only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    read_only: Option<bool>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time to wait before force killing a container (default: 10s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    stop_grace_period: Option<Duration>,
    #[command(flatten)]
    options: super::options::ContainerOptionFlags,
}

#[derive(Args, Clone, Debug, Default)]
struct ResourceSettings {
    /// Limit CPUs
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    limit_cpu: Option<u64>,
    /// Limit memory
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    limit_memory: Option<u64>,
    /// Limit the number of processes (0: no limit)
    #[arg(long, value_name = "NUMBER")]
    limit_pids: Option<u64>,
    /// Reserve CPUs
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    reserve_cpu: Option<u64>,
    /// Reserve memory
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    reserve_memory: Option<u64>,
}

#[derive(Args, Clone, Debug, Default)]
struct RestartSettings {
    /// Restart when the condition is met (default: any)
    #[arg(long, value_enum, value_name = "CONDITION")]
    restart_condition: Option<ConditionArg>,
    /// Delay before a restart; it doubles with each failure in a row (default: 5s)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    restart_delay: Option<Duration>,
    /// Limit for the doubled restart delay; 0 turns the doubling off (default: 1m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    restart_max_delay: Option<Duration>,
    /// Maximum number of restarts before giving up (0: no limit)
    #[arg(long, value_name = "NUMBER")]
    restart_max_attempts: Option<u32>,
    /// Time window in which restarts are counted (0: no limit)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    restart_window: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum ConditionArg {
    None,
    OnFailure,
    Any,
}

impl ServiceSettings {
    /// Returns the mode of a new replicated job.
    pub(super) fn replicated_job(&self) -> Mode {
        self.job.replicated_job(self.replicas)
    }

    /// Returns whether the user has given a number of replicas.
    pub(super) fn has_replicas(&self) -> bool {
        self.replicas.is_some()
    }

    /// Writes the values of the given flags into the spec.
    ///
    /// # Errors
    /// If a value is invalid, or if a number of replicas is given for a global service.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        if let Some(wanted) = self.replicas {
            set_replicas(spec, wanted)?;
        }
        if let Some(most) = self.replicas_max_per_node {
            if most != 0 && spec.mode.is_global() {
                let name = &spec.name;
                return Err(usage(format!(
                    "failed to limit the replicas of {name} per node: it is a global service, and only replicated services have replicas"
                )));
            }
            spec.task.placement.max_replicas_per_node = (most != 0).then_some(most);
        }
        self.container.apply(&mut spec.task.container)?;
        let task = &mut *spec.task;
        self.resources.apply(&mut task.limits, &mut task.reservations);
        self.job.apply(spec)?;
        self.placement.apply(&mut spec.task.placement);
        self.restart.apply(&mut spec.task.restart);
        self.rollout.apply(spec);
        self.autoscale.apply(spec, self.replicas.is_some())?;
        set(&mut spec.min_available, self.min_available);
        set(&mut spec.task.on_disconnect, self.on_disconnect);
        Ok(())
    }
}

/// Rejects newly added settings that would have no effect. The parameter `before` is the previous
/// spec, or `None` for a new service.
///
/// # Errors
/// If the command adds a setting that has no effect.
pub(super) fn reject_ineffective(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> anyhow::Result<()> {
    match spec.ineffective_settings(before).first() {
        Some(idle) => {
            Err(usage(format!("failed to use {}: it has no effect, because {}; omit it", idle.setting, idle.reason)))
        }
        None => Ok(()),
    }
}

/// Parses a number or percentage of tasks.
fn parse_min_available(text: &str) -> Result<MinAvailable, String> {
    let number = |digits: &str| digits.parse::<u32>().ok();
    let read = match text.strip_suffix('%') {
        Some(digits) => number(digits).filter(|percent| *percent <= 100).map(MinAvailable::Percent),
        None => number(text).map(MinAvailable::Tasks),
    };
    read.ok_or_else(|| "the value must be a number of tasks, or a percentage from 0% to 100%".to_owned())
}

/// Parses `keep` or a value such as `stop-after=30s`.
fn parse_on_disconnect(text: &str) -> Result<OnDisconnect, String> {
    if text == "keep" {
        return Ok(OnDisconnect::Keep);
    }
    let span = text
        .strip_prefix("stop-after=")
        .ok_or("the value must be keep or stop-after=DURATION, such as stop-after=30s")?;
    match parse_duration(span).map_err(|error| error.to_string())? {
        after if (STOP_AFTER_MIN..=STOP_AFTER_MAX).contains(&after) => Ok(OnDisconnect::StopAfter(after)),
        _ => Err("the duration must be from 5s to 24h".to_owned()),
    }
}

/// Sets the number of tasks.
///
/// # Errors
/// If the service is global.
pub(crate) fn set_replicas(spec: &mut ServiceSpec, wanted: u32) -> anyhow::Result<()> {
    match &mut spec.mode {
        Mode::Replicated { replicas } => *replicas = wanted,
        Mode::ReplicatedJob { total_completions, .. } => *total_completions = wanted,
        Mode::Global | Mode::GlobalJob => {
            let name = &spec.name;
            return Err(usage(format!(
                "failed to set the replicas of {name}: it is a global service, and only replicated services have replicas"
            )));
        }
    }
    Ok(())
}

impl ContainerSettings {
    fn apply(&self, spec: &mut ContainerSpec) -> anyhow::Result<()> {
        if let Some(text) = &self.entrypoint {
            spec.command = if text.is_empty() { vec![String::new()] } else { words(text)? };
        }
        set(&mut spec.dir, self.workdir.clone());
        set(&mut spec.user, self.user.clone());
        set(&mut spec.hostname, self.hostname.clone());
        set(&mut spec.read_only, self.read_only);
        set(&mut spec.stop_signal, self.stop_signal.clone());
        set(&mut spec.stop_grace, self.stop_grace_period);
        self.options.apply(spec)
    }
}

impl ResourceSettings {
    fn apply(&self, limits: &mut Resources, reservations: &mut Resources) {
        set(&mut limits.nano_cpus, self.limit_cpu);
        set(&mut limits.memory_bytes, self.limit_memory);
        set(&mut limits.pids, self.limit_pids);
        set(&mut reservations.nano_cpus, self.reserve_cpu);
        set(&mut reservations.memory_bytes, self.reserve_memory);
    }
}

impl RestartSettings {
    fn apply(&self, policy: &mut RestartPolicy) {
        let condition = self.restart_condition.map(|word| match word {
            ConditionArg::None => RestartCondition::None,
            ConditionArg::OnFailure => RestartCondition::OnFailure,
            ConditionArg::Any => RestartCondition::Any,
        });
        set(&mut policy.condition, condition);
        set(&mut policy.delay, self.restart_delay);
        set(&mut policy.max_delay, self.restart_max_delay.map(|limit| limit.max(Duration::from_millis(1))));
        if let Some(most) = self.restart_max_attempts {
            policy.max_attempts = (most != 0).then_some(most);
        }
        if let Some(window) = self.restart_window {
            policy.window = (!window.is_zero()).then_some(window);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_available_accepts_a_number_or_a_percentage() {
        assert_eq!(parse_min_available("2"), Ok(MinAvailable::Tasks(2)));
        assert_eq!(parse_min_available("50%"), Ok(MinAvailable::Percent(50)));
        for bad in ["", "%", "-1", "101%", "two", "5 %", "1.5"] {
            assert!(parse_min_available(bad).is_err(), "{bad}");
        }
    }
    #[test]
    fn both_disconnect_policies_can_be_parsed() {
        assert_eq!(parse_on_disconnect("keep"), Ok(OnDisconnect::Keep));
        assert_eq!(parse_on_disconnect("stop-after=1m"), Ok(OnDisconnect::StopAfter(Duration::from_secs(60))));
        for bad in ["", "stop", "stop-after", "stop-after=", "stop-after=1s", "stop-after=25h", "stop-after=x"] {
            assert!(parse_on_disconnect(bad).is_err(), "{bad}");
        }
    }
}
