//! Tests virtual addresses.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;

use skep_runtime::dns::{DNS_ADDRESS, DnsNetwork, DnsView, NameRecord, NameServer, Upstreams};
use skep_runtime::network::mesh::Mesh;

use crate::machines::{
    Container, OVERLAY, ask, echo, ipv4, is_refused, machines, open, overlay_addresses, receive_udp, udp_socket,
    wait_for, wait_for_udp,
};
use crate::{balance, examine, pair};

#[test]
fn single_machine_needs_no_vxlan_device_for_load_balancing() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, _b) = pair(&alone, &alone);
    balance(&alone, 2, &[12]);
    assert_eq!(a.namespace.ask([10, 5, 0, 2], 80).unwrap(), "12 sees 10.5.0.11");
    assert_eq!(alone.namespace.run("ip link show type vxlan"), "");
    assert_eq!(alone.mesh.overlay_mtu(false), 1450);
}

#[test]
fn connections_to_a_virtual_address_go_only_to_its_current_backends() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    for (client, balancer) in overlay_addresses(11).into_iter().zip(overlay_addresses(2)) {
        let answers = || a.namespace.inside(|| (0..40).map(|_| ask(balancer, 80).unwrap()).collect::<BTreeSet<_>>());
        balance(&one, 2, &[11, 12]);
        assert_eq!(answers(), [format!("11 sees {client}"), format!("12 sees {client}")].into());
        balance(&one, 2, &[12]);
        assert_eq!(answers(), [format!("12 sees {client}")].into());
        let (_, stream) = a.namespace.inside(|| open(balancer, 80)).unwrap();
        balance(&one, 2, &[]);
        assert!(is_refused(a.namespace.ask(balancer, 80)));
        echo(&stream);
    }
    assert_eq!(examine(&one).repairs, []);
}

#[test]
fn container_gets_only_the_virtual_addresses_that_it_uses() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, b) = pair(&alone, &alone);
    [2, 3].into_iter().for_each(|host| balance(&alone, host, &[12]));
    let (member, [used, _]) = (alone.mesh.member(&a.id), overlay_addresses(2));
    assert!(!member.is_prepared(&[used]));
    member.prepare(&[used]);
    let rules = a.namespace.run("nft list ruleset");
    assert!(rules.contains("10.5.0.2") && !rules.contains("10.5.0.3"), "{rules}");
    assert_eq!(b.namespace.run("nft list ruleset"), "");
}

#[test]
fn name_server_adds_a_virtual_address_before_it_answers() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, _b) = pair(&alone, &alone);
    balance(&alone, 2, &[12]);
    let (tokio, server) = (tokio::runtime::Runtime::new().unwrap(), NameServer::new());
    let record = NameRecord { name: "web".into(), addresses: vec![[10, 5, 0, 2].into()], has_reverse: false };
    server.set_records(OVERLAY, "web", vec![record]);
    let networks = vec![DnsNetwork { id: OVERLAY.into(), name: OVERLAY.into() }];
    let view = DnsView { networks, upstreams: Upstreams::None };
    let netns = a.namespace.inside(|| File::open("/proc/thread-self/ns/net").unwrap());
    let member = Some(alone.mesh.member(&a.id));
    let _listener = tokio.block_on(async { server.serve(netns.as_fd(), view, member).unwrap() });

    let socket = a.namespace.inside(udp_socket);
    // A query for the IPv4 address of `web`.
    socket.send_to(b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\0\0\x01\0\x01", (DNS_ADDRESS, 53)).unwrap();
    receive_udp(&socket);
    assert!(a.namespace.run("nft list ruleset").contains("10.5.0.2"));
}

#[test]
fn first_datagram_to_an_unused_virtual_address_is_delivered() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    one.start_fast_path();
    // The first address turns on connection tracking, so later addresses also test the deletion of flows.
    for (host, size) in [(2, 1), (3, 1), (4, 4_000)] {
        balance(&one, host, &[12]);
        for (client, balancer) in overlay_addresses(11).into_iter().zip(overlay_addresses(host)) {
            let socket = a.namespace.inside(udp_socket);
            socket.send_to(&vec![7; size], (balancer, 80)).unwrap();
            assert_eq!(receive_udp(&socket), format!("12 sees {client}"));
        }
    }
}

#[test]
fn first_connection_to_an_unused_virtual_address_needs_no_retransmission() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, _b) = pair(&alone, &alone);
    // These rules drop the repeated connection requests of user 1. The mesh sends its copy as root.
    a.namespace.run(
        "nft 'add table inet t; add set inet t seen { type inet_service; flags dynamic; }; \
         add chain inet t c { type filter hook output priority -300; }; \
         add rule inet t c meta skuid 1 tcp flags syn / syn,ack tcp sport @seen drop; \
         add rule inet t c meta skuid 1 tcp flags syn / syn,ack add @seen { tcp sport }'",
    );
    balance(&alone, 2, &[12]);
    for (client, balancer) in overlay_addresses(11).into_iter().zip(overlay_addresses(2)) {
        let answer = a.namespace.inside(|| {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(1)).unwrap();
            ask(balancer, 80)
        });
        assert_eq!(answer.unwrap(), format!("12 sees {client}"));
    }
}

#[test]
fn restarted_mesh_updates_the_virtual_addresses_that_a_container_has_used() {
    let Some([mut alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, b) = pair(&alone, &alone);
    balance(&alone, 2, &[12]);
    assert_eq!(a.namespace.ask([10, 5, 0, 2], 80).unwrap(), "12 sees 10.5.0.11");
    alone.restart();
    [&a, &b].into_iter().for_each(|container| container.attach(&alone.mesh));
    balance(&alone, 2, &[11]);
    alone.change(Mesh::set_complete);
    // The old mesh may still own the table for a moment. The new mesh then tries again.
    wait_for("the new backend", || a.namespace.ask([10, 5, 0, 2], 80).is_ok_and(|text| text.starts_with("11 sees")));
    assert_eq!(b.namespace.run("nft list ruleset"), "");
}

#[test]
fn all_client_containers_eventually_use_the_new_backend() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let containers: Vec<Container> = (11..=30).map(|host| alone.start(host)).collect();
    balance(&alone, 2, &[]);
    containers.iter().for_each(|container| assert!(is_refused(container.namespace.ask([10, 5, 0, 2], 80))));
    balance(&alone, 2, &[11, 13]);
    balance(&alone, 2, &[12]);
    for container in &containers {
        let answer = || container.namespace.ask([10, 5, 0, 2], 80);
        wait_for("the last backend", || answer().is_ok_and(|text| text.starts_with("12 sees")));
    }
    assert_eq!(examine(&alone).repairs, []);
}

#[test]
fn connections_survive_when_the_load_balancer_table_grows() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, _b) = pair(&alone, &alone);
    balance(&alone, 2, &[12]);
    let (_, stream) = a.namespace.inside(|| open([10, 5, 0, 2], 80)).unwrap();
    // The nftables sets initially hold 96 elements, so 200 more addresses force them to grow.
    for host in 20..220 {
        balance(&alone, host, &[12]);
        alone.mesh.member(&a.id).prepare(&overlay_addresses(host));
    }
    echo(&stream);
    for host in [2, 20, 219] {
        assert_eq!(a.namespace.ask([10, 5, 0, host], 80).unwrap(), "12 sees 10.5.0.11");
    }
    assert_eq!(examine(&alone).repairs, []);
}

#[test]
fn udp_packets_do_not_go_to_a_removed_backend() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    let socket = a.namespace.inside(udp_socket);
    for (client, balancer) in overlay_addresses(11).into_iter().zip(overlay_addresses(2)) {
        for backend in [12, 11] {
            balance(&one, 2, &[backend]);
            wait_for_udp(&socket, balancer, 80, &format!("{backend} sees {client}"));
        }
    }
}
