//! Checks the limits of a container before they reach the kernel, so that users get a clear error
//! message instead of "invalid argument".

use super::Hierarchy;
use crate::container::{BlockLimitKind, Resources};

/// A limit that the kernel would refuse.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLimit {
    /// The CPU limit is specified in two ways: as a number of CPUs, and as a quota or period.
    #[error("set either a number of CPUs or a CPU quota and period, not both")]
    TwoCpuLimits,
    /// The CPU period is out of range.
    #[error("set the CPU period to {us} µs: it must be from 1000 to 1000000")]
    CpuPeriod {
        /// The period in microseconds.
        us: u64,
    },
    /// The CPU quota is too small.
    #[error("set the CPU quota to {us} µs: it must be at least 1000")]
    CpuQuota {
        /// The quota in microseconds.
        us: u64,
    },
    /// A list of CPUs or memory nodes is malformed.
    #[error("use the list {text:?} of {kind}: it must have a form such as 0-2,5")]
    List {
        /// `CPUs` or `memory nodes`.
        kind: &'static str,
        /// The invalid text.
        text: String,
    },
    /// The machine does not have these CPUs or memory nodes.
    #[error("use the {kind} {requested}: this machine has {available}")]
    Unavailable {
        /// `CPUs` or `memory nodes`.
        kind: &'static str,
        /// The requested list.
        requested: String,
        /// The CPUs or memory nodes that the machine has.
        available: String,
    },
    /// The memory reservation is above the memory limit.
    #[error("reserve more memory than the memory limit allows")]
    Reservation,
    /// Swap is limited without a memory limit.
    #[error("limit memory and swap together: this also needs a memory limit")]
    SwapWithoutMemory,
    /// The limit for memory and swap together is below the memory limit.
    #[error("limit memory and swap together to less than the memory limit")]
    SwapBelowMemory,
    /// The swappiness is out of range.
    #[error("set the swappiness to {value}: it must be from 0 to 100")]
    Swappiness {
        /// The value.
        value: u64,
    },
    /// A block I/O weight is out of range.
    #[error("set the block I/O weight to {value}: it must be from 10 to 1000")]
    BlockWeight {
        /// The value.
        value: u64,
    },
}

/// Returns a cgroup controller that the limits need but that is missing on this machine. For
/// example, the kernel may have been booted without it.
#[must_use]
pub fn missing_controller(hierarchies: &[Hierarchy], resources: &Resources) -> Option<&'static str> {
    let Resources { nano_cpus, cpu_quota_us, cpu_period_us, cpu_shares, .. } = resources;
    let has_swap_limit = resources.memory_swap_bytes > 0;
    let needed = [
        ("cpu", [nano_cpus, cpu_quota_us, cpu_period_us, cpu_shares].iter().any(|limit| **limit > 0)),
        ("cpuset", !resources.cpuset_cpus.is_empty() || !resources.cpuset_mems.is_empty()),
        ("memory", resources.memory_bytes > 0 || resources.memory_reservation_bytes > 0 || has_swap_limit),
        ("pids", resources.pids > 0),
        ("io", resources.block_weight > 0 || !resources.block_limits.is_empty()),
    ];
    // In cgroup v1, the `io` controller is called `blkio`.
    let exists = |name: &str| hierarchies.iter().any(|h| h.has(name) || (name == "io" && h.has("blkio")));
    needed.into_iter().find(|(name, is_needed)| *is_needed && !exists(name)).map(|(name, _)| name)
}

/// Checks the limits. The callback `available` returns the list of the machine's CPUs
/// (`cpuset.cpus`) or memory nodes (`cpuset.mems`), or an empty string if the list is unknown.
///
/// # Errors
/// Returns the first limit that the kernel would refuse.
pub fn check_limits(resources: &Resources, available: &dyn Fn(&str) -> String) -> Result<(), InvalidLimit> {
    check_cpu(resources)?;
    check_list("CPUs", &resources.cpuset_cpus, || available("cpuset.cpus"))?;
    check_list("memory nodes", &resources.cpuset_mems, || available("cpuset.mems"))?;
    check_memory(resources)?;
    let weights = resources.block_limits.iter().filter(|limit| limit.kind == BlockLimitKind::Weight);
    let mut weights = weights.map(|limit| limit.value).chain([resources.block_weight.into()]);
    match weights.find(|value| *value > 0 && !(10..=1000).contains(value)) {
        Some(value) => Err(InvalidLimit::BlockWeight { value }),
        None => Ok(()),
    }
}

fn check_cpu(resources: &Resources) -> Result<(), InvalidLimit> {
    let (period, quota) = (resources.cpu_period_us, resources.cpu_quota_us);
    if resources.nano_cpus > 0 && (period > 0 || quota > 0) {
        return Err(InvalidLimit::TwoCpuLimits);
    }
    if period > 0 && !(1_000..=1_000_000).contains(&period) {
        return Err(InvalidLimit::CpuPeriod { us: period });
    }
    if (1..1_000).contains(&quota) {
        return Err(InvalidLimit::CpuQuota { us: quota });
    }
    Ok(())
}

fn check_memory(resources: &Resources) -> Result<(), InvalidLimit> {
    let (limit, reservation) = (resources.memory_bytes, resources.memory_reservation_bytes);
    if limit > 0 && reservation > limit {
        return Err(InvalidLimit::Reservation);
    }
    match u64::try_from(resources.memory_swap_bytes) {
        Ok(total) if total > 0 && limit == 0 => return Err(InvalidLimit::SwapWithoutMemory),
        Ok(total) if total > 0 && total < limit => return Err(InvalidLimit::SwapBelowMemory),
        _ => {}
    }
    match resources.memory_swappiness {
        Some(value) if value > 100 => Err(InvalidLimit::Swappiness { value }),
        _ => Ok(()),
    }
}

fn check_list(kind: &'static str, text: &str, available: impl FnOnce() -> String) -> Result<(), InvalidLimit> {
    if text.is_empty() {
        return Ok(());
    }
    let ranges = ranges(text).ok_or_else(|| InvalidLimit::List { kind, text: text.to_owned() })?;
    let available = available().trim().to_owned();
    let Some(existing) = self::ranges(&available) else { return Ok(()) };
    let exists = |(first, last): &(u32, u32)| existing.iter().any(|(from, to)| from <= first && last <= to);
    if ranges.iter().all(exists) {
        return Ok(());
    }
    Err(InvalidLimit::Unavailable { kind, requested: text.to_owned(), available })
}

/// Parses a list such as `0-2,5`. Returns the first and last number of each range, or `None` if the
/// text is not such a list.
fn ranges(text: &str) -> Option<Vec<(u32, u32)>> {
    let range = |part: &str| {
        // Allow only digits and `-`, because `parse` would also accept a plus sign.
        let is_plain = part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (first.parse().ok()?, last.parse().ok()?);
        (is_plain && first <= last).then_some((first, last))
    };
    text.split(',').map(range).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::cgroup::Version;
    use crate::container::BlockLimit;

    fn checked(resources: &Resources) -> Result<(), InvalidLimit> {
        check_limits(resources, &|file| if file == "cpuset.cpus" { "0-3,8\n".to_owned() } else { String::new() })
    }

    #[test]
    fn valid_limits_are_accepted() {
        let none = Resources::default;
        let weight = BlockLimit { device: PathBuf::new(), kind: BlockLimitKind::Weight, value: 1000 };
        let rate = BlockLimit { kind: BlockLimitKind::ReadBytes, value: 1, ..weight.clone() };
        for resources in [
            none(),
            Resources { nano_cpus: 1, cpuset_cpus: "8,1-3".into(), cpuset_mems: "7".into(), ..none() },
            Resources { cpu_quota_us: 1_000, cpu_period_us: 1_000_000, ..none() },
            Resources { memory_bytes: 9, memory_swap_bytes: 9, memory_reservation_bytes: 9, ..none() },
            Resources { memory_swap_bytes: -1, memory_swappiness: Some(100), ..none() },
            Resources { block_weight: 10, block_limits: vec![weight, rate], ..none() },
        ] {
            assert_eq!(checked(&resources), Ok(()), "{resources:?}");
        }
    }

    #[test]
    fn invalid_limits_are_rejected() {
        let none = Resources::default;
        let list = |text: &str| Resources { cpuset_cpus: text.into(), ..none() };
        let invalid = |text: &str| InvalidLimit::List { kind: "CPUs", text: text.to_owned() };
        let missing = |text: &str| InvalidLimit::Unavailable {
            kind: "CPUs",
            requested: text.to_owned(),
            available: "0-3,8".to_owned(),
        };
        let cases = [
            (Resources { nano_cpus: 1, cpu_quota_us: 5_000, ..none() }, InvalidLimit::TwoCpuLimits),
            (Resources { cpu_period_us: 999, ..none() }, InvalidLimit::CpuPeriod { us: 999 }),
            (Resources { cpu_quota_us: 999, ..none() }, InvalidLimit::CpuQuota { us: 999 }),
            (list("x"), invalid("x")),
            (list("1-"), invalid("1-")),
            (list("+1"), invalid("+1")),
            (list("3-1"), invalid("3-1")),
            (list("0,"), invalid("0,")),
            (list("4"), missing("4")),
            (list("3-8"), missing("3-8")),
            (list("0-4294967295"), missing("0-4294967295")),
            (Resources { memory_bytes: 9, memory_reservation_bytes: 10, ..none() }, InvalidLimit::Reservation),
            (Resources { memory_swap_bytes: 9, ..none() }, InvalidLimit::SwapWithoutMemory),
            (Resources { memory_swap_bytes: 9, memory_bytes: 10, ..none() }, InvalidLimit::SwapBelowMemory),
            (Resources { memory_swappiness: Some(101), ..none() }, InvalidLimit::Swappiness { value: 101 }),
            (Resources { block_weight: 9, ..none() }, InvalidLimit::BlockWeight { value: 9 }),
        ];
        for (resources, error) in cases {
            assert_eq!(checked(&resources), Err(error), "{resources:?}");
        }
    }

    #[test]
    fn missing_controller_is_reported_if_a_limit_needs_it() {
        let tree =
            |version, name: &str| Hierarchy { version, controllers: vec![name.to_owned()], mount: PathBuf::new() };
        let trees = [tree(Version::V1, "cpu"), tree(Version::V1, "blkio"), tree(Version::V2, "pids")];
        let none = Resources::default;
        let cases = [
            (none(), None),
            (Resources { nano_cpus: 1, pids: 2, block_weight: 10, ..none() }, None),
            (Resources { memory_reservation_bytes: 1, ..none() }, Some("memory")),
            (Resources { cpuset_mems: "0".into(), ..none() }, Some("cpuset")),
        ];
        for (resources, missing) in cases {
            assert_eq!(missing_controller(&trees, &resources), missing, "{resources:?}");
        }
        assert_eq!(missing_controller(&trees[..1], &Resources { block_weight: 10, ..none() }), Some("io"));
    }
}
