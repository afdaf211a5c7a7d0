//! Measures the CPU and memory use of the whole machine. *Source:* proc_stat(5), proc_meminfo(5).
#![expect(clippy::disallowed_methods, reason = "driver: reads the counters of the kernel")]

use std::fs;

use skep_proto::pb;

/// The CPU time of all cores at the last reading, in clock ticks.
#[derive(Debug, Default)]
pub(super) struct MachineMeter {
    busy: u64,
    total: u64,
}

impl MachineMeter {
    /// Takes the first reading.
    pub(super) fn start() -> Self {
        let mut meter = Self::default();
        meter.read();
        meter
    }

    /// Returns the use since the last reading.
    pub(super) fn read(&mut self) -> Option<pb::MachineLoad> {
        self.advance(&fs::read_to_string("/proc/stat").ok()?, &fs::read_to_string("/proc/meminfo").ok()?)
    }

    fn advance(&mut self, stat: &str, meminfo: &str) -> Option<pb::MachineLoad> {
        let [user, nice, system, idle, iowait, irq, softirq, steal] = numbers(stat, "cpu ")?;
        let busy = user + nice + system + irq + softirq + steal;
        let before = std::mem::replace(self, Self { busy, total: busy + idle + iowait });
        let percent = (busy.saturating_sub(before.busy) * 100).checked_div(self.total.saturating_sub(before.total))?;
        let [total_kib] = numbers(meminfo, "MemTotal:")?;
        let [available_kib] = numbers(meminfo, "MemAvailable:")?;
        Some(pb::MachineLoad {
            cpu_percent: percent.min(100).try_into().ok()?,
            memory_bytes: total_kib.saturating_sub(available_kib) << 10,
        })
    }
}

/// Returns the first numbers of the line that begins with `key`.
fn numbers<const N: usize>(text: &str, key: &str) -> Option<[u64; N]> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    let all: Vec<u64> = line.split_whitespace().map_while(|word| word.parse().ok()).collect();
    all.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_excludes_waits_caches_and_earlier_time() {
        let meminfo = "MemTotal: 100 kB\nMemFree: 10 kB\nMemAvailable: 70 kB\n";
        let mut meter = MachineMeter::default();
        meter.advance("cpu  900 0 0 100 0 0 0 0 0 0\n", meminfo);
        let load = meter.advance("cpu  920 0 5 150 25 0 0 0 7 0\n", meminfo);
        assert_eq!(load, Some(pb::MachineLoad { cpu_percent: 25, memory_bytes: 30 << 10 }));
    }
}
