//! Tests the network with the real kernel. Each test has its own network namespace (see
//! `support.rs`). The tests in `mesh` have several machines, and the others have one.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking, and drives a real machine")]

mod addresses;
mod fast_path;
mod forwarding;
mod hostile;
mod mesh;
mod networks;
mod support;
mod user_rules;

use std::assert_matches;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::fd::AsFd;

use skep_common::ContainerId;
use skep_network::{Network, NetworkError, PublishedPort};
use support::{
    Container, Netns, call_tcp, call_udp, count_answers, enter_test_machine, enter_test_machine_alone, network, open,
    probe_udp, read_name, run, tcp, udp, wait_for,
};

const LOCALHOST: Ipv4Addr = Ipv4Addr::LOCALHOST;
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);
const HOST: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 2);

/// Starts two containers that publish the same ports.
fn pair(network: &Network, ports: &[PublishedPort]) -> (Container, Container) {
    let both = (Container::start(network, "a"), Container::start(network, "b"));
    network.publish(&both.0.id, both.0.lease, ports).unwrap();
    network.publish(&both.1.id, both.1.lease, ports).unwrap();
    both
}

#[test]
fn connections_are_distributed_evenly_over_the_containers() {
    if !enter_test_machine() {
        return;
    }
    let (network, outside) = (network(), Netns::outside());
    let _both = pair(&network, &[tcp(8080)]);
    assert_eq!(count_answers(LOCALHOST, 8080, 600), [300, 300]);
    assert_eq!(count_answers(HOST, 8080, 600), [300, 300]);
    assert_eq!(outside.inside(|| count_answers(HOST, 8080, 600)), [300, 300]);
    network.remove_all().unwrap();
}

#[test]
fn container_gets_no_new_connections_after_its_ports_are_unpublished() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let (a, _b) = pair(&network, &[tcp(8080)]);
    let (name, mut old) = (0..2).find_map(|_| open(LOCALHOST, 8080).filter(|(name, _)| name == "a")).unwrap();
    network.unpublish(&a.id).unwrap();
    assert_eq!(count_answers(LOCALHOST, 8080, 50), [0, 50]);
    std::io::Write::write_all(&mut old, b"?").unwrap();
    assert_eq!(read_name(&mut old), Some(name));
    network.remove_all().unwrap();
}

#[test]
fn releasing_a_container_closes_its_published_port() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let a = Container::start(&network, "a");
    network.publish(&a.id, a.lease, &[tcp(8080)]).unwrap();
    network.release(&a.id).unwrap();
    assert_eq!(call_tcp(LOCALHOST, 8080), None);
    wait_for("the removal of the veth pair", || !run("ip -o link").contains("master sktest0"));
    assert_ne!(network.lease(&ContainerId::new("c").unwrap()).unwrap().address, a.lease.address);
    network.remove_all().unwrap();
}

#[test]
fn firewall_drop_policy_does_not_block_containers() {
    for iptables in ["iptables", "iptables-legacy"] {
        if !enter_test_machine() {
            return;
        }
        run("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
        run(&format!("{iptables} -P FORWARD DROP"));
        let (network, outside) = (network(), Netns::outside());
        outside.inside(|| support::serve("outside"));
        let (a, b) = pair(&network, &[tcp(8080)]);
        assert_eq!(outside.inside(|| count_answers(HOST, 8080, 10)), [5, 5], "{iptables}: outside to published port");
        assert_eq!(
            a.netns.inside(|| call_tcp(OUTSIDE, 80)).as_deref(),
            Some("outside"),
            "{iptables}: container to outside"
        );
        assert_eq!(a.netns.inside(|| call_tcp(b.lease.address, 80)).as_deref(), Some("b"), "{iptables}: on the bridge");
        assert_eq!(a.netns.inside(|| count_answers(HOST, 8080, 10)), [5, 5], "{iptables}: hairpin");
        assert!(run(&format!("{iptables} -S FORWARD")).contains("-i sktest0"), "{iptables} can still list its rules");
        network.remove_all().unwrap();
        assert_eq!(run(&format!("{iptables} -S FORWARD")), "-P FORWARD DROP\n");
    }
}

#[test]
fn flushed_firewall_rules_are_added_again() {
    if !enter_test_machine() {
        return;
    }
    run("iptables -N DOCKER-USER && iptables -A FORWARD -j DOCKER-USER && iptables -A FORWARD -j DROP");
    let network = network();
    let _a = Container::start(&network, "a");
    let rules = || run("iptables -S FORWARD | grep -v ^-P");
    let order =
        || rules().lines().map(|l| ["DOCKER-USER", "sktest0", "DROP"].map(|w| l.contains(w))).collect::<Vec<_>>();
    let ours = [false, true, false];
    assert_eq!(order(), [[true, false, false], ours, ours, [false, false, true]]);
    run("iptables -F FORWARD");
    network.reconcile().unwrap();
    assert_eq!(order(), [[true, false, false], ours, ours]);
    network.remove_all().unwrap();
}

#[test]
fn container_reaches_its_own_published_port() {
    for bridged in [0, 1] {
        if !enter_test_machine() {
            return;
        }
        run(&format!("echo {bridged} > /proc/sys/net/bridge/bridge-nf-call-iptables"));
        let network = network();
        let a = Container::start(&network, "a");
        network.publish(&a.id, a.lease, &[tcp(8080), udp(8080)]).unwrap();
        assert_eq!(
            a.netns.inside(|| call_tcp(GATEWAY, 8080)).as_deref(),
            Some("a"),
            "bridge-nf-call-iptables {bridged}"
        );
        network.remove_all().unwrap();
    }
}

#[test]
fn udp_client_always_reaches_a_current_backend() {
    if !enter_test_machine_alone() {
        return;
    }
    let network = network();
    let client = UdpSocket::bind("0.0.0.0:0").unwrap();
    let (a, b) = (Container::start(&network, "a"), Container::start(&network, "b"));
    // The client sends its first packet before a container publishes the port.
    assert_eq!(probe_udp(&client, GATEWAY, 5300), None);
    network.publish(&a.id, a.lease, &[udp(5300)]).unwrap();
    assert_eq!(call_udp(&client, GATEWAY, 5300).as_deref(), Some("a"));
    network.publish(&b.id, b.lease, &[udp(5300)]).unwrap();
    assert_eq!(call_udp(&client, GATEWAY, 5300).as_deref(), Some("a"));
    network.unpublish(&a.id).unwrap();
    assert_eq!(call_udp(&client, GATEWAY, 5300).as_deref(), Some("b"));
    let fresh = || call_udp(&UdpSocket::bind("0.0.0.0:0").unwrap(), LOCALHOST, 5300);
    network.publish(&a.id, a.lease, &[udp(5300)]).unwrap();
    let answers: Vec<_> = (0..10).filter_map(|_| fresh()).collect();
    assert_eq!(answers.iter().filter(|n| *n == "a").count(), 5, "{answers:?}");
    network.remove_all().unwrap();
}

#[test]
fn port_used_by_a_host_process_cannot_be_published() {
    if !enter_test_machine_alone() {
        return;
    }
    let network = network();
    let a = Container::start(&network, "a");
    let other = TcpListener::bind("127.0.0.1:8081").unwrap();
    let error = network.publish(&a.id, a.lease, &[tcp(8080), tcp(8081)]).unwrap_err();
    assert_matches!(error, NetworkError::PortInUse { port: 8081, .. });
    assert!(error.to_string().starts_with("publish port 8081/tcp: a process of this machine already uses it"));
    drop(TcpListener::bind("0.0.0.0:8080").expect("no port is reserved"));
    drop(other);
    network.publish(&a.id, a.lease, &[tcp(8080), tcp(8081)]).unwrap();
    assert_eq!(TcpListener::bind("0.0.0.0:8080").unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    network.remove_all().unwrap();
    TcpListener::bind("0.0.0.0:8080").unwrap();
}

#[test]
fn damaged_network_configuration_is_repaired() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let _both = pair(&network, &[tcp(8080)]);
    for damage in [
        "nft flush table ip sktest",
        "nft flush ruleset",
        "nft flush chain ip sktest postrouting",
        "nft delete element ip sktest ports '{ tcp . 8080 }'",
        "nft flush chain ip sktest prerouting; nft flush chain ip sktest output; nft delete map ip sktest address_ports",
        "ip link del sktest0",
        "ip link set sktest0 down",
        "ip addr flush dev sktest0",
        "echo 0 > /proc/sys/net/ipv4/ip_forward",
        "echo 0 > /proc/sys/net/ipv4/conf/sktest0/route_localnet",
    ] {
        run(damage);
        network.reconcile().unwrap();
        // Retry, because the first new connections may fail. When a bridge loses its address, the
        // kernel deletes all connections that use this address for NAT. The deletion is
        // asynchronous, so it can also affect new connections.
        wait_for(damage, || count_answers(LOCALHOST, 8080, 10) == [5, 5]);
        assert_eq!(run("cat /proc/sys/net/ipv4/conf/sktest0/forwarding"), "1\n");
    }
    network.remove_all().unwrap();
}

#[test]
fn udp_flow_recovers_after_the_nat_rules_are_repaired() {
    if !enter_test_machine() {
        return;
    }
    let (network, outside) = (network(), Netns::outside());
    outside.inside(|| support::serve("outside"));
    let container = Container::start(&network, "a");
    network.reconcile().unwrap();
    // Remove all rules, but add an unrelated table that keeps connection tracking active. In a real
    // cluster, the mesh's tables have this effect.
    run(
        "nft 'flush ruleset; table ip other { chain c { type filter hook forward priority 0; ct state new accept; }; }'",
    );
    let socket = container.netns.inside(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    assert_eq!(probe_udp(&socket, OUTSIDE, 80), None);
    network.reconcile().unwrap();
    assert_eq!(call_udp(&socket, OUTSIDE, 80).as_deref(), Some("outside"));
    network.remove_all().unwrap();
}

#[test]
fn deleted_firewall_rules_do_not_prevent_publishing() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let (a, b) = pair(&network, &[tcp(8080)]);
    run("nft flush ruleset");
    network.publish(&a.id, a.lease, &[tcp(8080), tcp(8081)]).unwrap();
    assert_eq!(call_tcp(LOCALHOST, 8081).as_deref(), Some("a"));
    run("ip link del sktest0");
    let c = Netns::new();
    let id = ContainerId::new("c").unwrap();
    let lease = network.lease(&id).unwrap();
    network.attach(&id, c.0.as_fd(), lease).unwrap();
    assert_eq!(c.inside(|| call_tcp(b.lease.address, 80)).as_deref(), Some("b"));
    network.remove_all().unwrap();
}

#[test]
fn restarted_daemon_does_not_change_correct_firewall_rules() {
    if !enter_test_machine_alone() {
        return;
    }
    let old = network();
    let (a, b) = pair(&old, &[tcp(8080)]);
    let rules = || run("nft -a list ruleset");
    let before = rules();
    drop(old);
    let new = network();
    new.restore(&a.id, a.lease);
    new.restore(&b.id, b.lease);
    for container in [&a, &b] {
        new.publish(&container.id, container.lease, &[tcp(8080)]).unwrap();
        assert_eq!(rules(), before, "the rules must not change before the first reconcile");
    }
    new.reconcile().unwrap();
    assert_eq!(rules(), before, "the rules were still right");
    new.release(&a.id).unwrap();
    new.release(&b.id).unwrap();
    wait_for("the removal of both veth pairs", || !run("ip -o link").contains("master sktest0"));
    new.remove_all().unwrap();
}

#[test]
fn neighbour_machines_cannot_reach_unpublished_ports() {
    if !enter_test_machine() {
        return;
    }
    let (network, outside) = (network(), Netns::outside());
    let a = Container::start(&network, "a");
    support::serve("host");
    outside.inside(|| {
        run("ip route add 10.99.0.0/24 via 192.168.77.1");
        assert_eq!(call_tcp(a.lease.address, 80), None);
    });
    a.netns.inside(|| {
        run("ip addr del 127.0.0.1/8 dev lo; ip route add 127.0.0.0/8 via 10.99.0.1; echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet");
        assert_eq!(call_tcp(GATEWAY, 80).as_deref(), Some("host"));
        assert_eq!(call_tcp(LOCALHOST, 80), None);
    });
    network.remove_all().unwrap();
}

#[test]
fn removing_the_network_restores_the_kernel_settings() {
    if !enter_test_machine() {
        return;
    }
    let state = || run("ip -o link; nft list ruleset; ls /proc/sys/net/ipv4/conf");
    let (network, before) = (network(), state());
    let (a, _b) = pair(&network, &[tcp(8080), udp(8080)]);
    network.release(&a.id).unwrap();
    network.remove_all().unwrap();
    assert_eq!(state(), before);
    network.reconcile().unwrap();
    network.remove_all().unwrap();
    assert_eq!(state(), before);
}

/// Prints the time of each step. This test has no checks, so it runs only on request: `cargo test
/// -p skep-network --test network -- --ignored --nocapture`.
#[test]
#[ignore = "prints how long each step takes"]
fn benchmark_prints_the_duration_of_each_network_operation() {
    if !enter_test_machine() {
        return;
    }
    let network = network();
    let ids: Vec<_> = (0..100).map(|n| ContainerId::new(format!("c{n}")).unwrap()).collect();
    let spaces: Vec<_> = ids.iter().map(|_| Netns::new()).collect();
    let leases: Vec<_> = ids.iter().map(|id| network.lease(id).unwrap()).collect();
    let each = |what: &str, step: &dyn Fn(usize)| {
        let mut times: Vec<_> = (0..100)
            .map(|n| {
                let t = std::time::Instant::now();
                step(n);
                t.elapsed()
            })
            .collect();
        times.sort();
        println!("{what}: median {:?}, 90th {:?}, last {:?}", times[50], times[90], times[99]);
    };
    each("attach", &|n| network.attach(&ids[n], spaces[n].0.as_fd(), leases[n]).unwrap());
    each("publish on one port", &|n| drop(network.publish(&ids[n], leases[n], &[tcp(8080)]).unwrap()));
    each("unpublish", &|n| network.unpublish(&ids[n]).unwrap());
    each("publish a port of its own", &|n| {
        network.publish(&ids[n], leases[n], &[tcp(9000 + u16::try_from(n).unwrap())]).unwrap();
    });
    each("reconcile", &|_| network.reconcile().unwrap());
    each("release", &|n| network.release(&ids[n]).unwrap());
    let start = std::time::Instant::now();
    network.remove_all().unwrap();
    println!("remove_all: {:?}", start.elapsed());
}
