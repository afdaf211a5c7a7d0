//! Tests successful and refused joins.

use crate::managers::{leader, managers, wait_for_status};
use crate::support::swarm::statuses;
use crate::support::{SOON, TestNetwork, can_run, repeat_until, wait_for};

#[test]
fn worker_refuses_cluster_commands() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    wait_for("both nodes to be ready", SOON, || {
        let states = manager.column(&["node", "ls"], "{{.Hostname}} {{.Status}} {{.ManagerStatus}}");
        (states.iter().any(|s| s == "m1 Ready Leader") && states.iter().any(|s| s.trim() == "m2 Ready")).then_some(())
    });
    manager.skep(&["service", "create", "--name", "web", "--replicas", "4", "skep/hello"]).ok();
    assert_eq!((manager.container_pids().len(), worker.container_pids().len()), (2, 2));
    let sentence = worker.skep(&["service", "ls"]).refused(1);
    assert!(sentence.contains("not a swarm manager"), "{sentence}");
}

#[test]
fn failed_join_does_not_change_the_node_or_the_swarm() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, other, worker) = (network.machine(), network.machine(), network.machine());
    manager.init();
    other.init();
    let token = manager.skep(&["swarm", "join-token", "-q", "worker"]).ok().trim().to_owned();
    let foreign = other.skep(&["swarm", "join-token", "-q", "worker"]).ok().trim().to_owned();
    let (digest, _) = token.rsplit_once('-').unwrap();
    let wrong_secret = format!("{digest}-0000000000000000000000000");
    let remote = format!("{}:2377", manager.address);
    let nowhere = "10.99.0.250:2377".to_owned();
    for (token, remote) in
        [(&wrong_secret, &remote), (&foreign, &remote), (&"SWMTKN".to_owned(), &remote), (&token, &nowhere)]
    {
        worker.skep(&["swarm", "join", "--token", token, remote]).refused(1);
        let state = worker.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok();
        assert_eq!(state.trim(), "inactive");
    }
    assert_eq!(manager.column(&["node", "ls"], "{{.Hostname}}"), ["m1"]);
    worker.skep(&["swarm", "join", "--token", &token, &remote]).ok();
    worker.skep(&["swarm", "join", "--token", &token, &remote]).refused(1);
    manager.skep(&["swarm", "init"]).refused(1);
}

#[test]
fn join_survives_a_leader_failure() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    let joiner = network.machine();
    wait_for_status(&all[0], "m3 Ready Reachable");
    let token = all[0].skep(&["swarm", "join-token", "-q", "manager"]).ok();
    let first = leader(&all);
    let remote = format!("{}:2377", all[(first + 1) % 3].address);
    // Suspend the leader, so that the join cannot finish before the test kills the leader.
    all[first].signal(nix::sys::signal::Signal::SIGSTOP);
    std::thread::scope(|scope| {
        let note = joiner.data_dir().join("join.json");
        let joining = scope.spawn(|| joiner.skep(&["swarm", "join", "--token", token.trim(), &remote]));
        repeat_until("the join request", SOON, || (note.exists() || joining.is_finished()).then_some(()));
        all[first].kill();
        joining.join().unwrap().ok();
    });
    wait_for_status(&joiner, "m4 Ready Reachable");
}

#[test]
fn node_can_join_again_with_the_same_name() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    worker.skep(&["swarm", "leave"]).ok();
    wait_for_status(&manager, "m2 Down");
    worker.join(&manager);
    wait_for_status(&manager, "m2 Ready");
    assert_eq!(manager.skep(&["node", "inspect", "m2", "--format", "{{.Status.State}}"]).ok().trim(), "ready");
    worker.skep(&["swarm", "leave"]).ok();
    wait_for("the node to leave again", SOON, || (!statuses(&manager).contains(&"m2 Ready".to_owned())).then_some(()));
}

#[test]
fn printed_join_command_works_over_ipv6() {
    if !can_run() {
        return;
    }
    if !std::path::Path::new("/proc/net/if_inet6").exists() {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs IPv6");
        eprintln!("SKIP: this kernel has no IPv6");
        return;
    }
    let network = TestNetwork::new();
    let (first, second, third) = (network.machine(), network.machine(), network.machine());
    for (number, machine) in [&first, &second, &third].into_iter().enumerate() {
        let address = format!("fd96::{}/64", number + 1);
        assert!(machine.run(&["ip", "addr", "add", &address, "dev", "eth0", "nodad"]).status.success());
    }
    let refused = first.skep(&["swarm", "init", "--advertise-addr", "fd96::1", "--listen-addr", "0.0.0.0"]).refused(1);
    assert!(refused.contains("--listen-addr"), "{refused}");
    let result = first.skep(&["swarm", "init", "--advertise-addr", "fd96::1"]).ok();
    let printed = result.lines().find(|line| line.contains("skep swarm join --token")).unwrap();
    assert!(printed.ends_with(" [fd96::1]:2377"), "{printed}");
    let words: Vec<&str> = printed.split_whitespace().skip(1).collect();
    second.skep(&words).ok();
    wait_for_status(&first, "m2 Ready");
    // The manager's port also accepts joins over IPv4. The new manager is then reachable at the
    // source address of its join request.
    let token = first.skep(&["swarm", "join-token", "-q", "manager"]).ok();
    third.skep(&["swarm", "join", "--token", token.trim(), &format!("{}:2377", first.address)]).ok();
    wait_for_status(&first, "m3 Ready Reachable");
    third.skep(&["node", "promote", "m2"]).ok();
    wait_for_status(&third, "m2 Ready Reachable");
    third.skep(&["node", "demote", "m2"]).ok();
    wait_for_status(&first, "m2 Ready");
}
