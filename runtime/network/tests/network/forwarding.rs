//! Tests that Skep keeps and restores the forwarding settings of the machine.

use std::net::Ipv4Addr;

use skep_network::NetworkSpec;

use crate::networks::{bridge, subnet};
use crate::support::{Container, Netns, call_tcp, enter_test_machine, network, run, serve};

fn settings() -> String {
    run("grep . /proc/sys/net/ipv?/conf/*/*forwarding")
}

/// Creates a neighbour that reaches the other neighbours through the test machine.
fn neighbour(number: u8) -> Netns {
    let netns = Netns::neighbour(number);
    netns.inside(|| {
        run(&format!("ip route add 192.168.0.0/16 via 192.168.{number}.1"));
        serve("neighbour");
    });
    netns
}

fn reaches(from: &Netns, number: u8) -> bool {
    from.inside(|| call_tcp(Ipv4Addr::new(192, 168, number, 2), 80)).is_some()
}

#[test]
fn machine_that_forwards_by_default_keeps_its_settings() {
    if !enter_test_machine() {
        return;
    }
    let closed = neighbour(77);
    run("echo 1 > /proc/sys/net/ipv4/conf/default/forwarding");
    let (open, _other) = (neighbour(78), neighbour(79));
    let before = settings();
    let first = network();
    let container = Container::start(&first, "a");
    assert!(container.netns.inside(|| call_tcp(Ipv4Addr::new(192, 168, 77, 2), 80)).is_some());
    assert_eq!([reaches(&open, 79), reaches(&closed, 79)], [true, false]);
    drop(first);

    let _later = neighbour(80);
    assert!(reaches(&open, 80), "a new interface forwards without a daemon");
    run("ip link delete out80");
    network().remove_all().unwrap();
    assert_eq!(settings(), before);
}

#[test]
fn settings_of_an_earlier_daemon_do_not_make_the_machine_a_router() {
    if !enter_test_machine() {
        return;
    }
    let (near, _far) = (neighbour(77), neighbour(78));
    let before = settings();
    Container::start(&network(), "a");
    run("ip link delete sktest0");
    let second = network();
    let _container = Container::start(&second, "b");
    assert!(!reaches(&near, 78));
    second.remove_all().unwrap();
    assert_eq!(settings(), before);
}

#[test]
fn ipv6_settings_of_the_interfaces_are_restored() {
    if !enter_test_machine() {
        return;
    }
    let _neighbours = (neighbour(77), neighbour(78));
    // Kernels before 6.17 have no `force_forwarding`.
    run("cd /proc/sys/net/ipv6/conf && echo 1 | tee default/forwarding out77/forwarding $(ls out77/force_forwarding)");
    let before = settings();
    let first = network();
    let _container = Container::start(&first, "a");
    first.add_network(&NetworkSpec { ipv6: Some(subnet("fd01::1/64")), ..bridge(1) }).unwrap();
    first.reconcile().unwrap();
    assert_eq!(run("cat /proc/sys/net/ipv6/conf/all/forwarding"), "1\n");
    drop(first);
    network().remove_all().unwrap();
    assert_eq!(settings(), before);
}
