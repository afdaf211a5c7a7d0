//! The limits of the group that contains all build steps. They keep a build from harming the
//! containers beside it.

use super::machine::{held_bytes, memory_limit_file, number, process_limit, spare_bytes};
use super::{ControlGroup, Setting, Version};

/// Name of the group below the parent. No container can have a name with a dot.
const NAME: &str = "skep.builds";

/// Builds may always try to use this much. If the machine lacks it, the kernel kills them first.
const MEMORY_BYTES_MIN: u64 = 64 << 20;

/// Returns the parent of the groups of build steps.
pub(crate) fn parent(parent: &str) -> String {
    format!("{parent}/{NAME}")
}

/// Returns the limits for this moment. `read` returns a file of the group, or one with an absolute path.
/// The settings are optional, because a machine may lack a controller.
pub(crate) fn limits(group: &ControlGroup, read: impl Fn(&str) -> String) -> Vec<Setting> {
    let mut settings = Vec::new();
    if group.has("memory") {
        let bytes = memory_bytes(group.version, &read("/proc/meminfo"), &read("memory.stat"));
        settings.extend(bytes.map(|bytes| Setting::optional(memory_limit_file(group.version), bytes)));
    }
    if group.has("pids") {
        settings.extend(process_limit(&read).map(|processes| Setting::optional("pids.max", processes)));
    }
    if group.has("cpu") {
        // This is a tenth of the share of one container.
        settings.push(match group.version {
            Version::V1 => Setting::optional("cpu.shares", 102),
            Version::V2 => Setting::optional("cpu.weight", 10),
        });
    }
    settings
}

/// Returns the memory that running steps hold, plus most of the available memory.
fn memory_bytes(version: Version, meminfo: &str, stat: &str) -> Option<u64> {
    let (total, available) = (number(meminfo, "MemTotal:")? << 10, number(meminfo, "MemAvailable:")? << 10);
    Some((held_bytes(version, stat) + available.saturating_sub(spare_bytes(total))).max(MEMORY_BYTES_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_get_the_available_memory_without_a_reserve() {
        // All sizes are in MiB.
        for (total, available, held, expected) in
            [(1_000, 500, 0, 400), (1_000, 200, 300, 400), (1_000, 50, 0, 64), (64_000, 10_512, 0, 10_000)]
        {
            let meminfo = format!("MemTotal: {} kB\nMemAvailable:  {} kB\n", total << 10, available << 10);
            let stat = format!("anon {}\nanon_thp 7\nfile 999999999\n", held << 20);
            assert_eq!(memory_bytes(Version::V2, &meminfo, &stat), Some(expected << 20), "{available} of {total}");
        }
    }
}
