//! Reads the description of the machine from the kernel's files.

use std::fs;
use std::io;
use std::path::Path;
use std::thread;

use skep_proto::model::{NodeDescription, Platform, Resources};

/// Returns a word that changes with each boot. `dir` is in the run directory, which a boot empties. The kernel's own id
/// would not do for a node in a container.
#[expect(clippy::disallowed_methods, reason = "driver: owns the file of the boot")]
pub(super) fn boot_word(dir: &Path) -> io::Result<String> {
    let path = dir.with_file_name("boot");
    if !path.try_exists()? {
        skep_common::disk::replace(&path, uuid::Uuid::new_v4().simple().to_string().as_bytes(), 0o644, false)?;
    }
    fs::read_to_string(path)
}

/// Number of nano-CPUs in one CPU.
const NANOS: u64 = 1_000_000_000;

/// Files that can contain the memory limit of the daemon's cgroup. The cgroup v1 file comes first:
/// on a machine with both cgroup versions, the memory limit is only in v1.
const MEMORY_LIMITS: [&str; 2] = ["/sys/fs/cgroup/memory/memory.limit_in_bytes", "/sys/fs/cgroup/memory.max"];

/// Data about the machine. [`describe`] converts it into the description of the node.
#[derive(Clone, Debug, Default)]
pub struct MachineFacts {
    /// Content of `/proc/meminfo`.
    pub meminfo: String,
    /// Memory limit of the daemon's cgroup in bytes. `max` or a very large number means that there
    /// is no limit.
    pub memory_limit: String,
    /// Number of CPUs that this process may use.
    pub cpus: u64,
    /// The hostname.
    pub hostname: String,
    /// Name of the processor architecture, for example `x86_64`.
    pub architecture: String,
}

/// Returns the current description of the machine, without its data and networks.
///
/// # Errors
/// If `/proc` cannot be read.
#[expect(clippy::disallowed_methods, reason = "driver: reads /proc and the cgroup's limits")]
pub fn describe_machine() -> io::Result<NodeDescription> {
    let limit = MEMORY_LIMITS.into_iter().find_map(|path| fs::read_to_string(Path::new(path)).ok());
    let cpus = thread::available_parallelism().map_or(1, |n| u64::try_from(n.get()).unwrap_or(1));
    Ok(describe(&MachineFacts {
        meminfo: fs::read_to_string("/proc/meminfo")?,
        memory_limit: limit.unwrap_or_default(),
        cpus,
        hostname: nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned(),
        architecture: std::env::consts::ARCH.to_owned(),
    }))
}

/// Returns the description of the machine. If the daemon's cgroup has a memory limit, the reported
/// memory is at most this limit.
#[must_use]
pub fn describe(machine_facts: &MachineFacts) -> NodeDescription {
    let whole = memory_total(&machine_facts.meminfo);
    let limit = machine_facts.memory_limit.trim().parse::<u64>().unwrap_or(u64::MAX);
    NodeDescription {
        hostname: machine_facts.hostname.trim().to_owned(),
        platform: Platform { os: "linux".into(), architecture: machine_facts.architecture.clone() },
        resources: Resources {
            nano_cpus: machine_facts.cpus.saturating_mul(NANOS),
            memory_bytes: whole.min(limit),
            pids: 0,
        },
        own_memory_bytes: whole.min(limit).saturating_sub(skep_runtime::cgroup::container_bytes(whole)),
        ..NodeDescription::default()
    }
}

/// Returns `MemTotal` in bytes. The kernel writes `kB`, but the unit is 1024 bytes. *Source*:
/// proc_meminfo(5).
fn memory_total(meminfo: &str) -> u64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let number = line.and_then(|rest| rest.split_whitespace().next()).and_then(|n| n.parse::<u64>().ok());
    number.unwrap_or(0).saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine_facts(memory_limit: &str) -> MachineFacts {
        MachineFacts {
            meminfo: "MemFree: 1 kB\nMemTotal:       16384 kB\n".into(),
            memory_limit: memory_limit.into(),
            cpus: 2,
            hostname: "host\n".into(),
            architecture: "x86_64".into(),
        }
    }

    #[test]
    fn reported_node_memory_does_not_exceed_the_cgroup_limit() {
        for (limit, bytes) in
            [("max\n", 16 << 20), ("9223372036854771712", 16 << 20), ("1048576\n", 1 << 20), ("", 16 << 20)]
        {
            assert_eq!(describe(&machine_facts(limit)).resources.memory_bytes, bytes, "{limit:?}");
        }
    }

    #[test]
    fn machine_description_contains_cpus_and_hostname() {
        let read = describe(&machine_facts("max"));
        assert_eq!((read.resources.nano_cpus, read.hostname.as_str()), (2 * NANOS, "host"));
    }

    #[test]
    fn memory_is_zero_if_meminfo_has_an_unknown_format() {
        assert_eq!(
            describe(&MachineFacts { meminfo: "MemTotal: lots".into(), ..machine_facts("max") }).resources.memory_bytes,
            0
        );
    }

    #[test]
    fn tasks_can_reserve_only_the_memory_that_containers_get() {
        for (limit, mebibytes) in [("max", 772), ("524288000", 500)] {
            let facts = MachineFacts { meminfo: "MemTotal: 1024000 kB".into(), ..machine_facts(limit) };
            assert_eq!(describe(&facts).task_resources().memory_bytes >> 20, mebibytes, "{limit}");
        }
    }
}
