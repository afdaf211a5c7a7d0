//! Tests three kinds of published ports: ports on a single address of the machine, IPv6 ports, and
//! SCTP ports.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto};
use skep_network::{NetworkError, Protocol, PublishedPort};

use crate::support::{
    Container, Netns, REPLY_TIMEOUT, call_tcp, call_udp, count_answers, enter_test_machine, enter_test_machine_alone,
    network, probe_udp, run, tcp, udp, wait_for,
};
use crate::{GATEWAY, HOST, LOCALHOST, pair};

const LOCALHOST6: Ipv6Addr = Ipv6Addr::LOCALHOST;
const HOST6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1);
const SECOND6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x11);

fn on(address: impl Into<IpAddr>, port: PublishedPort) -> PublishedPort {
    PublishedPort { address: Some(address.into()), ..port }
}

/// Creates a neighbour machine with IPv4 and IPv6. Also gives two IPv6 addresses to the test
/// machine.
fn neighbour() -> Netns {
    let netns = Netns::outside();
    run("ip addr add fd77::1/64 dev out77 nodad && ip addr add fd77::11/64 dev out77 nodad");
    netns.inside(|| run("ip addr add fd77::2/64 dev eth0 nodad"));
    netns
}

#[test]
fn port_is_reachable_only_on_its_published_address() {
    if !enter_test_machine() {
        return;
    }
    let (network, neighbour) = (network(), neighbour());
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    network.publish(&a.id, a.lease, &[on(LOCALHOST, tcp(8080)), on(LOCALHOST, udp(8080))]).unwrap();
    network.publish(&b.id, b.lease, &[on(HOST, tcp(8080)), on(HOST, udp(8080))]).unwrap();
    let udp_answer = |address: Ipv4Addr| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        if address == GATEWAY { probe_udp(&socket, address, 8080) } else { call_udp(&socket, address, 8080) }
    };
    for (address, name) in [(LOCALHOST, Some("a")), (HOST, Some("b")), (GATEWAY, None)] {
        assert_eq!(call_tcp(address, 8080).as_deref(), name, "{address}");
        assert_eq!(udp_answer(address).as_deref(), name, "{address}");
    }
    assert_eq!(call_tcp(LOCALHOST6, 8080), None);
    neighbour.inside(|| {
        assert_eq!(call_tcp(HOST, 8080).as_deref(), Some("b"));
        assert_eq!(udp_answer(HOST).as_deref(), Some("b"));
        assert_eq!(call_tcp(HOST6, 8080), None);
    });
    assert_eq!(a.netns.inside(|| (call_tcp(GATEWAY, 8080), call_tcp(HOST, 8080))), (None, Some("b".to_owned())));
    let map = run("nft list map ip sktest address_ports");
    assert!(map.contains("127.0.0.1 . tcp . 8080 : goto tcp-127.0.0.1-8080"), "{map}");
    assert!(run("nft list chain ip sktest output").contains("ip daddr . meta l4proto . th dport vmap @address_ports"));
    // Other programs can still use the port on other addresses.
    drop(TcpListener::bind((GATEWAY, 8080)).unwrap());
    assert!(TcpListener::bind((HOST, 8080)).is_err());
    network.unpublish(&b.id).unwrap();
    assert_eq!((call_tcp(HOST, 8080), call_tcp(LOCALHOST, 8080).as_deref()), (None, Some("a")));
    network.remove_all().unwrap();
}

#[test]
fn neighbour_machine_cannot_reach_a_port_published_on_loopback() {
    if !enter_test_machine() {
        return;
    }
    let (network, neighbour) = (network(), neighbour());
    let a = Container::start(&network, "a");
    network.publish(&a.id, a.lease, &[on(LOCALHOST, tcp(8080))]).unwrap();
    // Simulate a program that enables `route_localnet` for all interfaces.
    run("echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet");
    neighbour.inside(|| {
        run("ip addr del 127.0.0.1/8 dev lo; ip route add 127.0.0.0/8 via 192.168.77.1; echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet");
        assert_eq!(call_tcp(LOCALHOST, 8080), None);
    });
    assert_eq!(call_tcp(LOCALHOST, 8080).as_deref(), Some("a"));
    network.remove_all().unwrap();
}

#[test]
fn port_on_an_unusable_address_is_rejected() {
    if !enter_test_machine_alone() {
        return;
    }
    let network = network();
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    network.publish(&a.id, a.lease, &[on(LOCALHOST, tcp(8080)), tcp(8081)]).unwrap();
    let sctp = PublishedPort { protocol: Protocol::Sctp, ..tcp(9) };
    let cases = [
        (tcp(8080), "publish port 8080/tcp: a process of this machine already uses it"),
        (on(GATEWAY, tcp(8081)), "publish port 10.99.0.1:8081/tcp: a process of this machine already uses it"),
        (on(LOCALHOST6, tcp(8081)), "publish port [::1]:8081/tcp: a process of this machine already uses it"),
        (on([10, 1, 2, 3], udp(53)), "publish port 10.1.2.3:53/udp: this machine does not have this address"),
        (on(HOST6, tcp(53)), "publish port [fd77::1]:53/tcp: this machine does not have this address"),
        (on(LOCALHOST6, sctp), "publish port [::1]:9/sctp: SCTP ports can only have an IPv4 address"),
    ];
    for (port, text) in cases {
        let error = network.publish(&b.id, b.lease, &[tcp(8090), port]).unwrap_err();
        assert!(error.to_string().starts_with(text), "{error}");
        drop(TcpListener::bind("[::]:8090").expect("no port is reserved"));
    }
    network.publish(&b.id, b.lease, &[on(GATEWAY, tcp(8080)), tcp(8081)]).unwrap();
    assert_eq!(count_answers(LOCALHOST, 8081, 10), [5, 5]);
    network.remove_all().unwrap();
}

#[test]
fn automatically_chosen_ports_are_freed_if_publishing_fails() {
    if !enter_test_machine_alone() {
        return;
    }
    run("echo 40000 40003 > /proc/sys/net/ipv4/ip_local_port_range");
    let network = network();
    let a = Container::start(&network, "a");
    let _other = TcpListener::bind("127.0.0.1:8081").unwrap();
    for _ in 0..4 {
        let error = network.publish(&a.id, a.lease, &[tcp(0), tcp(0), tcp(8081)]).unwrap_err();
        assert!(matches!(error, NetworkError::PortInUse { port: 8081, .. }), "{error}");
    }
    let ports = network.publish(&a.id, a.lease, &[tcp(0); 4]).unwrap();
    let mut numbers: Vec<u16> = ports.iter().map(|port| port.published).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [40_000, 40_001, 40_002, 40_003]);
    // Restore the port range, because the relay needs a free port to connect to the container.
    run("echo 32768 60999 > /proc/sys/net/ipv4/ip_local_port_range");
    assert_eq!(call_tcp(LOCALHOST6, 40_001).as_deref(), Some("a"));
    network.remove_all().unwrap();
}

#[test]
fn published_ports_answer_over_ipv6() {
    if !enter_test_machine_alone() {
        return;
    }
    let (network, neighbour) = (network(), neighbour());
    let (a, _b) = pair(&network, &[tcp(8080), udp(8080)]);
    for address in [LOCALHOST6, HOST6] {
        assert_eq!(count_answers(address, 8080, 10), [5, 5], "{address}");
    }
    assert_eq!(neighbour.inside(|| count_answers(HOST6, 8080, 10)), [5, 5]);
    // A UDP client accepts a reply only from the address to which it sent the request.
    neighbour.inside(|| {
        for address in [HOST6, SECOND6] {
            let client = UdpSocket::bind("[::]:0").unwrap();
            client.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
            client.connect(SocketAddr::new(address.into(), 8080)).unwrap();
            let answers = [(); 3].map(|()| {
                client.send(b"?").unwrap();
                client.recv(&mut [0; 8]).unwrap()
            });
            assert_eq!(answers, [1, 1, 1]);
        }
    });
    let client = UdpSocket::bind("[::]:0").unwrap();
    let first = call_udp(&client, LOCALHOST6, 8080).unwrap();
    assert_eq!(call_udp(&client, LOCALHOST6, 8080), Some(first), "a client stays with its container");
    for _ in 0..5 {
        network.unpublish(&a.id).unwrap();
        network.publish(&a.id, a.lease, &[tcp(8081), udp(8081)]).expect("the ports are free again immediately");
    }
    assert_eq!(count_answers(LOCALHOST6, 8080, 10), [0, 10]);
    assert_eq!(call_udp(&client, LOCALHOST6, 8080).as_deref(), Some("b"));
    assert!(TcpListener::bind("[::]:8080").is_err());
    network.remove_all().unwrap();
    assert_eq!(call_tcp(LOCALHOST6, 8080), None);
    drop(TcpListener::bind("[::]:8080").unwrap());
}

#[test]
fn port_is_reachable_only_on_its_published_ipv6_address() {
    if !enter_test_machine() {
        return;
    }
    let (network, _neighbour) = (network(), neighbour());
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    network.publish(&a.id, a.lease, &[on(HOST6, tcp(8080))]).unwrap();
    network.publish(&b.id, b.lease, &[on(LOCALHOST6, tcp(8080)), on(Ipv4Addr::UNSPECIFIED, tcp(8081))]).unwrap();
    assert_eq!(call_tcp(HOST6, 8080).as_deref(), Some("a"));
    assert_eq!(call_tcp(LOCALHOST6, 8080).as_deref(), Some("b"));
    assert_eq!((call_tcp(SECOND6, 8080), call_tcp(LOCALHOST, 8080)), (None, None));
    assert_eq!((call_tcp(LOCALHOST, 8081).as_deref(), call_tcp(LOCALHOST6, 8081)), (Some("b"), None));
    network.remove_all().unwrap();
}

/// Returns an SCTP packet that begins a connection. *Source:* RFC 9260, 3 and appendix A.
fn sctp_init(port: u16) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    let mut packet = [&[0x30, 0x39][..], &port.to_be_bytes(), &[0; 8], &chunk].concat();
    let checksum = !packet.iter().fold(u32::MAX, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ (0x82f6_3b78 & (sum & 1).wrapping_neg()))
    });
    packet[8..12].copy_from_slice(&checksum.to_le_bytes());
    packet
}

#[test]
fn published_sctp_port_is_reachable() {
    if !enter_test_machine() {
        return;
    }
    let (network, neighbour) = (network(), neighbour());
    let a = Container::start(&network, "a");
    let sctp = PublishedPort { protocol: Protocol::Sctp, ..tcp(8080) };
    network.publish(&a.id, a.lease, &[sctp]).unwrap();
    // The kernel may not support SCTP sockets. So a firewall rule in the container counts the
    // packets.
    a.netns.inside(|| {
        run("nft add table ip t; nft add chain ip t in '{ type filter hook input priority 0; }'");
        run("nft add rule ip t in meta l4proto sctp th dport 80 counter");
    });
    neighbour.inside(|| {
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::SCTP)).unwrap();
        rustix::net::sendto(&socket, &sctp_init(8080), SendFlags::empty(), &SocketAddr::from((HOST, 0))).unwrap();
    });
    wait_for("the packet", || a.netns.inside(|| run("nft list table ip t")).contains("counter packets 1"));
    network.remove_all().unwrap();
}

#[test]
fn publishing_with_a_port_range_picks_the_first_free_port() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    let _other_program = TcpListener::bind("0.0.0.0:8080").unwrap();
    let range = PublishedPort { last_choice: 8083, ..tcp(8080) };
    assert_eq!(network.publish(&a.id, a.lease, &[range, tcp(8081)]).unwrap(), [tcp(8082), tcp(8081)]);
    assert_matches!(network.publish(&b.id, b.lease, &[range, range]), Err(NetworkError::PortInUse { .. }));
    assert_eq!(network.publish(&b.id, b.lease, &[range]).unwrap(), [tcp(8083)]);
    assert_eq!(call_tcp(LOCALHOST, 8083).as_deref(), Some("b"));
    network.remove_all().unwrap();
}
