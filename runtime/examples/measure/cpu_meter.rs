//! Measures the CPU time of this process, of its child processes, and of their containers. Unlike
//! wall-clock time, CPU time does not include other work on the machine.
//!
//! The measurement uses a cgroup. Per-process statistics are not enough, because they include a
//! child process only after it was reaped.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// Possible cgroup mount points, each with the name of the file that reports CPU time. On cgroup
/// v1, the file contains nanoseconds. On v2, one line of the file contains microseconds.
const TREES: [(&str, &str); 3] = [
    ("/sys/fs/cgroup/cpuacct", "cpuacct.usage"),
    ("/sys/fs/cgroup/cpu,cpuacct", "cpuacct.usage"),
    ("/sys/fs/cgroup", "cpu.stat"),
];

/// A cgroup that contains this process. When the value is dropped, the process leaves the group,
/// and the group is removed.
pub(crate) struct CpuMeter {
    tree: &'static Path,
    group: PathBuf,
    usage: PathBuf,
}

impl CpuMeter {
    /// Creates a cgroup with this name and moves this process into it. The groups of the containers
    /// must be below this group.
    pub(crate) fn new(name: &str) -> Self {
        let found = TREES.iter().find(|(tree, file)| Path::new(tree).join(file).exists());
        let (tree, file) = found.expect("the kernel measures CPU time");
        let group = Path::new(tree).join(name);
        std::fs::create_dir_all(&group).expect("the cgroup is created");
        join(&group);
        Self { tree: Path::new(tree), usage: group.join(file), group }
    }

    /// Returns the CPU time that the group has used so far.
    pub(crate) fn used(&self) -> Duration {
        let text = std::fs::read_to_string(&self.usage).expect("the CPU time is readable");
        let micros = text.lines().find_map(|line| line.strip_prefix("usage_usec "));
        let number = |text: &str| text.trim().parse().expect("it is a number");
        micros.map_or_else(|| Duration::from_nanos(number(&text)), |micros| Duration::from_micros(number(micros)))
    }
}

impl Drop for CpuMeter {
    fn drop(&mut self) {
        join(self.tree);
        let _ = std::fs::remove_dir(&self.group);
    }
}

fn join(group: &Path) {
    std::fs::write(group.join("cgroup.procs"), std::process::id().to_string()).expect("the cgroup can be joined");
}
