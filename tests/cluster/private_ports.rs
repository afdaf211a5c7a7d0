//! Tests whom a private port admits.

use crate::data_identity::skep;
use crate::support::{CommandResult, Machine, TestNetwork, can_run, wait_for_value};

const MANAGER: &str = "203.0.113.2";

/// The public addresses of the router. The first one hides a whole network, and the second one a single machine.
const SHARED: &str = "203.0.113.1";
const RENTED: &str = "203.0.113.7";

fn machine_at(network: &TestNetwork, address: &str, router: &str) -> Machine {
    network.machine_with(|machine| {
        let script =
            format!("ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0; ip route add default via {router}");
        CommandResult::of(machine.run(&["sh", "-ec", &script])).ok();
    })
}

fn reaches(machine: &Machine, port: u16) -> bool {
    let script = format!("exec 3<>/dev/tcp/{MANAGER}/{port}");
    machine.run(&["timeout", "2", "bash", "-c", &script]).status.success()
}

#[test]
fn private_port_refuses_the_neighbors_of_a_node_behind_a_router() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let router = format!(
        "for address in {SHARED} {RENTED} 10.98.0.1; do ip addr add $address/24 dev br0; done
         echo 1 >/proc/sys/net/ipv4/ip_forward
         nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100;
           ip saddr 10.98.0.7 snat to {RENTED}; ip saddr 10.98.0.0/24 snat to {SHARED}; }}; }}'"
    );
    CommandResult::of(network.run(&["sh", "-ec", &router])).ok();
    let manager = machine_at(&network, MANAGER, SHARED);
    let public = machine_at(&network, "203.0.113.3", SHARED);
    let [hidden, neighbor, rented] =
        ["10.98.0.2", "10.98.0.3", "10.98.0.7"].map(|at| machine_at(&network, at, "10.98.0.1"));
    skep(&manager, &format!("swarm init --advertise-addr {MANAGER}")).ok();
    let ports = "-p published=5432,target=80,clients=private -p 8080:80";
    skep(&manager, &format!("service create --update-monitor 1ms --name db {ports} skep/hello")).ok();
    let token = skep(&manager, "swarm join-token -q worker").ok();
    // The leader sends the addresses of all nodes together. So the last join shows that it has sent the earlier ones.
    for (machine, flags) in
        [(&hidden, String::new()), (&public, String::new()), (&rented, format!(" --advertise-addr {RENTED}"))]
    {
        skep(machine, &format!("swarm join{flags} --token {} {MANAGER}:2377", token.trim())).ok();
    }
    wait_for_value("the nodes to be admitted", true, || reaches(&public, 5432) && reaches(&rented, 5432));
    assert!(reaches(&neighbor, 8080));
    assert!(!reaches(&neighbor, 5432), "the address of the router opens the port");
}

#[test]
fn ports_of_databases_are_private_in_services_and_plain_containers() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    CommandResult::of(network.run(&["ip", "addr", "add", &format!("{SHARED}/24"), "dev", "br0"])).ok();
    let (manager, public) = (machine_at(&network, MANAGER, SHARED), machine_at(&network, "203.0.113.3", SHARED));
    skep(&manager, &format!("swarm init --advertise-addr {MANAGER}")).ok();
    manager.import_busybox("box");
    let create = "service create --update-monitor 1ms --stop-signal KILL --name";
    let db = "db --mount src=pg,dst=/var/lib/postgresql -p 5433:5433 box httpd -f -p 5433";
    let warning = skep(&manager, &format!("{create} {db}")).err;
    skep(&manager, &format!("{create} open -p published=6379,target=6379,clients=all box httpd -f -p 6379")).ok();
    let plain = skep(&manager, "run -d -p 9229:9229 -p 0.0.0.0:9230:9229 box httpd -f -p 9229");
    assert!(plain.err.contains("0.0.0.0:9229:9229 opens it"), "{plain:?}");
    wait_for_value("the ports", [true; 4], || [5433, 6379, 9229, 9230].map(|port| reaches(&manager, port)));
    assert_eq!([5433, 6379, 9229, 9230].map(|port| reaches(&public, port)), [false, true, false, true]);

    let advice =
        warning.split('`').find_map(|part| part.strip_prefix("skep service update --publish-add")).expect(&warning);
    skep(&manager, &format!("service update --publish-add{advice}")).ok();
    wait_for_value("the opened port", true, || reaches(&public, 5433));
    assert!(!skep(&manager, "service update --env-add A=1 db").err.contains("admits only"));
    assert!(!skep(&manager, "problems").out.contains("open to the internet"));
    skep(&manager, "service update --label-rm skep.stack.open-ports open").ok();
    wait_for_value("the port without its label", false, || reaches(&public, 6379));
    skep(&manager, "service update --publish-add published=5433,target=5433,clients=private db").ok();
    wait_for_value("the closed port", false, || reaches(&public, 5433));
}

#[test]
fn private_port_refuses_a_private_network_that_shares_the_public_interface() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    CommandResult::of(network.run(&["ip", "addr", "add", &format!("{SHARED}/24"), "dev", "br0"])).ok();
    let manager = machine_at(&network, MANAGER, SHARED);
    CommandResult::of(manager.run(&["ip", "addr", "add", "192.168.130.11/24", "dev", "eth0"])).ok();
    let customer = machine_at(&network, "192.168.130.7", "192.168.130.11");
    skep(&manager, &format!("swarm init --advertise-addr {MANAGER}")).ok();
    let ports = "-p published=5432,target=80,clients=private -p 8080:80";
    skep(&manager, &format!("service create --update-monitor 1ms --name db {ports} skep/hello")).ok();
    wait_for_value("the ports", true, || reaches(&customer, 8080) && reaches(&manager, 5432));
    assert!(!reaches(&customer, 5432));
}
