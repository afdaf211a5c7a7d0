//! The limits of the group that contains all containers. They leave memory and processes to the node's own
//! programs. A score for the kernel's killer is not enough, because a machine stops answering long before a kill.

use super::{ControlGroup, Setting, Version};

/// The memory that the daemon, the edge and the programs of a small machine hold.
const NODE_BYTES: u64 = 128 << 20;

/// The upper limit of [`spare_bytes`].
const SPARE_BYTES_MAX: u64 = 512 << 20;

/// Returns the limits that the group of all containers still lacks. A limit of the operator stays. `read` returns a
/// file of the group, or one with an absolute path.
pub(crate) fn limits(group: &ControlGroup, read: impl Fn(&str) -> String) -> Vec<Setting> {
    let mut settings = Vec::new();
    let file = memory_limit_file(group.version);
    if let Some(total) = number(&read("/proc/meminfo"), "MemTotal:").map(|kib| kib << 10)
        && group.has("memory")
        && !read(file).trim().parse().is_ok_and(|bytes: u64| bytes <= total)
    {
        // A limit below the present use would kill the containers of a full machine at once.
        let present = held_bytes(group.version, &read("memory.stat")) + spare_bytes(total);
        settings.push(Setting::optional(file, container_bytes(total).max(present)));
    }
    if group.has("pids") && read("pids.max").trim() == "max" {
        settings.extend(machine_processes(&read).map(|all| Setting::optional("pids.max", all / 4 * 3)));
    }
    settings
}

/// Returns the memory that all containers together get on a machine.
#[must_use]
pub fn container_bytes(total: u64) -> u64 {
    total.saturating_sub(NODE_BYTES + spare_bytes(total)).max(total / 2)
}

/// Returns the most processes of one container, or of all builds. The other containers can then still fork.
pub(crate) fn process_limit(read: &impl Fn(&str) -> String) -> Option<u64> {
    machine_processes(read).map(|all| all / 2)
}

fn machine_processes(read: &impl Fn(&str) -> String) -> Option<u64> {
    let files = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    files.into_iter().filter_map(|file| read(file).trim().parse().ok()).min()
}

/// Returns the memory that must stay available. The kernel counts cached programs as available, but they do not
/// answer without it.
pub(super) fn spare_bytes(total: u64) -> u64 {
    (total / 10).min(SPARE_BYTES_MAX)
}

/// Returns the memory of a group that the kernel cannot drop. `stat` is the text of `memory.stat`.
pub(super) fn held_bytes(version: Version, stat: &str) -> u64 {
    let keys = if version == Version::V1 { ["total_rss", "total_shmem"] } else { ["anon", "shmem"] };
    keys.into_iter().filter_map(|key| number(stat, key)).sum()
}

/// Returns the name of the file with the memory limit.
pub(crate) fn memory_limit_file(version: Version) -> &'static str {
    match version {
        Version::V1 => "memory.limit_in_bytes",
        Version::V2 => "memory.max",
    }
}

/// Returns the number after a key at the start of a line.
pub(super) fn number(text: &str, key: &str) -> Option<u64> {
    let mut words =
        text.lines().map(str::split_whitespace).find_map(|mut it| (it.next() == Some(key)).then_some(it))?;
    words.next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_leave_a_reserve_unless_the_group_has_a_limit() {
        // The sizes are in MiB.
        for (version, total, held, limit, expected) in [
            (Version::V2, 1_000, 0, "max", Some(772_u64)),
            (Version::V1, 1_000, 0, "9223372036854771712", Some(772)),
            (Version::V2, 64_000, 0, "max", Some(63_360)),
            (Version::V2, 200, 0, "max", Some(100)),
            (Version::V2, 1_000, 800, "max", Some(900)),
            (Version::V1, 1_000, 0, "419430400", None),
        ] {
            let controllers = vec!["memory".to_owned(), "pids".to_owned()];
            let group = ControlGroup { version, controllers, dir: "/c".into(), label: String::new(), settings: vec![] };
            let read = |file: &str| match file {
                "/proc/meminfo" => format!("MemTotal: {} kB\n", total << 10),
                "memory.stat" => format!("anon {}\n", held << 20),
                "/proc/sys/kernel/pid_max" => "32768\n".to_owned(),
                "/proc/sys/kernel/threads-max" => "8000\n".to_owned(),
                "pids.max" => "max\n".to_owned(),
                _ => limit.to_owned(),
            };
            let memory = expected.map(|size| Setting::optional(memory_limit_file(version), size << 20));
            let wanted = Vec::from_iter(memory.into_iter().chain([Setting::optional("pids.max", 6_000)]));
            assert_eq!(limits(&group, read), wanted, "{total} {held} {limit}");
        }
    }
}
