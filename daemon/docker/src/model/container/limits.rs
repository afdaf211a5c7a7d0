//! Translates resource limits, devices and the restart policy.

use skep_engine::container::RestartPolicy;
use skep_runtime::Resources;
use skep_runtime::container::{BlockLimit, BlockLimitKind, Device, Ulimit};
use skep_wire::bodies::{HostConfig, ThrottleDevice};

use crate::error::HttpError;

/// Minimum memory limit in bytes. *Source:* Docker.
const MEMORY_BYTES_MIN: i64 = 6 << 20;

/// Number of nano-CPUs in one CPU. Docker expresses CPU limits in nano-CPUs.
const NANOS_PER_CPU: i64 = 1_000_000_000;

/// Translates all resource limits of a request. `cpus` is the number of CPUs of this machine.
///
/// # Errors
/// If a value is invalid, or if two values contradict each other.
pub(crate) fn resources(host: &HostConfig, cpus: usize) -> Result<Resources, HttpError> {
    check(host, i64::try_from(cpus).unwrap_or(i64::MAX))?;
    let unsigned = |name: &str, value: i64| {
        u64::try_from(value)
            .map_err(|_| HttpError::invalid(format!("invalid value {value} for {name}: it is negative")))
    };
    Ok(Resources {
        nano_cpus: unsigned("NanoCpus", host.nano_cpus)?,
        // Docker's clients send -1 if there is no limit.
        cpu_quota_us: unsigned("CpuQuota", host.cpu_quota.max(0))?,
        cpu_period_us: unsigned("CpuPeriod", host.cpu_period)?,
        cpu_shares: unsigned("CpuShares", host.cpu_shares)?,
        cpuset_cpus: host.cpuset_cpus.clone(),
        cpuset_mems: host.cpuset_mems.clone(),
        memory_bytes: unsigned("Memory", host.memory)?,
        memory_reservation_bytes: unsigned("MemoryReservation", host.memory_reservation)?,
        memory_swap_bytes: host.memory_swap,
        memory_swappiness: host.memory_swappiness.and_then(|value| u64::try_from(value).ok()),
        oom_kill_disable: host.oom_kill_disable.unwrap_or(false),
        pids: host.pids_limit.and_then(|value| u64::try_from(value).ok()).unwrap_or(0),
        block_weight: host.blkio_weight,
        block_limits: block_limits(host),
    })
}

fn check(host: &HostConfig, cpus: i64) -> Result<(), HttpError> {
    let range = format!("range of CPUs is from 0.01 to {cpus}.00, as there are only {cpus} CPUs available");
    let nano_cpus = NANOS_PER_CPU / 100..=cpus.saturating_mul(NANOS_PER_CPU);
    let faults = [
        (host.memory != 0 && host.memory < MEMORY_BYTES_MIN, "Minimum memory limit allowed is 6MB"),
        (
            host.memory > 0 && host.memory_swap > 0 && host.memory_swap < host.memory,
            "Minimum memoryswap limit should be larger than memory limit, see usage",
        ),
        (
            host.memory == 0 && host.memory_swap > 0,
            "You should always set the Memory limit when using Memoryswap limit, see usage",
        ),
        (
            host.memory > 0 && host.memory_reservation > host.memory,
            "Minimum memory limit can not be less than memory reservation limit, see usage",
        ),
        (
            host.memory_swappiness.is_some_and(|value| !(-1..=100).contains(&value)),
            "Invalid value for the memory swappiness: its range is 0-100",
        ),
        (host.nano_cpus != 0 && !nano_cpus.contains(&host.nano_cpus), &range),
        (host.nano_cpus > 0 && host.cpu_period > 0, "Conflicting options: Nano CPUs and CPU Period cannot both be set"),
        (host.nano_cpus > 0 && host.cpu_quota > 0, "Conflicting options: Nano CPUs and CPU Quota cannot both be set"),
    ];
    match faults.iter().find(|(is_wrong, _)| *is_wrong) {
        Some((_, text)) => Err(HttpError::invalid(*text)),
        None => Ok(()),
    }
}

fn block_limits(host: &HostConfig) -> Vec<BlockLimit> {
    let limit = |path: &str, kind, value| BlockLimit { device: path.into(), kind, value };
    let weights = host.blkio_weight_device.iter().flatten();
    let weights = weights.map(|device| limit(&device.path, BlockLimitKind::Weight, device.weight.into()));
    let rates: [(&Option<Vec<ThrottleDevice>>, _); 4] = [
        (&host.blkio_device_read_bps, BlockLimitKind::ReadBytes),
        (&host.blkio_device_write_bps, BlockLimitKind::WriteBytes),
        (&host.blkio_device_read_iops, BlockLimitKind::ReadOperations),
        (&host.blkio_device_write_iops, BlockLimitKind::WriteOperations),
    ];
    let rates = rates
        .into_iter()
        .flat_map(|(devices, kind)| devices.iter().flatten().map(move |device| limit(&device.path, kind, device.rate)));
    weights.chain(rates).collect()
}

/// Translates the ulimits, which limit each process of a container.
pub(super) fn ulimits(host: &HostConfig) -> Vec<Ulimit> {
    let limits = host.ulimits.iter().flatten();
    limits.map(|limit| Ulimit { name: limit.name.to_ascii_lowercase(), soft: limit.soft, hard: limit.hard }).collect()
}

/// Translates the list of host devices that a container can use.
pub(super) fn devices(host: &HostConfig) -> Vec<Device> {
    let default = |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
    let devices = host.devices.iter().flatten().map(|device| Device {
        host_path: device.path_on_host.clone().into(),
        path: default(&device.path_in_container, &device.path_on_host),
        access: default(&device.cgroup_permissions, "rwm"),
    });
    devices.collect()
}

/// Translates the restart policy.
///
/// # Errors
/// If the policy is unknown, or if the maximum retry count is invalid for this policy.
pub(crate) fn restart_policy(host: &HostConfig) -> Result<RestartPolicy, HttpError> {
    let invalid = |reason: &str| Err(HttpError::invalid(format!("invalid restart policy: {reason}")));
    let tries = host.restart_policy.maximum_retry_count;
    let policy = match host.restart_policy.name.as_str() {
        "" | "no" => RestartPolicy::No,
        "always" => RestartPolicy::Always,
        "unless-stopped" => RestartPolicy::UnlessStopped,
        "on-failure" => match u32::try_from(tries) {
            Ok(tries) => return Ok(RestartPolicy::OnFailure { tries }),
            Err(_) => return invalid("maximum retry count cannot be negative"),
        },
        name => {
            return invalid(&format!(
                "unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
            ));
        }
    };
    if tries != 0 { invalid("maximum retry count can only be used with 'on-failure'") } else { Ok(policy) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse_json;

    fn host(text: &str) -> HostConfig {
        parse_json(text.as_bytes()).unwrap()
    }

    #[test]
    fn limits_are_translated() {
        let host = host(
            r#"{"Memory":67108864,"MemorySwap":-1,"MemorySwappiness":-1,"NanoCpus":500000000,"PidsLimit":-1,
            "BlkioDeviceReadIOps":[{"Path":"/dev/sda","Rate":5}],"Ulimits":[{"Name":"nofile","Soft":1,"Hard":2}],
            "Devices":[{"PathOnHost":"/dev/fuse"}]}"#,
        );
        let resources = resources(&host, 2).unwrap();
        assert_eq!(
            (resources.memory_bytes, resources.memory_swap_bytes, resources.nano_cpus),
            (64 << 20, -1, 500_000_000)
        );
        assert_eq!((resources.memory_swappiness, resources.pids), (None, 0));
        assert_eq!(resources.block_limits[0].kind, BlockLimitKind::ReadOperations);
        assert_eq!(ulimits(&host), [Ulimit { name: "nofile".to_owned(), soft: 1, hard: 2 }]);
        assert_eq!((devices(&host)[0].path.as_str(), devices(&host)[0].access.as_str()), ("/dev/fuse", "rwm"));
    }

    #[test]
    fn invalid_limits_are_refused_with_an_explanation() {
        for (text, expected) in [
            (r#"{"Memory":1}"#, "Minimum memory limit allowed is 6MB"),
            (r#"{"NanoCpus":3000000000}"#, "range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available"),
            (
                r#"{"NanoCpus":1000000000,"CpuQuota":5}"#,
                "Conflicting options: Nano CPUs and CPU Quota cannot both be set",
            ),
            (r#"{"CpuShares":-1}"#, "invalid value -1 for CpuShares: it is negative"),
        ] {
            assert_eq!(resources(&host(text), 2).unwrap_err().message, expected);
        }
    }

    #[test]
    fn invalid_restart_policies_are_refused() {
        let policy = |text: &str| restart_policy(&host(&format!(r#"{{"RestartPolicy":{text}}}"#)));
        assert_eq!(
            policy(r#"{"Name":"on-failure","MaximumRetryCount":2}"#).unwrap(),
            RestartPolicy::OnFailure { tries: 2 }
        );
        assert_eq!(policy("null").unwrap(), RestartPolicy::No);
        assert_eq!(
            policy(r#"{"Name":"sometimes"}"#).unwrap_err().message,
            "invalid restart policy: unknown policy 'sometimes'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
        );
        assert!(policy(r#"{"Name":"always","MaximumRetryCount":2}"#).is_err());
    }
}
