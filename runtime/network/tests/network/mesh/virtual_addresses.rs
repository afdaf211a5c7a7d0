//! Tests virtual addresses.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::Duration;

use skep_network::mesh::{Balancer, Mesh};

use super::machines::{
    Container, OVERLAY, TIMEOUT, ask, echo, ipv4, is_refused, machines, machines_alone, open, overlay_addresses,
    udp_socket, wait_for_udp,
};
use super::{balance, examine, pair};
use crate::support::{receive_udp, wait_for};

/// Time after which one attempt to connect is given up.
const CONNECT_TIME: Duration = Duration::from_millis(200);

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
fn container_uses_a_virtual_address_for_the_first_time_without_a_mesh() {
    let Some([mut alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    // So many containers get changed backends in the background, but new addresses at once.
    let mut containers: Vec<Container> = (11..=28).map(|host| alone.start(host)).collect();
    [2, 3].into_iter().for_each(|host| balance(&alone, host, &[12]));
    assert!(containers.iter().all(|it| !alone.mesh.is_behind(&it.id)));
    containers.push(alone.start(29));
    alone.restart();
    for (host, container) in (11..).zip(&containers) {
        for (client, balancer) in overlay_addresses(host).into_iter().zip(overlay_addresses(2 + host % 2)) {
            assert_eq!(container.namespace.ask(balancer, 80).unwrap(), format!("12 sees {client}"));
        }
    }
}

#[test]
fn virtual_address_leads_a_starting_backend_to_itself() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, b) = pair(&alone, &alone);
    let starting = overlay_addresses(2).map(|address| Balancer { address, backends: overlay_addresses(11).into() });
    for (own, balancer) in overlay_addresses(11).into_iter().zip(overlay_addresses(2)) {
        balance(&alone, 2, &[]);
        alone.change(|mesh| mesh.set_starting_backends(OVERLAY, "2", &starting));
        assert_eq!(a.namespace.ask(balancer, 80).unwrap(), format!("11 sees {own}"));
        assert!(is_refused(b.namespace.ask(balancer, 80)));
        balance(&alone, 2, &[12]);
        assert_eq!(a.namespace.ask(balancer, 80).unwrap(), format!("11 sees {own}"));
        assert_eq!(examine(&alone).repairs, []);
        alone.change(|mesh| mesh.set_starting_backends(OVERLAY, "2", &[]));
        assert_eq!(a.namespace.ask(balancer, 80).unwrap(), format!("12 sees {own}"));
    }
}

#[test]
fn first_datagram_to_an_unused_virtual_address_is_delivered() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    one.start_fast_path();
    for (host, size) in [(2, 1), (3, 1), (4, 4_000)] {
        balance(&one, host, &[12]);
        for (client, balancer) in overlay_addresses(11).into_iter().zip(overlay_addresses(host)) {
            let socket = a.namespace.inside(udp_socket);
            socket.send_to(&vec![7; size], (balancer, 80)).unwrap();
            assert_eq!(receive_udp(&socket, TIMEOUT).unwrap(), format!("12 sees {client}"));
        }
    }
}

#[test]
fn restarted_mesh_gives_all_virtual_addresses_to_the_containers_that_it_finds() {
    let Some([mut alone]) = machines_alone(|_| [127, 0, 0, 1].into()) else { return };
    let (a, b) = pair(&alone, &alone);
    balance(&alone, 2, &[12]);
    assert_eq!(a.namespace.ask([10, 5, 0, 2], 80).unwrap(), "12 sees 10.5.0.11");
    alone.restart();
    [&a, &b].into_iter().for_each(|container| container.attach(&alone.mesh));
    [2, 3].into_iter().for_each(|host| balance(&alone, host, &[11]));
    alone.change(Mesh::set_complete);
    wait_for("the new backend", || a.namespace.ask([10, 5, 0, 2], 80).is_ok_and(|text| text.starts_with("11 sees")));
    wait_for("the new address", || b.namespace.ask([10, 5, 0, 3], 80).is_ok_and(|text| text.starts_with("11 sees")));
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
    }
    echo(&stream);
    for host in [2, 20, 219] {
        assert_eq!(a.namespace.ask([10, 5, 0, host], 80).unwrap(), "12 sees 10.5.0.11");
    }
    assert_eq!(examine(&alone).repairs, []);
}

#[test]
fn new_connection_does_not_follow_an_unanswered_one_to_a_removed_backend() {
    let Some([alone]) = machines(|_| [127, 0, 0, 1].into()) else { return };
    let (a, _b) = pair(&alone, &alone);
    // All connections of the client get the same source port.
    a.namespace.inside(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40000").unwrap());
    let connect = || a.namespace.inside(|| TcpStream::connect_timeout(&([10, 5, 0, 2], 80).into(), CONNECT_TIME));
    balance(&alone, 2, &[99]);
    assert!(connect().is_err(), "no container has the address of this backend");
    balance(&alone, 2, &[12]);
    wait_for("the new backend", || connect().is_ok());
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
