//! The CPU and memory use of each service in the last hour, and the disk of each node. The nodes
//! report them periodically, and the leader keeps them in memory.
//!
//! Each report changes the totals of its services at once. The reports also drive the sampling of
//! these totals, so the leader needs no loop for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use skep_proto::model::{Moment, Node, NodeId, NodeState, ServiceId};
use skep_proto::pb;

use super::state::State;

/// Time between two points of a history.
const STEP_MS: u64 = 30_000;

/// Number of steps in a history, which makes one hour. Older points are dropped.
const STEPS_MAX: u32 = 120;

/// Minimum time between two samples of the totals.
const SAMPLE_INTERVAL_MS: u64 = 5_000;

/// A report counts for this time, which covers two lost reports.
const REPORT_LIFE_MS: u64 = 35_000;

/// A report is ignored if it follows the node's previous report within this time.
const REPORT_INTERVAL_MIN_MS: u64 = 500;

/// Units of a stored point. They let a point fit into 12 bytes.
const NANO_CPUS_UNIT: u64 = 100_000;
const MEMORY_UNIT: u64 = 64 << 10;

/// Larger reported values are reduced to this one, so that sums cannot overflow.
const REPORTED_MAX: u64 = 1 << 45;

/// Maximum number of disks with data that are kept of one report. The node sends the fullest first.
const DATA_DISKS_MAX: usize = 16;

/// A disk with longer names is dropped.
const DISK_NAMES_BYTES_MAX: usize = 1_024;

/// Maximum number of silent peers, and of deaf ports, that are kept of one report.
const DEAD_PATHS_MAX: usize = 16;

/// Maximum number of refused connections that are kept of one report.
const REFUSED_MAX: usize = 64;

/// Kills for memory are new if the nodes have reported none for this time.
const KILLS_PAUSE_MS: u64 = 3_600_000;

/// The resources that tasks really use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeasuredLoad {
    /// CPU use. One busy core is 1,000,000,000.
    pub nano_cpus: u64,
    /// Memory without the reclaimable page cache.
    pub memory_bytes: u64,
}

/// The newest reports of the nodes, and the history of each service.
#[derive(Debug, Default)]
pub struct ClusterLoad {
    reports: BTreeMap<NodeId, KeptReport>,
    services: BTreeMap<ServiceId, LoadHistory>,
    sampled_at: Option<Moment>,
    /// The silent peers of all reports: the number of the peer, the port, and the node that reports it.
    silences: BTreeSet<(u32, u32, NodeId)>,
    /// The silent edges of all reports: the number of their node, and the node that reports it.
    silent_edges: BTreeSet<(u32, NodeId)>,
    /// The refused connections of all reports.
    refused: BTreeSet<(ServiceId, SocketAddr, NodeId)>,
}

#[derive(Debug)]
struct KeptReport {
    at: Moment,
    disk: Option<pb::DiskSpace>,
    data_disks: Vec<pb::DataDisk>,
    history_hours: u32,
    machine: Option<pb::MachineLoad>,
    /// Since this time, less than a tenth of the memory has been available.
    short_since: Option<Moment>,
    silent_peers: Vec<pb::SilentPeer>,
    deaf_ports: Vec<u32>,
    silent_edges: Vec<u32>,
    lost_address: Option<IpAddr>,
    closed_ports: Vec<u32>,
    has_working_tunnel: bool,
    refused: Vec<(ServiceId, SocketAddr)>,
    services: Box<[(ServiceId, MeasuredLoad)]>,
    memory_kills: Vec<(ServiceId, u64)>,
}

#[derive(Debug, Default)]
struct LoadHistory {
    total: MeasuredLoad,
    /// Number of reports in `total`.
    reports: u32,
    /// The sum of the kills for memory in these reports.
    memory_kills: u64,
    /// The times of the first and of the last report with kills.
    killed: Option<(Moment, Moment)>,
    /// Number of samples in the newest point.
    samples: u64,
    points: VecDeque<LoadPoint>,
}

#[derive(Debug)]
struct LoadPoint {
    /// Number of the step since the Unix epoch.
    step: u32,
    cpu: u32,
    memory: u32,
}

impl ClusterLoad {
    /// Returns the current use of all tasks of a service, or `None` if no node reports any.
    #[must_use]
    pub fn current(&self, service: ServiceId) -> Option<MeasuredLoad> {
        self.services.get(&service).filter(|history| history.reports > 0).map(|history| history.total)
    }

    /// Returns the use of a service in the last hour.
    #[must_use]
    pub fn history(&self, service: ServiceId) -> pb::ServiceUsageReply {
        let points = self.services.get(&service).into_iter().flat_map(|history| &history.points);
        let points = points.map(|point| pb::UsagePoint {
            at: u64::from(point.step) * STEP_MS,
            nano_cpus: u64::from(point.cpu) * NANO_CPUS_UNIT,
            memory_bytes: u64::from(point.memory) * MEMORY_UNIT,
        });
        pb::ServiceUsageReply { points: points.collect(), step_ms: STEP_MS }
    }

    /// Returns how many processes the kernel has killed in the running tasks of a service, and since when.
    pub fn memory_kills(&self, service: ServiceId) -> Option<(u64, Moment)> {
        let history = self.services.get(&service).filter(|history| history.memory_kills > 0)?;
        Some((history.memory_kills, history.killed?.0))
    }

    /// Adds the kills of a report to those of the services in `own`, and returns them.
    fn add_kills(&mut self, report: &pb::LoadReport, own: &OwnLoads, now: Moment) -> Vec<(ServiceId, u64)> {
        let mut added = Vec::new();
        for load in report.services.iter().filter(|load| load.memory_kills > 0) {
            let Some(id) = ServiceId::from_bytes(&load.service).ok().filter(|id| own.contains_key(id)) else {
                continue;
            };
            let (history, count) = (self.services.entry(id).or_default(), load.memory_kills.min(u32::MAX.into()));
            let going_on = history.killed.filter(|(_, last)| last.0.abs_diff(now.0) < KILLS_PAUSE_MS);
            history.killed = Some((going_on.map_or(now, |(first, _)| first), now));
            history.memory_kills += count;
            added.push((id, count));
        }
        added
    }

    /// Returns the disk of a node, if the node has reported it recently.
    #[must_use]
    pub fn disk(&self, node: NodeId) -> Option<pb::DiskSpace> {
        self.reports.get(&node)?.disk
    }

    /// Returns the time for which the history of a node has room, if that is too short, or 0.
    pub fn history_hours(&self, node: NodeId) -> u32 {
        self.reports.get(&node).map_or(0, |report| report.history_hours)
    }

    /// Returns the other disks of a node on which services have data.
    pub fn data_disks(&self, node: NodeId) -> &[pb::DataDisk] {
        self.reports.get(&node).map_or(&[], |report| &report.data_disks)
    }

    /// Returns the CPU and memory use of a node, if the node has reported it recently.
    pub fn machine(&self, node: NodeId) -> Option<pb::MachineLoad> {
        self.reports.get(&node)?.machine
    }

    /// Returns how long less than a tenth of a node's memory has been available.
    pub fn short_of_memory_ms(&self, node: NodeId) -> u64 {
        self.reports.get(&node).and_then(|it| Some(it.at.0.saturating_sub(it.short_since?.0))).unwrap_or(0)
    }

    /// Returns the UDP ports on which a node receives nothing, although another node sends test packets.
    pub fn unreachable_ports(&self, state: &State, node: &Node) -> Vec<u32> {
        let Some(report) = self.reports.get(&node.id) else { return Vec::new() };
        let number = u32::from(state.networks().number(node.id).unwrap_or(0));
        let is_ready = |node: &Node| node.status.state == NodeState::Ready;
        let has_witness = |port: &u32| {
            let later = self.silences.range((number, *port, NodeId::new(0))..);
            let mut witnesses = later.take_while(|it| (it.0, it.1) == (number, *port));
            witnesses.any(|it| state.node(it.2).is_some_and(|witness| is_ready(witness)))
        };
        report.deaf_ports.iter().copied().filter(|port| is_ready(node) && has_witness(port)).collect()
    }

    /// Returns whether another node cannot connect to the edge of this one. A node that receives no
    /// packets at all is no witness.
    pub fn is_edge_unreachable(&self, state: &State, node: &Node) -> bool {
        let number = u32::from(state.networks().number(node.id).unwrap_or(0));
        let is_ready = |node: &Node| node.status.state == NodeState::Ready;
        let reporters = self.silent_edges.range((number, NodeId::new(0))..).take_while(|it| it.0 == number);
        let mut witnesses = reporters.filter_map(|it| state.node(it.1));
        is_ready(node) && witnesses.any(|it| is_ready(it) && self.unreachable_ports(state, it).is_empty())
    }

    /// Returns the nodes that the others cannot reach.
    pub fn unreachable_nodes(&self, state: &State) -> BTreeSet<NodeId> {
        if self.silences.is_empty() && self.silent_edges.is_empty() {
            return BTreeSet::new();
        }
        let is_cut_off =
            |node: &Node| self.is_edge_unreachable(state, node) || !self.unreachable_ports(state, node).is_empty();
        state.nodes().filter(|node| is_cut_off(node)).map(|node| node.id).collect()
    }

    /// Returns whether test packets of a node have passed the tunnel.
    pub fn has_working_tunnel(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|it| it.has_working_tunnel)
    }

    /// Returns the targets that the confined tasks of a service have recently tried in vain.
    pub fn refused_targets(&self, service: ServiceId) -> BTreeSet<SocketAddr> {
        let later = self.refused.range((service, (Ipv4Addr::UNSPECIFIED, 0).into(), NodeId::new(0))..);
        later.take_while(|it| it.0 == service).map(|it| it.1).collect()
    }

    /// Returns the ports of routes that the firewall of a node closes.
    pub fn closed_ports(&self, node: NodeId) -> Vec<u32> {
        self.reports.get(&node).map(|it| it.closed_ports.clone()).unwrap_or_default()
    }

    /// Returns the advertised address of a node, if its machine does not have it any more.
    pub fn lost_address(&self, node: NodeId) -> Option<IpAddr> {
        self.reports.get(&node)?.lost_address
    }

    /// Replaces the report of a node. Ignores services that have no task there.
    pub(super) fn record(&mut self, state: &State, node: NodeId, report: &pb::LoadReport, now: Moment) {
        // The distance counts in both directions, because the clock can be set back.
        let age_ms = |at: Moment| at.0.abs_diff(now.0);
        if self.reports.get(&node).is_some_and(|last| age_ms(last.at) < REPORT_INTERVAL_MIN_MS) {
            return;
        }
        let total = state.node(node).map_or(0, |it| it.description.resources.memory_bytes);
        let is_short = report.machine.is_some_and(|it| total.saturating_sub(it.memory_bytes) < total / 10);
        let short_since = is_short.then(|| self.reports.get(&node).and_then(|last| last.short_since).unwrap_or(now));
        self.withdraw(node);
        let services = own_loads(state, node, report);
        for (service, load) in &services {
            let history = self.services.entry(*service).or_default();
            history.total.nano_cpus += load.nano_cpus;
            history.total.memory_bytes += load.memory_bytes;
            history.reports += 1;
        }
        let memory_kills = self.add_kills(report, &services, now);
        let disks = report.data_disks.iter().filter(|it| it.source.len() + it.service.len() <= DISK_NAMES_BYTES_MAX);
        let paths = report.paths.iter();
        let silent_peers = Vec::from_iter(paths.clone().flat_map(|it| &it.silent_peers).take(DEAD_PATHS_MAX).copied());
        self.silences.extend(silent_peers.iter().map(|peer| (peer.number, peer.port, node)));
        let silent_edges = Vec::from_iter(paths.clone().flat_map(|it| &it.silent_edges).take(DEAD_PATHS_MAX).copied());
        self.silent_edges.extend(silent_edges.iter().map(|number| (*number, node)));
        let read = |it: &pb::RefusedTarget| Some((ServiceId::from_bytes(&it.service).ok()?, it.target.parse().ok()?));
        let refused = report.refused.iter().filter_map(read).filter(|(service, _)| services.contains_key(service));
        let refused: Vec<_> = refused.take(REFUSED_MAX).collect();
        self.refused.extend(refused.iter().map(|(service, target)| (*service, *target, node)));
        self.reports.insert(
            node,
            KeptReport {
                at: now,
                disk: report.disk,
                history_hours: report.history_hours,
                data_disks: disks.take(DATA_DISKS_MAX).cloned().collect(),
                machine: report.machine,
                short_since,
                silent_peers,
                silent_edges,
                refused,
                has_working_tunnel: report.has_working_tunnel,
                lost_address: report.lost_address.parse().ok(),
                closed_ports: report.closed_ports.iter().take(DEAD_PATHS_MAX).copied().collect(),
                deaf_ports: paths.flat_map(|it| &it.deaf_ports).take(DEAD_PATHS_MAX).copied().collect(),
                services: services.into_iter().collect(),
                memory_kills,
            },
        );
        // A new leader waits for one interval, so that its first sample includes all nodes.
        if age_ms(*self.sampled_at.get_or_insert(now)) >= SAMPLE_INTERVAL_MS {
            let expired = self.reports.iter().filter(|(_, report)| age_ms(report.at) > REPORT_LIFE_MS);
            let expired: Vec<NodeId> = expired.map(|(node, _)| *node).collect();
            expired.into_iter().for_each(|node| self.withdraw(node));
            self.services.retain(|id, history| history.reports > 0 || state.service(*id).is_some());
            self.services.values_mut().for_each(|history| history.sample(saturated(now.0 / STEP_MS)));
            self.sampled_at = Some(now);
        }
    }

    /// Takes the report of a node out of the totals.
    fn withdraw(&mut self, node: NodeId) {
        let Some(report) = self.reports.remove(&node) else { return };
        for peer in report.silent_peers {
            self.silences.remove(&(peer.number, peer.port, node));
        }
        for number in report.silent_edges {
            self.silent_edges.remove(&(number, node));
        }
        for (service, target) in report.refused {
            self.refused.remove(&(service, target, node));
        }
        for (service, count) in report.memory_kills {
            self.services.entry(service).or_default().memory_kills -= count;
        }
        for (service, load) in report.services {
            let history = self.services.get_mut(&service).expect("a history stays while a report is part of it");
            history.total.nano_cpus -= load.nano_cpus;
            history.total.memory_bytes -= load.memory_bytes;
            history.reports -= 1;
        }
    }
}

type OwnLoads = BTreeMap<ServiceId, MeasuredLoad>;

/// Returns the reported loads of the services that have tasks on the node.
fn own_loads(state: &State, node: NodeId, report: &pb::LoadReport) -> OwnLoads {
    let own = &state.usage(node).by_service;
    let read = |load: &pb::ServiceLoad| {
        let service = ServiceId::from_bytes(&load.service).ok().filter(|id| own.contains_key(id))?;
        let [nano_cpus, memory_bytes] = [load.nano_cpus, load.memory_bytes].map(|value| value.min(REPORTED_MAX));
        Some((service, MeasuredLoad { nano_cpus, memory_bytes }))
    };
    report.services.iter().filter_map(read).collect()
}

impl LoadHistory {
    /// Adds the current total to the point of this step, and drops the points outside the hour.
    fn sample(&mut self, step: u32) {
        self.points.retain(|point| step.checked_sub(point.step).is_some_and(|age| age < STEPS_MAX));
        if self.reports == 0 {
            return;
        }
        let cpu = self.total.nano_cpus / NANO_CPUS_UNIT;
        let memory = saturated(self.total.memory_bytes.div_ceil(MEMORY_UNIT));
        if let Some(point) = self.points.back_mut().filter(|point| point.step == step) {
            point.cpu = saturated((u64::from(point.cpu) * self.samples + cpu) / (self.samples + 1));
            point.memory = point.memory.max(memory);
            self.samples += 1;
        } else {
            self.points.push_back(LoadPoint { step, cpu: saturated(cpu), memory });
            self.samples = 1;
        }
    }
}

fn saturated(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Slot;

    use super::*;
    use crate::fixture::{World, node_id, replicated};

    const CORE: u64 = 1_000_000_000;

    #[test]
    fn node_is_unreachable_if_it_receives_nothing_that_another_one_sends() {
        let world = World::with_networks(2);
        let node = world.state.node(node_id(1)).unwrap();
        let number = world.state.networks().number(node.id).unwrap().into();
        let mut load = ClusterLoad::default();
        for (second, (what, deaf_ports, silent_port, expected)) in (1..).zip([
            ("both facts", vec![4789], Some(4789), vec![4789]),
            ("no sender", vec![4789], None, vec![]),
            ("a firewall for test packets", vec![], Some(4789), vec![]),
            ("another port", vec![4789], Some(4790), vec![]),
        ]) {
            let silent_peers = Vec::from_iter(silent_port.map(|port| pb::SilentPeer { number, port }));
            let own = pb::DeadPaths { deaf_ports, ..Default::default() };
            for (sender, paths) in [(1, own), (2, pb::DeadPaths { silent_peers, ..Default::default() })] {
                let report = pb::LoadReport { paths: Some(paths), ..Default::default() };
                load.record(&world.state, node_id(sender), &report, Moment(second * 1_000));
            }
            assert_eq!(load.unreachable_ports(&world.state, node), expected, "{what}");
        }
    }

    #[test]
    fn lack_of_memory_counts_from_the_first_of_an_unbroken_run_of_reports() {
        let world = World::new(1);
        let mut load = ClusterLoad::default();
        for (second, used_mib, short_ms) in
            [(1, 7_000, 0), (2, 7_500, 0), (5, 7_500, 3_000), (6, 7_000, 0), (7, 7_500, 0)]
        {
            let machine = Some(pb::MachineLoad { cpu_percent: 0, memory_bytes: used_mib << 20 });
            load.record(
                &world.state,
                node_id(1),
                &pb::LoadReport { machine, ..Default::default() },
                Moment(second * 1_000),
            );
            assert_eq!(load.short_of_memory_ms(node_id(1)), short_ms, "{second}");
        }
    }

    #[test]
    fn silent_edge_is_blamed_only_by_a_node_that_receives_packets() {
        let world = World::with_networks(2);
        let number = |node| u32::from(world.state.networks().number(node_id(node)).unwrap());
        for (deaf_ports, expected) in [(vec![], node_id(1)), (vec![4789], node_id(2))] {
            let mut load = ClusterLoad::default();
            let silent_peers = vec![pb::SilentPeer { number: number(2), port: 4789 }];
            let first = pb::DeadPaths { silent_peers, ..Default::default() };
            let second = pb::DeadPaths { deaf_ports, silent_edges: vec![number(1)], ..Default::default() };
            for (sender, paths) in [(1, first), (2, second)] {
                let report = pb::LoadReport { paths: Some(paths), ..Default::default() };
                load.record(&world.state, node_id(sender), &report, Moment(1_000));
            }
            assert_eq!(load.unreachable_nodes(&world.state), [expected].into());
        }
    }

    /// A service with tasks on the first two of three nodes.
    struct LoadBed {
        world: World,
        service: ServiceId,
        load: ClusterLoad,
    }

    impl LoadBed {
        fn new() -> Self {
            let mut world = World::new(3);
            let service = world.create(replicated(2));
            for slot in [1, 2] {
                world.task(service, Slot::Replica(slot));
                world.place();
            }
            Self { world, service, load: ClusterLoad::default() }
        }

        /// Reports `amount` cores and as many mebibytes. Returns the total cores.
        fn report(&mut self, second: u64, node: u32, amount: u64) -> u64 {
            let service = self.service.to_bytes();
            let services = vec![pb::ServiceLoad {
                service,
                nano_cpus: amount * CORE,
                memory_bytes: amount << 20,
                memory_kills: amount,
            }];
            let report = pb::LoadReport { services, disk: Some(pb::DiskSpace::default()), ..Default::default() };
            self.load.record(&self.world.state, node_id(node), &report, Moment(second * 1000));
            self.load.current(self.service).unwrap().nano_cpus / CORE
        }
    }

    #[test]
    fn total_includes_the_recent_reports_of_nodes_with_tasks() {
        let mut bed = LoadBed::new();
        assert_eq!([bed.report(0, 1, 1), bed.report(1, 2, 2), bed.report(2, 3, 50)], [1, 3, 3]);
        assert_eq!((bed.report(10, 1, 4), bed.load.disk(node_id(2)).is_some()), (6, true));
        assert_eq!((bed.report(40, 1, 4), bed.load.disk(node_id(2)).is_some()), (4, false));
    }

    #[test]
    fn kills_for_memory_end_with_their_reports_and_keep_their_beginning() {
        let mut bed = LoadBed::new();
        let found = [(1, 1, 1), (2, 2, 2), (3, 1, 0), (4, 2, 0), (5, 1, 4)].map(|(second, node, kills)| {
            bed.report(second, node, kills);
            bed.load.memory_kills(bed.service).map(|(count, since)| (count, since.0))
        });
        assert_eq!(found, [Some((1, 1_000)), Some((3, 1_000)), Some((2, 1_000)), None, Some((4, 1_000))]);
    }

    #[test]
    fn history_keeps_the_average_cpu_and_the_peak_memory_for_one_hour() {
        let mut bed = LoadBed::new();
        for (second, amount) in (0..7200).step_by(10).zip([1, 6, 2].into_iter().cycle()) {
            bed.report(second, 1, amount);
        }
        let point = |at| pb::UsagePoint { at, nano_cpus: 3 * CORE, memory_bytes: 6 << 20 };
        let expected: Vec<_> = (3_600_000..7_200_000).step_by(30_000).map(point).collect();
        assert_eq!(bed.load.history(bed.service).points, expected);
        bed.report(3630, 1, 3);
        assert_eq!(bed.load.history(bed.service).points.len(), 2, "the clock was set back");
    }
}
