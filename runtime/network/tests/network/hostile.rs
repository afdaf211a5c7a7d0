//! Tests that containers and neighbour machines cannot attack this machine or other containers.

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};

use skep_network::hardware_address;

use crate::support::{
    Container, Netns, REPLY_TIMEOUT, call_tcp, enter_test_machine, network, run, send_frame, serve, tcp, wait_for,
};
use crate::{GATEWAY, HOST, OUTSIDE};

const BEYOND: Ipv4Addr = Ipv4Addr::new(192, 168, 78, 2);

/// Hardware address of the bridge.
const BRIDGE: [u8; 6] = [2, b'S', 10, 99, 0, 1];

/// Returns the Internet checksum. *Source:* RFC 1071.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let words = bytes.chunks(2).map(|pair| u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |low| u32::from(*low)));
    let sum = words.sum::<u32>();
    let folded = (sum & 0xffff) + (sum >> 16);
    (!u16::try_from((folded & 0xffff) + (folded >> 16)).unwrap()).to_be_bytes()
}

/// Returns an Ethernet frame for the bridge. The frame contains a UDP datagram from `source` to the
/// gateway.
fn datagram(hardware: [u8; 6], source: Ipv4Addr) -> Vec<u8> {
    datagram_between((hardware, source), (BRIDGE, GATEWAY))
}

/// Returns an Ethernet frame that contains a UDP datagram for port 81. Each argument is a hardware
/// address and an IP address.
pub(super) fn datagram_between((hardware, source): ([u8; 6], Ipv4Addr), to: ([u8; 6], Ipv4Addr)) -> Vec<u8> {
    let mut header = vec![0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0];
    header.extend(source.octets().into_iter().chain(to.1.octets()));
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    let udp = [0x30, 0x39, 0, 81, 0, 9, 0, 0, b'?'];
    [&to.0[..], &hardware, &[8, 0], &header, &udp].concat()
}

/// Returns a frame with an ARP reply. The reply tells the bridge that `address` belongs to the
/// hardware address `hardware`. *Source:* RFC 826.
fn arp_reply(hardware: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    let kind = [0, 1, 8, 0, 6, 4, 0, 2];
    [&BRIDGE[..], &hardware, &[8, 6], &kind, &hardware, &address.octets(), &BRIDGE, &GATEWAY.octets()].concat()
}

/// Returns an IPv6 router advertisement, which offers the sender as the default gateway to all
/// neighbours. *Source:* RFC 4861, 4.2.
fn router_advertisement() -> Vec<u8> {
    let (source, all) =
        ("fe80::1".parse::<Ipv6Addr>().unwrap().octets(), "ff02::1".parse::<Ipv6Addr>().unwrap().octets());
    let mut offer = vec![134, 0, 0, 0, 64, 0, 0x07, 0x08, 0, 0, 0, 0, 0, 0, 0, 0];
    let sum = checksum(&[&source[..], &all, &[0, 0, 0, 16, 0, 0, 0, 58], &offer].concat());
    offer[2..4].copy_from_slice(&sum);
    let ethernet = [0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 1, 0x86, 0xdd];
    [&ethernet[..], &[0x60, 0, 0, 0, 0, 16, 58, 255], &source, &all, &offer].concat()
}

#[test]
fn router_advertisements_of_containers_are_ignored() {
    if !enter_test_machine() {
        return;
    }
    // With this setting, new interfaces accept router advertisements even while they forward
    // packets.
    run("echo 2 > /proc/sys/net/ipv6/conf/default/accept_ra");
    let neighbour = Netns::outside();
    // Retry, because the kernel brings up a new link asynchronously and drops frames until then.
    wait_for("a route from a neighbour", || {
        neighbour.inside(|| send_frame(&router_advertisement()));
        run("ip -6 route show default").contains("out77")
    });
    run("ip link del out77");
    let network = network();
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    a.netns.inside(|| send_frame(&router_advertisement()));
    // The frame was sent before this TCP call. So when the reply arrives, the kernel has already
    // processed the frame.
    assert_eq!(a.netns.inside(|| call_tcp(b.lease.address, 80)).as_deref(), Some("b"));
    let routes = "ip -6 route show default; ip -6 addr show scope global";
    assert_eq!((run(routes), b.netns.inside(|| run(routes))), (String::new(), String::new()));
    let values = run("cd /proc/sys/net/ipv6/conf/sktest0; cat accept_ra accept_redirects disable_ipv6");
    assert_eq!(values, "0\n0\n1\n");
    assert_eq!(b.netns.inside(|| run("cat /proc/sys/net/ipv6/conf/eth0/disable_ipv6")), "1\n");
    network.remove_all().unwrap();
}

#[test]
fn new_bridge_port_ignores_router_advertisements_and_later_loses_ipv6() {
    if !enter_test_machine() {
        return;
    }
    run("echo 2 > /proc/sys/net/ipv6/conf/default/accept_ra");
    let network = network();
    let a = Container::start(&network, "a");
    assert_eq!(call_tcp(a.lease.address, 80).as_deref(), Some("a"));
    a.netns.inside(|| send_frame(&[&[0x01, 0x80, 0xc2, 0, 0, 0x0e], &router_advertisement()[6..]].concat()));
    assert_eq!(call_tcp(a.lease.address, 80).as_deref(), Some("a"));
    assert_eq!(run("ip -6 route show default"), "");
    wait_for("a port without IPv6", || {
        network.reconcile().unwrap();
        run("cat /proc/sys/net/ipv6/conf/sk???????????/disable_ipv6") == "1\n"
    });
    network.remove_all().unwrap();
}

#[test]
fn containers_cannot_forge_their_source_address() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let a = Container::start(&network, "a");
    let own = a.lease.address.octets();
    let hardware = [2, b'S', own[0], own[1], own[2], own[3]];
    let service = UdpSocket::bind("0.0.0.0:81").unwrap();
    service.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    for source in ["127.0.0.1", "127.0.0.2", "10.99.0.1", "192.168.77.9", "224.0.0.1", "255.255.255.255"] {
        a.netns.inside(|| send_frame(&datagram(hardware, source.parse().unwrap())));
    }
    a.netns.inside(|| send_frame(&datagram(hardware, a.lease.address)));
    let (_, sender) = service.recv_from(&mut [0; 8]).unwrap();
    assert_eq!(sender.ip(), a.lease.address, "only the last datagram has an allowed address");
    run("nft flush chain ip sktest guard");
    a.netns.inside(|| send_frame(&datagram(hardware, "127.0.0.2".parse().unwrap())));
    let (_, sender) = service.recv_from(&mut [0; 8]).unwrap();
    assert_eq!(sender.ip().to_string(), "127.0.0.2", "without the rules, the datagram arrives");
    network.remove_all().unwrap();
}

#[test]
fn container_cannot_use_the_address_of_another_container() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    let hardware = |of: &Container| {
        let [w, x, y, z] = of.lease.address.octets();
        [2, b'S', w, x, y, z]
    };
    let service = UdpSocket::bind("0.0.0.0:81").unwrap();
    service.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    for _ in 0..2 {
        a.netns.inside(|| {
            send_frame(&datagram(hardware(&a), b.lease.address));
            send_frame(&datagram(hardware(&b), b.lease.address));
            send_frame(&datagram(hardware(&b), a.lease.address));
            send_frame(&arp_reply(hardware(&a), b.lease.address));
            send_frame(&arp_reply(hardware(&a), GATEWAY));
            send_frame(&datagram(hardware(&a), a.lease.address));
        });
        let (_, sender) = service.recv_from(&mut [0; 8]).unwrap();
        assert_eq!(sender.ip(), a.lease.address, "only the last datagram has an allowed address");
        let neighbours = run("ip neigh show dev sktest0");
        assert!(!neighbours.contains(&format!("{} lladdr 02:53:0a:63:00:02", b.lease.address)), "{neighbours}");
        assert_eq!(call_tcp(b.lease.address, 80).as_deref(), Some("b"));
        run("nft delete table bridge sktest");
        network.reconcile().unwrap();
    }
    run("nft flush chain bridge sktest guard");
    a.netns.inside(|| send_frame(&datagram(hardware(&a), b.lease.address)));
    let (_, sender) = service.recv_from(&mut [0; 8]).unwrap();
    assert_eq!(sender.ip(), b.lease.address, "without the rules, the datagram arrives");
    network.release(&b.id).unwrap();
    assert_eq!(run("nft list set bridge sktest own").matches("10.99.0.").count(), 1);
    network.remove_all().unwrap();
}

/// Checks that the bridge drops a forged datagram, although `disguise` has changed its frame.
fn assert_disguise_fails(disguise: impl Fn(&[u8]) -> Vec<u8>) {
    run("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter");
    let network = network();
    let a = Container::start(&network, "a");
    let (hardware, victim) = (hardware_address(a.lease.address), Ipv4Addr::new(10, 99, 0, 77));
    let forged = disguise(&datagram(hardware, victim));
    let service = UdpSocket::bind("0.0.0.0:81").unwrap();
    service.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    assert_eq!(call_tcp(a.lease.address, 80).as_deref(), Some("a"));
    let first_sender = || {
        a.netns.inside(|| [&forged, &datagram(hardware, a.lease.address)].map(|frame| send_frame(frame)));
        service.recv_from(&mut [0; 8]).unwrap().1.ip()
    };
    assert_eq!(first_sender(), a.lease.address, "{forged:02x?}");
    run("nft flush chain bridge sktest guard");
    assert_eq!(first_sender(), victim, "without the rules, the datagram arrives: {forged:02x?}");
    network.remove_all().unwrap();
}

#[test]
fn link_local_frames_do_not_reach_the_machine() {
    if !enter_test_machine() {
        return;
    }
    for last in [0x00, 0x02, 0x03, 0x0e, 0x0f] {
        assert_disguise_fails(|frame| [&[0x01, 0x80, 0xc2, 0, 0, last], &frame[6..]].concat());
    }
}

#[test]
fn port_that_lets_link_local_frames_pass_is_repaired() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let _container = Container::start(&network, "a");
    let port = "$(basename /proc/sys/net/ipv4/conf/sk???????????)";
    let is_protected = || run(&format!("ip -d link show {port}")).contains("group_fwd_mask 0xfffd");
    run(&format!("ip link set {port} type bridge_slave group_fwd_mask 0"));
    assert!(!is_protected());
    wait_for("a repaired port", || {
        network.reconcile().unwrap();
        is_protected()
    });
    network.remove_all().unwrap();
}

#[test]
fn vlan_tags_do_not_hide_a_forged_address() {
    if !enter_test_machine() {
        return;
    }
    let (inner, outer) = ([0x81, 0, 0, 0], [0x88, 0xa8, 0, 0]);
    for tags in [&[inner][..], &[outer], &[inner, inner], &[outer, inner], &[inner, outer], &[inner; 3]] {
        assert_disguise_fails(|frame| [&frame[..12], tags.as_flattened(), &frame[12..]].concat());
    }
}

/// The kernel deletes a container's veth pair when the container ends. This test simulates a
/// reconcile that runs after this deletion, but before the container is released.
#[test]
fn firewall_forgets_the_addresses_of_a_deleted_interface() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let (a, _b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    network.reconcile().unwrap();
    a.netns.inside(|| run("ip link del eth0"));
    network.reconcile().unwrap();
    network.release(&a.id).unwrap();
    assert_eq!(run("nft list set bridge sktest own").matches("10.99.0.").count(), 1);
    network.remove_all().unwrap();
}

#[test]
fn machine_does_not_forward_packets_between_its_neighbours() {
    if !enter_test_machine() {
        return;
    }
    let (near, far) = (Netns::outside(), Netns::neighbour(78));
    near.inside(|| run("ip route add 192.168.78.0/24 via 192.168.77.1"));
    far.inside(|| run("ip route add 192.168.77.0/24 via 192.168.78.1"));
    let settings = || run("grep . /proc/sys/net/ipv4/conf/*/forwarding");
    let before = settings();
    near.inside(|| serve("near"));
    far.inside(|| serve("far"));
    let network = network();
    let a = Container::start(&network, "a");
    network.publish(&a.id, a.lease, &[tcp(8080)]).unwrap();
    for _ in 0..2 {
        assert_eq!(
            a.netns.inside(|| [OUTSIDE, BEYOND].map(|to| call_tcp(to, 80))),
            ["near", "far"].map(|n| Some(n.to_owned()))
        );
        assert_eq!(near.inside(|| call_tcp(HOST, 8080)).as_deref(), Some("a"));
        assert_eq!(near.inside(|| call_tcp(BEYOND, 80)), None);
        network.reconcile().unwrap();
    }
    network.remove_all().unwrap();
    assert_eq!(near.inside(|| call_tcp(BEYOND, 80)), None);
    assert_eq!(settings(), before);
}

/// Creates a network namespace that represents a virtual machine, and connects the namespace to a
/// bridge of this machine.
fn virtual_machine(bridge: &str, address: &str, name: &'static str) -> Netns {
    let netns = Netns::new();
    run(&format!("ip link add {name} type veth peer name eth0 netns {}", netns.path()));
    run(&format!("ip link set {name} master {bridge} up"));
    netns.inside(|| run(&format!("ip addr add {address}/24 dev eth0 && ip link set eth0 up")));
    netns.inside(|| serve(name));
    netns
}

/// With `bridge-nf-call-iptables`, the kernel treats frames within a bridge like forwarded packets.
/// Skep must not drop these frames.
#[test]
fn virtual_machines_on_another_bridge_reach_each_other() {
    if !enter_test_machine() {
        return;
    }
    run("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    run("ip link add virbr0 type bridge && ip addr add 192.168.80.1/24 dev virbr0 && ip link set virbr0 up");
    let (one, _two) =
        (virtual_machine("virbr0", "192.168.80.2", "one"), virtual_machine("virbr0", "192.168.80.3", "two"));
    let network = network();
    let _a = Container::start(&network, "a");
    let call = |from: &Netns, to: &str| from.inside(|| call_tcp(to.parse::<Ipv4Addr>().unwrap(), 80));
    assert_eq!(call(&one, "192.168.80.3").as_deref(), Some("two"));
    run("ip link add virbr1 type bridge && ip addr add 192.168.81.1/24 dev virbr1 && ip link set virbr1 up");
    let (three, _four) =
        (virtual_machine("virbr1", "192.168.81.2", "three"), virtual_machine("virbr1", "192.168.81.3", "four"));
    network.reconcile().unwrap();
    assert_eq!(call(&three, "192.168.81.3").as_deref(), Some("four"), "the bridge is newer than the network");
    one.inside(|| run("ip route add 192.168.81.0/24 via 192.168.80.1"));
    three.inside(|| run("ip route add 192.168.80.0/24 via 192.168.81.1"));
    assert_eq!(call(&one, "192.168.81.2"), None, "the machine does not connect two bridges");
    network.remove_all().unwrap();
}

#[test]
fn machine_that_was_already_a_router_keeps_forwarding_packets() {
    for switch in ["ip_forward", "conf/out77/forwarding"] {
        if !enter_test_machine() {
            return;
        }
        let (near, far) = (Netns::outside(), Netns::neighbour(78));
        near.inside(|| run("ip route add 192.168.78.0/24 via 192.168.77.1"));
        far.inside(|| run("ip route add 192.168.77.0/24 via 192.168.78.1"));
        far.inside(|| serve("far"));
        run(&format!("echo 1 > /proc/sys/net/ipv4/{switch}; echo 1 > /proc/sys/net/ipv4/conf/out78/forwarding"));
        let network = network();
        let reaches = || near.inside(|| call_tcp(BEYOND, 80)).is_some();
        let _a = Container::start(&network, "a");
        assert!(reaches(), "{switch}");
        network.reconcile().unwrap();
        assert!(reaches(), "{switch}");
        network.remove_all().unwrap();
        assert!(reaches(), "{switch}");
    }
}

#[test]
fn packet_forwarding_enabled_by_the_operator_stays_enabled() {
    if !enter_test_machine() {
        return;
    }
    let (near, far) = (Netns::outside(), Netns::neighbour(78));
    near.inside(|| run("ip route add 192.168.78.0/24 via 192.168.77.1"));
    far.inside(|| run("ip route add 192.168.77.0/24 via 192.168.78.1"));
    far.inside(|| serve("far"));
    let network = network();
    let _a = Container::start(&network, "a");
    run("echo 1 > /proc/sys/net/ipv4/ip_forward");
    network.reconcile().unwrap();
    assert_eq!(near.inside(|| call_tcp(BEYOND, 80)).as_deref(), Some("far"));
    network.remove_all().unwrap();
    assert_eq!(near.inside(|| call_tcp(BEYOND, 80)).as_deref(), Some("far"));
}
