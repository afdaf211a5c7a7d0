//! The resource usage of a container for `docker stats`.

use std::collections::BTreeMap;

use skep_runtime::container::{InterfaceUsage, MachineCpu, ResourceUsage};
use skep_wire::bodies::{
    BlockEntry, BlockStats, CpuStats, CpuUsage, MemoryStats, NetworkStats, PidsStats, Stats, Throttling,
};

use crate::request::rfc3339_ns;

/// The resource usage of a container and of the machine's CPUs at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatsSample {
    pub(crate) at_ns: u64,
    pub(crate) usage: ResourceUsage,
    pub(crate) machine: MachineCpu,
}

/// Builds the response from the `current` sample and the `previous` one. Clients compute the
/// CPU usage from the difference.
pub(crate) fn container_stats(id: &str, name: &str, previous: Option<&StatsSample>, current: &StatsSample) -> Stats {
    let usage = &current.usage;
    let interfaces = usage.interfaces.iter().map(|interface| (interface.name.clone(), network(interface)));
    Stats {
        name: format!("/{name}"),
        id: id.to_owned(),
        read: rfc3339_ns(current.at_ns),
        preread: rfc3339_ns(previous.map_or(0, |sample| sample.at_ns)),
        pids_stats: PidsStats { current: usage.pids, limit: usage.pids_limit },
        blkio_stats: blocks(usage),
        num_procs: 0,
        storage_stats: BTreeMap::new(),
        cpu_stats: cpu(current),
        precpu_stats: previous.map(cpu).unwrap_or_default(),
        memory_stats: MemoryStats {
            usage: usage.memory_bytes,
            max_usage: usage.memory_bytes_max,
            stats: usage.memory_stats.iter().cloned().collect(),
            failcnt: usage.memory_limit_hits,
            limit: usage.memory_limit_bytes,
        },
        networks: Some(interfaces.collect()).filter(|networks: &BTreeMap<_, _>| !networks.is_empty()),
    }
}

fn cpu(sample: &StatsSample) -> CpuStats {
    let usage = &sample.usage;
    CpuStats {
        cpu_usage: CpuUsage {
            total_usage: usage.cpu_ns,
            percpu_usage: usage.cpu_ns_each.clone(),
            usage_in_kernelmode: usage.cpu_kernel_ns,
            usage_in_usermode: usage.cpu_user_ns,
        },
        system_cpu_usage: sample.machine.time_ns,
        online_cpus: sample.machine.cpus as u64,
        throttling_data: Throttling {
            periods: usage.cpu_periods,
            throttled_periods: usage.cpu_throttled_periods,
            throttled_time: usage.cpu_throttled_ns,
        },
    }
}

fn blocks(usage: &ResourceUsage) -> BlockStats {
    let entries = |bytes: bool| {
        let entries = usage.blocks.iter().flat_map(|block| {
            let (read, write) =
                if bytes { (block.read_bytes, block.written_bytes) } else { (block.reads, block.writes) };
            let (major, minor) = block.device;
            [("read", read), ("write", write)].map(|(op, value)| BlockEntry { major, minor, op: op.to_owned(), value })
        });
        Some(entries.collect())
    };
    BlockStats {
        io_service_bytes_recursive: entries(true),
        io_serviced_recursive: entries(false),
        ..BlockStats::default()
    }
}

fn network(interface: &InterfaceUsage) -> NetworkStats {
    let ([rx_bytes, rx_packets, rx_errors, rx_dropped], [tx_bytes, tx_packets, tx_errors, tx_dropped]) =
        (interface.received, interface.sent);
    NetworkStats { rx_bytes, rx_packets, rx_errors, rx_dropped, tx_bytes, tx_packets, tx_errors, tx_dropped }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_contain_the_previous_and_the_current_cpu_time() {
        let sample = |at_ns, cpu_ns| StatsSample {
            at_ns,
            usage: ResourceUsage { cpu_ns, ..ResourceUsage::default() },
            machine: MachineCpu { time_ns: 10 * at_ns, cpus: 2 },
        };
        let stats = serde_json::to_value(container_stats("1", "web", Some(&sample(1, 5)), &sample(2, 9))).unwrap();
        assert_eq!(stats["cpu_stats"]["cpu_usage"]["total_usage"], 9);
        assert_eq!(stats["precpu_stats"]["cpu_usage"]["total_usage"], 5);
        assert_eq!((&stats["cpu_stats"]["system_cpu_usage"], &stats["name"]), (&20.into(), &"/web".into()));
        assert!(stats.get("networks").is_none());
    }
}
