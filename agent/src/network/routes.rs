//! Computes the targets of virtual addresses and ingress ports from the network view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};

use skep_network::mesh::{Balancer, HostPort, IngressPort, OverlayEndpoint};
use skep_network::{EndpointSpec, NetworkDriver, NetworkSpec, Subnet, hardware_address};
use skep_proto::model::{NetworkContent, ObjectId, PortConfig, Protocol, ServiceId, TaskId};
use skep_proto::pb;

use super::view::{NetworkView, addresses};

/// A running task of this node that can get connections from published ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalTask {
    /// The address on the bridge of this node.
    pub(super) address: Ipv4Addr,
    /// The IPv6 address on the same bridge.
    pub(super) ipv6: Option<Ipv6Addr>,
    /// The target ports on which the program listens over IPv6.
    pub(super) ipv6_ports: BTreeSet<(Protocol, u16)>,
    /// The target port for each published port. The values are from the spec with which the task
    /// was created.
    pub(super) targets: BTreeMap<(Protocol, u16), u16>,
    /// The ports with `mode=host`, with the numbers that this node has chosen.
    pub(super) host_ports: Vec<PortConfig>,
    /// Whether the task is about to stop. Other nodes may still forward connections to this node. A
    /// stopping task gets these connections only if its service has no other local task.
    pub(super) is_leaving: bool,
}

impl LocalTask {
    /// Returns whether IPv6 clients may be forwarded to a target port. SCTP has no relay as a
    /// fallback, so the agent does not look for SCTP sockets.
    fn listens_on_ipv6(&self, protocol: Protocol, target: u16) -> bool {
        protocol == Protocol::Sctp || self.ipv6_ports.contains(&(protocol, target))
    }
}

/// Returns the `mode=host` ports whose IPv6 clients the kernel can forward to a task. If tasks
/// publish one port on different addresses, the clients of the later addresses stay with the relay.
pub(super) fn host_ports<'a>(tasks: impl Iterator<Item = &'a LocalTask>) -> BTreeMap<(Protocol, u16), HostPort> {
    let mut ports: BTreeMap<(Protocol, u16), HostPort> = BTreeMap::new();
    for task in tasks {
        let Some(ipv6) = task.ipv6 else { continue };
        for port in task.host_ports.iter().filter(|port| task.listens_on_ipv6(port.protocol, port.target)) {
            let IpAddr::V6(address) = port.bind_address.unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) else { continue };
            let known =
                ports.entry((port.protocol, port.published)).or_insert(HostPort { address, backends: Vec::new() });
            if known.address == address {
                known.backends.push(SocketAddrV6::new(ipv6, port.target, 0, 0));
            }
        }
    }
    ports
}

impl NetworkView {
    /// Returns the virtual addresses of a service on a network, each with its backends.
    pub(super) fn balancers(&self, network: ObjectId, service: ServiceId) -> Vec<Balancer> {
        self.balancers_to(network, service, &self.backends(network, service))
    }

    /// Returns the virtual addresses of a service on a network, each with its starting tasks.
    pub(super) fn starting_backends(&self, network: ObjectId, service: ServiceId) -> Vec<Balancer> {
        let tasks: Vec<IpAddr> =
            self.starting_tasks(network, service).flat_map(|it| addresses(&it.addresses)).collect();
        self.balancers_to(network, service, &tasks)
    }

    fn balancers_to(&self, network: ObjectId, service: ServiceId, tasks: &[IpAddr]) -> Vec<Balancer> {
        let balancer = |address: IpAddr| {
            let backends = tasks.iter().copied().filter(|task| task.is_ipv4() == address.is_ipv4());
            Balancer { address, backends: backends.collect() }
        };
        self.service(network, service).iter().flat_map(|it| addresses(&it.virtual_addresses)).map(balancer).collect()
    }

    /// Returns the endpoints of a service's tasks on a network. This includes tasks that are
    /// starting or stopping, because these tasks may open outgoing connections.
    pub(super) fn endpoints(&self, network: ObjectId, service: ServiceId) -> Vec<OverlayEndpoint> {
        let endpoint = |task: &pb::NetworkEndpoint| {
            let derived = hardware_address(task.addresses.iter().find_map(|text| text.parse().ok())?);
            let hardware = <[u8; 6]>::try_from(task.mac.as_slice()).unwrap_or(derived);
            let peer = u16::try_from(task.peer).ok()?;
            Some(OverlayEndpoint { addresses: addresses(&task.addresses).collect(), hardware, peer })
        };
        self.tasks(network, service).filter_map(endpoint).collect()
    }

    /// Returns the targets of one ingress port of a service. `local` contains the service's tasks
    /// on this node.
    pub(super) fn ingress_port(&self, service: ServiceId, port: &PortConfig, local: &[&LocalTask]) -> IngressPort {
        let has_staying = local.iter().any(|task| !task.is_leaving);
        let backend = |task: &&LocalTask| {
            let target = task.targets.get(&(port.protocol, port.published));
            SocketAddrV4::new(task.address, target.copied().unwrap_or(port.target))
        };
        let ipv6_backend = |task: &&LocalTask| {
            let target = backend(task).port();
            let address = task.ipv6.filter(|_| task.listens_on_ipv6(port.protocol, target))?;
            Some(SocketAddrV6::new(address, target, 0, 0))
        };
        let chosen = || local.iter().filter(|task| task.is_leaving != has_staying);
        let own = self.data_path.as_ref().map(|own| own.number);
        let targets = self.targets.get(&service).into_iter().flatten().filter(|(peer, _)| Some(**peer) != own);
        let has_certain = !local.is_empty() || targets.clone().any(|(peer, _)| self.is_up(*peer));
        let others = targets.filter(|(peer, _)| self.is_routable(**peer, has_certain));
        let paired = self.ports.get(&service).into_iter().flatten().filter(|other| other.pairs_with(port));
        let mut addresses: Vec<IpAddr> = paired.chain([port]).filter_map(|it| it.bind_address).collect();
        addresses.sort_unstable();
        let address = addresses.first().copied();
        let ipv6_address = addresses.iter().find_map(|it| match (address?, it) {
            (IpAddr::V4(_), IpAddr::V6(ipv6)) => Some(*ipv6),
            _ => None,
        });
        addresses.retain(|it| ![address, ipv6_address.map(IpAddr::V6)].contains(&Some(*it)));
        IngressPort {
            address,
            ipv6_address,
            further_addresses: addresses,
            is_local_only: port.local_only,
            backends: chosen().map(backend).collect(),
            ipv6_backends: chosen().filter_map(ipv6_backend).collect(),
            peers: others.filter_map(|(peer, tasks)| Some((u16::try_from(*peer).ok()?, *tasks))).collect(),
        }
    }

    /// Returns the settings of a network.
    pub(super) fn content(&self, network: ObjectId) -> Option<&NetworkContent> {
        self.networks.get(&network)?.object.spec.content.network()
    }

    pub(super) fn tunnel_use(&self) -> pb::TunnelUse {
        self.data_path.as_ref().map(pb::DataPath::tunnel_use).unwrap_or_default()
    }

    /// Returns whether the packets of a network use the tunnel.
    pub(super) fn is_encrypted(&self, network: ObjectId) -> bool {
        self.tunnel_use() == pb::TunnelUse::All || self.content(network).is_some_and(NetworkContent::is_encrypted)
    }

    /// Describes a network to the runtime. The result has an MTU only if the user has set the MTU.
    pub(super) fn network_spec(&self, network: ObjectId) -> Option<NetworkSpec> {
        let content = self.content(network)?;
        let subnet = |is_ipv6: bool| {
            let found = content.subnets.iter().find(|subnet| subnet.cidr.addr().is_ipv6() == is_ipv6);
            found.map(|subnet| Subnet::new(subnet.cidr))
        };
        Some(NetworkSpec {
            id: network.to_string(),
            name: self.networks.get(&network)?.object.spec.name.clone(),
            driver: NetworkDriver::Overlay,
            ipv4: subnet(false)?,
            ipv6: subnet(true),
            is_internal: content.is_internal,
            mtu: content.mtu(),
            ..NetworkSpec::default()
        })
    }

    /// Returns the interface of a task on a network, with the addresses from the managers.
    pub(super) fn endpoint_spec(&self, network: ObjectId, key: (ServiceId, TaskId)) -> Option<EndpointSpec> {
        let texts = &self.networks.get(&network)?.endpoints.get(&key.0)?.get(&key.1)?.addresses;
        Some(EndpointSpec {
            network: self.network_spec(network)?,
            ipv4: texts.iter().find_map(|text| text.parse().ok()),
            ipv6: texts.iter().find_map(|text| text.parse().ok()),
            ..EndpointSpec::default()
        })
    }

    pub(super) fn service(&self, network: ObjectId, service: ServiceId) -> Option<&pb::NetworkService> {
        self.networks.get(&network)?.services.get(&service)
    }

    pub(super) fn tasks(&self, network: ObjectId, service: ServiceId) -> impl Iterator<Item = &pb::NetworkEndpoint> {
        let tasks = self.networks.get(&network).and_then(|network| network.endpoints.get(&service));
        tasks.into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn ready_tasks(
        &self,
        network: ObjectId,
        service: ServiceId,
    ) -> impl Iterator<Item = &pb::NetworkEndpoint> {
        let has_certain = self.tasks(network, service).any(|task| task.ready && self.is_up(task.peer));
        // A standalone container may have been started again elsewhere, under the same name.
        let is_routable =
            move |task: &pb::NetworkEndpoint| self.is_routable(task.peer, has_certain || !task.container_id.is_empty());
        self.tasks(network, service).filter(move |task| task.ready && is_routable(task))
    }

    /// Returns the tasks of a service on all networks of this node.
    fn all_tasks(&self, service: ServiceId) -> impl Iterator<Item = &pb::NetworkEndpoint> {
        self.networks.keys().flat_map(move |network| self.tasks(*network, service))
    }

    /// Returns the addresses of all tasks of a service.
    pub(super) fn addresses_of(&self, service: ServiceId) -> BTreeSet<IpAddr> {
        self.all_tasks(service).flat_map(|task| addresses(&task.addresses)).collect()
    }

    /// Returns whether a service has a ready task on another node that is up. `except` does not count.
    pub(super) fn is_served_elsewhere(&self, service: ServiceId, except: TaskId) -> bool {
        let own = self.data_path.as_ref().map(|own| own.number);
        let ready = self.all_tasks(service).filter(|task| task.ready && task.task_id != except.to_bytes());
        let targets = self.targets.get(&service).into_iter().flat_map(BTreeMap::keys).copied();
        ready.map(|task| task.peer).chain(targets).any(|peer| Some(peer) != own && self.is_up(peer))
    }

    /// Returns whether the ready tasks on a peer get connections. A task on a node that is down may
    /// still run, so it gets them unless its service has a task that certainly runs.
    fn is_routable(&self, peer: u32, has_certain: bool) -> bool {
        if has_certain { self.is_up(peer) } else { self.peers.contains_key(&peer) }
    }

    /// Returns the tasks that are not ready yet, and that should become ready.
    pub(super) fn starting_tasks(
        &self,
        network: ObjectId,
        service: ServiceId,
    ) -> impl Iterator<Item = &pb::NetworkEndpoint> {
        self.tasks(network, service).filter(|task| !task.ready && !task.stopping && self.is_up(task.peer))
    }

    pub(super) fn ready_addresses(&self, network: ObjectId, service: ServiceId) -> impl Iterator<Item = IpAddr> {
        self.ready_tasks(network, service).flat_map(|task| addresses(&task.addresses))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use skep_proto::model::digest::part_of;
    use skep_proto::model::{Meta, Object, ObjectContent, ObjectSpec, PublishMode};
    use skep_proto::pb::network_change::Change;

    use super::*;

    pub(in crate::network) const NETWORK: ObjectId = ObjectId::new(1);
    pub(in crate::network) const WEB: ServiceId = ServiceId::new(2);
    const PORT: PortConfig = PortConfig::new(Protocol::Tcp, 80, 8080, PublishMode::Ingress);

    pub(in crate::network) fn page(changes: Vec<Change>) -> pb::NetworkUpdate {
        let changes = changes.into_iter().map(|change| pb::NetworkChange { change: Some(change) }).collect();
        pb::NetworkUpdate { changes, ..Default::default() }
    }

    fn peer(number: u32, down: bool) -> Change {
        Change::Peer(pb::NetworkPeer { number, address: format!("192.0.2.{number}"), down, ..Default::default() })
    }

    pub(in crate::network) fn service(virtual_addresses: &[&str]) -> Change {
        Change::Service(pb::NetworkService {
            network_id: NETWORK.to_bytes(),
            service_id: WEB.to_bytes(),
            name: "web".into(),
            aliases: vec!["www".into()],
            virtual_addresses: virtual_addresses.iter().map(ToString::to_string).collect(),
            ..Default::default()
        })
    }

    /// Returns a change that adds a task. The task has the address `10.0.0.{number}` and runs on
    /// the peer `number`.
    pub(in crate::network) fn task(number: u32, ready: bool) -> Change {
        Change::Endpoint(pb::NetworkEndpoint {
            network_id: NETWORK.to_bytes(),
            task_id: TaskId::new(number.into()).to_bytes(),
            addresses: vec![format!("10.0.0.{number}")],
            service_id: WEB.to_bytes(),
            name: format!("web.{number}.x"),
            hostname: format!("web-{number}"),
            peer: number,
            ready,
            ..Default::default()
        })
    }

    pub(in crate::network) fn view() -> NetworkView {
        let content = ObjectContent::Network(NetworkContent::default());
        let spec = ObjectSpec { name: "back".into(), labels: BTreeMap::new(), content };
        let network = Change::Network(
            (&Object { id: NETWORK, meta: Meta::default(), spec, versions: Default::default() }).into(),
        );
        let mut changes = vec![Change::DataPath(pb::DataPath { number: 1, ..Default::default() })];
        changes.extend([network, service(&["10.0.0.9"]), task(1, true), task(2, true), task(3, false)]);
        changes.push(Change::Ingress(pb::IngressService {
            service_id: WEB.to_bytes(),
            ports: vec![(&PORT).into()],
            ..Default::default()
        }));
        for number in 1..=3 {
            let target = pb::IngressTarget { service_id: WEB.to_bytes(), peer: number, tasks: number };
            changes.extend([peer(number, false), Change::Target(target)]);
        }
        let mut view = NetworkView::default();
        view.receive(page(changes));
        view
    }

    pub(in crate::network) fn answer(view: &NetworkView, name: &str) -> Vec<String> {
        let records = view.records(NETWORK, WEB).into_iter().filter(|record| record.name == name);
        records.flat_map(|record| record.addresses).map(|address| address.to_string()).collect()
    }

    #[test]
    fn service_names_resolve_only_to_ready_tasks_on_live_nodes() {
        let mut view = view();
        assert_eq!([answer(&view, "web"), answer(&view, "www")], [["10.0.0.9"], ["10.0.0.9"]]);
        assert_eq!(answer(&view, "tasks.web"), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!([answer(&view, "web.2.x"), answer(&view, "web-2")], [["10.0.0.2"], ["10.0.0.2"]]);

        view.take_changed();
        view.receive(page(vec![peer(2, true)]));
        let changed = view.take_changed();
        assert_eq!((changed.services, changed.ports), ([(NETWORK, WEB)].into(), [WEB].into()));
        assert_eq!(view.balancers(NETWORK, WEB)[0].backends, [IpAddr::from([10, 0, 0, 1])]);
        assert!(answer(&view, "web-2").is_empty());
        assert_eq!(view.endpoints(NETWORK, WEB).len(), 3, "all living tasks stay reachable");
        view.receive(page(vec![service(&[])]));
        assert_eq!(answer(&view, "web"), ["10.0.0.1"]);
    }

    #[test]
    fn tasks_on_down_nodes_get_traffic_only_if_no_other_task_is_ready() {
        let mut view = view();
        view.receive(page(vec![task(1, false), peer(2, true)]));
        assert_eq!(view.balancers(NETWORK, WEB)[0].backends, [IpAddr::from([10, 0, 0, 2])]);
        assert_eq!(view.ingress_port(WEB, &PORT, &[]).peers, [(3, 3)]);
        view.receive(page(vec![task(1, true), peer(3, true)]));
        assert_eq!(answer(&view, "tasks.web"), ["10.0.0.1"]);
        assert_eq!(view.ingress_port(WEB, &PORT, &[]).peers, [(2, 2), (3, 3)]);
        assert_eq!(view.ingress_port(WEB, &PORT, &[&local_task(2)]).peers, []);
    }

    #[test]
    fn network_view_is_replaced_only_after_the_last_page_arrives() {
        let mut view = view();
        assert!(!view.receive(pb::NetworkUpdate { complete: true, more: true, ..page(vec![peer(1, false)]) }));
        assert_eq!(answer(&view, "web"), ["10.0.0.9"]);
        view.take_changed();
        assert!(view.receive(page(Vec::new())));
        assert!(!view.leads_to(WEB) && view.is_up(1));
        assert_eq!(view.take_changed().services, [(NETWORK, WEB)].into());
    }

    #[test]
    fn kept_parts_stay_in_the_view_of_a_new_session() {
        let mut view = view();
        let before = view.to_update();
        let (first, others): (Vec<_>, _) = before.changes.iter().cloned().partition(|change| part_of(change) == 0);
        for (changes, kept) in [(first, 1), (others, 0)] {
            view.receive(pb::NetworkUpdate {
                complete: true,
                more: false,
                changes,
                kept_parts: vec![kept],
                nodes: None,
            });
            assert_eq!(view.to_update(), before);
        }
    }

    #[test]
    fn new_session_removes_the_parts_that_it_neither_keeps_nor_sends() {
        let mut view = view();
        let mut digests = view.digests();
        assert!(digests.remove(&1).is_some());
        view.receive(pb::NetworkUpdate { complete: true, kept_parts: vec![0], ..Default::default() });
        assert_eq!(view.digests(), digests);
    }

    #[test]
    fn network_view_survives_a_round_trip() {
        let (before, mut after) = (view(), NetworkView::default());
        after.receive(before.to_update());
        assert_eq!(answer(&after, "tasks.web"), answer(&before, "tasks.web"));
        assert_eq!(after.ingress_port(WEB, &PORT, &[]).peers, [(2, 2), (3, 3)]);
    }

    fn local_task(host: u8) -> LocalTask {
        let (address, ipv6) = ([172, 16, 0, host].into(), format!("fd00::{host}").parse().ok());
        LocalTask {
            address,
            ipv6,
            ipv6_ports: BTreeSet::new(),
            targets: BTreeMap::new(),
            host_ports: Vec::new(),
            is_leaving: false,
        }
    }

    #[test]
    fn ipv6_clients_go_only_to_tasks_that_listen_on_ipv6() {
        let tcp = LocalTask { ipv6_ports: [(Protocol::Tcp, 80)].into(), ..local_task(2) };
        let udp = LocalTask { ipv6_ports: [(Protocol::Udp, 80)].into(), ..local_task(3) };
        let port = view().ingress_port(WEB, &PORT, &[&tcp, &udp, &local_task(4)]);
        assert_eq!((port.backends.len(), format!("{:?}", port.ipv6_backends)), (3, "[[fd00::2]:80]".to_owned()));
    }

    #[test]
    fn ipv6_sctp_clients_go_to_every_task_with_an_ipv6_address() {
        let (sctp, plain) =
            (PortConfig { protocol: Protocol::Sctp, ..PORT }, LocalTask { ipv6: None, ..local_task(3) });
        let port = view().ingress_port(WEB, &sctp, &[&local_task(2), &plain]);
        assert_eq!(format!("{:?}", port.ipv6_backends), "[[fd00::2]:80]");
        let tasks = [local_task(2), plain].map(|task| LocalTask { host_ports: vec![sctp], ..task });
        assert_eq!(host_ports(tasks.iter())[&(Protocol::Sctp, sctp.published)].backends, port.ipv6_backends);
    }

    #[test]
    fn ingress_prefers_a_ready_task_to_a_stopping_task() {
        let targets = BTreeMap::from([((Protocol::Tcp, 8080), 8000)]);
        let old = LocalTask { targets, is_leaving: true, ..local_task(2) };
        let new = local_task(3);
        let backends = |local: &[&LocalTask]| format!("{:?}", view().ingress_port(WEB, &PORT, local).backends);
        assert_eq!(backends(&[&old]), "[172.16.0.2:8000]");
        assert_eq!(backends(&[&old, &new]), "[172.16.0.3:80]");
    }

    #[test]
    fn all_bindings_are_merged_into_one_ingress_port() {
        let ports = ["127.0.0.1", "::2", "127.0.0.2", "::1"]
            .map(|address| PortConfig { bind_address: address.parse().ok(), ..PORT });
        let service = pb::IngressService {
            service_id: WEB.to_bytes(),
            ports: ports.iter().map(Into::into).collect(),
            ..Default::default()
        };
        let mut view = view();
        view.receive(page(vec![Change::Ingress(service)]));
        for port in &ports {
            let merged = view.ingress_port(WEB, port, &[]);
            assert_eq!((merged.address, merged.ipv6_address), (ports[0].bind_address, "::1".parse().ok()));
            assert_eq!(format!("{:?}", merged.further_addresses), "[127.0.0.2, ::2]");
        }
    }
}
