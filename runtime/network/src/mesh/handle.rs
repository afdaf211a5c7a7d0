//! The public methods of the mesh, and the thread that repairs the mesh.

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};
use skep_common::ContainerId;

use super::balancers::Balancers;
use super::model::{Balancer, HostPort, IngressPort, LocalPeer, Overlay, OverlayEndpoint, Peer};
use super::pass::Depth;
use super::state::{MeshState, RETRY_CHECKS};
use super::{MeshError, MeshReport, PortSample, entry, probe};
use crate::ipv6::IPV6_MTU_MIN;
use crate::{Endpoint, Network, NetworkDriver, Protocol};

/// Interval between periodic checks. It is short because a repair must finish within a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time that one periodic check spends on deleting stale flows. The next check handles the
/// remaining containers.
const FLOWS_TIME_MAX: Duration = Duration::from_millis(50);

/// Maximum number of paths to peers that [`Mesh::examine`] tests. Any further peers are not tested.
const PATHS_MAX: usize = 256;

/// Connects the containers of this machine with those of its peers. Clones share their state.
///
/// The `set_*` calls can be made in any order, and only store their arguments. Every call can block
/// for some milliseconds, because locks protect the state. All calls must be made in the same
/// network namespace.
#[derive(Clone, Debug)]
pub struct Mesh(Arc<MeshInner>);

#[derive(Debug)]
struct MeshInner {
    state: Mutex<MeshState>,
    balancers: Arc<RwLock<Balancers>>,
    network: Arc<Network>,
    thread: Mutex<Option<Thread>>,
}

impl Mesh {
    /// Creates a mesh. The mesh changes nothing until [`Self::set_complete`] is called. `network`
    /// provides the bridges, and the forwarding between interfaces. `key_file` will contain the
    /// private key of this machine, and should be on a tmpfs.
    #[must_use]
    pub fn new(network: Arc<Network>, key_file: PathBuf) -> Self {
        let state = MeshState::new(Arc::clone(&network), key_file);
        let balancers = Arc::new(RwLock::new(Balancers::new(state.names.table("balancer"))));
        Self(Arc::new(MeshInner { state: Mutex::new(state), balancers, network, thread: Mutex::default() }))
    }

    /// Returns the [`Network`] that provides the bridges for the mesh.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.0.network
    }

    fn change(&self) -> MutexGuard<'_, MeshState> {
        let mut state = self.0.state.lock();
        state.is_changed = true;
        state
    }

    /// Sets the number, the address and the port of this machine.
    pub fn set_local(&self, local: LocalPeer) {
        self.change().set_local(local);
    }

    /// Sets the VXLAN network identifier of the ingress device. All peers must use the same one.
    pub fn set_ingress_vni(&self, vni: u32) {
        self.change().set_ingress_vni(vni);
    }

    /// Sets or removes a peer. A peer with this machine's own number is ignored. Ingress between
    /// two peers works only if both peers know each other.
    pub fn set_peer(&self, number: u16, peer: Option<Peer>) {
        self.change().set_peer(number, peer);
    }

    /// Stores the IPv6 addresses that a peer has reported (see [`Self::ipv6_addresses`]). The
    /// kernel forwards IPv6 connections only to peers that have at least one address.
    pub fn set_peer_ipv6(&self, number: u16, addresses: Vec<Ipv6Addr>) {
        self.change().ingress.set_peer_ipv6(number, addresses);
    }

    /// Returns the IPv6 addresses of this machine. The list is empty if this machine cannot get IPv6
    /// connections from its peers.
    #[must_use]
    pub fn ipv6_addresses(&self) -> Vec<Ipv6Addr> {
        let state = self.0.state.lock();
        if state.underlay().ingress_mtu() < IPV6_MTU_MIN { Vec::new() } else { state.ingress.network.ipv6_addresses() }
    }

    /// Sets an overlay, or removes it with its endpoints and balancers.
    pub fn set_overlay(&self, network_id: &str, overlay: Option<Overlay>) {
        if overlay.is_none() {
            self.0.balancers.write().wanted.remove_network(network_id);
        }
        let state = &mut *self.change();
        state.overlays.set(network_id, overlay, &state.names, &mut state.guard.1);
    }

    /// Replaces the endpoints of one owner on an overlay. `owner` is a name that the caller chooses
    /// for a group of endpoints. Endpoints on this machine are ignored.
    pub fn set_endpoints(&self, network_id: &str, owner: &str, endpoints: Vec<OverlayEndpoint>) {
        let entries = entry::of_endpoints(&endpoints);
        let overlays = &mut self.change().overlays;
        if !entries.is_empty() || overlays.by_id.contains_key(network_id) {
            overlays.entry(network_id).device.entries.set(owner, entries);
        }
    }

    /// Replaces the virtual addresses that `owner` has set on an overlay.
    pub fn set_balancers(&self, network_id: &str, owner: &str, balancers: Vec<Balancer>) {
        let backends = balancers.into_iter().map(|balancer| (balancer.address, balancer.backends));
        self.0.balancers.write().wanted.set_backends(network_id, owner, backends.collect());
    }

    /// Replaces the starting backends that `owner` has set on an overlay. A virtual address leads
    /// each of these backends to itself. Other containers do not reach them at this address.
    pub fn set_starting_backends(&self, network_id: &str, owner: &str, balancers: &[Balancer]) {
        let pairs = balancers.iter().flat_map(|it| it.backends.iter().map(|backend| (*backend, it.address)));
        let starting = pairs.filter(|(backend, address)| backend.is_ipv4() == address.is_ipv4()).collect();
        self.0.balancers.write().wanted.set_starting(network_id, owner, starting);
    }

    /// Sets or removes an ingress port, which accepts connections on every peer.
    pub fn set_port(&self, protocol: Protocol, published: u16, port: Option<IngressPort>) {
        self.change().ingress.ports.set((protocol, published), port);
    }

    /// Sets the TCP port of this machine that the peers may call at its ingress address.
    pub fn set_peer_port(&self, port: Option<u16>) {
        self.change().ingress.peer_port = port;
    }

    /// Sets or removes the IPv6 backends of a port that containers publish on this machine. They
    /// are ignored while an ingress port has the same protocol and number.
    pub fn set_host_port(&self, protocol: Protocol, published: u16, port: Option<HostPort>) {
        self.change().ingress.ports.set_host((protocol, published), port);
    }

    /// Makes the ingress work as on a kernel whose nftables lack the hook `egress`, so that tests
    /// can try this on any kernel.
    pub fn avoid_egress_hook(&self) {
        self.change().ingress.use_answer_filter();
    }

    /// Declares that the whole desired state has been set. Before this call, the mesh does not
    /// touch the kernel objects of an earlier process. After this call, the mesh removes all
    /// objects that are not in the desired state.
    pub fn set_complete(&self) {
        self.change().is_complete = true;
        self.0.balancers.write().is_complete = true;
    }

    /// Applies the changes to the kernel, and starts the repair thread. Does nothing before
    /// [`Self::set_complete`]. New virtual addresses work in all containers when the call returns.
    /// If changed backends affect many containers, these containers are updated in the background.
    ///
    /// # Errors
    /// Returns the first error. All other parts are still updated, and the failed parts are retried
    /// every second.
    pub fn apply(&self) -> Result<(), MeshError> {
        let mut state = self.0.state.lock();
        if !state.is_complete {
            return Ok(());
        }
        let started = self.start_thread().map_err(MeshError::Thread);
        let updated = state.update(Depth::Nothing).and(started);
        drop(state);
        let mut balancers = self.0.balancers.write();
        let balanced = balancers.update();
        if let Some(thread) = self.0.thread.lock().as_ref().filter(|_| balancers.is_behind()) {
            thread.unpark();
        }
        updated.and(balanced)
    }

    fn start_thread(&self) -> io::Result<()> {
        let mut thread = self.0.thread.lock();
        if thread.is_none() {
            let shared = Arc::downgrade(&self.0);
            let builder = std::thread::Builder::new().name("skep:mesh".into());
            *thread = Some(builder.spawn(move || check_regularly(&shared))?.thread().clone());
        }
        Ok(())
    }

    /// Returns why an ingress port does not work on this machine, or `None` if the last update
    /// found no problem.
    #[must_use]
    pub fn port_problem(&self, protocol: Protocol, published: u16) -> Option<String> {
        self.0.state.lock().ingress.problem((protocol, published)).cloned()
    }

    /// Returns why an overlay does not reach the peers, or `None` if the last update found no
    /// problem.
    #[must_use]
    pub fn overlay_problem(&self, network_id: &str) -> Option<String> {
        let state = self.0.state.lock();
        let overlay = state.overlays.by_id.get(network_id)?;
        let is_encrypted = overlay.spec.as_ref().is_some_and(|spec| spec.is_encrypted);
        state.tunnel.problem().filter(|_| is_encrypted).or(overlay.device.problem()).cloned()
    }

    /// Returns the largest overlay MTU at which packets still fit into the underlay (the network
    /// between the peers).
    #[must_use]
    pub fn overlay_mtu(&self, is_encrypted: bool) -> u32 {
        self.0.state.lock().underlay().device_mtu(is_encrypted, None)
    }

    /// Returns the MTU of the interface that leads to the peers.
    #[must_use]
    pub fn underlay_mtu(&self) -> u32 {
        self.0.state.lock().underlay().mtu
    }

    /// Returns the public key that the peers need for encrypted overlays, or `None` if the private
    /// key cannot be stored. The key changes after [`Self::remove_all`], and when the key file is
    /// lost.
    #[must_use]
    pub fn public_key(&self) -> Option<[u8; 32]> {
        let mut state = self.0.state.lock();
        let key =
            state.tunnel.key.get().inspect_err(|error| tracing::warn!(%error, "the network key cannot be stored"));
        key.ok().map(|key| boringtun::x25519::PublicKey::from(key).to_bytes())
    }

    /// Lets a container use the virtual addresses of the overlays among its `endpoints`, and removes
    /// the virtual addresses of all other overlays. `netns` is the container's network namespace.
    /// The mesh keeps this namespace open until [`Self::detach`].
    ///
    /// # Errors
    /// If the process has too many open files.
    pub fn attach(&self, id: &ContainerId, netns: BorrowedFd<'_>, endpoints: &[Endpoint]) -> Result<(), MeshError> {
        let overlays = endpoints.iter().filter(|endpoint| endpoint.network().driver == NetworkDriver::Overlay);
        let interface = |endpoint: &Endpoint| (endpoint.network().id.clone(), endpoint.addresses().collect());
        let attached = self.0.balancers.write().attach(id, netns, overlays.map(interface).collect());
        attached.map_err(MeshError::Attach)
    }

    /// Returns whether changes of virtual addresses still wait to be sent to a container.
    #[must_use]
    pub fn is_behind(&self, id: &ContainerId) -> bool {
        self.0.balancers.read().wanted.is_behind(id)
    }

    /// Forgets a container. Does nothing if the container is not attached.
    pub fn detach(&self, id: &ContainerId) {
        let table = self.0.balancers.write().detach(id);
        // Close the socket without holding the lock, because closing can be slow.
        drop(table);
    }

    /// Compares all parts with the kernel, repairs them, and sends test packets to the peers. Takes
    /// up to six seconds if packets are lost.
    ///
    /// # Errors
    /// If test packets cannot be sent. A problem with a part is not an error, but is listed in the
    /// report.
    pub fn examine(&self) -> Result<MeshReport, MeshError> {
        let mut state = self.0.state.lock();
        if !state.is_complete {
            return Ok(MeshReport::default());
        }
        // Run two passes. The first pass creates new parts, so that the second pass does not report
        // these parts as missing.
        let _ = (state.update(Depth::Nothing), state.update(Depth::Everything));
        let (mut report, paths) = (state.report(), state.paths());
        drop(state);
        // Lock once for each container, so that new containers need not wait for all of them.
        let users = self.0.balancers.read().users();
        users.iter().for_each(|id| self.0.with_balancers(|balancers| balancers.examine(id)));
        self.0.balancers.read().add_to_report(&mut report);
        let (mut clear, mut encrypted): (Vec<_>, Vec<_>) =
            paths.into_iter().take(PATHS_MAX).partition(|(path, _)| !path.is_encrypted);
        let measured = std::thread::scope(|scope| {
            let other = scope.spawn(|| probe::measure(&mut encrypted));
            probe::measure(&mut clear).and(other.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into())))
        });
        measured.map_err(MeshError::Probe)?;
        Ok(MeshReport { paths: clear.into_iter().chain(encrypted).map(|(path, _)| path).collect(), ..report })
    }

    /// Sends a small test packet on each port to the next `count` peers that `is_up` accepts. A port
    /// that cannot be tested has no sample.
    pub fn sample_paths(&self, count: usize, is_up: impl Fn(u16) -> bool) -> Vec<PortSample> {
        let state = self.0.state.lock();
        let paths = if state.is_complete { state.paths() } else { Vec::new() };
        let devices = [(false, state.names.ingress_device()), (true, state.names.tunnel_device())];
        drop(state);
        let sample = |(is_encrypted, device): (bool, String)| {
            let chosen = paths.iter().filter(|(path, _)| path.is_encrypted == is_encrypted && is_up(path.peer));
            let chosen: Vec<_> = chosen.take(count).collect();
            let port = chosen.first()?.0.port;
            let answered = probe::answering(&Vec::from_iter(chosen.iter().map(|(_, target)| *target))).ok()?;
            let silent = chosen.iter().filter(|(_, target)| !answered.contains(target)).map(|(path, _)| path.peer);
            let received = answered.is_empty().then(|| probe::received_packets(&device).unwrap_or(0));
            Some(PortSample { port, silent: silent.collect(), received })
        };
        devices.into_iter().filter_map(sample).collect()
    }

    /// Returns whether this machine has no reason to doubt its encrypted tunnel.
    #[must_use]
    pub fn has_intact_tunnel(&self) -> bool {
        let state = self.0.state.lock();
        state.is_complete && state.tunnel.problem().is_none()
    }

    /// Forgets the desired state, and removes all objects of the mesh from the kernel. This
    /// includes objects that an earlier process has created. The mesh can be used again afterwards.
    ///
    /// # Errors
    /// If the kernel refuses a change. The other objects are still removed.
    pub fn remove_all(&self) -> Result<(), MeshError> {
        let removed = self.0.balancers.write().remove_all();
        self.0.state.lock().remove_all().and(removed)
    }
}

impl MeshInner {
    /// Runs one periodic check. If `is_retry` is true, also retries the virtual addresses that have
    /// failed.
    fn check(&self, is_retry: bool) {
        let mut state = self.state.lock();
        if !state.is_complete {
            return;
        }
        state.check();
        MutexGuard::unlock_fair(state);
        self.with_balancers(|balancers| balancers.repair(is_retry));
        let start = Instant::now();
        while start.elapsed() < FLOWS_TIME_MAX
            && let Some(flows) = self.with_balancers(Balancers::take_stale_flows)
        {
            flows.delete();
        }
    }

    /// Runs `work` under the lock of the virtual addresses. Unlocks fairly, so that a waiting caller
    /// gets the lock before this thread takes it again.
    fn with_balancers<T>(&self, work: impl FnOnce(&mut Balancers) -> T) -> T {
        let mut balancers = self.balancers.write();
        let result = work(&mut balancers);
        RwLockWriteGuard::unlock_fair(balancers);
        result
    }
}

/// Runs the periodic checks. Between checks, applies pending virtual address changes.
fn check_regularly(shared: &Weak<MeshInner>) {
    let (mut checked, mut checks, mut is_behind) = (Instant::now(), 0_u64, false);
    loop {
        if !is_behind {
            std::thread::park_timeout(CHECK_INTERVAL.saturating_sub(checked.elapsed()));
        }
        let Some(shared) = shared.upgrade() else { return };
        if checked.elapsed() >= CHECK_INTERVAL {
            checks += 1;
            shared.check(checks.is_multiple_of(RETRY_CHECKS));
            checked = Instant::now();
        }
        is_behind = shared.with_balancers(Balancers::catch_up);
    }
}
