//! Tests several networks on one machine, and containers with several endpoints.

use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;

use ipnet::IpNet;
use skep_common::ContainerId;
use skep_network::{Endpoint, EndpointSpec, Network, NetworkDriver, NetworkSpec, Subnet};

use super::support::{Netns, call_tcp, enter_test_machine, network, probe_udp, run, serve, tcp, wait_for};
use super::{HOST, OUTSIDE};

pub(super) fn subnet(gateway: &str) -> Subnet {
    let net: IpNet = gateway.parse().unwrap();
    Subnet { gateway: Some(net.addr()), ..Subnet::new(net) }
}

/// Returns a bridge network with the subnet 10.`number`.0.0/24.
pub(super) fn bridge(number: u8) -> NetworkSpec {
    let id = format!("n{number}");
    NetworkSpec { name: id.clone(), id, ipv4: subnet(&format!("10.{number}.0.1/24")), ..NetworkSpec::default() }
}

pub(super) fn on(network: &NetworkSpec) -> EndpointSpec {
    EndpointSpec { network: network.clone(), ..EndpointSpec::default() }
}

/// A container with servers on port 80. The servers reply with the container's name.
pub(super) struct Member {
    pub(super) id: ContainerId,
    pub(super) netns: Netns,
    pub(super) endpoints: Vec<Endpoint>,
}

impl Member {
    pub(super) fn start(network: &Network, name: &'static str, specs: &[EndpointSpec]) -> Self {
        let mut member = Self { id: ContainerId::new(name).unwrap(), netns: Netns::new(), endpoints: Vec::new() };
        member.connect(network, specs);
        member.netns.inside(|| serve(name));
        member
    }

    fn connect(&mut self, network: &Network, specs: &[EndpointSpec]) {
        let new = network.lease_endpoints(&self.id, specs).unwrap();
        network.attach_endpoints(&self.id, self.netns.0.as_fd(), &new).unwrap();
        self.endpoints.extend(new);
    }

    pub(super) fn address(&self) -> IpAddr {
        self.endpoints[0].ipv4.into()
    }

    pub(super) fn assert_reaches(&self, address: impl Into<IpAddr>, port: u16, name: &str) {
        let address = address.into();
        let what = format!("an answer of {name} at {address} to {}", self.id);
        wait_for(&what, || self.netns.inside(|| call_tcp(address, port)).as_deref() == Some(name));
    }

    pub(super) fn assert_cannot_reach(&self, address: impl Into<IpAddr>) {
        let address = address.into();
        let answer = self.netns.inside(|| probe_udp(&UdpSocket::bind("0.0.0.0:0").unwrap(), address, 80));
        assert_eq!(answer, None, "{} reaches {address}", self.id);
    }
}

#[test]
fn networks_reach_each_other_only_through_published_ports() {
    for bridged in [0, 1] {
        if !enter_test_machine() {
            return;
        }
        run(&format!("echo {bridged} > /proc/sys/net/bridge/bridge-nf-call-iptables; iptables -P FORWARD DROP"));
        let (network, outside) = (network(), Netns::outside());
        outside.inside(|| serve("outside"));
        let (open, internal) = (bridge(1), NetworkSpec { is_internal: true, ..bridge(2) });
        let gateway = network.gateway_network();
        let a = Member::start(&network, "a", &[on(&open)]);
        let b = Member::start(&network, "b", &[on(&internal)]);
        let both = Member::start(&network, "both", &[on(&internal), on(&open)]);
        let (c, d) = (Member::start(&network, "c", &[on(&gateway)]), Member::start(&network, "d", &[on(&gateway)]));
        network.publish_at(&d.id, d.endpoints[0].ipv4, &[tcp(8080)]).unwrap();
        both.assert_reaches(a.address(), 80, "a");
        both.assert_reaches(b.address(), 80, "b");
        for member in [&a, &both, &c, &d] {
            member.assert_reaches(OUTSIDE, 80, "outside");
            member.assert_reaches(HOST, 8080, "d");
        }
        b.netns.inside(|| run("ip route add default via 10.2.0.1"));
        b.assert_cannot_reach(OUTSIDE);
        a.assert_cannot_reach(b.address());
        a.assert_cannot_reach(c.address());
        c.assert_cannot_reach(d.address());
        c.netns.inside(|| run(&format!("ip route add {} via 10.98.255.1", d.address())));
        c.assert_cannot_reach(d.address());
        network.remove_all().unwrap();
        assert_eq!(run("iptables -S FORWARD"), "-P FORWARD DROP\n");
    }
}

#[test]
fn overlay_can_use_the_same_subnet_as_the_host() {
    if !enter_test_machine() {
        return;
    }
    let (network, _outside) = (network(), Netns::outside());
    serve("host");
    let ipv4 = Subnet::new("192.168.77.0/24".parse().unwrap());
    let overlay = NetworkSpec { driver: NetworkDriver::Overlay, ipv4, ..bridge(1) };
    let at = |last| EndpointSpec { ipv4: Some([192, 168, 77, last].into()), ..on(&overlay) };
    let a = Member::start(&network, "a", &[at(5), on(&network.gateway_network())]);
    let b = Member::start(&network, "b", &[at(1)]);
    a.assert_reaches(HOST, 80, "b");
    assert!(a.netns.inside(|| run("ip link show eth0")).contains("mtu 1450"));
    b.netns.inside(|| run("ip route add 10.99.0.1 dev eth0; ip neigh add 10.99.0.1 lladdr 02:53:c0:a8:4d:00 dev eth0"));
    run("ip route add 192.168.77.9 dev sk-n1; ip neigh add 192.168.77.9 lladdr 02:53:c0:a8:4d:01 dev sk-n1");
    b.assert_cannot_reach([10, 99, 0, 1]);
    network.release(&a.id).unwrap();
    network.release(&b.id).unwrap();
    network.reconcile().unwrap();
    assert!(!run("ip -o link show type bridge; nft list ruleset").contains("sk-n1"));
    network.remove_all().unwrap();
}

#[test]
fn default_route_uses_the_endpoint_with_the_highest_priority() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let mut a = Member::start(&network, "a", &[on(&bridge(1))]);
    let route = |member: &Member| member.netns.inside(|| run("ip route show default")).trim().to_owned();
    a.connect(&network, &[on(&bridge(2))]);
    assert_eq!(route(&a), "default via 10.1.0.1 dev eth0");
    let (mac, interface) = (Some([2, 0, 0, 0, 0, 7]), Some("wan".to_owned()));
    a.connect(&network, &[EndpointSpec { gateway_priority: 1, mac, interface, ..on(&bridge(3)) }]);
    assert_eq!(route(&a), "default via 10.3.0.1 dev wan");
    wait_for("an answer from the chosen MAC address", || call_tcp([10, 3, 0, 2], 80).is_some());
    network.detach(&a.id, a.netns.0.as_fd(), "n3").unwrap();
    network.detach(&a.id, a.netns.0.as_fd(), "n1").unwrap();
    assert_eq!(route(&a), "default via 10.2.0.1 dev eth1");
    assert_eq!(a.netns.inside(|| run("ip -o link")).lines().count(), 2);
    network.remove_all().unwrap();
}

#[test]
fn network_interfaces_are_repaired_after_a_daemon_restart() {
    if !enter_test_machine() {
        return;
    }
    let state = || run("ip -o link; nft list ruleset");
    let (old, before) = (network(), state());
    let (a, b) = (Member::start(&old, "a", &[on(&bridge(1))]), Member::start(&old, "b", &[on(&bridge(1))]));
    old.add_network(&bridge(2)).unwrap();
    drop(old);
    let new = network();
    [&a, &b].iter().for_each(|member| new.restore_endpoints(&member.id, &member.endpoints));
    let first_port = "ip link del $(ls_ports | head -1)";
    for damage in ["ip link del sk-n1", "nft flush ruleset", "ip route del 10.1.0.0/24", first_port] {
        run(&format!("ls_ports() {{ ip -br link show master sk-n1 | cut -d@ -f1; }}; {damage}"));
        new.reconcile().unwrap();
        for id in new.take_damaged() {
            new.reattach(&id, if id == a.id { a.netns.0.as_fd() } else { b.netns.0.as_fd() }).unwrap();
        }
        a.assert_reaches(b.address(), 80, "b");
        wait_for(damage, || call_tcp(a.address(), 80).is_some());
    }
    assert!(!state().contains("sk-n2"));
    run("ip link del sk-n1");
    new.reconcile().unwrap();
    let mut report = skep_network::mesh::MeshReport::default();
    new.add_to_report(&mut report);
    let damages: Vec<&str> = report.repairs.iter().map(|repair| repair.damage.as_str()).collect();
    for expected in ["rules were missing", "the route was wrong", "an interface was missing", "the bridge was missing"]
    {
        assert!(damages.iter().any(|damage| damage.contains(expected)), "{damages:?} lacks {expected:?}");
    }
    assert!(report.parts.iter().any(|part| part.name == "bridge sk-n1" && part.found == 1), "{report:?}");
    network().remove_all().unwrap();
    assert_eq!(state(), before);
}

#[test]
fn ipv6_traffic_follows_the_same_rules_as_ipv4() {
    if !enter_test_machine() {
        return;
    }
    let (network, outside) = (network(), Netns::outside());
    run("ip addr add fd77::1/64 dev out77 nodad");
    outside.inside(|| run("ip addr add fd77::2/64 dev eth0 nodad"));
    let settings = || run("cat /proc/sys/net/ipv6/conf/all/forwarding");
    let dual = |number| NetworkSpec { ipv6: Some(subnet(&format!("fd0{number}::1/64"))), ..bridge(number) };
    let (a, b) = (Member::start(&network, "a", &[on(&dual(1))]), Member::start(&network, "b", &[on(&dual(2))]));
    let listen = |netns: &Netns| netns.inside(|| std::net::TcpListener::bind("[::]:81").unwrap());
    let (server, _other) = (listen(&outside), listen(&b.netns));
    let connects = |to: &str, wait_ms| {
        let (to, wait) = (to.parse().unwrap(), std::time::Duration::from_millis(wait_ms));
        a.netns.inside(|| std::net::TcpStream::connect_timeout(&to, wait).is_ok())
    };
    wait_for("a connection to the outside", || connects("[fd77::2]:81", 3000));
    assert_eq!(server.accept().unwrap().1.ip().to_string(), "fd77::1");
    assert_eq!(b.endpoints[0].ipv6.unwrap().to_string(), "fd02::2");
    assert!(!connects("[fd02::2]:81", 500));
    assert_eq!(settings(), "1\n");
    network.remove_all().unwrap();
    assert_eq!((settings(), run("nft list ruleset")), ("0\n".to_owned(), String::new()));
}

#[test]
fn network_sets_the_default_host_address_for_published_ports() {
    if !enter_test_machine() {
        return;
    }
    let (network, local) = (network(), IpAddr::from([127, 0, 0, 1]));
    let bound = NetworkSpec { host_address: Some([127, 0, 0, 1].into()), ..bridge(2) };
    let web = Member::start(&network, "web", &[on(&bridge(1)), on(&bound)]);
    let open = network.publish_at(&web.id, web.endpoints[0].ipv4, &[tcp(8080)]).unwrap();
    assert_eq!(open[0].address, None);
    // Retry, because a process that another test has forked can keep the released sockets open
    // until it calls `exec`.
    wait_for("the port on one address", || {
        network.publish_at(&web.id, web.endpoints[1].ipv4, &open).is_ok_and(|ports| ports[0].address == Some(local))
    });
    wait_for("an answer on the host address", || call_tcp(local, 8080).as_deref() == Some("web"));
    assert_eq!(call_tcp(HOST, 8080), None);
}

#[test]
fn wrong_mtu_of_a_host_side_veth_is_repaired() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let spec = NetworkSpec { mtu: Some(1300), ..bridge(1) };
    let a = Member::start(&network, "a", &[on(&spec)]);
    let name = run("ip link show master sk-n1").split([' ', '@']).nth(1).unwrap().to_owned();
    let host_end = || run(&format!("ip link show {name}"));
    // Add a second bridge port, so that the bridge keeps its MTU. Then only the host-side veth has
    // a wrong MTU.
    let _b = Member::start(&network, "b", &[on(&spec)]);
    // Consume the kernel notifications from the setup. Otherwise, they would make the next
    // reconcile compare the whole configuration.
    (0..3).for_each(|_| network.reconcile().unwrap());
    run(&format!("ip link set {name} mtu 1400"));
    network.reconcile().unwrap();
    for id in network.take_damaged() {
        network.reattach(&id, a.netns.0.as_fd()).unwrap();
    }
    assert!(host_end().contains("mtu 1300 "), "{}", host_end());
    network.remove_all().unwrap();
}

#[test]
fn container_inherits_the_mtu_of_the_host_default_route() {
    if !enter_test_machine() {
        return;
    }
    let (network, _outside) = (network(), Netns::outside());
    run("ip route add default via 192.168.77.2");
    let a = Member::start(&network, "a", &[on(&bridge(1)), on(&NetworkSpec { mtu: Some(1300), ..bridge(2) })]);
    let steps =
        [("ip link set out77 mtu 1400", 1400), ("ip link set out77 mtu 9000", 9000), ("ip route del default", 9000)];
    for (change, mtu) in steps {
        run(change);
        network.reconcile().unwrap();
        for id in network.take_damaged() {
            network.reattach(&id, a.netns.0.as_fd()).unwrap();
        }
        let inside = |name: &str| a.netns.inside(|| run(&format!("ip link show {name}")));
        for link in [inside("eth0"), run("ip link show master sk-n1"), run("ip link show sk-n1")] {
            assert!(link.contains(&format!("mtu {mtu} ")), "{change}: {link}");
        }
        assert!(inside("eth1").contains("mtu 1300 "), "{change}");
    }
    network.remove_all().unwrap();
}
