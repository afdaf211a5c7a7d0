//! Tests encrypted overlays. The tests use the kernel's WireGuard if it is available.

use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, socket};
use skep_network::mesh::Peer;

use super::machines::{
    Container, Machine, announce, ask_udp, echo, ipv4, ipv6, machines, machines_alone, open, udp_socket,
};
use super::{examine, forged};
use crate::support::wait_for;

const SERVER: [u8; 4] = [10, 5, 0, 12];

/// Tells `machine` the public key of the machine `other`.
fn give_key(machine: &Machine, other: &Machine, address: fn(u8) -> IpAddr) {
    let peer = Peer { address: address(other.number), public_key: other.mesh.public_key(), is_key_only: false };
    machine.mesh.set_peer(other.number.into(), Some(peer));
}

/// Starts two containers on an encrypted overlay. Their addresses end in 11 and 12.
fn pair(one: &Machine, two: &Machine) -> (Container, Container) {
    let (a, b) = (one.start_with(11, true), two.start_with(12, true));
    announce(&[one, two], &[&a, &b]);
    (a, b)
}

fn is_answered(client: &Container) -> bool {
    ask_udp(&client.namespace.inside(udp_socket), SERVER, 80).is_some()
}

/// Captures all Ethernet frames that pass through the simulated switch.
struct Capture(OwnedFd);

impl Capture {
    fn start() -> Self {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Self(socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll).unwrap())
    }

    /// Checks that all frames are encrypted: none contains the server's hardware address in clear
    /// text. Returns the number of frames.
    fn check(&self) -> usize {
        let (mut frame, mut frames) = ([0; 2048], 0);
        while let Ok(length) = recv(self.0.as_raw_fd(), &mut frame, MsgFlags::empty()) {
            assert!(!frame[..length].windows(6).any(|bytes| bytes == [2, 0x53, 10, 5, 0, 12]), "a frame was in clear");
            frames += 1;
        }
        frames
    }
}

#[test]
fn encrypted_overlay_never_falls_back_to_plain_text() {
    for (address, mtu) in [(ipv4 as fn(u8) -> IpAddr, 1370), (ipv6, 1350)] {
        let Some([one, two]) = machines(address) else { return };
        let capture = Capture::start();
        let (a, _b) = pair(&one, &two);
        assert_eq!(one.mesh.overlay_mtu(true), mtu);
        assert!(!is_answered(&a));
        give_key(&one, &two, address);
        give_key(&two, &one, address);
        for damage in ["true", "ip link set sk0-wg down", "ip link del sk0-wg"] {
            one.namespace.run(damage);
            wait_for(damage, || is_answered(&a));
            one.apply();
            echo(&a.namespace.inside(|| open(SERVER, 80)).unwrap().1);
            assert!(capture.check() > 0);
        }
        let is_complete = |path: &skep_network::mesh::PeerPath| path.passed_size == path.wanted_size;
        wait_for("both paths", || examine(&one).paths.iter().filter(|path| is_complete(path)).count() == 2);
    }
}

#[test]
fn unencrypted_packet_cannot_enter_an_encrypted_overlay() {
    let Some([one, two]) = machines(ipv6) else { return };
    give_key(&one, &two, ipv6);
    give_key(&two, &one, ipv6);
    let (a, b) = pair(&one, &two);
    let server = b.namespace.inside(|| UdpSocket::bind("0.0.0.0:7").unwrap());
    let root = one.namespace.inside(|| forged::bind(600));
    let mut arrived = Vec::new();
    wait_for("the genuine packets", || {
        forged::send(1, &root, ipv6(2));
        a.namespace.inside(|| udp_socket().send_to(&[0], (IpAddr::from(SERVER), 7)).unwrap());
        arrived.extend(std::iter::from_fn(|| forged::received(&server)));
        arrived.len() >= 5
    });
    assert!(arrived.iter().all(|byte| *byte == 0), "{arrived:?}");
}

#[test]
fn encrypted_connection_survives_a_daemon_restart() {
    let Some([one, mut two]) = machines_alone(ipv4) else { return };
    give_key(&one, &two, ipv4);
    give_key(&two, &one, ipv4);
    let (a, _b) = pair(&one, &two);
    let (_, stream) = a.namespace.inside(|| open(SERVER, 80)).unwrap();
    let key = two.mesh.public_key();
    two.restart();
    two.namespace.inside(|| {
        two.set_peers(&two.mesh);
        give_key(&two, &one, ipv4);
        two.set_overlay(true);
        two.mesh.set_endpoints(super::OVERLAY, "all", vec![a.endpoint.clone()]);
        two.mesh.set_complete();
    });
    two.apply();
    echo(&stream);
    assert_eq!(two.mesh.public_key(), key);
    two.namespace.inside(|| two.mesh.remove_all()).unwrap();
    assert!(two.mesh.public_key() != key && !two.namespace.run("ip link").contains("sk0-wg"));
}
