//! Reads the resource usage of a container from the statistics of its groups. *Source:* the
//! kernel's `admin-guide/cgroup-v1` and `admin-guide/cgroup-v2.rst`.

use super::limits::ReadFile;
use super::{ControlGroup, Version};
use crate::container::{BlockUsage, ResourceUsage};

/// Length of one clock tick in `cpuacct.stat`, in nanoseconds. *Source:* `USER_HZ`, which is 100 on
/// all supported architectures.
const TICK_NS: u64 = 10_000_000;

/// Adds the statistics of one group to `usage`. `read` returns the content of a file of the group.
pub(crate) fn add_group(usage: &mut ResourceUsage, group: &ControlGroup, read: ReadFile<'_>) {
    let number = |file| read(file).trim().parse().ok();
    match group.version {
        Version::V1 => add_old(usage, group, read),
        Version::V2 => add_unified(usage, group, read),
    }
    if group.has("pids") {
        usage.pids = number("pids.current").unwrap_or(0);
        usage.pids_limit = number("pids.max").unwrap_or(0);
    }
}

fn add_old(usage: &mut ResourceUsage, group: &ControlGroup, read: ReadFile<'_>) {
    let number = |file| read(file).trim().parse().ok();
    if group.has("cpuacct") {
        usage.cpu_ns_each = read("cpuacct.usage_percpu").split_whitespace().filter_map(|ns| ns.parse().ok()).collect();
        usage.cpu_ns = usage.cpu_ns_each.iter().sum();
        let times = read("cpuacct.stat");
        usage.cpu_user_ns = counter(&times, "user").saturating_mul(TICK_NS);
        usage.cpu_kernel_ns = counter(&times, "system").saturating_mul(TICK_NS);
    }
    if group.has("cpu") {
        let periods = read("cpu.stat");
        add_periods(usage, &periods);
        usage.cpu_throttled_ns = counter(&periods, "throttled_time");
    }
    if group.has("memory") {
        usage.memory_bytes = number("memory.usage_in_bytes").unwrap_or(0);
        usage.memory_bytes_max = number("memory.max_usage_in_bytes").unwrap_or(0);
        usage.memory_limit_bytes = number("memory.limit_in_bytes").unwrap_or(u64::MAX);
        usage.memory_limit_hits = number("memory.failcnt").unwrap_or(0);
        usage.memory_stats = counters(&read("memory.stat"));
    }
    if group.has("blkio") {
        let policy =
            BLOCK_POLICIES.iter().find(|policy| read(&format!("{policy}.io_serviced_recursive")).contains(':'));
        policy.iter().for_each(|policy| add_blocks(usage, policy, read));
    }
}

/// Name prefixes of the cgroup v1 files with block I/O statistics. There are several prefixes,
/// because each I/O scheduler has its own files, and the `blkio.throttle` files are updated only if
/// a disk has a limit. The runtime uses the first prefix whose files contain data.
const BLOCK_POLICIES: [&str; 3] = ["blkio.bfq", "blkio", "blkio.throttle"];

fn add_blocks(usage: &mut ResourceUsage, policy: &str, read: ReadFile<'_>) {
    add_block_lines(usage, &read(&format!("{policy}.io_service_bytes_recursive")), |block, is_read, bytes| {
        *if is_read { &mut block.read_bytes } else { &mut block.written_bytes } = bytes;
    });
    add_block_lines(usage, &read(&format!("{policy}.io_serviced_recursive")), |block, is_read, operations| {
        *if is_read { &mut block.reads } else { &mut block.writes } = operations;
    });
}

fn add_unified(usage: &mut ResourceUsage, group: &ControlGroup, read: ReadFile<'_>) {
    let number = |file| read(file).trim().parse().ok();
    if group.has("cpu") {
        let times = read("cpu.stat");
        let ns = |name| counter(&times, name).saturating_mul(1_000);
        usage.cpu_ns = ns("usage_usec");
        usage.cpu_user_ns = ns("user_usec");
        usage.cpu_kernel_ns = ns("system_usec");
        usage.cpu_throttled_ns = ns("throttled_usec");
        add_periods(usage, &times);
    }
    if group.has("memory") {
        usage.memory_bytes = number("memory.current").unwrap_or(0);
        usage.memory_bytes_max = number("memory.peak").unwrap_or(0);
        usage.memory_limit_bytes = number("memory.max").unwrap_or(u64::MAX);
        usage.memory_limit_hits = counter(&read("memory.events"), "max");
        usage.memory_stats = counters(&read("memory.stat"));
    }
    if group.has("io") {
        usage.blocks.extend(read("io.stat").lines().filter_map(unified_block));
    }
}

fn add_periods(usage: &mut ResourceUsage, text: &str) {
    usage.cpu_periods = counter(text, "nr_periods");
    usage.cpu_throttled_periods = counter(text, "nr_throttled");
}

/// Returns the value of the counter `name` from lines such as `user 17`. Returns 0 if there is no
/// such line.
fn counter(text: &str, name: &str) -> u64 {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name).and_then(|(_, value)| value.trim().parse().ok()).unwrap_or(0)
}

fn counters(text: &str) -> Vec<(String, u64)> {
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.filter_map(|(name, value)| Some((name.to_owned(), value.trim().parse().ok()?))).collect()
}

/// Calls `set(disk_usage, is_read, value)` for each `Read` or `Write` line, such as `8:0 Read
/// 4096`. Ignores other lines.
fn add_block_lines(usage: &mut ResourceUsage, text: &str, set: impl Fn(&mut BlockUsage, bool, u64)) {
    for line in text.lines() {
        let mut words = line.split(' ');
        let (Some(device), Some(operation)) = (words.next().and_then(device), words.next()) else { continue };
        let Some(value) = words.next().and_then(|value| value.parse().ok()) else { continue };
        if !["Read", "Write"].contains(&operation) {
            continue;
        }
        let known = usage.blocks.iter().position(|block| block.device == device);
        let index = known.unwrap_or_else(|| {
            usage.blocks.push(BlockUsage { device, ..BlockUsage::default() });
            usage.blocks.len() - 1
        });
        set(&mut usage.blocks[index], operation == "Read", value);
    }
}

/// Parses a line such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn unified_block(line: &str) -> Option<BlockUsage> {
    let mut words = line.split(' ');
    let mut block = BlockUsage { device: device(words.next()?)?, ..BlockUsage::default() };
    for (name, value) in words.filter_map(|word| word.split_once('=')) {
        let value = value.parse().unwrap_or(0);
        match name {
            "rbytes" => block.read_bytes = value,
            "wbytes" => block.written_bytes = value,
            "rios" => block.reads = value,
            "wios" => block.writes = value,
            _ => {}
        }
    }
    Some(block)
}

fn device(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    const ALL: [&str; 6] = ["cpu", "cpuacct", "memory", "pids", "blkio", "io"];

    fn usage(version: Version, files: &[(&str, &str)]) -> ResourceUsage {
        let controllers = ALL.map(str::to_owned).into();
        let group =
            ControlGroup { version, controllers, dir: PathBuf::new(), label: String::new(), settings: Vec::new() };
        let read =
            |wanted: &str| files.iter().find(|(name, _)| *name == wanted).map_or("", |(_, text)| text).to_owned();
        let mut usage = ResourceUsage::default();
        add_group(&mut usage, &group, &read);
        usage
    }

    /// The expected usage for both the cgroup v1 files and the cgroup v2 files in these tests.
    fn expected() -> ResourceUsage {
        ResourceUsage {
            cpu_ns: 7_000,
            cpu_ns_each: Vec::new(),
            cpu_user_ns: 20_000_000,
            cpu_kernel_ns: 30_000_000,
            cpu_periods: 5,
            cpu_throttled_periods: 2,
            cpu_throttled_ns: 9_000,
            memory_bytes: 4096,
            memory_bytes_max: 8192,
            memory_limit_bytes: 16384,
            memory_limit_hits: 3,
            memory_stats: vec![("cache".to_owned(), 1), ("inactive_file".to_owned(), 2)],
            pids: 4,
            pids_limit: 10,
            blocks: vec![
                BlockUsage { device: (8, 0), read_bytes: 10, written_bytes: 20, reads: 1, writes: 2 },
                BlockUsage { device: (254, 16), read_bytes: 0, written_bytes: 30, reads: 0, writes: 3 },
            ],
            interfaces: Vec::new(),
        }
    }

    #[test]
    fn usage_is_read_from_cgroup_v1_files() {
        let files = [
            ("cpuacct.usage_percpu", "3000 4000 \n"),
            ("cpuacct.stat", "user 2\nsystem 3\n"),
            ("cpu.stat", "nr_periods 5\nnr_throttled 2\nthrottled_time 9000\n"),
            ("memory.usage_in_bytes", "4096\n"),
            ("memory.max_usage_in_bytes", "8192\n"),
            ("memory.limit_in_bytes", "16384\n"),
            ("memory.failcnt", "3\n"),
            ("memory.stat", "cache 1\ninactive_file 2\n"),
            ("pids.current", "4\n"),
            ("pids.max", "10\n"),
            (
                "blkio.throttle.io_service_bytes_recursive",
                "8:0 Read 10\n8:0 Write 20\n8:0 Sync 30\n8:0 Total 30\n254:16 Read 0\n254:16 Write 30\nTotal 60\n",
            ),
            ("blkio.throttle.io_serviced_recursive", "8:0 Read 1\n8:0 Write 2\n254:16 Write 3\nTotal 6\n"),
        ];
        assert_eq!(usage(Version::V1, &files), ResourceUsage { cpu_ns_each: vec![3000, 4000], ..expected() });
    }

    #[test]
    fn usage_is_read_from_cgroup_v2_files() {
        let times =
            "usage_usec 7\nuser_usec 20000\nsystem_usec 30000\nnr_periods 5\nnr_throttled 2\nthrottled_usec 9\n";
        let files = [
            ("cpu.stat", times),
            ("memory.current", "4096\n"),
            ("memory.peak", "8192\n"),
            ("memory.max", "16384\n"),
            ("memory.events", "low 0\nhigh 0\nmax 3\noom 1\n"),
            ("memory.stat", "cache 1\ninactive_file 2\n"),
            ("pids.current", "4\n"),
            ("pids.max", "10\n"),
            (
                "io.stat",
                "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n254:16 rbytes=0 wbytes=30 rios=0 wios=3\n",
            ),
        ];
        assert_eq!(usage(Version::V2, &files), expected());
    }

    #[test]
    fn resource_usage_can_be_read_from_a_cgroup_without_limits() {
        for version in [Version::V1, Version::V2] {
            let unlimited = usage(version, &[("memory.max", "max\n"), ("pids.max", "max\n"), ("io.stat", "x\n8:0\n")]);
            assert_eq!((unlimited.memory_limit_bytes, unlimited.pids_limit), (u64::MAX, 0));
        }
    }
}
