//! Tests that the administrator's rules in the chain DOCKER-USER apply.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use skep_network::Network;

use super::networks::{Member, bridge, on};
use super::support::{
    Container, Netns, call_tcp, enter_test_machine, finish_setup, network, probe_udp, run, tcp, udp, wait_for,
};

const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 77, 1));
const HOST_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1));

/// Repairs the network until `listing` shows this many jumps to the chain.
fn wait_for_jumps(network: &Network, listing: &str, count: usize) {
    wait_for(&format!("{count} jumps in `{listing}`"), || {
        network.reconcile().unwrap();
        run(listing).matches("-j DOCKER-USER").count() == count
    });
}

#[test]
fn chain_that_appears_later_protects_published_ports() {
    for (iptables, host, chain) in [
        ("iptables", HOST, "FORWARD"),
        ("iptables-legacy", HOST, "FORWARD"),
        ("ip6tables", HOST_IPV6, "INPUT"),
        ("ip6tables-legacy", HOST_IPV6, "INPUT"),
    ] {
        if !enter_test_machine() {
            return;
        }
        let (network, outside) = (network(), Netns::outside());
        run("ip addr add fd77::1/64 dev out77 nodad");
        outside.run("ip addr add fd77::2/64 dev eth0 nodad");
        let container = Container::start(&network, "a");
        network.publish(&container.id, container.lease, &[tcp(8080), tcp(8081), udp(8082)]).unwrap();
        finish_setup(&network);
        let reaches = |port| outside.inside(|| call_tcp(host, port)).is_some();
        let answers = || outside.inside(|| probe_udp(&UdpSocket::bind("[::]:0").unwrap(), host, 8082)).is_some();
        wait_for("the open ports", || reaches(8080) && answers());

        let rule = |protocol, port| {
            format!("{iptables} -A DOCKER-USER -i out77 -p {protocol} -m conntrack --ctorigdstport {port}")
        };
        run(&format!("{iptables} -N DOCKER-USER"));
        run(&format!("{} -j REJECT --reject-with tcp-reset && {} -j DROP", rule("tcp", 8080), rule("udp", 8082)));
        wait_for_jumps(&network, &format!("{iptables} -S {chain}"), 1);
        assert_eq!([reaches(8080), reaches(8081), answers()], [false, true, false], "{iptables}");

        network.remove_all().unwrap();
        assert!(!run(&format!("{iptables} -S; nft list tables")).contains("sk"), "{iptables}");
    }
}

#[test]
fn jump_of_docker_replaces_the_own_one_and_a_restored_firewall_gets_no_duplicates() {
    if !enter_test_machine() {
        return;
    }
    run("iptables -N DOCKER-USER && iptables -P FORWARD DROP");
    let network = network();
    let _container = Container::start(&network, "a");
    let before = run("iptables -S FORWARD");
    assert!(before.starts_with("-P FORWARD DROP\n-A FORWARD -m comment"), "{before}");
    run("saved=$(iptables-save -t filter); echo \"$saved\" | iptables-restore");
    network.reconcile().unwrap();
    assert_eq!(run("iptables -S FORWARD"), before);

    run("iptables -I FORWARD -j DOCKER-USER");
    wait_for_jumps(&network, "iptables -S FORWARD", 1);
    network.remove_all().unwrap();
    assert_eq!(run("iptables -S FORWARD"), "-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n");
}

#[test]
fn rules_apply_between_containers_that_had_the_fast_path() {
    if !enter_test_machine() {
        return;
    }
    run("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    run("iptables -N DOCKER-USER && iptables -A DOCKER-USER -j RETURN");
    let network = network();
    let [a, b] = ["a", "b"].map(|name| Member::start(&network, name, &[on(&bridge(1))]));
    finish_setup(&network);
    assert!(!super::fast_path::takes_the_bridge(&a, (&b, "b")));

    run(&format!("iptables -I DOCKER-USER -d {} -j DROP", b.address()));
    network.reconcile().unwrap();
    a.assert_cannot_reach(b.address());

    run("iptables -D DOCKER-USER 1");
    finish_setup(&network);
    assert!(!super::fast_path::takes_the_bridge(&a, (&b, "b")));
    network.remove_all().unwrap();
}
