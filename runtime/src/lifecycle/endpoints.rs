//! Connects containers to their networks and disconnects them. This also works for a running
//! container.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_common::task::blocking;
use skep_network::dns::NameServer;
use skep_network::{
    DEFAULT_NETWORK, Endpoint, EndpointSpec, GATEWAY_NETWORK, Network, NetworkDriver, needs_gateway, port_address,
};

use super::create::{file_error, save_ports};
use super::registry::Container;
use super::runtime::Runtime;
use super::{RuntimeError, host_setup, name_files};
use crate::container::{ContainerId, ContainerInfo, ContainerSpec, ContainerStatus, NetworkMode, files};
use crate::shim::state::is_alive;

/// Name of the file in the run directory that stores the [`Connections`] of a container. The file
/// exists only if the connections have changed since the container was created.
const FILE: &str = "endpoints";

/// The networks of a container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Connections {
    pub(crate) endpoints: Vec<Endpoint>,
    /// Whether the container's `resolv.conf` lists only the daemon's name server. The flag stays
    /// set even after the container has left all networks with DNS names. Its programs may have
    /// cached `resolv.conf`, so they may still query the daemon's name server.
    pub(crate) has_name_server: bool,
}

impl Connections {
    fn add(&mut self, endpoints: Vec<Endpoint>) {
        self.has_name_server |= endpoints.iter().any(|endpoint| endpoint.network().has_names());
        self.endpoints.extend(endpoints);
    }

    /// Returns whether the daemon must answer DNS queries at 127.0.0.11 in the container.
    fn needs_listener(&self) -> bool {
        self.has_name_server || !self.endpoints.is_empty()
    }

    /// Returns the address to which the published ports are forwarded.
    pub(crate) fn port_address(&self) -> Option<Ipv4Addr> {
        port_address(&self.endpoints)
    }

    /// Reads the stored connections of a container. They are stored only if they have changed since
    /// the container was created.
    pub(crate) fn read(run_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(run_dir.join(FILE)).ok()?).ok()
    }
}

impl Runtime {
    /// Returns the DNS server for the containers of this node.
    #[must_use]
    pub fn names(&self) -> &NameServer {
        &self.container_names.server
    }

    /// Opens the network namespace of a created or running container.
    ///
    /// # Errors
    /// If the container does not exist or has ended.
    pub fn network_namespace(&self, id: &ContainerId) -> Result<OwnedFd, RuntimeError> {
        namespace(&*self.registry.get(id)?, "open the network of")
    }

    /// Connects a created or running container to one more network.
    ///
    /// # Errors
    /// If the container has ended or has no network namespace of its own, if the spec is invalid, or
    /// if the kernel refuses a change. The container then has the same networks as before.
    pub async fn connect(
        self: &Arc<Self>,
        id: &ContainerId,
        spec: EndpointSpec,
    ) -> Result<ContainerInfo, RuntimeError> {
        self.change_endpoints(id, "connect", move |change| change.connect(vec![spec])).await
    }

    /// Disconnects a created or running container from a network. Does nothing if the container is
    /// not connected to this network.
    ///
    /// # Errors
    /// If the container has ended, or if the kernel refuses a change.
    pub async fn disconnect(
        self: &Arc<Self>,
        id: &ContainerId,
        network_id: &str,
    ) -> Result<ContainerInfo, RuntimeError> {
        let network_id = network_id.to_owned();
        self.change_endpoints(id, "disconnect", move |change| change.disconnect(&network_id)).await
    }

    /// Replaces the primary DNS name of a container on all its networks.
    ///
    /// # Errors
    /// If the container has ended.
    pub async fn rename(
        self: &Arc<Self>,
        id: &ContainerId,
        old: &str,
        new: &str,
    ) -> Result<ContainerInfo, RuntimeError> {
        let (old, new) = (old.to_owned(), new.to_owned());
        self.change_endpoints(id, "rename", move |change| {
            let mut connections = change.container.connections();
            let names = connections.endpoints.iter_mut().filter_map(|endpoint| endpoint.spec.names.first_mut());
            names.filter(|name| **name == old).for_each(|name| name.clone_from(&new));
            change.store(connections)?;
            change.announce()
        })
        .await
    }

    async fn change_endpoints(
        self: &Arc<Self>,
        id: &ContainerId,
        action: &'static str,
        work: impl FnOnce(&EndpointChange<'_>) -> Result<(), RuntimeError> + Send + 'static,
    ) -> Result<ContainerInfo, RuntimeError> {
        let (runtime, container) = (Arc::clone(self), self.registry.get(id)?);
        blocking(move || {
            let _lock = container.starting.lock();
            let has_own = matches!(container.record.spec.namespaces.network, NetworkMode::Bridge | NetworkMode::None);
            let Some(network) = runtime.backend.network().filter(|_| has_own) else {
                let reason = "it uses the network of the machine or of another container".to_owned();
                return Err(RuntimeError::Refused { id: container.id.clone(), action, reason });
            };
            let netns = namespace(&container, action)?;
            work(&EndpointChange { runtime: &runtime, network, container: &container, netns: netns.as_fd() })?;
            Ok(container.info())
        })
        .await
    }
}

/// Adds or removes endpoints of a created or running container.
struct EndpointChange<'a> {
    runtime: &'a Runtime,
    network: &'a Network,
    container: &'a Container,
    netns: BorrowedFd<'a>,
}

impl EndpointChange<'_> {
    /// Adds endpoints. They are saved to disk before their interfaces are created. After a crash,
    /// the restarted daemon then knows the addresses and can create the missing interfaces.
    fn connect(&self, specs: Vec<EndpointSpec>) -> Result<(), RuntimeError> {
        let (id, spec) = (&self.container.id, &self.container.record.spec);
        let before = self.container.connections();
        let specs = with_gateway(self.network, &before.endpoints, specs, spec);
        if spec.read_only && !before.has_name_server && specs.iter().any(|spec| spec.network.has_names()) {
            let reason = "its /etc/resolv.conf is read-only; stop it, connect it, and start it again".to_owned();
            return Err(RuntimeError::Refused { id: id.clone(), action: "connect", reason });
        }
        let new = self.network.lease_endpoints(id, &specs)?;
        let mut after = before.clone();
        after.add(new.clone());
        let attached =
            self.store(after.clone()).and_then(|()| Ok(self.network.attach_endpoints(id, self.netns, &new)?));
        if let Err(error) = attached {
            new.iter().for_each(|endpoint| self.network.cancel_lease(id, &endpoint.network().id));
            return self.store(before).and(Err(error));
        }
        if let Err(error) = self.move_ports(&before, &after).and_then(|()| self.announce()) {
            // Ignore cleanup errors and return the original error.
            new.iter().for_each(|endpoint| drop(self.remove(&endpoint.network().id)));
            return Err(error);
        }
        if after.has_name_server && !before.has_name_server {
            let text = host_setup::resolv_conf(self.runtime, spec, &after);
            name_files::edit(self.container, "/etc/resolv.conf", |_| text);
        }
        let hostname = self.container.hostname();
        name_files::edit(self.container, "/etc/hosts", |text| {
            text + &files::own_lines(&hostname, new.iter().flat_map(files::named_addresses), spec)
        });
        Ok(())
    }

    /// Disconnects the container from a network. Also disconnects it from the gateway network if
    /// none of its remaining networks needs a gateway.
    fn disconnect(&self, network_id: &str) -> Result<(), RuntimeError> {
        self.remove(network_id)?;
        let left = self.container.connections().endpoints;
        if left.iter().all(|endpoint| endpoint.network().driver != NetworkDriver::Overlay) {
            return self.remove(GATEWAY_NETWORK);
        }
        self.connect(Vec::new())
    }

    fn remove(&self, network_id: &str) -> Result<(), RuntimeError> {
        let before = self.container.connections();
        let mut after = before.clone();
        let Some(endpoint) = after.endpoints.extract_if(.., |e| e.network().id == network_id).next() else {
            return Ok(());
        };
        self.move_ports(&before, &after)?;
        self.network.detach(&self.container.id, self.netns, network_id)?;
        self.store(after)?;
        name_files::edit(self.container, "/etc/hosts", |text| files::without_addresses(&text, &endpoint));
        self.announce()
    }

    /// Redirects the published ports of a running container if the container's address has changed.
    fn move_ports(&self, before: &Connections, after: &Connections) -> Result<(), RuntimeError> {
        let chosen = self.container.live_state.lock().ports.clone();
        let ports = chosen.unwrap_or_else(|| self.container.record.spec.ports.clone());
        let is_running = self.container.status() == ContainerStatus::Running;
        if !is_running || ports.is_empty() || before.port_address() == after.port_address() {
            return Ok(());
        }
        match after.port_address() {
            Some(address) => save_ports(self.container, self.network.publish_at(&self.container.id, address, &ports)?),
            None => Ok(self.network.unpublish(&self.container.id)?),
        }
    }

    fn store(&self, connections: Connections) -> Result<(), RuntimeError> {
        let path = self.container.dirs.run.join(FILE);
        let text = serde_json::to_vec(&connections).expect("endpoints can be written as JSON");
        crate::disk::replace(&path, &text).map_err(file_error("write", &path))?;
        self.container.live_state.lock().connections = connections;
        Ok(())
    }

    /// Updates the DNS names and the network services after the endpoints have changed.
    fn announce(&self) -> Result<(), RuntimeError> {
        let (container, connections) = (self.container, self.container.connections());
        // Attach to the mesh first, because a virtual address must work before a name leads to it.
        attach_to_mesh(self.runtime, &container.id, self.netns, &connections)?;
        serve_names(self.runtime, (&container.id, &container.record.spec), self.netns, &connections)?;
        if container.status() == ContainerStatus::Running {
            self.runtime.container_names.publish(&container.id, &connections.endpoints);
        }
        Ok(())
    }
}

/// Adds the gateway network to the new endpoints (`specs`) if the container needs it. The decision
/// considers both the new and the `existing` endpoints.
fn with_gateway(
    network: &Network,
    existing: &[Endpoint],
    mut specs: Vec<EndpointSpec>,
    container: &ContainerSpec,
) -> Vec<EndpointSpec> {
    let networks = existing.iter().map(Endpoint::network).chain(specs.iter().map(|spec| &spec.network));
    let wants_ipv6 = networks.clone().any(|network| network.ipv6.is_some() && !network.is_internal);
    if needs_gateway(networks, !container.ports.is_empty()) {
        let gateway = network.gateway_network();
        let network = if wants_ipv6 && network.use_ipv6() { gateway.with_own_ipv6() } else { gateway };
        specs.push(EndpointSpec { network, ..EndpointSpec::default() });
    }
    specs
}

/// Allocates the addresses for the endpoints of a new container.
pub(crate) fn lease(runtime: &Runtime, id: &ContainerId, spec: &ContainerSpec) -> Result<Connections, RuntimeError> {
    let mut connections = Connections::default();
    let Some(network) = runtime.backend.network() else { return Ok(connections) };
    let mut specs = match (&spec.namespaces.network, spec.endpoints.is_empty()) {
        (NetworkMode::Bridge, true) => vec![EndpointSpec { network: network.default_network(), ..Default::default() }],
        (NetworkMode::Bridge, false) => with_gateway(network, &[], spec.endpoints.clone(), spec),
        (_, true) => return Ok(connections),
        (_, false) => {
            let reason = "its network mode allows no other networks".to_owned();
            return Err(RuntimeError::Refused { id: id.clone(), action: "connect", reason });
        }
    };
    // The containers on the default network reach each other, and the rules for confined ones are not there.
    for own in specs.iter_mut().filter(|it| spec.isolation.is_some() && it.network.id == DEFAULT_NETWORK) {
        let gateway = network.gateway_network();
        own.network = if own.network.ipv6.is_some() { gateway.with_own_ipv6() } else { gateway };
    }
    connections.add(network.lease_endpoints(id, &specs)?);
    if let Some(isolation) = &spec.isolation {
        network.confine(id, isolation.rules());
    }
    Ok(connections)
}

/// Creates the interfaces of a new container in the network namespace of its init process.
pub(crate) fn attach(
    runtime: &Runtime,
    (id, spec): (&ContainerId, &ContainerSpec),
    init_pid: u32,
    connections: &Connections,
) -> Result<(), RuntimeError> {
    let Some(network) = runtime.backend.network() else { return Ok(()) };
    let netns = open_namespace(init_pid)?;
    network.attach_endpoints(id, netns.as_fd(), &connections.endpoints)?;
    // No program runs yet, so the names may come first. They close a netfilter socket, and after a
    // change of the mesh's table, that would wait about 10 ms for the kernel to free the old table.
    serve_names(runtime, (id, spec), netns.as_fd(), connections)?;
    attach_to_mesh(runtime, id, netns.as_fd(), connections)
}

fn attach_to_mesh(
    runtime: &Runtime,
    id: &ContainerId,
    netns: BorrowedFd<'_>,
    connections: &Connections,
) -> Result<(), RuntimeError> {
    let Some(mesh) = runtime.backend.mesh() else { return Ok(()) };
    Ok(mesh.attach(id, netns, &connections.endpoints)?)
}

fn serve_names(
    runtime: &Runtime,
    (id, spec): (&ContainerId, &ContainerSpec),
    netns: BorrowedFd<'_>,
    connections: &Connections,
) -> Result<(), RuntimeError> {
    if !connections.needs_listener() {
        return Ok(());
    }
    let served = runtime.container_names.serve((id, spec), netns, &connections.endpoints);
    served.map_err(|source| RuntimeError::NameServer { id: id.clone(), source })
}

/// Stops two services of a container: the DNS listener in its network namespace, and its connection
/// to the mesh (the network between machines). Also removes the DNS names of the container.
pub(crate) fn stop_network_services(runtime: &Runtime, id: &ContainerId) {
    runtime.container_names.remove(id);
    runtime.backend.mesh().into_iter().for_each(|mesh| mesh.detach(id));
}

/// Restores the network services for an adopted container. The container must not have ended.
pub(crate) fn adopt(runtime: &Runtime, container: &Container) -> Result<(), RuntimeError> {
    let Some(network) = runtime.backend.network() else { return Ok(()) };
    if !container.connections().needs_listener() {
        return Ok(());
    }
    let netns = namespace(container, "adopt")?;
    EndpointChange { runtime, network, container, netns: netns.as_fd() }.announce()
}

/// Frees the DNS names, the published ports and the IP addresses of an exited container, so that
/// other containers can use them. Exception: a container that uses only the default network keeps
/// its IP address.
pub(crate) fn end(runtime: &Runtime, container: &Container) -> Result<(), RuntimeError> {
    stop_network_services(runtime, &container.id);
    if container.connections().endpoints.iter().all(|endpoint| endpoint.network().id == DEFAULT_NETWORK) {
        return runtime.backend.unpublish(&container.id, &container.record.spec.ports);
    }
    runtime.backend.release(&container.id)
}

/// Repairs the networks of the node, and the interfaces of its containers.
pub(crate) fn reconcile(runtime: &Runtime) -> Result<(), RuntimeError> {
    let Some(network) = runtime.backend.network() else { return Ok(()) };
    let mut result = network.reconcile();
    for id in network.take_damaged() {
        // A container that is still being created is not in the registry yet.
        let Ok(container) = runtime.registry.get(&id).inspect_err(|_| network.keep_damaged()) else { continue };
        let _lock = container.starting.lock();
        // A container that has ended needs no interface.
        let Ok(netns) = namespace(&container, "repair") else { continue };
        let repaired = network.reattach(&container.id, netns.as_fd());
        if namespace(&container, "repair").is_ok() {
            result = result.and(repaired.inspect_err(|_| network.keep_damaged()));
        }
    }
    Ok(result?)
}

fn namespace(container: &Container, action: &'static str) -> Result<OwnedFd, RuntimeError> {
    let ended = || RuntimeError::WrongState { id: container.id.clone(), action, status: ContainerStatus::Exited };
    let init = container.live_state.lock().init.ok_or_else(ended)?;
    // Check the process after opening the namespace, because the process id may have been reused.
    open_namespace(init.pid).ok().filter(|_| is_alive(init)).ok_or_else(ended)
}

/// Opens the network namespace of a process.
fn open_namespace(pid: u32) -> Result<OwnedFd, RuntimeError> {
    let path = format!("/proc/{pid}/ns/net");
    File::open(&path).map(OwnedFd::from).map_err(file_error("open", Path::new(&path)))
}
