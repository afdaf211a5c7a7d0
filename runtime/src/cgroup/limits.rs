//! Converts the limits of a container into cgroup settings, for both cgroup versions.
//!
//! For a new group, only the requested limits are written. For an existing group, all limits are
//! written, because a failed earlier update may have left some limits changed. *Source:* the
//! kernel's `admin-guide/cgroup-v1` and `admin-guide/cgroup-v2.rst`.

use super::{ControlGroup, Setting, SettingNeed, Version};
use crate::container::{BlockLimitKind, Resources};

/// Length of a CPU period in microseconds. This is the default of the kernel and of Docker. Shorter
/// periods cause more context switches. With longer periods, a program that has used its quota
/// waits longer.
const CPU_PERIOD_US: u64 = 100_000;

/// Minimum CPU quota that the kernel accepts, in microseconds. If a requested number of CPUs gives
/// a smaller quota, the quota is raised to this minimum.
const CPU_QUOTA_US_MIN: u64 = 1_000;

/// The limits of a container.
#[derive(Clone, Copy, Debug)]
pub struct Limits<'a> {
    /// The limits as the caller has given them.
    pub resources: &'a Resources,
    /// The device number (major and minor) for each entry of `resources.block_limits`, in the same
    /// order.
    pub devices: &'a [(u32, u32)],
}

/// Reads a file in the group's directory. Returns an empty string if the file does not exist.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> String;

/// The cgroup setting for one resource limit. If the limit is not set, the setting writes the value
/// that means "unlimited".
struct LimitSetting {
    is_limited: bool,
    setting: Setting,
}

impl LimitSetting {
    fn new(file: &str, limit: Option<impl ToString>, unlimited: impl ToString) -> Self {
        match limit {
            Some(limit) => Self { is_limited: true, setting: Setting::required(file, limit) },
            None => Self::unlimited(file, unlimited),
        }
    }

    fn unlimited(file: &str, value: impl ToString) -> Self {
        Self { is_limited: false, setting: Setting::optional(file, value) }
    }

    /// Marks the limit as optional: it is ignored if the kernel does not support it.
    fn if_supported(mut self) -> Self {
        if self.is_limited {
            self.setting.need = SettingNeed::IfSupported;
        }
        self
    }
}

/// Returns the settings for the limits of a new group.
#[must_use]
pub fn initial(group: &ControlGroup, limits: Limits<'_>) -> Vec<Setting> {
    let all = settings(group, limits, &|_| String::new()).into_iter();
    all.filter(|limit| limit.is_limited).map(|limit| limit.setting).collect()
}

/// Returns the settings that replace all limits of an existing group. The settings are in an order
/// that the kernel accepts.
#[must_use]
pub fn replacement(group: &ControlGroup, limits: Limits<'_>, read: ReadFile<'_>) -> Vec<Setting> {
    settings(group, limits, read).into_iter().map(|limit| limit.setting).collect()
}

fn settings(group: &ControlGroup, limits: Limits<'_>, read: ReadFile<'_>) -> Vec<LimitSetting> {
    let (version, resources) = (group.version, limits.resources);
    let mut settings = Vec::new();
    if group.has("cpu") {
        settings.extend(cpu(version, resources));
    }
    if group.has("cpuset") {
        settings.extend(cpuset(version, resources, read));
    }
    if group.has("memory") {
        settings.extend(memory(version, resources, read));
    }
    if group.has("pids") {
        settings.push(LimitSetting::new("pids.max", non_zero(resources.pids), "max"));
    }
    if group.has("blkio") || group.has("io") {
        settings.extend(blocks(version, limits, read));
    }
    settings
}

fn non_zero(value: u64) -> Option<u64> {
    (value > 0).then_some(value)
}

fn cpu(version: Version, resources: &Resources) -> Vec<LimitSetting> {
    let period = non_zero(resources.cpu_period_us);
    let quota = match resources.nano_cpus {
        0 => non_zero(resources.cpu_quota_us),
        cpus => Some((cpus / (1_000_000_000 / CPU_PERIOD_US)).max(CPU_QUOTA_US_MIN)),
    };
    let shares = non_zero(resources.cpu_shares);
    match version {
        Version::V1 => vec![
            LimitSetting::new("cpu.shares", shares, 1024),
            // Remove the old quota first. The old quota combined with the new period could exceed
            // the parent group's limit, and the kernel would then refuse the new period.
            LimitSetting::unlimited("cpu.cfs_quota_us", -1),
            LimitSetting::new("cpu.cfs_period_us", period, CPU_PERIOD_US),
            LimitSetting::new("cpu.cfs_quota_us", quota, -1),
        ],
        Version::V2 => {
            let quota_text = quota.map_or("max".to_owned(), |quota| quota.to_string());
            let bandwidth = format!("{quota_text} {}", period.unwrap_or(CPU_PERIOD_US));
            let limit = quota.or(period).map(|_| bandwidth.clone());
            vec![
                LimitSetting::new("cpu.weight", shares.map(cpu_weight), 100),
                LimitSetting::new("cpu.max", limit, bandwidth),
            ]
        }
    }
}

/// Converts v1 CPU shares (2 to 262,144, default 1,024) to a v2 weight (1 to 10,000, default 100).
/// The formula maps the minimum, default and maximum of v1 exactly to those of v2. *Source:*
/// `ConvertCPUSharesToCgroupV2Value` of runc.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "the result is between 1 and 10,000"
)]
fn cpu_weight(shares: u64) -> u64 {
    let magnitude = (shares.clamp(2, 262_144) as f64).log2();
    let exponent = magnitude.mul_add(magnitude, 125.0 * magnitude) / 612.0 - 7.0 / 34.0;
    // Subtract a small tolerance, so that a floating-point error cannot round an exact integer up.
    (10_f64.powf(exponent) - 1e-6).ceil() as u64
}

/// Returns the cpuset settings (CPUs and memory nodes). On cgroup v1, "no limit" is written as the
/// parent group's value. On v2, "no limit" is written as an empty line.
fn cpuset(version: Version, resources: &Resources, read: ReadFile<'_>) -> [LimitSetting; 2] {
    [("cpuset.cpus", &resources.cpuset_cpus), ("cpuset.mems", &resources.cpuset_mems)].map(|(file, list)| {
        let unlimited = match version {
            Version::V1 => read(&format!("../{file}")).trim().to_owned(),
            Version::V2 => "\n".to_owned(),
        };
        LimitSetting::new(file, (!list.is_empty()).then_some(list), unlimited)
    })
}

fn memory(version: Version, resources: &Resources, read: ReadFile<'_>) -> Vec<LimitSetting> {
    let limit = non_zero(resources.memory_bytes);
    let reservation = non_zero(resources.memory_reservation_bytes);
    // Limit for memory and swap together.
    let total = match resources.memory_swap_bytes {
        0 => limit.map(|limit| limit.saturating_mul(2)),
        bytes => u64::try_from(bytes).ok(),
    };
    if version == Version::V2 {
        let swap = limit.zip(total).map(|(limit, total)| total.saturating_sub(limit));
        return vec![
            LimitSetting::new("memory.max", limit, "max"),
            LimitSetting::new("memory.swap.max", swap, "max").if_supported(),
            LimitSetting::new("memory.low", reservation, 0),
        ];
    }
    let mut settings = vec![
        LimitSetting::new("memory.limit_in_bytes", limit, -1),
        LimitSetting::new("memory.memsw.limit_in_bytes", total, -1).if_supported(),
    ];
    // The kernel requires that the memory limit never exceeds the total limit (memory plus swap).
    // So if the new memory limit is above the current total limit, write the total limit first.
    let current_total = read("memory.memsw.limit_in_bytes").trim().parse().unwrap_or(u64::MAX);
    if limit.unwrap_or(u64::MAX) > current_total {
        settings.reverse();
    }
    let swappiness = read("../memory.swappiness").trim().to_owned();
    settings.extend([
        LimitSetting::new("memory.soft_limit_in_bytes", reservation, -1).if_supported(),
        LimitSetting::new("memory.swappiness", resources.memory_swappiness, swappiness).if_supported(),
        LimitSetting::new("memory.oom_control", resources.oom_kill_disable.then_some(1), 0).if_supported(),
    ]);
    settings
}

/// The files with the limits for individual disks.
const BLOCK_FILES: [&str; 9] = [
    "blkio.bfq.weight_device",
    "blkio.weight_device",
    "blkio.throttle.read_bps_device",
    "blkio.throttle.write_bps_device",
    "blkio.throttle.read_iops_device",
    "blkio.throttle.write_iops_device",
    "io.bfq.weight",
    "io.weight",
    "io.max",
];

/// Returns the settings for block I/O. The weight is written to several files, because each of the
/// kernel's I/O schedulers has its own weight file.
fn blocks(version: Version, limits: Limits<'_>, read: ReadFile<'_>) -> Vec<LimitSetting> {
    let weight = u64::from(limits.resources.block_weight);
    let weights = match version {
        Version::V1 => [("blkio.bfq.weight", weight, 100), ("blkio.weight", weight, 500)],
        Version::V2 => [("io.bfq.weight", weight, 100), ("io.weight", io_weight(weight), 100)],
    };
    let weights = weights.into_iter().map(|(file, value, unlimited)| {
        LimitSetting::new(file, (weight > 0).then_some(value), unlimited).if_supported()
    });
    let old = BLOCK_FILES.iter().flat_map(|file| old_block_limits(file, &read(file)));
    let devices = limits.resources.block_limits.iter().zip(limits.devices).filter(|(limit, _)| limit.value > 0);
    let new = devices.flat_map(|(limit, (major, minor))| {
        let values = block_values(version, limit.kind, limit.value).into_iter();
        values.map(move |(file, value)| {
            LimitSetting::new(file, Some(format!("{major}:{minor} {value}")), "").if_supported()
        })
    });
    weights.chain(old).chain(new).collect()
}

/// Returns the settings that remove all disk limits from `file`. `content` is the current content
/// of the file.
fn old_block_limits(file: &str, content: &str) -> Vec<LimitSetting> {
    let unlimited = match file {
        "io.max" => "rbps=max wbps=max riops=max wiops=max",
        _ if file.contains("weight") => "default",
        _ => "0",
    };
    // Some files begin with a line for the default weight. This line contains no device number.
    let devices = content.lines().filter_map(|line| line.split(' ').next()).filter(|device| device.contains(':'));
    devices.map(|device| LimitSetting::unlimited(file, format!("{device} {unlimited}"))).collect()
}

/// Returns the cgroup files and the values to write for one block I/O limit.
fn block_values(version: Version, kind: BlockLimitKind, value: u64) -> Vec<(&'static str, String)> {
    let (old_file, key) = match kind {
        BlockLimitKind::Weight => {
            return match version {
                Version::V1 => {
                    ["blkio.bfq.weight_device", "blkio.weight_device"].map(|file| (file, value.to_string())).into()
                }
                Version::V2 => {
                    vec![("io.bfq.weight", value.to_string()), ("io.weight", io_weight(value).to_string())]
                }
            };
        }
        BlockLimitKind::ReadBytes => ("blkio.throttle.read_bps_device", "rbps"),
        BlockLimitKind::WriteBytes => ("blkio.throttle.write_bps_device", "wbps"),
        BlockLimitKind::ReadOperations => ("blkio.throttle.read_iops_device", "riops"),
        BlockLimitKind::WriteOperations => ("blkio.throttle.write_iops_device", "wiops"),
    };
    match version {
        Version::V1 => vec![(old_file, value.to_string())],
        Version::V2 => vec![("io.max", format!("{key}={value}"))],
    }
}

/// Converts a v1 weight (10 to 1,000) to a v2 weight (1 to 10,000). *Source:*
/// `ConvertBlkIOToIOWeightValue` of runc.
fn io_weight(weight: u64) -> u64 {
    1 + weight.saturating_sub(10) * 9_999 / 990
}

/// Returns the names of the limits that would have no effect on this machine. The callback `exists`
/// gets a parent group and a cgroup file name. It returns whether that file exists and is enforced
/// by the kernel.
#[must_use]
pub fn unsupported(
    parents: &[ControlGroup],
    resources: &Resources,
    exists: &dyn Fn(&ControlGroup, &str) -> bool,
) -> Vec<&'static str> {
    let is_weight = |kind| kind == BlockLimitKind::Weight;
    let has_weights = resources.block_weight > 0 || resources.block_limits.iter().any(|limit| is_weight(limit.kind));
    let has_rates = resources.block_limits.iter().any(|limit| !is_weight(limit.kind));
    let limits: [(&str, bool, &[&str]); 6] = [
        ("memory reservation", resources.memory_reservation_bytes > 0, &["memory.soft_limit_in_bytes", "memory.low"]),
        ("memory and swap", resources.memory_swap_bytes > 0, &["memory.memsw.limit_in_bytes", "memory.swap.max"]),
        ("swappiness", resources.memory_swappiness.is_some(), &["memory.swappiness"]),
        ("disabled out-of-memory killer", resources.oom_kill_disable, &["memory.oom_control"]),
        ("block I/O weight", has_weights, &["blkio.bfq.weight", "blkio.weight", "io.bfq.weight", "io.weight"]),
        ("block I/O rate", has_rates, &["blkio.throttle.read_bps_device", "io.max"]),
    ];
    let is_missing = |files: &[&str]| !parents.iter().any(|group| files.iter().any(|file| exists(group, file)));
    let missing = limits.into_iter().filter(|(_, is_wanted, files)| *is_wanted && is_missing(files));
    missing.map(|(name, ..)| name).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::container::BlockLimit;

    const ALL: [&str; 6] = ["cpu", "cpuset", "memory", "pids", "blkio", "io"];

    fn group(version: Version) -> ControlGroup {
        let controllers = ALL.map(str::to_owned).into();
        ControlGroup { version, controllers, dir: PathBuf::new(), label: String::new(), settings: Vec::new() }
    }

    fn texts(settings: Vec<Setting>) -> Vec<String> {
        settings.into_iter().map(|setting| format!("{}={}", setting.file, setting.value)).collect()
    }

    fn initial_texts(version: Version, resources: &Resources) -> Vec<String> {
        texts(initial(&group(version), Limits { resources, devices: &[(8, 0), (8, 16)] }))
    }

    /// Checks the settings of a new group for both cgroup versions.
    fn assert_initial(resources: &Resources, v1: &[&str], v2: &[&str]) {
        assert_eq!(initial_texts(Version::V1, resources), v1);
        assert_eq!(initial_texts(Version::V2, resources), v2);
    }

    #[test]
    fn cpu_limits_are_converted_for_both_cgroup_versions() {
        let none = Resources::default();
        assert_initial(&none, &[], &[]);
        let half = Resources { nano_cpus: 500_000_000, ..none.clone() };
        assert_initial(&half, &["cpu.cfs_quota_us=50000"], &["cpu.max=50000 100000"]);
        let tiny = Resources { nano_cpus: 1, ..none.clone() };
        assert_initial(&tiny, &["cpu.cfs_quota_us=1000"], &["cpu.max=1000 100000"]);
        let quota = Resources { cpu_quota_us: 5_000, cpu_period_us: 20_000, ..none.clone() };
        assert_initial(&quota, &["cpu.cfs_period_us=20000", "cpu.cfs_quota_us=5000"], &["cpu.max=5000 20000"]);
        let period = Resources { cpu_period_us: 20_000, ..none.clone() };
        assert_initial(&period, &["cpu.cfs_period_us=20000"], &["cpu.max=max 20000"]);
        let set = Resources { cpu_shares: 1024, cpuset_cpus: "0-2".into(), cpuset_mems: "0".into(), ..none };
        let lists = ["cpuset.cpus=0-2", "cpuset.mems=0"];
        assert_initial(&set, &["cpu.shares=1024", lists[0], lists[1]], &["cpu.weight=100", lists[0], lists[1]]);
    }

    #[test]
    fn cpu_shares_are_converted_to_the_same_weight_as_in_runc() {
        let cases =
            [(1, 1), (2, 1), (100, 17), (512, 59), (1024, 100), (2048, 174), (262_144, 10_000), (u64::MAX, 10_000)];
        for (shares, weight) in cases {
            assert_eq!(cpu_weight(shares), weight, "{shares}");
        }
    }

    #[test]
    fn memory_limits_are_converted_for_both_cgroup_versions() {
        let limit = Resources { memory_bytes: 100, ..Resources::default() };
        let first = "memory.limit_in_bytes=100";
        assert_initial(&limit, &[first, "memory.memsw.limit_in_bytes=200"], &["memory.max=100", "memory.swap.max=100"]);
        let total = Resources { memory_swap_bytes: 130, ..limit.clone() };
        assert_initial(&total, &[first, "memory.memsw.limit_in_bytes=130"], &["memory.max=100", "memory.swap.max=30"]);
        let no_swap = Resources { memory_swap_bytes: 100, ..limit.clone() };
        assert_initial(&no_swap, &[first, "memory.memsw.limit_in_bytes=100"], &["memory.max=100", "memory.swap.max=0"]);
        assert_initial(&Resources { memory_swap_bytes: -1, ..limit }, &[first], &["memory.max=100"]);
        let others = Resources {
            memory_reservation_bytes: 50,
            memory_swappiness: Some(0),
            oom_kill_disable: true,
            pids: 7,
            ..Resources::default()
        };
        let v1 = ["memory.soft_limit_in_bytes=50", "memory.swappiness=0", "memory.oom_control=1", "pids.max=7"];
        assert_initial(&others, &v1, &["memory.low=50", "pids.max=7"]);
    }

    #[test]
    fn block_io_limits_are_converted_for_both_cgroup_versions() {
        let limit = |kind, value| BlockLimit { device: PathBuf::new(), kind, value };
        let limits = [limit(BlockLimitKind::Weight, 10), limit(BlockLimitKind::WriteOperations, 5)];
        let resources = Resources { block_weight: 1000, block_limits: limits.into(), ..Resources::default() };
        let v1 = [
            "blkio.bfq.weight=1000",
            "blkio.weight=1000",
            "blkio.bfq.weight_device=8:0 10",
            "blkio.weight_device=8:0 10",
            "blkio.throttle.write_iops_device=8:16 5",
        ];
        let v2 =
            ["io.bfq.weight=1000", "io.weight=10000", "io.bfq.weight=8:0 10", "io.weight=8:0 1", "io.max=8:16 wiops=5"];
        assert_initial(&resources, &v1, &v2);
        let rates = [BlockLimitKind::ReadBytes, BlockLimitKind::WriteBytes].map(|kind| limit(kind, 9));
        let resources = Resources { block_limits: rates.into(), ..Resources::default() };
        let v1 = ["blkio.throttle.read_bps_device=8:0 9", "blkio.throttle.write_bps_device=8:16 9"];
        assert_initial(&resources, &v1, &["io.max=8:0 rbps=9", "io.max=8:16 wbps=9"]);
    }

    #[test]
    fn limits_omitted_from_an_update_are_reset_to_their_defaults() {
        let files = |file: &str| match file {
            "../cpuset.cpus" => "0-3\n",
            "../cpuset.mems" => "0\n",
            "../memory.swappiness" => "60\n",
            "blkio.throttle.read_bps_device" => "8:0 4096\n",
            "io.weight" => "default 100\n8:0 200\n",
            "io.max" => "8:0 rbps=1 wbps=max riops=max wiops=max\n",
            _ => "",
        };
        let replaced = |version| {
            let limits = Limits { resources: &Resources::default(), devices: &[] };
            texts(replacement(&group(version), limits, &|file| files(file).to_owned()))
        };
        let v1 = replaced(Version::V1);
        for text in [
            "cpu.shares=1024",
            "cpu.cfs_quota_us=-1",
            "cpuset.cpus=0-3",
            "cpuset.mems=0",
            "memory.limit_in_bytes=-1",
            "memory.memsw.limit_in_bytes=-1",
            "memory.swappiness=60",
            "memory.oom_control=0",
            "pids.max=max",
            "blkio.throttle.read_bps_device=8:0 0",
        ] {
            assert!(v1.iter().any(|setting| setting == text), "{text} is not in {v1:?}");
        }
        let v2 = replaced(Version::V2);
        for text in [
            "cpu.max=max 100000",
            "cpuset.cpus=\n",
            "memory.max=max",
            "memory.swap.max=max",
            "memory.low=0",
            "io.weight=100",
            "io.weight=8:0 default",
            "io.max=8:0 rbps=max wbps=max riops=max wiops=max",
        ] {
            assert!(v2.iter().any(|setting| setting == text), "{text} is not in {v2:?}");
        }
    }

    #[test]
    fn memory_limits_are_updated_in_a_valid_order() {
        const TOTAL: &str = "memory.memsw.limit_in_bytes";
        let order = |current: &str, memory_bytes| {
            let resources = Resources { memory_bytes, ..Resources::default() };
            let read = |file: &str| if file == TOTAL { current.to_owned() } else { String::new() };
            let settings = replacement(&group(Version::V1), Limits { resources: &resources, devices: &[] }, &read);
            let position = |file: &str| settings.iter().position(|setting| setting.file == file).unwrap();
            if position(TOTAL) < position("memory.limit_in_bytes") { "total first" } else { "memory first" }
        };
        assert_eq!(order("200\n", 100), "memory first");
        assert_eq!(order("200\n", 200), "memory first");
        assert_eq!(order("200\n", 201), "total first");
        assert_eq!(order("200\n", 0), "total first");
        assert_eq!(order("9223372036854771712\n", 100), "memory first");
    }

    #[test]
    fn limits_without_a_cgroup_file_are_reported_as_unsupported() {
        let resources = Resources { memory_swappiness: Some(1), block_weight: 10, pids: 3, ..Resources::default() };
        let with = |files: &[&str]| unsupported(&[group(Version::V2)], &resources, &|_, file| files.contains(&file));
        assert_eq!(with(&[]), ["swappiness", "block I/O weight"]);
        assert_eq!(with(&["io.weight"]), ["swappiness"]);
        assert!(with(&["io.bfq.weight", "memory.swappiness"]).is_empty());
    }
}
