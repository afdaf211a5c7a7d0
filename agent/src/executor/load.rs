//! Reports to the leader how much CPU and memory each service uses on this node, and how full the
//! disk is. The node adds up its tasks, so the leader's work does not grow with their number.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_edge::PortRole;
use skep_proto::model::{ServiceId, TaskId};
use skep_proto::pb;
use skep_proto::pb::task_access_client::TaskAccessClient;
use skep_runtime::{ContainerStatus, Runtime};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::firewall::FirewallRules;
use super::inventory::Inventory;
use super::machine_load::MachineMeter;
use super::memory_kills::MemoryKills;
use super::usage::working_set;
use crate::network::NodeNetworks;
use crate::task_container::{service_id, task_id};

/// Time between two reports.
const PERIOD: Duration = Duration::from_secs(10);

/// Time until the first report of a session. It is short, because a new leader has no values.
const FIRST_PERIOD: Duration = Duration::from_secs(2);

/// The firewall is asked this often while it admits the visitors, because its programs are slow.
const FIREWALL_PERIOD: Duration = Duration::from_secs(30);

/// Maximum number of further disks in a report. The emptier ones are left out.
const DATA_DISKS_MAX: usize = 16;

/// The counters of a running task.
struct TaskCounters {
    service: ServiceId,
    cpu_ns: u64,
    memory_bytes: u64,
    memory_kills: u64,
}

type NodeCounters = BTreeMap<TaskId, TaskCounters>;

/// Sends reports on the connection of a session, until the caller drops the future.
pub(super) async fn report(
    runtime: &Arc<Runtime>,
    inventory: &Inventory,
    networks: &NodeNetworks,
    (own_address, history): (Option<IpAddr>, &skep_history::NodeHistory),
    channel: Channel,
) -> Infallible {
    let mut client = TaskAccessClient::new(channel);
    let (mut since, mut before) = (Instant::now(), read_counters(runtime).await);
    let mut meter = MachineMeter::start();
    let mut next_look = since;
    let mut kills = MemoryKills::default();
    sleep(FIRST_PERIOD).await;
    loop {
        let (now, after) = (Instant::now(), read_counters(runtime).await);
        kills.advance(after.iter().map(|(task, it)| (*task, it.memory_kills)), crate::run::clock::uptime());
        let closed_ports = if now >= next_look { closed_ports(networks).await } else { Vec::new() };
        if now >= next_look && closed_ports.is_empty() {
            next_look = now + FIREWALL_PERIOD;
        }
        let (paths, passes_tunnel) = networks.dead_paths().await;
        let firewall = || tokio::task::spawn_blocking(|| FirewallRules::read().closes_tunnel());
        let has_working_tunnel = passes_tunnel && firewall().await.is_ok_and(|is_closed| !is_closed);
        let report = pb::LoadReport {
            services: loads(&before, &after, now - since, &kills),
            disk: disk_space(runtime).await,
            data_disks: data_disks(inventory, runtime.data_dir()).await,
            machine: meter.read(),
            paths,
            has_working_tunnel,
            refused: refused_targets(runtime).await,
            history_hours: super::history::short_hours(history).unwrap_or(0),
            closed_ports,
            lost_address: own_address.filter(|it| !has_address(*it)).map(|it| it.to_string()).unwrap_or_default(),
        };
        super::history::note_load(history, runtime, &report);
        // Ignore errors, because the next report replaces this one.
        drop(timeout(PERIOD, client.report_load(report)).await);
        (since, before) = (now, after);
        sleep(PERIOD).await;
    }
}

/// Returns the ports of routes on which this machine's firewall admits no visitor.
async fn closed_ports(networks: &NodeNetworks) -> Vec<u32> {
    let Some(config) = networks.edge_config() else { return Vec::new() };
    let firewall = tokio::task::spawn_blocking(FirewallRules::read).await.unwrap_or_default();
    let public = config
        .listen
        .iter()
        .filter(|(role, it)| **role != PortRole::Peer && !it.ip().is_loopback())
        .map(|(_, it)| it.port());
    public.filter(|port| firewall.obstacle(*port).is_some()).map(u32::from).collect()
}

/// Returns the targets that confined tasks have tried in vain.
async fn refused_targets(runtime: &Arc<Runtime>) -> Vec<pb::RefusedTarget> {
    let own = Arc::clone(runtime);
    let refused = tokio::task::spawn_blocking(move || own.network().refused_connections()).await.unwrap_or_default();
    let of_task = |(id, target): (_, std::net::SocketAddr)| {
        Some(pb::RefusedTarget {
            service: service_id(&runtime.inspect(&id).ok()?)?.to_bytes(),
            target: target.to_string(),
        })
    };
    refused.into_iter().filter_map(of_task).collect()
}

/// Returns whether an interface of this machine has the address.
fn has_address(address: IpAddr) -> bool {
    !std::net::UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

async fn read_counters(runtime: &Arc<Runtime>) -> NodeCounters {
    let mut counters = NodeCounters::new();
    for info in runtime.list() {
        if info.status == ContainerStatus::Running
            && let Some((task, service)) = task_id(&info).zip(service_id(&info))
            && let Ok(usage) = runtime.usage(&info.id).await
        {
            let memory_kills = runtime.memory_kills(&info.id);
            let memory_bytes = working_set(&usage);
            counters.insert(task, TaskCounters { service, cpu_ns: usage.cpu_ns, memory_bytes, memory_kills });
        }
    }
    counters
}

/// Returns the use of each service between two readings. A new task counts with its whole CPU time.
fn loads(before: &NodeCounters, after: &NodeCounters, elapsed: Duration, kills: &MemoryKills) -> Vec<pb::ServiceLoad> {
    let mut loads = BTreeMap::<ServiceId, pb::ServiceLoad>::new();
    for (task, counters) in after {
        let used_ns = counters.cpu_ns.saturating_sub(before.get(task).map_or(0, |earlier| earlier.cpu_ns));
        let load = loads.entry(counters.service).or_default();
        load.nano_cpus += used_ns.saturating_mul(1000) / skep_proto::model::moment::millis(elapsed).max(1);
        load.memory_bytes += counters.memory_bytes;
        load.memory_kills += kills.of(*task);
    }
    loads.into_iter().map(|(service, load)| pb::ServiceLoad { service: service.to_bytes(), ..load }).collect()
}

/// Measures the filesystem of the data directory. As in df(1), the reserve for root counts neither
/// as used nor as available.
pub async fn disk_space(runtime: &Runtime) -> Option<pb::DiskSpace> {
    let dir = runtime.data_dir().to_owned();
    tokio::task::spawn_blocking(move || space_at(&dir)).await.ok()?
}

/// Measures the filesystems on which services have data, except for that of `data_dir`.
async fn data_disks(inventory: &Inventory, data_dir: &Path) -> Vec<pb::DataDisk> {
    let (inventory, data_dir) = (inventory.clone(), data_dir.to_owned());
    let measure = move || {
        let device = |path: &Path| Some(std::fs::metadata(path).ok()?.dev());
        let mut seen = Vec::from_iter(device(&data_dir));
        let mut disks = Vec::new();
        for (copy, path) in inventory.local_copies() {
            let Some(device) = device(&path).filter(|device| !seen.contains(device)) else { continue };
            seen.push(device);
            disks.push(pb::DataDisk { source: copy.source, service: copy.service, space: space_at(&path) });
        }
        disks.sort_by_key(|disk| disk.space.map(|it| it.available_bytes / (it.total_bytes / 100).max(1)));
        disks.truncate(DATA_DISKS_MAX);
        disks
    };
    tokio::task::spawn_blocking(measure).await.unwrap_or_default()
}

fn space_at(path: &Path) -> Option<pb::DiskSpace> {
    let disk = rustix::fs::statvfs(path).ok()?;
    let [used, available_bytes] =
        [disk.f_blocks.saturating_sub(disk.f_bfree), disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    Some(pb::DiskSpace { total_bytes: used.saturating_add(available_bytes), available_bytes })
}
