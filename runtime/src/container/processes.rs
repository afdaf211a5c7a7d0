//! Parses files of `/proc` that describe processes, network interfaces and the machine. *Source:*
//! proc(5).

use super::live::{InterfaceUsage, MachineCpu, ProcessInfo};

/// Length of one clock tick in `/proc`, in milliseconds. *Source:* `USER_HZ`, which is 100 on all
/// supported architectures.
const TICK_MS: u64 = 10;

/// Interfaces that the kernel creates in each network namespace. They are not part of a container's
/// network.
const BUILTIN_INTERFACES: [&str; 10] =
    ["lo", "tunl0", "gre0", "gretap0", "erspan0", "ip_vti0", "ip6_vti0", "sit0", "ip6tnl0", "ip6gre0"];

/// Returns a description of process `pid`, or `None` if the process has ended. `boot_ms` is the
/// boot time of the machine in Unix milliseconds. The other arguments are the contents of the files
/// with these names in `/proc/PID`.
#[must_use]
pub fn process(pid: u32, stat: &str, status: &str, cmdline: &[u8], boot_ms: u64) -> Option<ProcessInfo> {
    // The name of the process is in parentheses, and may contain spaces and parentheses.
    let (head, tail) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = tail.split(' ').collect();
    let number = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok());
    let value = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let kilobytes = |name| value(name).split_whitespace().next().and_then(|n| n.parse::<u64>().ok()).unwrap_or(0);
    let arguments = String::from_utf8_lossy(cmdline).trim_end_matches('\0').replace('\0', " ");
    let name = head.split_once('(').map_or("", |(_, name)| name);
    Some(ProcessInfo {
        pid,
        parent: u32::try_from(number(1)?).ok()?,
        // The second number is the effective user id.
        uid: value("Uid:").split_whitespace().nth(1).and_then(|uid| uid.parse().ok()).unwrap_or(0),
        terminal: terminal(number(4)?),
        state: (*fields.first()?).to_owned(),
        started_ms: boot_ms.saturating_add(number(19)?.saturating_mul(TICK_MS)),
        cpu_ms: number(11)?.saturating_add(number(12)?).saturating_mul(TICK_MS),
        virtual_bytes: kilobytes("VmSize:") << 10,
        resident_bytes: kilobytes("VmRSS:") << 10,
        command: if arguments.is_empty() { format!("[{name}]") } else { arguments },
    })
}

/// Returns the name of the terminal whose device number is `device`, or `?` if the process has no
/// terminal. *Source:* the kernel's `admin-guide/devices.txt`.
fn terminal(device: u64) -> String {
    let (major, minor) = ((device >> 8) & 0xfff, (device & 0xff) | ((device >> 12) & 0xf_ff00));
    match (major, minor) {
        (136..=143, _) => format!("pts/{}", (major - 136) * 256 + minor),
        (4, 0..64) => format!("tty{minor}"),
        (4, _) => format!("ttyS{}", minor - 64),
        (5, 1) => "console".to_owned(),
        _ => "?".to_owned(),
    }
}

/// Parses the text of `/proc/PID/net/dev` and returns the counters of each network interface.
#[must_use]
pub fn interfaces(text: &str) -> Vec<InterfaceUsage> {
    let interface = |line: &str| {
        let (name, counters) = line.split_once(':')?;
        let counters: Vec<u64> = counters.split_whitespace().filter_map(|counter| counter.parse().ok()).collect();
        let name = name.trim().to_owned();
        Some(InterfaceUsage { name, received: *counters.first_chunk()?, sent: *counters.get(8..)?.first_chunk()? })
    };
    let all = text.lines().filter_map(interface);
    all.filter(|interface| !BUILTIN_INTERFACES.contains(&interface.name.as_str())).collect()
}

/// Parses the text of `/proc/stat` and returns the CPU time and the number of CPUs.
#[must_use]
pub fn machine_cpu(text: &str) -> MachineCpu {
    let lines = || text.lines().filter_map(|line| line.strip_prefix("cpu"));
    // The first seven numbers are the times for user, nice, system, idle, iowait, irq and softirq.
    // The other numbers are ignored, as in Docker.
    let ticks = |total: &str| total.split_whitespace().take(7).filter_map(|time| time.parse::<u64>().ok()).sum::<u64>();
    MachineCpu {
        time_ns: lines().next().map_or(0, ticks).saturating_mul(TICK_MS * 1_000_000),
        cpus: lines().filter(|line| line.starts_with(|c: char| c.is_ascii_digit())).count(),
    }
}

/// Parses the text of `/proc/meminfo` and returns the memory size of the machine in bytes.
#[must_use]
pub fn machine_memory(text: &str) -> Option<u64> {
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(total.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str =
        "42 (a) b (c) S 7 42 42 34817 42 4194560 90 0 0 0 150 50 0 0 20 0 1 0 9000 4096000 100 18446744073709551615";
    const STATUS: &str = "Name:\ta) b (c\nUid:\t0\t1000\t0\t0\nVmSize:\t    4000 kB\nVmRSS:\t     400 kB\n";

    #[test]
    fn process_information_is_read_from_proc_files() {
        let cmdline = b"sh\0-c\0sleep 1\0";
        let expected = ProcessInfo {
            pid: 42,
            parent: 7,
            uid: 1000,
            terminal: "pts/1".to_owned(),
            state: "S".to_owned(),
            started_ms: 1_090_000,
            cpu_ms: 2_000,
            virtual_bytes: 4_096_000,
            resident_bytes: 409_600,
            command: "sh -c sleep 1".to_owned(),
        };
        assert_eq!(process(42, STAT, STATUS, cmdline, 1_000_000), Some(expected));
        let kernel = process(42, STAT, STATUS, b"", 0).unwrap();
        assert_eq!(kernel.command, "[a) b (c]");
        assert_eq!(process(42, "", STATUS, cmdline, 0), None);
    }

    #[test]
    fn terminal_name_is_found_by_its_device_number() {
        let cases = [(0, "?"), (0x401, "tty1"), (0x441, "ttyS1"), (0x501, "console"), (0x8800, "pts/0")];
        for (device, name) in cases {
            assert_eq!(terminal(device), name);
        }
        assert_eq!(terminal(0x8800 | 300 & 0xff | (300 & !0xff) << 12), "pts/300");
    }

    #[test]
    fn network_statistics_omit_the_loopback_interface() {
        let text = "Inter-|   Receive  |  Transmit\n face |bytes packets |bytes\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  \
                    eth0:10 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n";
        let eth0 = InterfaceUsage { name: "eth0".to_owned(), received: [10, 2, 3, 4], sent: [50, 6, 7, 8] };
        assert_eq!(interfaces(text), [eth0]);
    }

    #[test]
    fn host_cpu_time_and_memory_are_read_from_proc_files() {
        let text = "cpu  1 1 1 1 1 1 1 9 9 9\ncpu0 1 1 1 1 1 1 1 9 9 9\ncpu1 0 0 0 0 0 0 0 0 0 0\nintr 5\n";
        assert_eq!(machine_cpu(text), MachineCpu { time_ns: 70_000_000, cpus: 2 });
        assert_eq!(machine_memory("MemTotal:        1024 kB\nMemFree: 1 kB\n"), Some(1 << 20));
        assert_eq!(machine_memory(""), None);
    }
}
