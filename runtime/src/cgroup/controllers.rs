//! The cgroup files that are used to suspend a group, to count out-of-memory kills, and to set the
//! parent group's cpuset. The files for limits are in the module [`limits`](super::limits).
//!
//! The two cgroup versions have different files for most controllers.

use super::{Setting, Version};

/// Returns the name of the file with the number of out-of-memory kills.
#[must_use]
pub(crate) fn oom_events_file(version: Version) -> &'static str {
    match version {
        Version::V1 => "memory.oom_control",
        Version::V2 => "memory.events",
    }
}

/// Returns how many processes the out-of-memory killer has killed. `events` is the content of
/// [`oom_events_file`]. Returns 0 if the kernel has no such counter.
#[must_use]
pub(crate) fn oom_kills(events: &str) -> u64 {
    let counter = events.lines().find_map(|line| line.strip_prefix("oom_kill "));
    counter.and_then(|n| n.trim().parse().ok()).unwrap_or(0)
}

/// Returns whether a group has run into its own memory limit. `read` returns a file of the group.
pub(crate) fn has_reached_limit(version: Version, read: impl Fn(&str) -> String) -> bool {
    let is_positive = |text: &str| text.trim().parse::<u64>().is_ok_and(|count| count > 0);
    match version {
        Version::V1 => ["memory.failcnt", "memory.memsw.failcnt"].into_iter().any(|file| is_positive(&read(file))),
        Version::V2 => read("memory.events").lines().filter_map(|line| line.strip_prefix("oom ")).any(is_positive),
    }
}

/// Returns the setting that suspends all processes of a group if `frozen` is true, and resumes them
/// if it is false.
#[must_use]
pub fn freeze(version: Version, frozen: bool) -> Setting {
    match (version, frozen) {
        (Version::V1, true) => Setting::optional("freezer.state", "FROZEN"),
        (Version::V1, false) => Setting::optional("freezer.state", "THAWED"),
        (Version::V2, frozen) => Setting::optional("cgroup.freeze", u8::from(frozen)),
    }
}

/// Returns whether a freeze of the group was requested. `text` is the content of
/// the file that [`freeze`] sets.
#[must_use]
pub fn is_freeze_requested(text: &str) -> bool {
    ["FROZEN", "FREEZING", "1"].contains(&text.trim())
}

/// Returns the name of the file that shows whether all processes of a group are suspended.
#[must_use]
pub(crate) fn frozen_file(version: Version) -> &'static str {
    match version {
        Version::V1 => "freezer.state",
        Version::V2 => "cgroup.events",
    }
}

/// Returns whether all processes of a group are suspended. `text` is the content of
/// [`frozen_file`].
#[must_use]
pub(crate) fn is_frozen(text: &str) -> bool {
    text.lines().any(|line| line == "FROZEN" || line == "frozen 1")
}

/// Returns the cgroup v1 setting that makes new child groups inherit the parent's cpuset. Without
/// it, a new group would have an empty cpuset, and no process could join it. The parent's own
/// cpuset is copied from the root group first (see [`CPUSET_FILES`]).
#[must_use]
pub(crate) fn cpuset_inheritance() -> Vec<Setting> {
    vec![Setting::required("cgroup.clone_children", 1)]
}

/// The files that contain the CPUs and memory nodes of a v1 group. Their content is copied from the
/// root group to the parent group.
pub(crate) const CPUSET_FILES: [&str; 2] = ["cpuset.cpus", "cpuset.mems"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oom_kill_count_is_read_for_both_cgroup_versions() {
        assert_eq!(oom_kills("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"), 3);
        assert_eq!(oom_kills("low 0\nhigh 0\nmax 12\noom 1\noom_kill 1\noom_group_kill 0\n"), 1);
        assert_eq!(oom_kills("oom_kill_disable 0\nunder_oom 0\n"), 0);
    }

    #[test]
    fn kill_alone_does_not_prove_that_the_limit_was_reached() {
        let reached = |events: &str| has_reached_limit(Version::V2, |_| events.to_owned());
        assert_eq!(["max 3\noom 0\noom_kill 1\n", "max 3\noom 1\noom_kill 1\n"].map(reached), [false, true]);
    }

    #[test]
    fn freezing_and_resuming_use_the_same_cgroup_file() {
        for version in [Version::V1, Version::V2] {
            assert_eq!(freeze(version, true).file, freeze(version, false).file);
            assert_ne!(freeze(version, true).value, freeze(version, false).value);
        }
    }
    #[test]
    fn cgroup_with_a_running_process_is_not_considered_frozen() {
        assert!(is_frozen("FROZEN\n") && is_frozen("populated 1\nfrozen 1\n"));
        assert!(!is_frozen("FREEZING\n") && !is_frozen("THAWED\n") && !is_frozen("populated 1\nfrozen 0\n"));
        assert!(is_freeze_requested("FREEZING\n") && is_freeze_requested("FROZEN\n") && is_freeze_requested("1\n"));
        assert!(!is_freeze_requested("THAWED\n") && !is_freeze_requested("0\n") && !is_freeze_requested(""));
    }
}
