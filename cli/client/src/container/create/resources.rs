//! Flags for the resource limits of a container. The commands `run`, `create` and `update` share
//! these flags. This file does no I/O.

use clap::Args;
use skep_wire::bodies::{HostConfig, RestartPolicy};

use crate::error::usage;
use crate::flags::limits::{parse_swap, signed};
use crate::format::units::{parse_cpus, parse_size};

/// Flags for limits.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ResourceFlags {
    /// Memory limit
    #[arg(short, long, value_name = "BYTES", value_parser = parse_size)]
    memory: Option<u64>,
    /// Memory soft limit
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    memory_reservation: Option<u64>,
    /// Swap limit equal to memory plus swap: '-1' to enable unlimited swap
    #[arg(long, value_name = "BYTES", value_parser = parse_swap)]
    memory_swap: Option<i64>,
    /// Number of CPUs
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    cpus: Option<u64>,
    /// CPU shares (relative weight)
    #[arg(short, long, value_name = "NUMBER")]
    cpu_shares: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) period
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_period: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) quota
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_quota: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "CPUS")]
    cpuset_cpus: Option<String>,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "NODES")]
    cpuset_mems: Option<String>,
    /// Block IO (relative weight), between 10 and 1000, or 0 to disable
    #[arg(long, value_name = "NUMBER")]
    blkio_weight: Option<u16>,
    /// Tune container pids limit (set -1 for unlimited)
    #[arg(long, value_name = "NUMBER")]
    pids_limit: Option<i64>,
}

impl ResourceFlags {
    /// Returns a host configuration that has only the limits. For a new container, zero and null
    /// mean "no limit". For `update`, they mean "no change".
    pub(crate) fn resources(&self) -> HostConfig {
        HostConfig {
            memory: self.memory.map_or(0, signed),
            memory_reservation: self.memory_reservation.map_or(0, signed),
            memory_swap: self.memory_swap.unwrap_or_default(),
            nano_cpus: self.cpus.map_or(0, signed),
            cpu_shares: self.cpu_shares.unwrap_or_default(),
            cpu_period: self.cpu_period.unwrap_or_default(),
            cpu_quota: self.cpu_quota.unwrap_or_default(),
            cpuset_cpus: self.cpuset_cpus.clone().unwrap_or_default(),
            cpuset_mems: self.cpuset_mems.clone().unwrap_or_default(),
            blkio_weight: self.blkio_weight.unwrap_or_default(),
            pids_limit: self.pids_limit,
            ..HostConfig::default()
        }
    }
}

/// Parses a value of `--restart`: `no`, `always`, `unless-stopped` or `on-failure[:RETRIES]`.
///
/// # Errors
/// If the text is none of these.
pub(crate) fn restart_policy(text: &str) -> anyhow::Result<RestartPolicy> {
    let (name, retries) = text.split_once(':').unwrap_or((text, ""));
    let count = if retries.is_empty() { Some(0) } else { retries.parse::<u32>().ok().filter(|_| name == "on-failure") };
    match count {
        Some(count) if ["no", "always", "unless-stopped", "on-failure"].contains(&name) => {
            Ok(RestartPolicy { name: name.to_owned(), maximum_retry_count: count.into() })
        }
        _ => Err(usage(format!(
            "failed to use {text:?} as a restart policy: write no, always, unless-stopped, on-failure or on-failure:RETRIES"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_on_failure_restart_policy_accepts_a_retry_limit() {
        let read = |text| restart_policy(text).map(|policy| (policy.name, policy.maximum_retry_count)).ok();
        assert_eq!(read("always"), Some(("always".to_owned(), 0)));
        assert_eq!(read("on-failure:3"), Some(("on-failure".to_owned(), 3)));
        for text in ["always:3", "sometimes", "", "on-failure:x"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
