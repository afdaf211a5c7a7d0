//! Applies the changes of the network view to the runtime, and stores the view.
#![expect(clippy::disallowed_methods, reason = "driver: owns the stored view, and applies it outside the agent's loop")]

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use skep_common::disk::if_exists;
use skep_edge::{EDGE_WORD, Edge};
use skep_network::NetworkSpec;
use skep_network::mesh::PortSample;
use skep_proto::chain::chain;
use skep_proto::model::digest::PartDigests;
use skep_proto::model::network::USED_RANGES_MAX;
use skep_proto::model::{ObjectId, ServiceId, TaskId};
use skep_proto::pb;
use skep_runtime::Runtime;

use super::containers::ContainerAttachments;
use super::edge::NodeEdge;
use crate::network::NetworkView;
use crate::network::journal::{JournalWrite, ViewJournal, read_view};
use crate::network::lost::LostTasks;
use crate::network::paths::PathWatch;
use crate::network::settings::{GivenSettings, LocalTasks, TrafficSetting};
use crate::task_container::runtime_protocol;

/// Delay between a change to the view and the file write. All changes during the delay are batched
/// into one write.
const STORE_DELAY: Duration = Duration::from_millis(200);

/// Delay before the next attempt to create a network.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A node tests the paths to this many peers, so the cost of the tests grows only with the number of nodes.
const TESTED_PEERS_MAX: usize = 4;

/// The networks of this node's tasks. Clones share their state.
#[derive(Clone, Debug)]
pub struct NodeNetworks(pub(super) Arc<SharedNetworks>);

#[derive(Debug)]
pub(super) struct SharedNetworks {
    pub(super) runtime: Arc<Runtime>,
    /// The file with the stored view. This lock is held during each write of the file.
    path: Mutex<PathBuf>,
    pub(super) wanted: Mutex<WantedTraffic>,
    /// Held during every call to the runtime. Lock order: this mutex, `path`, `wanted`.
    applied: Mutex<AppliedTraffic>,
    pub(super) attachments: ContainerAttachments,
    pub(super) edge: NodeEdge,
    /// It outlives sessions, so that a new leader learns of a dead path at once.
    paths: Mutex<PathWatch>,
}

/// The desired network configuration of this node.
#[derive(Debug, Default)]
pub(super) struct WantedTraffic {
    pub(super) view: NetworkView,
    pub(super) local: LocalTasks,
    /// The services whose last stopped task has listened on an ingress port. The next task must do so too.
    pub(super) stopped_servers: BTreeSet<ServiceId>,
    journal: ViewJournal,
    /// Whether this daemon or an earlier one has received the networks from the managers. While
    /// this is `false`, the kernel configuration is left unchanged.
    pub(super) is_known: bool,
    is_apply_scheduled: bool,
    is_retry_scheduled: bool,
    is_store_scheduled: bool,
}

/// The network configuration that was applied to the runtime.
#[derive(Debug, Default)]
struct AppliedTraffic {
    settings: GivenSettings,
    lost: LostTasks,
    /// Whether the mesh was told that its desired state is complete.
    has_run: bool,
    /// The last failure. It is kept so that the same failure is logged only once.
    failure: Option<String>,
}

impl NodeNetworks {
    /// Creates an empty network state. `path` must be in a directory that is emptied at reboot,
    /// because the containers and the kernel's rules do not survive a reboot either. The edge keeps
    /// its files in the same directory.
    #[must_use]
    pub fn new(runtime: Arc<Runtime>, path: PathBuf) -> Self {
        let (wanted, applied, attachments, paths) = Default::default();
        let edge =
            NodeEdge::new(Edge::new(path.parent().unwrap_or(&path), vec!["/proc/self/exe".into(), EDGE_WORD.into()]));
        Self(Arc::new(SharedNetworks { runtime, path: Mutex::new(path), wanted, applied, attachments, edge, paths }))
    }

    /// Restores the network view and the running tasks of an earlier daemon. A damaged file is
    /// ignored, because the next session replaces the view anyway.
    pub(crate) async fn restore(&self, running: Vec<TaskId>) {
        self.0.attachments.restore(&self.0.runtime.list());
        for &task in &running {
            self.add_local(task).await;
        }
        let stored = std::fs::read(&*self.0.path.lock()).ok().and_then(|bytes| read_view(&bytes));
        if let Some(stored) = stored {
            self.take_page(stored.to_update());
            self.apply().await;
        }
        self.supervise_edge(running);
    }

    /// Accepts one page of an update from the managers. The changes are applied and stored in the
    /// background.
    pub(crate) fn receive(&self, page: pb::NetworkUpdate) {
        if !self.take_page(page) {
            return;
        }
        self.0.attachments.updates.send_replace(());
        self.0.edge.changed.notify_one();
        self.apply_soon();
        if !std::mem::replace(&mut self.0.wanted.lock().is_store_scheduled, true) {
            let shared = Arc::clone(&self.0);
            tokio::spawn(async move {
                tokio::time::sleep(STORE_DELAY).await;
                tokio::task::spawn_blocking(move || shared.store()).await
            });
        }
    }

    /// Returns the digests of the view.
    pub(crate) fn digests(&self) -> PartDigests {
        self.0.wanted.lock().view.digests()
    }

    fn take_page(&self, mut page: pb::NetworkUpdate) -> bool {
        if let Some(nodes) = page.nodes.take() {
            self.0.runtime.network().close_nodes(skep_runtime::network::ClosedNodes {
                addresses: nodes.addresses.iter().filter_map(|text| text.parse().ok()).collect(),
                observed: nodes.observed.iter().filter_map(|text| text.parse().ok()).collect(),
                route_ports: nodes.route_ports.iter().filter_map(|port| u16::try_from(*port).ok()).collect(),
                serves_routes: nodes.serves_routes,
            });
        }
        let mut wanted = self.0.wanted.lock();
        wanted.journal.record(&page);
        let is_last = wanted.view.receive(page);
        wanted.is_known |= is_last;
        is_last
    }

    /// Applies all pending changes to the runtime in the background.
    pub(super) fn apply_soon(&self) {
        if !std::mem::replace(&mut self.0.wanted.lock().is_apply_scheduled, true) {
            let networks = self.clone();
            tokio::task::spawn_blocking(move || networks.apply_or_retry());
        }
    }

    /// Waits until all pending changes are applied to the kernel.
    pub(super) async fn apply(&self) {
        let networks = self.clone();
        self.blocking(move |_| networks.apply_or_retry()).await;
    }

    /// Passes all changes to the runtime. If the runtime fails to create a network, schedules a
    /// retry. Routing mesh errors are retried by the mesh itself. This function blocks.
    pub(super) fn apply_or_retry(&self) {
        if self.0.apply() || std::mem::replace(&mut self.0.wanted.lock().is_retry_scheduled, true) {
            return;
        }
        let networks = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(RETRY_DELAY).await;
            networks.0.wanted.lock().is_retry_scheduled = false;
            networks.apply_soon();
        });
    }

    /// Writes the pending changes of the view to its file. Call this before the daemon ends, so
    /// that the next daemon continues with the newest view.
    pub async fn store_now(&self) {
        self.blocking(SharedNetworks::store).await;
    }

    /// Returns the networks on which this node has a container.
    #[must_use]
    pub fn objects(&self) -> Vec<pb::Object> {
        self.0.wanted.lock().view.networks.values().map(|network| pb::Object::from(&network.object)).collect()
    }

    /// Sends test packets to a few peers, calls their edges, and returns the lasting faults. Also returns whether
    /// a tunnel that is only tested works.
    pub(crate) async fn dead_paths(&self) -> (Option<pb::DeadPaths>, bool) {
        let tested = self.0.wanted.lock().view.edge_peers().following(TESTED_PEERS_MAX);
        let packets = self.blocking(|shared| {
            let is_up = |peer: u16| shared.wanted.lock().view.peers.get(&u32::from(peer)).is_some_and(|it| !it.down);
            let own = shared.wanted.lock().view.data_path.clone().unwrap_or_default();
            let mut samples = shared.runtime.mesh().sample_paths(TESTED_PEERS_MAX, is_up);
            let mut has_working_tunnel = false;
            // A tunnel that is only tested makes no node unreachable.
            if own.tunnel_use() == pb::TunnelUse::Tested {
                let is_clear = |sample: &PortSample| u32::from(sample.port) == own.port;
                has_working_tunnel = shared.runtime.mesh().has_intact_tunnel()
                    && samples.iter().all(|sample| is_clear(sample) || sample.silent.is_empty());
                samples.retain(is_clear);
            }
            (shared.paths.lock().observe(&samples), has_working_tunnel)
        });
        let ((paths, has_working_tunnel), silent) = tokio::join!(packets, self.0.edge.silent_among(&tested));
        let silent_edges = self.0.paths.lock().observe_edges(silent);
        self.0.edge.lose(tested.iter().filter(|(number, _)| silent_edges.contains(number)).map(|(_, edge)| *edge));
        let paths = if silent_edges.is_empty() {
            paths
        } else {
            Some(pb::DeadPaths { silent_edges, ..paths.unwrap_or_default() })
        };
        (paths, has_working_tunnel)
    }

    /// Returns this node's public key for encrypted networks.
    pub(crate) async fn public_key(&self) -> Option<[u8; 32]> {
        self.blocking(|shared| shared.runtime.mesh().public_key()).await
    }

    /// Returns this node's IPv6 addresses, which are advertised to the other nodes.
    pub(crate) async fn ipv6_addresses(&self) -> Vec<Ipv6Addr> {
        self.blocking(|shared| shared.runtime.mesh().ipv6_addresses()).await
    }

    /// Returns the public addresses of this machine.
    pub(crate) async fn public_addresses(&self) -> Vec<IpAddr> {
        self.blocking(|shared| shared.runtime.network().public_addresses()).await
    }

    /// Returns the ranges that overlay networks should avoid on this node.
    pub(crate) async fn used_ranges(&self) -> Vec<IpNet> {
        self.blocking(|shared| shared.runtime.network().used_ranges(USED_RANGES_MAX)).await
    }

    /// Runs a function that may block on the kernel or on the mesh lock.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&SharedNetworks) -> T + Send + 'static,
    ) -> T {
        let shared = Arc::clone(&self.0);
        skep_common::task::blocking(move || work(&shared)).await
    }

    /// Removes all networks and ports from the kernel, and deletes the stored view. Call this when
    /// the node has left the swarm and the agent has ended.
    ///
    /// # Errors
    /// If the kernel refuses a change, or if the file cannot be removed.
    pub async fn remove_all(&self) -> std::io::Result<()> {
        self.remove_edge().await;
        self.blocking(SharedNetworks::remove_all).await
    }
}

impl SharedNetworks {
    /// Passes all changes to the runtime. Returns `false` if the runtime failed to create a
    /// network.
    fn apply(&self) -> bool {
        let mut applied = self.applied.lock();
        let mut wanted = self.wanted.lock();
        wanted.is_apply_scheduled = false;
        if !wanted.is_known {
            return true;
        }
        // The agent's loop also locks `wanted`, so release the lock before any blocking call.
        let WantedTraffic { view, local, .. } = &mut *wanted;
        let lost = BTreeSet::from_iter(applied.lost.follow(view));
        let settings = applied.settings.catch_up(view, local);
        drop(wanted);
        // Each new task calls this function, but usually an earlier call has applied its changes.
        if std::mem::replace(&mut applied.has_run, true) && settings.is_empty() && applied.failure.is_none() {
            return true;
        }
        let (names, settings): (Vec<_>, _) =
            settings.into_iter().partition(|it| matches!(it, TrafficSetting::Names { .. }));
        let mut failures = Vec::new();
        for setting in settings {
            let network: Option<ObjectId> = match &setting {
                TrafficSetting::Network(spec, _) => spec.id.parse().ok(),
                _ => None,
            };
            if let Err(failure) = self.set(setting) {
                applied.settings.failed.extend(network);
                failures.push(failure);
            }
        }
        let mesh = self.runtime.mesh();
        mesh.set_complete();
        failures.extend(mesh.apply().err().map(|error| chain(&error).to_string()));
        // Names come last, because a client may use a virtual address as soon as it knows it.
        failures.extend(names.into_iter().filter_map(|setting| self.set(setting).err()));
        self.runtime.names().set_complete();
        // A client connects again at once, and must then find the new task.
        if !lost.is_empty() {
            tokio::spawn(super::lost::end_connections(Arc::clone(&self.runtime), lost));
        }
        let failure = failures.into_iter().next();
        if let Some(error) = failure.as_ref().filter(|_| failure != applied.failure) {
            tracing::warn!(error, "a part of the swarm's networks does not work on this node; will try again");
        }
        applied.failure = failure;
        applied.settings.failed.is_empty()
    }

    fn set(&self, setting: TrafficSetting) -> Result<(), String> {
        let (mesh, names, network) = (self.runtime.mesh(), self.runtime.names(), self.runtime.network());
        match setting {
            TrafficSetting::Local(local) => mesh.set_local(local),
            TrafficSetting::IngressVni(vni) => mesh.set_ingress_vni(vni),
            TrafficSetting::PeerPort(port) => mesh.set_peer_port(port),
            TrafficSetting::Peer(number, peer, ipv6) => {
                mesh.set_peer(number, peer);
                mesh.set_peer_ipv6(number, ipv6);
            }
            TrafficSetting::Network(spec, overlay) => {
                let spec = self.with_mtu(*spec, overlay.is_encrypted);
                mesh.set_overlay(&spec.id, Some(overlay));
                network.add_network(&spec).map_err(|error| chain(&error).to_string())?;
            }
            TrafficSetting::NetworkLeft(id) => {
                mesh.set_overlay(&id, None);
                names.remove_network(&id);
                network.remove_network(&id).map_err(|error| chain(&error).to_string())?;
            }
            TrafficSetting::Service { network, owner, endpoints, balancers, starting } => {
                mesh.set_endpoints(&network, &owner, endpoints);
                mesh.set_balancers(&network, &owner, balancers);
                mesh.set_starting_backends(&network, &owner, &starting);
            }
            TrafficSetting::Names { zone, owner, records } => names.set_records(&zone, &owner, records),
            TrafficSetting::PrivatePorts(ports) => {
                let ports = ports.into_iter().map(|(protocol, number)| (runtime_protocol(protocol), number)).collect();
                network.set_private_ingress(ports).map_err(|error| chain(&error).to_string())?;
            }
            TrafficSetting::Port((protocol, number), port) => mesh.set_port(runtime_protocol(protocol), number, port),
            TrafficSetting::HostPort((protocol, number), port) => {
                mesh.set_host_port(runtime_protocol(protocol), number, port);
            }
        }
        Ok(())
    }

    /// Sets a network's MTU to the largest value that fits the path between the nodes. A
    /// user-defined MTU is the upper limit.
    pub(super) fn with_mtu(&self, spec: NetworkSpec, is_encrypted: bool) -> NetworkSpec {
        let largest = self.runtime.mesh().overlay_mtu(is_encrypted);
        NetworkSpec { mtu: Some(spec.mtu.map_or(largest, |chosen| chosen.min(largest))), ..spec }
    }

    fn store(&self) {
        let path = self.path.lock();
        let mut wanted = self.wanted.lock();
        if !std::mem::take(&mut wanted.is_store_scheduled) {
            return;
        }
        let WantedTraffic { view, journal, .. } = &mut *wanted;
        let write = journal.next_write(view);
        drop(wanted);
        if let Err(error) = write_view(&path, &write) {
            self.wanted.lock().journal = ViewJournal::default();
            tracing::warn!(%error, "failed to store the networks of the swarm; the next daemon must wait for a leader");
        }
    }

    fn remove_all(&self) -> std::io::Result<()> {
        let mut applied = self.applied.lock();
        let path = self.path.lock();
        self.attachments.clear();
        *self.wanted.lock() = WantedTraffic::default();
        self.runtime.mesh().remove_all().map_err(std::io::Error::other)?;
        let removals = std::mem::take(&mut *applied).settings.into_removals();
        removals.into_iter().try_for_each(|setting| self.set(setting)).map_err(std::io::Error::other)?;
        if_exists(std::fs::remove_file(&*path)).map(drop)
    }
}

fn write_view(path: &Path, write: &JournalWrite) -> std::io::Result<()> {
    if !write.replaces {
        return OpenOptions::new().append(true).open(path)?.write_all(&write.encode());
    }
    skep_runtime::disk::replace_with_sync(path, &write.encode(), false)
}
