//! Connects a task to its networks and ingress ports, and drains the task before it stops.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_network::EndpointSpec;
use skep_proto::model::network::overlays;
use skep_proto::model::{ObjectId, PortConfig, Protocol, PublishMode, ServiceId, TaskId};
use skep_runtime::container::NetworkMode;
use skep_runtime::{ContainerInfo, ContainerSpec};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::apply::{NodeNetworks, SharedNetworks};
use super::listeners::Ipv6Listeners;
use super::probe::SocketProbe;
use crate::network::drain::{OpenRequests, time_for_hooks, wait_limit};
use crate::network::routes::LocalTask;
use crate::network::sockets::TcpSocket;
use crate::order::TaskOrder;
use crate::task_container::{PORTS_LABEL, container_id, host_port, published, runtime_protocol, service_id, task_id};

/// Maximum time to wait until a new task listens on a published port. After this time, the task is
/// considered to be running anyway. A program that needs longer should have a health check.
const LISTEN_TIME_MAX: Duration = Duration::from_secs(5);
/// A published port counts as not served if it accepts no connection within this time.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);
/// If no connection has arrived for this time, the agent assumes that all nodes have stopped
/// sending connections to the task.
const QUIET_TIME: Duration = Duration::from_millis(500);
/// Maximum time to wait until a task stops receiving new connections. Without a limit, the wait
/// might never end: health checks keep opening connections, and so do clients that use the task's
/// address directly. Docker uses the same value.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum interval for polling a task's sockets.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why a task cannot be connected.
#[derive(Debug, thiserror::Error)]
pub enum ConnectTaskError {
    /// The managers have not sent the network's configuration yet.
    #[error("find the task's address on network {0}: the managers have not sent it to this node")]
    NoAddress(ObjectId),
    /// A network or an ingress port does not work on this node. The string is the error message.
    #[error("{0}")]
    Node(String),
}

impl NodeNetworks {
    /// Adds the networks of a task to its container. Removes the ingress ports from the container,
    /// because the mesh serves them.
    pub(crate) async fn connect(&self, order: &TaskOrder, spec: &mut ContainerSpec) -> Result<(), ConnectTaskError> {
        let (networks, ports) = (&order.template.spec.networks, &order.template.ports);
        match networks.first().map(|attachment| attachment.network.as_str()) {
            Some("host") => (spec.namespaces.network, spec.ports) = (NetworkMode::Host, Vec::new()),
            Some("none") => spec.namespaces.network = NetworkMode::None,
            _ => {}
        }
        // Managers below feature level 3 send no data path settings, so there is no routing mesh.
        // Without a mesh, this node publishes the task's ingress ports directly.
        let has_mesh = self.0.wanted.lock().view.data_path.is_some();
        let (ingress, own): (Vec<PortConfig>, Vec<PortConfig>) =
            ports.iter().copied().partition(|port| has_mesh && port.mode == PublishMode::Ingress);
        let has_routes =
            self.check_routes(order.template.service, &spec.image).await.map_err(ConnectTaskError::Node)?;
        self.admit_to_edge(order.task).await;
        let needs_endpoint = !ingress.is_empty() || (has_mesh && own.iter().any(has_ipv6_clients));
        if ingress.is_empty() && overlays(networks).next().is_none() {
            if needs_endpoint {
                self.add_port_endpoint(spec).await;
            }
            return Ok(());
        }
        let (this, key, checked) = (self.clone(), (order.template.service, order.task), ingress.clone());
        let networks: Vec<ObjectId> = overlays(networks).collect();
        let endpoints = self.blocking(move |shared| {
            this.apply_or_retry();
            checked.iter().try_for_each(|port| shared.check_port(port))?;
            networks.into_iter().map(|network| shared.endpoint(network, key)).collect::<Result<Vec<_>, _>>()
        });
        spec.endpoints = endpoints.await?;
        if needs_endpoint {
            self.add_port_endpoint(spec).await;
        } else if has_routes && spec.endpoints.iter().all(|endpoint| endpoint.network.is_internal) {
            spec.endpoints
                .push(EndpointSpec { network: self.0.runtime.network().gateway_network(), ..EndpointSpec::default() });
        }
        if ingress.is_empty() {
            return Ok(());
        }
        spec.ports = own.iter().map(published).collect();
        let texts: Vec<String> =
            ingress.iter().map(|port| format!("{}:{}/{}", port.published, port.target, port.protocol)).collect();
        spec.labels.insert(PORTS_LABEL.to_owned(), texts.join(","));
        Ok(())
    }

    /// Adds the network interface for the published ports of a task. The interface has
    /// an IPv6 address if the node has IPv6.
    async fn add_port_endpoint(&self, spec: &mut ContainerSpec) {
        if spec.namespaces.network != NetworkMode::Bridge {
            return;
        }
        let refuses_ipv6 = spec.sysctls.iter().any(|(name, value)| name.ends_with("disable_ipv6") && value != "0");
        let has_ipv6 = !refuses_ipv6 && self.blocking(|shared| shared.runtime.network().use_ipv6()).await;
        let networks = self.0.runtime.network();
        let network = match (spec.endpoints.is_empty(), has_ipv6) {
            (true, true) => networks.default_network().with_own_ipv6(),
            (true, false) => return,
            (false, true) => networks.gateway_network().with_own_ipv6(),
            (false, false) => networks.gateway_network(),
        };
        spec.endpoints.push(EndpointSpec { network, ..EndpointSpec::default() });
    }

    /// Waits until a started task listens on one of its published TCP ports, or for a limited time.
    /// If another task serves the port or has just done so, the only limit is the deadline of the update,
    /// because a task that never listens must not replace it. Returns `false` if the program has ended instead.
    pub(crate) async fn until_listening(&self, task: TaskId) -> bool {
        let id = container_id(&self.0.runtime, task);
        let Ok(info) = self.0.runtime.inspect(&id) else { return true };
        let tcp = targets(&info).into_iter().filter(|((protocol, _), _)| *protocol == Protocol::Tcp);
        let ports: Vec<u16> = tcp.map(|(_, target)| target).collect();
        let Some(pid) = info.pid.filter(|_| !ports.is_empty()) else { return ports.is_empty() || info.exit.is_none() };
        let follows_server = service_id(&info).is_some_and(|id| self.0.wanted.lock().stopped_servers.remove(&id));
        let patience = async {
            sleep(LISTEN_TIME_MAX).await;
            while follows_server || self.is_served_by_others(&info).await {
                sleep(LISTEN_TIME_MAX).await;
            }
        };
        tokio::select! {
            biased;
            _ = self.0.runtime.wait(&id) => false,
            true = listens(pid, &ports) => true,
            () = patience => true,
        }
    }

    /// Returns whether another task accepts connections on an ingress port of this task's service.
    /// The view alone cannot tell, because a program that never listens is ready, too.
    async fn is_served_by_others(&self, info: &ContainerInfo) -> bool {
        let ports = service_id(info).and_then(|service| {
            let wanted = self.0.wanted.lock();
            wanted.view.targets.get(&service).filter(|peers| !peers.is_empty())?;
            wanted.view.ports.get(&service).cloned()
        });
        let connect = async {
            for port in ports.unwrap_or_default() {
                let address = port.bind_address.filter(IpAddr::is_loopback).unwrap_or(Ipv4Addr::LOCALHOST.into());
                if port.protocol == Protocol::Tcp && TcpStream::connect((address, port.published)).await.is_ok() {
                    return true;
                }
            }
            false
        };
        timeout(CONNECT_TIME_MAX, connect).await.unwrap_or(false)
    }

    /// Adds a task to the targets of this node's ingress ports.
    pub(crate) async fn open_ports(&self, task: TaskId) {
        if self.add_local(task).await {
            self.apply().await;
        }
    }

    /// Records a running task. Returns whether the change must be applied.
    pub(super) async fn add_local(&self, task: TaskId) -> bool {
        let Ok(info) = self.0.runtime.inspect(&container_id(&self.0.runtime, task)) else { return false };
        self.0.edge.set_ready(task, service_id(&info).filter(|_| info.exit.is_none()));
        let Some((service, address)) = service_id(&info).zip(info.address).filter(|_| info.exit.is_none()) else {
            return false;
        };
        let ipv6 = info.endpoints.iter().find(|endpoint| endpoint.ipv4 == address).and_then(|endpoint| endpoint.ipv6);
        let host_ports =
            info.ports.iter().map(|port| PortConfig { bind_address: port.address, ..host_port(port) }).collect();
        let mut local = LocalTask {
            address,
            ipv6,
            ipv6_ports: BTreeSet::new(),
            targets: targets(&info),
            host_ports,
            is_leaving: false,
        };
        let listeners = Ipv6Listeners::open(&mut local, info.pid).await;
        let has_ports = self.edit_local(service, |tasks| drop(tasks.insert(task, local)));
        if let Some(listeners) = listeners {
            listeners.follow(self.clone(), service, task);
        }
        has_ports
    }

    /// Stops sending connections to a task that has ended, has failed or is not ready.
    pub(crate) fn close_ports(&self, task: TaskId) {
        self.0.edge.set_ready(task, None);
        let service = self.0.wanted.lock().local.iter().find(|(_, tasks)| tasks.contains_key(&task)).map(|(id, _)| *id);
        if service.is_some_and(|service| self.edit_local(service, |tasks| drop(tasks.remove(&task)))) {
            self.apply_soon();
        }
    }

    /// Changes the local tasks of a service. Returns whether the change must be applied, because
    /// the service has ingress ports or a task has `mode=host` ports.
    fn edit_local(&self, service: ServiceId, edit: impl FnOnce(&mut BTreeMap<TaskId, LocalTask>)) -> bool {
        let mut wanted = self.0.wanted.lock();
        let tasks = wanted.local.entry(service).or_default();
        let had_host_ports = tasks.values().any(|task| !task.host_ports.is_empty());
        edit(tasks);
        let has_host_ports = tasks.values().any(|task| !task.host_ports.is_empty());
        if tasks.is_empty() {
            wanted.local.remove(&service);
        }
        let has_ports = wanted.view.ports.contains_key(&service);
        wanted.view.changed.ports.extend(has_ports.then_some(service));
        wanted.view.changed.has_host_ports |= had_host_ports || has_host_ports;
        has_ports || had_host_ports || has_host_ports
    }

    /// Removes a task from the targets of the ingress ports, and waits at most `grace` until the
    /// task has answered its open requests. Waits only briefly if no other task serves, and not at all
    /// if the task's service was removed.
    ///
    /// Returns the time that the pre-stop hooks may use.
    pub(crate) async fn drain(&self, task: TaskId, grace: Duration) -> Duration {
        let begun = Instant::now();
        tokio::join!(self.drain_routes(task, grace), self.finish_requests(task, grace));
        time_for_hooks(grace, begun.elapsed())
    }

    /// Records that a stopping task listens on an ingress port.
    async fn remember_server(&self, service: ServiceId, pid: u32, info: &ContainerInfo) {
        let ports: Vec<u16> = targets(info).into_values().collect();
        if !ports.is_empty() && listening_ports(pid).await.iter().any(|port| ports.contains(port)) {
            let wanted = &mut *self.0.wanted.lock();
            wanted.stopped_servers.insert(service);
            wanted.stopped_servers.retain(|service| wanted.view.ports.contains_key(service));
        }
    }

    async fn finish_requests(&self, task: TaskId, grace: Duration) {
        let Ok(info) = self.0.runtime.inspect(&container_id(&self.0.runtime, task)) else { return };
        let Some((service, pid)) = service_id(&info).zip(info.pid).filter(|_| info.exit.is_none()) else { return };
        if !self.0.wanted.lock().view.leads_to(service) {
            // The task may still get the IPv6 clients of its `mode=host` ports.
            self.close_ports(task);
            return;
        }
        let begun = Instant::now();
        self.edit_local(service, |tasks| tasks.get_mut(&task).into_iter().for_each(|local| local.is_leaving = true));
        self.apply().await;
        self.remember_server(service, pid, &info).await;
        let with_udp = targets(&info).keys().any(|(protocol, _)| *protocol == Protocol::Udp);
        let _ = timeout(grace.min(QUIET_WAIT_MAX), becomes_quiet(pid, with_udp)).await;
        if self.edit_local(service, |tasks| drop(tasks.remove(&task))) {
            self.apply().await;
        }
        let Some(probe) = SocketProbe::open(pid).await else { return };
        let mut requests = OpenRequests::without(self.0.wanted.lock().view.addresses_of(service));
        while begun.elapsed() < wait_limit(grace, self.has_other_server(service, task))
            && probe.sockets().await.is_some_and(|sockets| requests.remain(&sockets))
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether new connections to a service reach another task.
    fn has_other_server(&self, service: ServiceId, task: TaskId) -> bool {
        let wanted = self.0.wanted.lock();
        let mut local = wanted.local.get(&service).into_iter().flatten();
        local.any(|(id, other)| *id != task && !other.is_leaving) || wanted.view.is_served_elsewhere(service, task)
    }
}

impl SharedNetworks {
    /// Returns the interface of a task on a network.
    pub(super) fn endpoint(
        &self,
        network: ObjectId,
        key: (ServiceId, TaskId),
    ) -> Result<EndpointSpec, ConnectTaskError> {
        if let Some(problem) = self.runtime.mesh().overlay_problem(&network.to_string()) {
            return Err(ConnectTaskError::Node(problem));
        }
        let wanted = self.wanted.lock();
        let is_encrypted = wanted.view.is_encrypted(network);
        let spec = wanted.view.endpoint_spec(network, key).ok_or(ConnectTaskError::NoAddress(network))?;
        drop(wanted);
        if let Some((chosen, available)) = spec.network.mtu.map(|chosen| (chosen, self.runtime.mesh().underlay_mtu()))
            && chosen > available
        {
            return Err(ConnectTaskError::Node(format!(
                "use network {}: its MTU is {chosen}, but the interface to the other nodes has an MTU of {available}; \
                 create the network with a smaller MTU",
                spec.network.name
            )));
        }
        Ok(EndpointSpec { network: self.with_mtu(spec.network, is_encrypted), ..spec })
    }

    /// Fails if another program uses the task's ingress port. Exception: a task from an older Skep
    /// version may hold the port, because otherwise the new task could never replace that old task.
    fn check_port(&self, port: &PortConfig) -> Result<(), ConnectTaskError> {
        let Some(problem) = self.runtime.mesh().port_problem(runtime_protocol(port.protocol), port.published) else {
            return Ok(());
        };
        let holds_port = |info: &ContainerInfo| info.ports.iter().any(|held| held.published == port.published);
        let is_held_by_task = self.runtime.list().iter().any(|info| task_id(info).is_some() && holds_port(info));
        if is_held_by_task { Ok(()) } else { Err(ConnectTaskError::Node(problem)) }
    }
}

/// Returns whether the kernel can forward IPv6 clients of a `mode=host` port. Clients of a loopback
/// or link-local address always go through the relay.
fn has_ipv6_clients(port: &PortConfig) -> bool {
    let is_routed = |address| matches!(address, IpAddr::V6(it) if !it.is_loopback() && !it.is_unicast_link_local());
    port.bind_address.is_none_or(is_routed)
}

/// Reads the target of each ingress port from the label of a container.
fn targets(info: &ContainerInfo) -> BTreeMap<(Protocol, u16), u16> {
    let read = |text: &str| {
        let (ports, word) = text.split_once('/')?;
        let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter().find(|it| it.to_string() == word)?;
        let (published, target) = ports.split_once(':')?;
        Some(((protocol, published.parse().ok()?), target.parse().ok()?))
    };
    info.spec.labels.get(PORTS_LABEL).into_iter().flat_map(|text| text.split(',')).filter_map(read).collect()
}

/// Waits until the process listens on one of the ports. Returns `false` if the process has ended.
/// If the kernel does not report sockets, a running process counts as listening.
async fn listens(pid: u32, ports: &[u16]) -> bool {
    let runs = || SocketProbe::arrivals(pid, false).is_some();
    let Some(probe) = SocketProbe::open(pid).await else { return runs() };
    let pauses = DoublingDelay { first: Duration::from_millis(1), max: POLL_INTERVAL };
    let mut pause = pauses.first;
    while let Some(sockets) = probe.sockets().await {
        if sockets.iter().any(|socket| socket.accepts_clients() && ports.contains(&socket.port)) {
            return true;
        }
        sleep(pause).await;
        pause = pauses.after(pause);
    }
    runs()
}

/// Returns the TCP ports of the process to which other containers can connect.
async fn listening_ports(pid: u32) -> Vec<u16> {
    let Some(probe) = SocketProbe::open(pid).await else { return Vec::new() };
    probe.sockets().await.into_iter().flatten().filter(TcpSocket::accepts_clients).map(|socket| socket.port).collect()
}

/// Waits until new connections stop arriving. Returns immediately if the process is no server and
/// never had a connection.
async fn becomes_quiet(pid: u32, with_udp: bool) {
    let is_server = !listening_ports(pid).await.is_empty();
    let (mut seen, mut since) = (0, Instant::now());
    while let Some(arrivals) = SocketProbe::arrivals(pid, with_udp).filter(|arrivals| is_server || *arrivals > 0) {
        if arrivals != seen {
            (seen, since) = (arrivals, Instant::now());
        } else if since.elapsed() >= QUIET_TIME {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
