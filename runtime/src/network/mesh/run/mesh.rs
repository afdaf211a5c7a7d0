//! The public methods of the mesh, and the thread that repairs the mesh.
#![expect(clippy::disallowed_methods, reason = "driver: its thread ends when the mesh is dropped")]

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::super::model::{Balancer, HostPort, IngressPort, LocalPeer, Overlay, OverlayEndpoint, Peer};
use super::super::tables::layout::TableFamily;
use super::super::{MeshError, MeshReport, entry};
use super::pass::Depth;
use super::probe;
use super::state::MeshState;
use super::table::KernelTable;
use crate::container::{ContainerId, Protocol};
use crate::network::Network;
use crate::network::ipv6::IPV6_MTU_MIN;
use crate::network::net::Socket;
use crate::network::sys::{self, Family};

/// Interval between periodic checks. It is short because a repair must finish within a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of paths to peers that [`Mesh::examine`] tests. Any further peers are not tested.
const PATHS_MAX: usize = 256;

/// Connects the containers of this machine with those of its peers. Clones share their state.
///
/// The `set_*` calls can be made in any order, and only store their arguments. Every call can block
/// for some milliseconds, because one lock protects the state. All calls must be made in the same
/// network namespace.
#[derive(Clone, Debug)]
pub struct Mesh(Arc<MeshInner>);

#[derive(Debug)]
struct MeshInner {
    state: Mutex<MeshState>,
    network: Arc<Network>,
    thread: Mutex<Option<Thread>>,
}

impl Mesh {
    /// Creates a mesh. The mesh changes nothing until [`Self::set_complete`] is called. `network`
    /// provides the bridges, and the forwarding between interfaces. `key_file` will contain the
    /// private key of this machine, and should be on a tmpfs.
    #[must_use]
    pub fn new(network: Arc<Network>, key_file: PathBuf) -> Self {
        let state = Mutex::new(MeshState::new(Arc::clone(&network), key_file));
        Self(Arc::new(MeshInner { state, network, thread: Mutex::new(None) }))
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
        let overlays = &mut self.change().overlays;
        if !balancers.is_empty() || overlays.by_id.contains_key(network_id) {
            let backends = balancers.into_iter().map(|balancer| (balancer.address, balancer.backends));
            overlays.entry(network_id).balancers.set(owner, backends.collect());
        }
    }

    /// Sets or removes an ingress port, which accepts connections on every peer.
    pub fn set_port(&self, protocol: Protocol, published: u16, port: Option<IngressPort>) {
        self.change().ingress.ports.set((protocol, published), port);
    }

    /// Sets or removes the IPv6 backends of a port that containers publish on this machine. They
    /// are ignored while an ingress port has the same protocol and number.
    pub fn set_host_port(&self, protocol: Protocol, published: u16, port: Option<HostPort>) {
        self.change().ingress.ports.set_host((protocol, published), port);
    }

    /// Declares that the whole desired state has been set. Before this call, the mesh does not
    /// touch the kernel objects of an earlier process. After this call, the mesh removes all
    /// objects that are not in the desired state.
    pub fn set_complete(&self) {
        self.change().is_complete = true;
    }

    /// Applies the changes to the kernel, and starts the repair thread. Does nothing before
    /// [`Self::set_complete`]. If a virtual address change affects many containers, these
    /// containers are updated in the background shortly after this call.
    ///
    /// # Errors
    /// Returns the first error. All other parts are still updated, and the failed parts are retried
    /// every second.
    pub fn apply(&self) -> Result<(), MeshError> {
        let mut state = self.0.state.lock();
        if !state.is_complete {
            return Ok(());
        }
        let started = self.start_thread().map_err(|source| MeshError::Thread { source });
        let updated = state.update(Depth::Nothing);
        if let Some(thread) = self.0.thread.lock().as_ref().filter(|_| state.overlays.is_behind()) {
            thread.unpark();
        }
        updated.and(started)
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

    /// Gives a container the virtual addresses of the given overlays, and removes the virtual
    /// addresses of all other overlays. `netns` is the container's network namespace. The mesh
    /// keeps this namespace open until [`Self::detach`].
    ///
    /// # Errors
    /// If the kernel refuses the rules.
    pub fn attach(&self, id: &ContainerId, netns: BorrowedFd<'_>, network_ids: &[String]) -> Result<(), MeshError> {
        let mut state = self.0.state.lock();
        if network_ids.is_empty() && !state.overlays.is_attached(id) {
            return Ok(());
        }
        let table = KernelTable::new(TableFamily::Inet, state.names.table("balancer"));
        let open =
            || Ok(table.in_container(id.as_str(), sys::in_namespace(netns, || Socket::open(Family::Netfilter))?));
        let attached = state.overlays.attach(id, network_ids.iter().cloned().collect(), open);
        attached.map_err(|source| MeshError::Netlink { source })?;
        if state.is_complete {
            // Ignore the error, because it may come from another part of the mesh. The status of
            // this container is checked below.
            let _ = state.update(Depth::Nothing);
        }
        let problem = state.overlays.client_problem(id).cloned();
        problem.map_or(Ok(()), |problem| Err(MeshError::Attach { problem }))
    }

    /// Forgets a container. Does nothing if the container is not attached.
    pub fn detach(&self, id: &ContainerId) {
        let client = self.0.state.lock().overlays.detach(id);
        // Close the socket without holding the lock, because closing can be slow.
        drop(client);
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
        let (report, paths) = (state.report(), state.paths());
        drop(state);
        let (mut clear, mut encrypted): (Vec<_>, Vec<_>) =
            paths.into_iter().take(PATHS_MAX).partition(|(path, _)| !path.is_encrypted);
        let measured = std::thread::scope(|scope| {
            let other = scope.spawn(|| probe::measure(&mut encrypted));
            probe::measure(&mut clear).and(other.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into())))
        });
        measured.map_err(|source| MeshError::Probe { source })?;
        Ok(MeshReport { paths: clear.into_iter().chain(encrypted).map(|(path, _)| path).collect(), ..report })
    }

    /// Forgets the desired state, and removes all objects of the mesh from the kernel. This
    /// includes objects that an earlier process has created. The mesh can be used again afterwards.
    ///
    /// # Errors
    /// If the kernel refuses a change. The other objects are still removed.
    pub fn remove_all(&self) -> Result<(), MeshError> {
        self.0.state.lock().remove_all()
    }
}

/// Runs the periodic checks. Between checks, applies pending virtual address changes.
fn check_regularly(shared: &Weak<MeshInner>) {
    let (mut checked, mut is_behind) = (Instant::now(), false);
    loop {
        if !is_behind {
            std::thread::park_timeout(CHECK_INTERVAL.saturating_sub(checked.elapsed()));
        }
        let Some(shared) = shared.upgrade() else { return };
        let mut state = shared.state.lock();
        if checked.elapsed() >= CHECK_INTERVAL {
            if state.is_complete {
                state.check();
            }
            checked = Instant::now();
        }
        is_behind = state.is_complete && state.catch_up();
        // Unlock fairly, so that a waiting caller gets the lock before this thread takes it again.
        MutexGuard::unlock_fair(state);
    }
}
