//! Reads the resource usage of processes from /proc, and raises the limit on open files.

use std::time::Duration;

use anyhow::Context;
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit};

/// CPU time and memory of a process since its start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// User and system time of all threads of the process.
    pub(crate) cpu: Duration,
    /// Resident memory, in bytes.
    pub(crate) rss: u64,
}

impl Usage {
    /// Returns the usage of a running process.
    pub(crate) fn of(pid: u32) -> anyhow::Result<Self> {
        let read = |file: &str| {
            let path = format!("/proc/{pid}/{file}");
            std::fs::read_to_string(&path).with_context(|| format!("read {path}"))
        };
        // Skip the process name, which is in parentheses and may contain spaces. The CPU times are
        // the 12th and 13th field after the name, in hundredths of a second.
        let stat = read("stat")?;
        let after_name = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
        let field =
            |place: usize| after_name.split(' ').nth(place).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let pages: u64 = read("statm")?.split(' ').nth(1).and_then(|text| text.parse().ok()).unwrap_or(0);
        Ok(Self { cpu: Duration::from_millis(10 * (field(11) + field(12))), rss: 4096 * pages })
    }

    /// Returns the difference between this usage and an earlier one.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { cpu: self.cpu.saturating_sub(earlier.cpu), rss: self.rss.saturating_sub(earlier.rss) }
    }
}

/// Returns the highest resident memory that this process has had, in MiB.
pub(crate) fn peak_mib() -> anyhow::Result<i64> {
    Ok(getrusage(UsageWho::RUSAGE_SELF)?.max_rss() >> 10)
}

/// Raises the limit on open files as far as possible. Each agent needs a connection, and the
/// manager needs one for each agent. If the limit is still too low, further connections fail with a
/// clear error.
pub(crate) fn raise_file_limit() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}
