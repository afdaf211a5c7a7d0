//! Tests nodes that are disconnected, replaced or moved, and nodes that lack the image of a task.

use std::time::Duration;

use crate::support::swarm::{Swarm, statuses, voters};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

fn replicas(manager: &Machine) -> String {
    let result = manager.skep(&["service", "ls", "--format", "{{.Replicas}}"]);
    result.out.trim().to_owned()
}

fn wait_for_replicas(manager: &Machine, wanted: &str) {
    wait_for(wanted, SOON, || (replicas(manager) == wanted).then_some(()));
}

/// A node is disconnected until its tasks are replaced, and then returns with the old tasks. In
/// other orchestrators, old and new tasks run with the same addresses.
#[test]
fn reconnected_node_stops_tasks_that_were_replaced() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 2);
    let (manager, cut) = (&swarm.machines[0], &swarm.machines[1]);
    manager.skep(&["service", "create", "--name", "web", "--replicas", "6", "-p", "8080:80", "skep/hello"]).ok();
    let old = cut.container_pids();
    assert_eq!(old.len(), 2);
    swarm.network.cable(cut, false);
    swarm.wait_for_line("m2 Down");
    wait_for_replicas(manager, "6/6");
    assert_eq!(cut.container_pids(), old, "a disconnected node must keep its tasks");
    let others = || [manager.container_pids(), swarm.machines[2].container_pids()].concat();
    let replaced = others();
    assert_eq!(replaced.len(), 6);
    swarm.network.cable(cut, true);
    swarm.wait_for_line("m2 Ready");
    wait_for("the surplus tasks to be stopped", SOON, || cut.container_pids().is_empty().then_some(()));
    assert_eq!(others(), replaced, "the replacement tasks must stay");
    // Interrupt the connection again and again. In the end, exactly six tasks must run.
    for _ in 0..4 {
        swarm.network.cable(cut, false);
        wait_for("the node to be down", SOON, || {
            let missed = statuses(manager).contains(&"m2 Down".to_owned());
            missed.then_some(())
        });
        swarm.network.cable(cut, true);
    }
    swarm.wait_for_line("m2 Ready");
    manager.skep(&["service", "update", "--force", "web"]).ok();
    wait_for("exactly six tasks", SOON, || {
        let count: usize = swarm.machines.iter().map(|machine| machine.container_pids().len()).sum();
        (count == 6 && replicas(manager) == "6/6").then_some(())
    });
}

/// Machines are created and destroyed all the time. In other orchestrators, dead nodes remain in
/// every list, and a single dead node blocks all log output.
#[test]
fn tasks_of_removed_nodes_disappear_from_all_lists() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    manager.skep(&["service", "create", "--name", "all", "--mode", "global", "skep/hello"]).ok();
    let dead_workers = [(); 4].map(|()| {
        let mut worker = network.machine();
        worker.join(&manager);
        wait_for("the new node to run its task", SOON, || (worker.container_pids().len() == 1).then_some(()));
        worker.kill();
        worker
    });
    for worker in &dead_workers {
        let down = format!("{} Down", worker.hostname);
        wait_for("the dead node to be down", SOON, || statuses(&manager).contains(&down).then_some(()));
        let logs = manager.skep(&["service", "logs", "all"]);
        assert!(logs.out.contains("@m1") && logs.out.contains("serving on port 80"), "{logs:?}");
        assert!(logs.err.contains("incomplete logs"), "{logs:?}");
        manager.skep(&["node", "rm", &worker.hostname]).ok();
    }
    assert_eq!(statuses(&manager), ["m1 Ready Leader"]);
    wait_for_replicas(&manager, "1/1");
    wait_for("the tasks of removed nodes to disappear", SOON, || {
        (manager.column(&["service", "ps", "all"], "{{.Node}}") == ["m1"]).then_some(())
    });
}

/// Tasks must move while the registry is unavailable, or after its password has expired. In other
/// orchestrators, each node contacts the registry, even for images that the node already has. In
/// Skep, the task must move to a node that has the image.
#[test]
fn task_moves_to_a_node_that_already_has_its_image() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 3);
    for place in [1, 2] {
        swarm.machines[place].import_busybox("box");
    }
    let command = ["--restart-delay", "100ms", "box", "sleep", "1000"];
    swarm.machines[0].skep(&[&["service", "create", "--name", "one"][..], &command[..]].concat()).ok();
    let first = (1..3)
        .find(|place| swarm.machines[*place].container_pids().len() == 1)
        .expect("the task must run on a node with its image");
    swarm.machines[first].kill();
    let second = 3 - first;
    wait_for("the task to run on the other node with the image", SOON, || {
        (swarm.machines[second].container_pids().len() == 1 && replicas(&swarm.machines[0]) == "1/1").then_some(())
    });
}

/// Every machine starts with a new address, as after a move to another network. In other
/// orchestrators, the nodes cannot find each other, and the cluster must be created again. Here,
/// the operator starts each daemon with its new address and the new address of one manager.
#[test]
fn swarm_still_works_after_all_machines_get_new_addresses() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 1);
    // A stopped node counts as down after a few seconds. To keep its tasks from moving, fill every
    // node up to its replica limit.
    let full = ["--replicas", "4", "--replicas-max-per-node", "1", "skep/hello"];
    swarm.machines[0].skep(&[&["service", "create", "--name", "web"], &full[..]].concat()).ok();
    // With a long heartbeat period, no node is reported as lost while the machines start.
    swarm.machines[0].skep(&["swarm", "update", "--dispatcher-heartbeat", "20s"]).ok();
    let pids = |swarm: &Swarm| swarm.machines.iter().map(Machine::container_pids).collect::<Vec<_>>();
    let before = pids(&swarm);
    swarm.machines.iter_mut().for_each(Machine::stop);
    let hub = "10.99.0.111";
    for (number, machine) in swarm.machines.iter_mut().enumerate() {
        machine.move_to(&format!("10.99.0.{}", 111 + number));
        machine.options = ["--advertise-addr", "eth0", "--manager", hub].map(str::to_owned).to_vec();
        machine.start();
    }
    swarm.wait_until("all nodes to be connected", |lines| {
        lines.iter().filter(|line| line.contains(" Ready")).count() == 4 && voters(lines) == 3
    });
    wait_for_replicas(&swarm.machines[1], "4/4 (max 1 per node)");
    wait_for_value("the containers without a restart", before, || pids(&swarm));
    // The machines must remember the new addresses.
    for machine in &mut swarm.machines {
        machine.kill();
        machine.options.clear();
    }
    swarm.machines.iter_mut().rev().for_each(Machine::start);
    swarm.wait_until("all nodes to be connected again", |lines| {
        lines.iter().filter(|line| line.contains(" Ready")).count() == 4 && voters(lines) == 3
    });
    let addresses = || swarm.machines[2].column(&["node", "inspect", "m1", "m2", "m3"], "{{.ManagerStatus.Addr}}");
    wait_for_value("the addresses", ["10.99.0.111:2377", "10.99.0.112:2377", "10.99.0.113:2377"], addresses);
    swarm.change(0, "after");
}

/// This test also prints the recovery time, but sets no limit for it.
#[test]
fn tasks_of_a_dead_node_are_replaced() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 1);
    swarm.machines[0].skep(&["service", "create", "--name", "web", "--replicas", "8", "skep/hello"]).ok();
    let leader = swarm.leader();
    swarm.machines[leader].kill();
    let begun = std::time::Instant::now();
    let at = (leader + 1) % 3;
    swarm.change(at, "after");
    let changed = begun.elapsed();
    let down = format!("m{} Down", leader + 1);
    swarm.wait_until("the dead node to be down", |lines| lines.iter().any(|line| line.starts_with(&down)));
    let missed = begun.elapsed();
    wait_for("its tasks to run on other nodes", SOON, || {
        let result = swarm.machines[at].skep(&["service", "ls", "--filter", "name=web", "--format", "{{.Replicas}}"]);
        (result.out.trim() == "8/8").then_some(())
    });
    eprintln!(
        "leader killed (-9) to a change made: {changed:?}; to its node being down: {missed:?}; to its tasks running elsewhere: {:?}",
        begun.elapsed().max(Duration::ZERO)
    );
}
