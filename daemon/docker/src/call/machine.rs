//! Reads facts about the machine for `/info` and `/version`.

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::thread::available_parallelism;

use skep_engine::now_ns;

use crate::model::MachineSummary;

/// Filesystem magic numbers, with Docker's name for each. *Source:* statfs(2).
const FILESYSTEMS: [(i64, &str); 5] = [
    (0xEF53, "extfs"),
    (0x5846_5342, "xfs"),
    (0x9123_683E, "btrfs"),
    (0x0102_1994, "tmpfs"),
    (0x794C_7630, "overlayfs"),
];

/// Reads the facts about the machine. Facts that cannot be read are empty.
pub(crate) fn read_machine(data_dir: &Path) -> MachineSummary {
    let release = fs::read_to_string("/etc/os-release").or_else(|_| fs::read_to_string("/usr/lib/os-release"));
    let release = release.unwrap_or_default();
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    MachineSummary {
        kernel_version: skep_runtime::kernel::release(),
        os_name: release_value(&release, "PRETTY_NAME").unwrap_or_else(|| "Linux".to_owned()),
        os_version: release_value(&release, "VERSION_ID").unwrap_or_default(),
        cpus: available_parallelism().map_or(1, NonZero::get),
        memory_bytes: total_memory(&memory),
        filesystem: filesystem_name(data_dir),
        open_files: fs::read_dir("/proc/self/fd").map_or(0, Iterator::count),
        now_ns: now_ns(),
    }
}

/// Returns the value of `key` in the text of `/etc/os-release`. *Source:* os-release(5).
fn release_value(text: &str, key: &str) -> Option<String> {
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
    Some(value.trim_matches(['"', '\'']).to_owned())
}

fn total_memory(text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

fn filesystem_name(path: &Path) -> String {
    let Ok(facts) = rustix::fs::statfs(path) else { return "unknown".to_owned() };
    let known = FILESYSTEMS.iter().find(|(number, _)| *number == facts.f_type);
    known.map_or_else(|| format!("{:#x}", facts.f_type), |(_, name)| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_release_and_meminfo_are_parsed() {
        let release = "NAME=x\nPRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\nVERSION_ID=12\n";
        assert_eq!(release_value(release, "PRETTY_NAME").unwrap(), "Debian GNU/Linux 12 (bookworm)");
        assert_eq!(release_value(release, "VERSION_ID").unwrap(), "12");
        assert_eq!(release_value(release, "ID"), None);
        assert_eq!(total_memory("MemTotal:       24683564 kB\nMemFree: 1 kB\n"), 25_275_969_536);
        assert_eq!(total_memory(""), 0);
    }
}
