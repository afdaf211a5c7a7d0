//! Tests a swarm so large that its nodes know only the peers that they need.

use skep_agent::identity::client::{JoinOptions, join};
use skep_proto::model::NodeDescription;

use super::site::{CREATE, get, skep, swarm_with_app};
use crate::networks::probe::inside;
use crate::support::swarm::Swarm;
use crate::support::{Machine, can_run, wait_for_value};

/// Adds nodes that never start an agent.
fn add_absent_nodes(swarm: &Swarm, count: usize) {
    let manager = format!("{}:2377", swarm.machines[0].address);
    let token = skep(&swarm.machines[0], "swarm join-token -q worker").ok();
    let join_all = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for number in 0..count {
            let description = NodeDescription { hostname: format!("absent{number}"), ..Default::default() };
            runtime.block_on(join(&JoinOptions { description, ..JoinOptions::new(&manager, token.trim())? }))?;
        }
        Ok(())
    };
    inside(&swarm.network.namespace(), join_all).unwrap();
}

/// Counts the peers that the kernel of a machine has on the ingress network.
fn ingress_peers(machine: &Machine) -> usize {
    let neighbours = machine.run(&["ip", "-4", "neighbour", "show", "to", "247.90.0.0/16"]).stdout;
    String::from_utf8_lossy(&neighbours).lines().count()
}

#[test]
fn node_that_knows_only_the_hosts_serves_routes_and_ports_across_a_change_of_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_with_app(3, 1);
    add_absent_nodes(&swarm, 64);
    let leader = swarm.leader();
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    let on = |index: usize| format!("node.hostname==m{}", index + 1);
    let options = format!("--name web --update-monitor 100ms --http a.test -p 8080:80 --constraint {}", on(first));
    skep(&swarm.machines[leader], &format!("{CREATE} {options} app")).ok();
    assert_eq!(get(&swarm, 3, "https://a.test"), "/");
    wait_for_value("the published port", "/", || get(&swarm, 3, "-m 2 http://a.test:8080"));
    wait_for_value("the peers of a node without a task", 1, || ingress_peers(&swarm.machines[3]));

    swarm.machines[leader].kill_daemon();
    swarm.change(first, "after-the-election");
    swarm.machines[leader].start();
    let change = format!("--constraint-rm {} --constraint-add {} --http-add b.test", on(first), on(second));
    skep(&swarm.machines[first], &format!("service update {change} web")).ok();
    assert_eq!([get(&swarm, 3, "https://a.test"), get(&swarm, 3, "https://b.test")], ["/", "/"]);
    wait_for_value("the moved port", "/", || get(&swarm, 3, "-m 2 http://a.test:8080"));
}
