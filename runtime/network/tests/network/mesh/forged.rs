//! Tests that forged VXLAN packets do not enter an overlay.

use std::net::{IpAddr, UdpSocket};

use skep_network::mesh::{DEFAULT_PORT, Peer};

use super::machines::{VNI, ipv4, machines, udp_socket, wait_for_udp};
use super::pair;
use crate::support::wait_for;

/// Returns a VXLAN packet with a UDP datagram from container 11 to port 7 of container 12. The
/// datagram contains one byte.
fn packet(byte: u8) -> Vec<u8> {
    let vxlan = [[8, 0, 0, 0], (VNI << 8).to_be_bytes()].concat();
    let ethernet = [2, 0x53, 10, 5, 0, 12, 2, 0x53, 10, 5, 0, 11, 8, 0];
    let ip = [0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0x66, 0xb0, 10, 5, 0, 11, 10, 5, 0, 12];
    [&vxlan[..], &ethernet, &ip, &[0, 7, 0, 7, 0, 9, 0, 0, byte]].concat()
}

/// Opens a socket in the thread's network namespace.
pub(crate) fn bind(port: u16) -> UdpSocket {
    UdpSocket::bind(("::", port)).unwrap()
}

/// Sends the packet to the VXLAN port of a machine.
pub(crate) fn send(byte: u8, socket: &UdpSocket, target: IpAddr) {
    socket.send_to(&packet(byte), (target, DEFAULT_PORT)).unwrap();
}

/// Returns the next byte that has arrived at a socket.
pub(crate) fn received(socket: &UdpSocket) -> Option<u8> {
    let mut byte = [0];
    socket.set_nonblocking(true).unwrap();
    socket.recv(&mut byte).ok().map(|_| byte[0])
}

#[test]
fn forged_vxlan_packets_cannot_enter_an_overlay() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, b) = pair(&one, &two);
    let server = b.namespace.inside(|| UdpSocket::bind("0.0.0.0:7").unwrap());
    // Only the first sender is genuine. The other senders are an outside machine, two ordinary
    // users and two containers.
    let senders = [
        one.namespace.inside(|| bind(601)),
        bind(600),
        one.namespace.inside(|| bind(40_000)),
        two.namespace.inside(|| bind(40_000)),
        a.namespace.inside(|| bind(600)),
        b.namespace.inside(|| bind(600)),
    ];
    let mut arrived = Vec::new();
    // Send the packets several times. This gives a forged packet enough time to arrive if it is not
    // blocked.
    wait_for("the genuine packets", || {
        (0..).zip(&senders).for_each(|(byte, socket)| send(byte, socket, ipv4(2)));
        arrived.extend(std::iter::from_fn(|| received(&server)));
        arrived.len() >= 5
    });
    assert!(arrived.iter().all(|byte| *byte == 0), "{arrived:?}");
}

#[test]
fn genuine_vxlan_packets_are_accepted_from_any_source_port() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    // VXLAN picks one of 512 source ports per flow and direction. Open many flows to cover them.
    let ask = |_| wait_for_udp(&udp_socket(), [10, 5, 0, 12].into(), 80, "12 sees 10.5.0.11");
    a.namespace.inside(|| (0..1500).for_each(ask));
}

#[test]
fn peer_that_shares_no_network_cannot_send_into_an_overlay() {
    let Some([one, two, three]) = machines(ipv4) else { return };
    let (_a, b) = pair(&one, &two);
    let server = b.namespace.inside(|| UdpSocket::bind("0.0.0.0:7").unwrap());
    two.change(|mesh| mesh.set_peer(3, Some(Peer { address: ipv4(3), public_key: None, is_key_only: true })));
    let [genuine, other] = [&one, &three].map(|machine| machine.namespace.inside(|| bind(601)));
    let mut count = 0;
    wait_for("ten packets of the genuine peer", || {
        send(1, &other, ipv4(2));
        send(0, &genuine, ipv4(2));
        count += std::iter::from_fn(|| received(&server)).inspect(|byte| assert_eq!(*byte, 0)).count();
        count >= 10
    });
}
