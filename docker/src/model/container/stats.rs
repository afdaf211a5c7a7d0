//! The resource usage of a container for `docker stats`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_runtime::container::{InterfaceUsage, MachineCpu, ResourceUsage};

use crate::model::null_as_default;
use crate::request::rfc3339_ns;

/// The resource usage of a container and of the machine's CPUs at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatsSample {
    pub(crate) at_ns: u64,
    pub(crate) usage: ResourceUsage,
    pub(crate) machine: MachineCpu,
}

/// The response body of `/containers/{id}/stats`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    pub name: String,
    pub id: String,
    read: String,
    preread: String,
    pub pids_stats: PidsStats,
    pub blkio_stats: BlockStats,
    num_procs: u32,
    storage_stats: BTreeMap<String, u64>,
    pub cpu_stats: CpuStats,
    pub precpu_stats: CpuStats,
    pub memory_stats: MemoryStats,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<BTreeMap<String, NetworkStats>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PidsStats {
    #[serde(skip_serializing_if = "is_zero")]
    pub current: u64,
    #[serde(skip_serializing_if = "is_zero")]
    limit: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockStats {
    pub io_service_bytes_recursive: Option<Vec<BlockEntry>>,
    io_serviced_recursive: Option<Vec<BlockEntry>>,
    io_queue_recursive: Option<()>,
    io_service_time_recursive: Option<()>,
    io_wait_time_recursive: Option<()>,
    io_merged_recursive: Option<()>,
    io_time_recursive: Option<()>,
    sectors_recursive: Option<()>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockEntry {
    major: u64,
    minor: u64,
    pub op: String,
    pub value: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    pub cpu_usage: CpuUsage,
    #[serde(skip_serializing_if = "is_zero")]
    pub system_cpu_usage: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub online_cpus: u64,
    throttling_data: Throttling,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    pub total_usage: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    percpu_usage: Vec<u64>,
    usage_in_kernelmode: u64,
    usage_in_usermode: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Throttling {
    periods: u64,
    throttled_periods: u64,
    throttled_time: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStats {
    #[serde(skip_serializing_if = "is_zero")]
    pub usage: u64,
    #[serde(skip_serializing_if = "is_zero")]
    max_usage: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_as_default")]
    pub stats: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "is_zero")]
    failcnt: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub limit: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkStats {
    pub rx_bytes: u64,
    rx_packets: u64,
    rx_errors: u64,
    rx_dropped: u64,
    pub tx_bytes: u64,
    tx_packets: u64,
    tx_errors: u64,
    tx_dropped: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Stats {
    /// Builds the response from the `current` sample and the `previous` one. Clients compute the
    /// CPU usage from the difference.
    pub(crate) fn new(id: &str, name: &str, previous: Option<&StatsSample>, current: &StatsSample) -> Self {
        let usage = &current.usage;
        let interfaces = usage.interfaces.iter().map(|interface| (interface.name.clone(), network(interface)));
        Self {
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
        io_queue_recursive: None,
        io_service_time_recursive: None,
        io_wait_time_recursive: None,
        io_merged_recursive: None,
        io_time_recursive: None,
        sectors_recursive: None,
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
        let stats = serde_json::to_value(Stats::new("1", "web", Some(&sample(1, 5)), &sample(2, 9))).unwrap();
        assert_eq!(stats["cpu_stats"]["cpu_usage"]["total_usage"], 9);
        assert_eq!(stats["precpu_stats"]["cpu_usage"]["total_usage"], 5);
        assert_eq!((&stats["cpu_stats"]["system_cpu_usage"], &stats["name"]), (&20.into(), &"/web".into()));
        assert!(stats.get("networks").is_none());
    }
}
