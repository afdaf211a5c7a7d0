//! Tests overlays, virtual addresses and ingress with the real kernel. Each test has its own
//! machines, which are network namespaces (see `machines.rs`).

mod encryption;
mod forged;
mod ingress;
mod machines;
mod virtual_addresses;

use std::net::IpAddr;

use machines::{
    Container, Machine, OVERLAY, announce, ask_udp, echo, ipv4, ipv6, machines, machines_alone, open,
    overlay_addresses, udp_socket,
};
use skep_network::mesh::{Balancer, MeshReport};

use crate::support::{run, wait_for};

/// Starts one container on each machine. Their addresses end in 11 and 12.
fn pair(one: &Machine, two: &Machine) -> (Container, Container) {
    let (a, b) = (one.start(11), two.start(12));
    announce(&[one, two], &[&a, &b]);
    (a, b)
}

/// Sets the backends of the IPv4 and IPv6 virtual addresses whose last number is `host`.
fn balance(machine: &Machine, host: u8, backends: &[u8]) {
    let backends: Vec<IpAddr> = backends.iter().copied().flat_map(overlay_addresses).collect();
    let balancers = overlay_addresses(host).map(|address| Balancer { address, backends: backends.clone() });
    machine.change(|mesh| mesh.set_balancers(OVERLAY, &host.to_string(), balancers.into()));
}

/// Runs the mesh diagnostics on a machine, and asserts that the kernel has all desired objects.
fn examine(machine: &Machine) -> MeshReport {
    let report = machine.namespace.inside(|| machine.mesh.examine()).unwrap();
    assert!(report.parts.iter().all(|part| part.problem.is_none() && part.wanted == part.found), "{report:#?}");
    report
}

#[test]
fn overlay_works_over_both_ip_versions() {
    for (address, mtu) in [(ipv4 as fn(u8) -> IpAddr, 1450), (ipv6, 1430)] {
        let Some([one, two]) = machines(address) else { return };
        let (a, _b) = pair(&one, &two);
        for (client, server) in overlay_addresses(11).into_iter().zip(overlay_addresses(12)) {
            let (answer, stream) = a.namespace.inside(|| open(server, 80)).unwrap();
            assert_eq!(answer, format!("12 sees {client}"));
            echo(&stream);
        }
        assert_eq!(one.mesh.overlay_mtu(false), mtu);
        assert_eq!(examine(&one).repairs, []);
    }
}

#[test]
fn packets_for_other_machines_bypass_the_bridge() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    let [client, server, neighbour] = [11, 12, 13].map(|host| overlay_addresses(host)[0]);
    let drop_tcp = "nft 'add table bridge t; add chain bridge t c { type filter hook forward priority 0; }; \
                    add rule bridge t c ip protocol tcp drop'";
    for machine in [&one, &two] {
        machine.start_fast_path();
        machine.namespace.run(drop_tcp);
    }
    let (answer, stream) = a.namespace.inside(|| open(server, 80)).unwrap();
    assert_eq!(answer, format!("12 sees {client}"));
    echo(&stream);

    // A new local container takes the bridge. Its packets must not go to the VXLAN device.
    one.namespace.run("nft delete table bridge t");
    let _c = one.start(13);
    wait_for("an answer of the new container", || a.namespace.ask(neighbour, 80).is_ok());

    one.namespace.run("ip link del $(ip -o link show type vxlan | grep -o 'sk0-v[0-9a-f]*')");
    wait_for("an answer through the new device", || a.namespace.ask(server, 80).is_ok());
}

#[test]
fn overlay_supports_ipv6_even_if_the_host_disables_ipv6() {
    let Some([one, two]) = machines(ipv4) else { return };
    one.namespace.run("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6");
    let (a, _b) = pair(&one, &two);
    wait_for("an answer over IPv6", || a.namespace.ask(overlay_addresses(12)[1], 80).is_ok());
}

#[test]
fn address_stays_reachable_after_moving_to_another_machine() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, b) = pair(&one, &two);
    let (_, stream) = a.namespace.inside(|| open([10, 5, 0, 12], 80)).unwrap();
    echo(&stream);
    b.namespace.run("ip link set eth0 down");
    let successor = one.start(12);
    announce(&[&one, &two], &[&a, &successor]);
    assert_eq!(a.namespace.ask([10, 5, 0, 12], 80).unwrap(), "12 sees 10.5.0.11");
    assert!(!one.namespace.run("bridge fdb show dev sk0-v1001").contains("02:53"));
}

#[test]
fn damaged_vxlan_device_is_repaired() {
    let Some([one, two]) = machines(ipv4) else { return };
    let (a, _b) = pair(&one, &two);
    let damages = [
        "ip link del sk0-v1001",
        "ip link set sk0-v1001 nomaster",
        "ip link set sk0-v1001 down",
        "bridge fdb del 02:53:0a:05:00:0c dev sk0-v1001 self",
        "bridge fdb replace 02:53:0a:05:00:0c dev sk0-v1001 self dst 10.92.0.77",
        "ip neigh del 10.5.0.12 dev sk0-v1001",
    ];
    for damage in damages {
        one.namespace.run(damage);
        a.namespace.run("ip neigh flush all");
        let socket = a.namespace.inside(udp_socket);
        wait_for(damage, || ask_udp(&socket, [10, 5, 0, 12], 80).is_some());
        one.apply();
    }
    assert!(examine(&one).repairs.iter().any(|repair| repair.part == "device sk0-v1001"));
}

#[test]
fn changed_mtu_of_the_vxlan_device_is_repaired() {
    let Some([one, two]) = machines(ipv4) else { return };
    let _containers = pair(&one, &two);
    one.namespace.run("ip link set sk0-v1001 mtu 1000");
    wait_for("the old MTU", || one.namespace.run("ip link show sk0-v1001").contains("mtu 1450 "));
}

#[test]
fn cleanup_after_a_restart_does_not_interrupt_overlay_traffic() {
    let Some([mut one, two]) = machines_alone(ipv4) else { return };
    let (a, b) = pair(&one, &two);
    balance(&one, 2, &[12]);
    let (_, stream) = a.namespace.inside(|| open([10, 5, 0, 2], 80)).unwrap();
    let device = one.namespace.run("ip -o link show sk0-v1001 | cut -d: -f1");
    one.restart();
    one.namespace.run("ip link add sk0-v2002 type vxlan id 8194 dstport 4789");
    one.change(|mesh| one.set_peers(mesh));
    assert_eq!(a.namespace.ask([10, 5, 0, 2], 80).unwrap(), "12 sees 10.5.0.11");

    one.namespace.inside(|| {
        one.set_overlay(false);
        one.mesh.set_endpoints(OVERLAY, "all", vec![b.endpoint.clone()]);
        one.mesh.set_complete();
    });
    one.apply();
    echo(&stream);
    assert_eq!(one.namespace.run("ip -o link show sk0-v1001 | cut -d: -f1"), device);
    assert!(!one.namespace.run("ip link").contains("sk0-v2002"));

    one.namespace.inside(|| one.mesh.remove_all()).unwrap();
    assert_eq!(one.namespace.run("ip link show type vxlan; ip rule show pref 99; ip rule show pref 100"), "");
}

#[test]
fn faulty_links_are_detected_with_test_packets() {
    let Some([one, two, three]) = machines(ipv4) else { return };
    let (a, b, c) = (one.start(11), two.start(12), three.start(13));
    announce(&[&one, &two, &three], &[&a, &b, &c]);
    let sizes = || examine(&one).paths.iter().map(|path| (path.peer, path.passed_size)).collect::<Vec<_>>();
    wait_for("both paths", || sizes() == [(2, 1450), (3, 1450)]);
    // Break both paths. The size limit below has four extra bytes, because an interface allows a
    // VLAN tag on top of its MTU.
    run("ip link set port2 mtu 1400 && ip link set port3 down");
    wait_for("the faults", || matches!(sizes()[..], [(2, 1300..=1354), (3, 0)]));
}
