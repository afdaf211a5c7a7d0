//! Tests user-defined networks, and the DNS names of containers on these networks.

use super::Test;
use super::support::TestEnv;

const IMAGE: &str = "busybox";

pub(crate) const TESTS: &[Test] = &[
    ("containers_find_each_other_by_name_only_on_a_common_network", containers_find_each_other_by_name),
    (
        "published_port_follows_a_container_to_its_next_network",
        published_port_survives_a_change_of_the_container_network,
    ),
];

/// Resolves a DNS name inside a container, and returns the IPv4 addresses.
fn resolve(env: &TestEnv, container: &str, name: &str) -> String {
    let script = format!("busybox nslookup -type=a {name}. | busybox grep -A1 ^Name: | busybox grep ^Address; true");
    env.run(&["exec", container, "sh", "-c", &script]).replace("Address: ", "")
}

fn containers_find_each_other_by_name(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["network", "create", "--subnet", "10.96.1.0/24", "back"]);
    env.run(&["network", "create", "front"]);
    assert!(env.fail(&["network", "create", "--subnet", "10.96.0.0/16", "wide"]).contains("Pool overlaps"));
    let start = |flags: &[&str]| env.run(&[&["run", "--detach"], flags, &[IMAGE, "sleep", "1000"]].concat());
    start(&["--name", "db", "--network", "back", "--ip", "10.96.1.77", "--network-alias", "sql"]);
    start(&["--name", "web", "--network", "front"]);
    assert_eq!(resolve(env, "db", "sql"), "10.96.1.77");
    env.run(&["network", "connect", "--link", "db:store", "back", "web"]);
    assert_eq!(["db", "sql", "store"].map(|name| resolve(env, "web", name)), ["10.96.1.77"; 3]);
    env.run(&["rename", "db", "main"]);
    assert_eq!(resolve(env, "web", "main"), "10.96.1.77");
    assert_eq!(env.run(&["ps", "--filter", "network=front", "--format", "{{.Names}}"]), "web");
    assert!(env.fail(&["network", "rm", "back"]).contains("network back has active endpoints"));
    env.run(&["network", "disconnect", "back", "web"]);
    start(&["--name", "old"]);
    env.run(&["create", "--name", "linked", "--link", "old:former", IMAGE, "cat", "/etc/hosts"]);
    assert!(env.run(&["start", "--attach", "linked"]).contains("former"));
    env.run(&["rm", "--link", "linked/former"]);
    assert!(!env.run(&["start", "--attach", "linked"]).contains("former"));
    env.run(&["rm", "--force", "main"]);
    assert_eq!(env.run(&["network", "prune", "--force"]), "Deleted Networks:\nback");
}

fn published_port_survives_a_change_of_the_container_network(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["network", "create", "next"]);
    env.run(&["run", "--detach", "--name", "web", "--publish", "127.0.0.1:18080:80", IMAGE, "sleep", "1000"]);
    env.run(&["network", "connect", "next", "web"]);
    let settings = env.run(&["exec", "web", "cat", "/etc/resolv.conf"]);
    assert!(settings.contains("nameserver 127.0.0.11") && settings.contains("ndots:0"), "{settings}");
    env.run(&["network", "disconnect", "bridge", "web"]);
    let address = env.run(&["inspect", "--format", "{{.NetworkSettings.Networks.next.IPAddress}}", "web"]);
    // Docker stores its firewall rules in a different format, so check only Skep's.
    if env.is_skep() {
        let rules = std::process::Command::new("nft").args(["list", "ruleset", "ip"]).output().unwrap().stdout;
        assert!(String::from_utf8_lossy(&rules).contains(&format!("{address} . 80")), "{address}");
    }
    env.run(&["network", "disconnect", "next", "web"]);
    assert_eq!(env.run(&["exec", "web", "ls", "/sys/class/net"]), "lo");
    assert_eq!(env.run(&["port", "web"]), "");
}
