//! Tests the fast path, which moves packets between containers without the bridge.

use std::net::{Ipv4Addr, UdpSocket};

use skep_network::NetworkSpec;

use super::hostile::datagram_between;
use super::networks::{Member, bridge, on};
use super::support::{REPLY_TIMEOUT, enter_test_machine, finish_setup, network, run, send_frame, tcp};

/// Returns whether a request from `client` to `server` and its reply pass a bridge.
pub(super) fn takes_the_bridge(client: &Member, (server, name): (&Member, &str)) -> bool {
    run("nft 'add table bridge count; add chain bridge count syns { type filter hook forward priority 0; }; \
         flush chain bridge count syns; add rule bridge count syns tcp flags & syn == syn counter'");
    client.assert_reaches(server.address(), 80, name);
    let counter = run("nft list chain bridge count syns");
    assert!(!counter.contains("packets 1 "), "only one direction passes the bridge");
    !counter.contains("packets 0 ")
}

fn addresses(member: &Member) -> ([u8; 6], Ipv4Addr) {
    (member.endpoints[0].mac, member.endpoints[0].ipv4)
}

#[test]
fn packets_between_containers_bypass_the_bridge() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let [a, b] = ["a", "b"].map(|name| Member::start(&network, name, &[on(&bridge(1))]));
    run("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    let is_tracked = || run("conntrack -L").contains(&format!("dst={} ", b.address()));
    assert!(takes_the_bridge(&a, (&b, "b")) && is_tracked());
    finish_setup(&network);
    assert!(!is_tracked());
    assert!(!takes_the_bridge(&a, (&b, "b")));

    let new = Member::start(&network, "new", &[on(&bridge(1))]);
    assert!(takes_the_bridge(&a, (&new, "new")) && takes_the_bridge(&new, (&a, "a")));
    finish_setup(&network);
    assert!(!takes_the_bridge(&a, (&new, "new")));

    network.publish_at(&b.id, b.endpoints[0].ipv4, &[tcp(8080)]).unwrap();
    for bridged in [0, 1] {
        run(&format!("echo {bridged} > /proc/sys/net/bridge/bridge-nf-call-iptables"));
        a.assert_reaches([10, 1, 0, 1], 8080, "b");
    }

    network.turn_off_fast_path();
    finish_setup(&network);
    assert!(takes_the_bridge(&a, (&b, "b")));
    network.remove_all().unwrap();
}

#[test]
fn fast_path_does_not_deliver_forged_packets() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let [a, b, c] = ["a", "b", "c"].map(|name| Member::start(&network, name, &[on(&bridge(1))]));
    let stranger = Member::start(&network, "stranger", &[on(&bridge(2))]);
    finish_setup(&network);
    let service = b.netns.inside(|| UdpSocket::bind("0.0.0.0:81").unwrap());
    service.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let (own, victim) = (addresses(&a), addresses(&c));
    for source in [victim, (own.0, victim.1), (victim.0, own.1), ([0; 6], own.1)] {
        a.netns.inside(|| send_frame(&datagram_between(source, addresses(&b))));
    }
    stranger.netns.inside(|| send_frame(&datagram_between(addresses(&stranger), addresses(&b))));
    let last = Member::start(&network, "last", &[on(&bridge(1))]);
    finish_setup(&network);
    last.assert_reaches(b.address(), 80, "b");
    last.netns.inside(|| send_frame(&datagram_between(addresses(&last), addresses(&b))));
    assert_eq!(service.recv_from(&mut [0; 8]).unwrap().1.ip(), last.address(), "all earlier datagrams were forged");
    network.remove_all().unwrap();
}

#[test]
fn isolated_containers_get_no_fast_path() {
    if !enter_test_machine() {
        return;
    }
    let (network, isolated) = (network(), NetworkSpec { isolates_containers: true, ..bridge(1) });
    let [a, b] = ["a", "b"].map(|name| Member::start(&network, name, &[on(&isolated)]));
    finish_setup(&network);
    let service = b.netns.inside(|| UdpSocket::bind("0.0.0.0:81").unwrap());
    service.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    a.netns.inside(|| send_frame(&datagram_between(addresses(&a), addresses(&b))));
    UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"?", (b.address(), 81)).unwrap();
    assert_eq!(service.recv_from(&mut [0; 8]).unwrap().1.ip().to_string(), "10.1.0.1");
    network.remove_all().unwrap();
}

#[test]
fn new_daemon_replaces_the_filters_of_the_old_daemon() {
    if !enter_test_machine() {
        return;
    }
    let old = network();
    let [a, b] = ["a", "b"].map(|name| Member::start(&old, name, &[on(&bridge(1))]));
    finish_setup(&old);
    drop(old);
    assert!(!takes_the_bridge(&a, (&b, "b")), "the filters work without a daemon");

    // The new container gets the addresses of `b`, for which the old map has another port.
    let network = network();
    network.restore_endpoints(&a.id, &a.endpoints);
    b.netns.inside(|| run("ip link del eth0"));
    let spec = skep_network::EndpointSpec { ipv4: Some(b.endpoints[0].ipv4), ..on(&bridge(1)) };
    let new = Member::start(&network, "new", &[spec]);
    assert!(takes_the_bridge(&a, (&new, "new")));
    finish_setup(&network);
    assert!(!takes_the_bridge(&a, (&new, "new")));
    network.remove_all().unwrap();
}
