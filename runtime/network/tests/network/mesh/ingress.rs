//! Tests ingress ports, which accept connections on every machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, TcpStream};
use std::time::Duration;

use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto};
use skep_common::ContainerId;
use skep_network::mesh::{HostPort, IngressNetwork, IngressPort};
use skep_network::{Protocol, PublishedPort};

use super::examine;
use super::machines::{
    Container, Machine, ask, ask_udp, echo, ipv4, ipv6, is_refused, machines, open, udp_socket, wait_for_udp,
};
use crate::support::{run, wait_for};

const LOCALHOST: Ipv4Addr = Ipv4Addr::LOCALHOST;

/// Publishes port 8080 for TCP and UDP on all machines.
fn publish(machines: &[&Machine], backends: &[&Container], options: &IngressPort) {
    for machine in machines {
        let (own, others): (Vec<&Container>, _) =
            backends.iter().partition(|c| c.endpoint.peer == u16::from(machine.number));
        let (backends, peers) =
            (own.iter().map(|c| c.backend()).collect(), others.iter().map(|c| (c.endpoint.peer, 1)));
        let ipv6_backends = own.iter().filter_map(|c| Some(SocketAddrV6::new(c.gateway_ipv6?, 80, 0, 0))).collect();
        let port = IngressPort { backends, ipv6_backends, peers: peers.collect(), ..options.clone() };
        machine.change(|mesh| {
            [Protocol::Tcp, Protocol::Udp].into_iter().for_each(|p| mesh.set_port(p, 8080, Some(port.clone())))
        });
    }
}

#[test]
fn ingress_preserves_the_client_address() {
    for underlay in [ipv4, ipv6] {
        let Some([one, two, three]) = machines(underlay) else { return };
        [&one, &three].iter().for_each(|m| drop(m.namespace.run("echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter")));
        let (a, b) = (one.start(11), two.start(12));
        publish(&[&one, &two, &three], &[&a, &b], &IngressPort::default());
        assert_eq!(ask(ipv4(1), 8080).unwrap(), "11 sees 10.92.0.99");
        let connections = (0..6).map(|_| open(ipv4(3), 8080).unwrap()).inspect(|(_, stream)| echo(stream));
        let answers: BTreeSet<String> = connections.map(|(answer, _)| answer).collect();
        assert_eq!(Vec::from_iter(answers), ["11 sees 10.92.0.99", "12 sees 10.92.0.99"]);
        // The client uses one source port to reach the same backend through two different machines.
        publish(&[&one, &two, &three], &[&a], &IngressPort::default());
        let socket = udp_socket();
        for entry in [2, 3, 2] {
            socket.connect((ipv4(entry), 8080)).unwrap();
            wait_for_udp(&socket, ipv4(entry), 8080, "11 sees 10.92.0.99");
        }
        assert_eq!(examine(&three).repairs, []);
    }
}

#[test]
fn ingress_works_without_the_egress_hook_of_nftables() {
    let Some([one, two, three]) = machines(ipv4) else { return };
    one.change(|mesh| mesh.avoid_egress_hook());
    let backend = one.start(11);
    publish(&[&one, &two, &three], &[&backend], &IngressPort::default());
    for _ in 0..2 {
        for entry in [ipv4(2), ipv4(3)] {
            wait_for("an answer", || ask(entry, 8080).is_ok_and(|answer| answer == "11 sees 10.92.0.99"));
        }
        assert!(!one.namespace.run("nft list tables").contains("netdev"));
        one.namespace.run("ip link del sk0-in");
    }
}

#[test]
fn ingress_preserves_the_address_of_an_ipv6_client() {
    let Some([one, two]) = machines(ipv4) else { return };
    let both = [&one, &two];
    for (machine, peer) in [(&one, &two), (&two, &one)] {
        let addresses = peer.namespace.inside(|| peer.mesh.ipv6_addresses());
        machine.namespace.run("ip6tables -P FORWARD DROP");
        machine.change(|mesh| mesh.set_peer_ipv6(peer.number.into(), addresses));
    }
    let (dual, plain, socket) = (one.start_with_ipv6(11), one.start(12), udp_socket());
    let expect = |answer: &str| {
        wait_for(answer, || ask(ipv6(2), 8080).is_ok_and(|found| found == answer));
        echo(&open(ipv6(2), 8080).unwrap().1);
        wait_for_udp(&socket, ipv6(2), 8080, answer);
    };
    // If a backend has no IPv6, the relay on its machine forwards the IPv6 connections to it.
    for address in [Some(ipv6(2)), None] {
        for (backend, answer) in [(&plain, "12 sees 10.98.255.1"), (&dual, "11 sees fd92::63")] {
            publish(&both, &[backend], &IngressPort { address, ..IngressPort::default() });
            expect(answer);
            assert_eq!(is_refused(ask(ipv6(1), 8080)), address.is_some());
        }
    }
    for client in [&one.namespace, &two.namespace, &dual.namespace] {
        for entry in [ipv6(1), ipv6(2)] {
            wait_for("an answer over IPv6", || {
                client.ask(entry, 8080).is_ok_and(|text| text.starts_with("11 sees fd"))
            });
        }
    }
    let ask_loopback = || two.namespace.ask(Ipv6Addr::LOCALHOST, 8080);
    wait_for("an answer on the loopback address", || ask_loopback().is_ok_and(|text| text.starts_with("11 sees")));
    assert_eq!(examine(&one).repairs, []);
    for damage in ["ip link del sk0-in", "ip -6 rule del pref 100", "ip -6 route flush table 23387"] {
        one.namespace.run(damage);
        expect("11 sees fd92::63");
    }
}

#[test]
fn host_port_is_relayed_only_without_ipv6_backends() {
    let Some([alone]) = machines(|_| LOCALHOST.into()) else { return };
    let (a, id, socket) = (alone.start_with_ipv6(11), ContainerId::new("c11").unwrap(), udp_socket());
    let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| PublishedPort {
        published: 8080,
        target: 80,
        protocol,
        ..PublishedPort::default()
    });
    alone.namespace.inside(|| alone.network.publish_at(&id, a.gateway, &ports)).unwrap();
    let backends = vec![SocketAddrV6::new(a.gateway_ipv6.unwrap(), 80, 0, 0)];
    let direct = HostPort { address: Ipv6Addr::UNSPECIFIED, backends };
    for (host, answer) in [(Some(direct), "11 sees fd92::63"), (None, "11 sees 10.98.255.1")] {
        alone.change(|mesh| ports.iter().for_each(|port| mesh.set_host_port(port.protocol, 8080, host.clone())));
        wait_for(answer, || ask(ipv6(1), 8080).is_ok_and(|found| found == answer));
        wait_for_udp(&socket, ipv6(1), 8080, answer);
        assert_eq!(ask(ipv4(1), 8080).unwrap(), "11 sees 10.92.0.99");
    }
}

/// Returns an SCTP packet that begins a connection. *Source:* RFC 9260, 3 and appendix A.
fn sctp_init(source: u16, port: u16) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    let mut packet = [&source.to_be_bytes()[..], &port.to_be_bytes(), &[0; 8], &chunk].concat();
    let checksum = !packet.iter().fold(u32::MAX, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ (0x82f6_3b78 & (sum & 1).wrapping_neg()))
    });
    packet[8..12].copy_from_slice(&checksum.to_le_bytes());
    packet
}

#[test]
fn ingress_forwards_sctp_over_ipv6() {
    let Some([one, two]) = machines(ipv4) else { return };
    let a = one.start_with_ipv6(11);
    let ipv6_backends = vec![SocketAddrV6::new(a.gateway_ipv6.unwrap(), 80, 0, 0)];
    let local = IngressPort { backends: vec![a.backend()], ipv6_backends, ..IngressPort::default() };
    let remote = IngressPort { peers: vec![(1, 1)], ..IngressPort::default() };
    for (machine, peer, port) in [(&one, &two, local), (&two, &one, remote)] {
        let addresses = peer.namespace.inside(|| peer.mesh.ipv6_addresses());
        machine.change(|mesh| {
            mesh.set_peer_ipv6(peer.number.into(), addresses);
            mesh.set_port(Protocol::Sctp, 8080, Some(port));
        });
    }
    // The kernel may not support SCTP sockets. So a firewall rule in the container counts the
    // packets. The source port tells which machine the client has called.
    a.namespace.run("nft add table ip6 t; nft add chain ip6 t in '{ type filter hook input priority 0; }'");
    let socket = rustix::net::socket(AddressFamily::INET6, SocketType::RAW, Some(ipproto::SCTP)).unwrap();
    for (entry, source) in [(1, 5001), (2, 5002)] {
        let rule = format!("ip6 saddr fd92::63 meta l4proto sctp th sport {source} th dport 80 counter");
        a.namespace.run(&format!("nft add rule ip6 t in {rule}"));
        let (packet, target) = (sctp_init(source, 8080), SocketAddr::new(ipv6(entry), 0));
        wait_for(&rule, || {
            rustix::net::sendto(&socket, &packet, SendFlags::empty(), &target).unwrap();
            !a.namespace.run("nft list table ip6 t").contains("counter packets 0 ")
        });
    }
}

#[test]
fn ingress_port_is_reachable_for_every_kind_of_client() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, b) = (one.start(11), two.start(12));
    publish(&[&one, &two], &[&a], &IngressPort::default());
    let is_answered = |answer: std::io::Result<String>| answer.as_ref().is_ok_and(|text| text.starts_with("11 sees"));
    for (name, client) in [("1", &one.namespace), ("2", &two.namespace), ("a", &a.namespace), ("b", &b.namespace)] {
        for entry in [ipv4(1), ipv4(2)] {
            assert!(is_answered(client.ask(entry, 8080)), "from {name} to {entry}");
        }
    }
    for machine in [&one, &two] {
        assert!(is_answered(machine.namespace.ask(LOCALHOST, 8080)));
        assert!(is_answered(machine.namespace.ask(Ipv6Addr::LOCALHOST, 8080)));
        assert!(is_answered(ask(ipv6(machine.number), 8080)));
    }
    assert_eq!(two.namespace.ask(ipv4(2), 8080).unwrap(), "11 sees 10.92.0.2");
}

#[test]
fn ingress_port_can_have_an_ipv4_and_an_ipv6_address() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, both) = (one.start(11), [&one, &two]);
    let IpAddr::V6(second) = ipv6(1) else { unreachable!() };
    // The port's IPv4 address belongs to machine 2, and its IPv6 address to machine 1.
    let port = IngressPort { address: Some(ipv4(2)), ipv6_address: Some(second), ..IngressPort::default() };
    publish(&both, &[&a], &port);
    assert!(ask(ipv4(2), 8080).is_ok() && ask(ipv6(1), 8080).is_ok());
    assert!(is_refused(ask(ipv4(1), 8080)) && is_refused(ask(ipv6(2), 8080)));
}

#[test]
fn ingress_port_can_have_several_addresses_of_one_version() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, both) = (one.start(11), [&one, &two]);
    let IpAddr::V6(first) = ipv6(1) else { unreachable!() };
    let local = IngressPort { address: Some(LOCALHOST.into()), ipv6_address: Some(first), ..IngressPort::default() };
    publish(&both, &[&a], &IngressPort { further_addresses: vec![ipv4(2), ipv6(2)], ..local.clone() });
    assert!(two.namespace.ask(LOCALHOST, 8080).is_ok() && is_refused(ask(ipv4(1), 8080)));
    assert!([ipv4(2), ipv6(1), ipv6(2)].into_iter().all(|entry| ask(entry, 8080).is_ok()));

    publish(&both, &[&a], &local);
    assert!([ipv4(2), ipv6(2)].into_iter().all(|entry| is_refused(ask(entry, 8080))));
}

#[test]
fn ingress_port_can_be_limited_to_one_machine_or_address() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, both) = (one.start(11), [&one, &two]);
    publish(&both, &[&a], &IngressPort { is_local_only: true, ..IngressPort::default() });
    assert!(ask(ipv4(1), 8080).is_ok() && is_refused(ask(ipv4(2), 8080)) && is_refused(ask(ipv6(2), 8080)));

    publish(&both, &[&a], &IngressPort { address: Some(LOCALHOST.into()), ..IngressPort::default() });
    assert!(two.namespace.ask(LOCALHOST, 8080).is_ok());
    assert!([ipv4(1), ipv4(2), ipv6(2)].into_iter().all(|entry| is_refused(ask(entry, 8080))));

    // Publish the port only on the address of machine 2, which has no backend.
    publish(&both, &[&a], &IngressPort { address: Some(ipv4(2)), ..IngressPort::default() });
    assert!(ask(ipv4(2), 8080).is_ok() && is_refused(ask(ipv4(1), 8080)));

    // A peer cannot reach unpublished ports through the ingress device. An outside client cannot
    // reach the ingress addresses at all.
    let _server = one.namespace.inside(|| TcpListener::bind("0.0.0.0:22").unwrap());
    assert!(is_refused(two.namespace.ask([247, 90, 0, 1], 22)));
    run("ip route add 247.90.0.0/15 via 10.92.0.2");
    for peer in [1, 2] {
        let target = SocketAddr::from(([247, 90, 0, peer], 8080));
        assert!(TcpStream::connect_timeout(&target, Duration::from_millis(200)).is_err(), "{target}");
    }
}

#[test]
fn port_in_use_is_published_once_it_becomes_free() {
    let Some([alone]) = machines(|_| LOCALHOST.into()) else { return };
    let a = alone.start(11);
    alone.namespace.inside(|| {
        let server = TcpListener::bind("0.0.0.0:8080").unwrap();
        let port = IngressPort { backends: vec![a.backend()], ..IngressPort::default() };
        alone.mesh.set_port(Protocol::Tcp, 8080, Some(port));
        assert!(alone.mesh.apply().is_err());
        assert!(alone.mesh.port_problem(Protocol::Tcp, 8080).unwrap().contains("8080"));
        let client = TcpStream::connect((LOCALHOST, 8080)).unwrap();
        assert_eq!(server.accept().unwrap().1, client.local_addr().unwrap());
        drop((client, server));
        wait_for("the port", || alone.mesh.port_problem(Protocol::Tcp, 8080).is_none());
        assert!(ask(LOCALHOST, 8080).is_ok() && TcpListener::bind("0.0.0.0:8080").is_err());
        alone.mesh.set_port(Protocol::Tcp, 8080, None);
        alone.mesh.apply().unwrap();
        wait_for("the free port", || TcpListener::bind("0.0.0.0:8080").is_ok());
    });
}

#[test]
fn udp_flow_moves_to_the_new_backend() {
    let Some([one, two, three]) = machines(ipv4) else { return };
    let (a, b, socket) = (one.start(11), two.start(12), udp_socket());
    three.change(|mesh| mesh.set_port(Protocol::Tcp, 1, Some(IngressPort::default())));
    assert_eq!(ask_udp(&socket, ipv4(3), 8080), None);
    for (backend, name) in [(&a, 11), (&b, 12), (&one.start(13), 13), (&a, 11)] {
        publish(&[&one, &two, &three], &[backend], &IngressPort::default());
        wait_for_udp(&socket, ipv4(3), 8080, &format!("{name} sees 10.92.0.99"));
    }
}

#[test]
fn ingress_is_repaired_after_its_kernel_objects_are_deleted() {
    let Some([one, two]) = machines(ipv4) else { return };
    let a = one.start(11);
    publish(&[&one, &two], &[&a], &IngressPort::default());
    let entry: IpAddr = ipv4(2);
    for (machine, damage) in [
        (&one, "ip link del sk0-in"),
        (&one, "ip rule del pref 100"),
        (&one, "ip route flush table 23387"),
        (&one, "ip addr flush dev sk0-in"),
        (&two, "ip route del 247.90.0.0/15"),
        (&two, "ip link del sk0-in"),
    ] {
        machine.namespace.run(damage);
        // Connect the socket, so that it accepts only replies that come from the second machine.
        let socket = udp_socket();
        socket.connect((entry, 8080)).unwrap();
        wait_for(damage, || ask_udp(&socket, entry, 8080).is_some());
        machine.apply();
    }
    assert!(examine(&one).repairs.iter().any(|repair| repair.part == "ingress routes"));
}

#[test]
fn ingress_subnet_and_mtu_can_change() {
    let Some([one, two]) = machines(ipv4) else { return };
    let a = one.start(11);
    publish(&[&one, &two], &[&a], &IngressPort::default());
    let (subnet, gateway) = ("10.11.0.0/24".parse().unwrap(), [10, 11, 0, 1].into());
    for machine in [&one, &two] {
        let local = machine.local(IngressNetwork { subnet, gateway, mtu: Some(1200), is_encrypted: false });
        machine.change(|mesh| mesh.set_local(local));
    }
    wait_for("an answer", || ask(ipv4(2), 8080).is_ok_and(|answer| answer == "11 sees 10.92.0.99"));
    two.namespace.run("ip addr show sk0-in | grep -q 'inet 10.11.0.3/24' && ip link show sk0-in | grep -q 'mtu 1200'");
    two.namespace.run("! ip route show table main | grep -q 247.90");
}
