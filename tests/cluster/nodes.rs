//! Tests nodes that are drained, stopped, removed or lost. Their tasks must move or stay as
//! required. The manager must not report a task state that it cannot know.

use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Creates a swarm with one manager and `workers` workers. The workers are named m2, m3 and so on.
fn cluster(network: &TestNetwork, workers: usize) -> (Machine, Vec<Machine>) {
    let manager = network.machine();
    manager.init();
    let workers: Vec<Machine> = (0..workers).map(|_| network.machine()).collect();
    workers.iter().for_each(|worker| worker.join(&manager));
    (manager, workers)
}

fn label(manager: &Machine, node: &str, label: &str) {
    manager.skep(&["node", "update", "--label-add", label, node]).ok();
}

#[test]
fn drain_command_waits_until_all_tasks_have_moved() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, workers) = cluster(&network, 1);
    manager.skep(&["service", "create", "--name", "web", "--replicas", "4", "skep/hello"]).ok();
    let kept = manager.container_pids();
    assert_eq!(workers[0].container_pids().len(), 2);
    let result = manager.skep(&["node", "update", "--availability", "drain", "m2"]).ok();
    assert!(result.contains("overall progress: 2 out of 2 tasks moved"), "{result}");
    assert!(workers[0].container_pids().is_empty());
    assert_eq!(manager.column(&["service", "ls"], "{{.Replicas}}"), ["4/4"]);
    assert!(kept.iter().all(|before| manager.container_pids().contains(before)), "other tasks must not move");
    manager.skep(&["service", "create", "--name", "all", "--mode", "global", "skep/hello"]).ok();
    manager.skep(&["node", "update", "--availability", "active", "m2"]).ok();
    assert_eq!(workers[0].container_pids().len(), 1, "the global task runs when the command returns");
}

#[test]
fn drain_command_respects_min_available() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, workers) = cluster(&network, 1);
    label(&manager, "m2", "zone=a");
    let pinned = ["--constraint", "node.labels.zone==a", "--replicas", "3", "--min-available", "2", "skep/hello"];
    manager.skep(&[&["service", "create", "--name", "pin"], &pinned[..]].concat()).ok();
    // The drain cannot finish, so each attempt must time out. The error message shows the progress
    // of the drain.
    wait_for("the drain to stop at the minimum", SOON, || {
        let sentence = manager.skep(&["node", "update", "--availability", "drain", "--timeout", "3s", "m2"]).refused(4);
        let parts = ["pin must keep 2 of 3 tasks running, and only 2 run", "no suitable node"];
        parts.iter().all(|part| sentence.contains(part)).then_some(())
    });
    wait_for_value("the tasks on the drained node", 2, || workers[0].container_pids().len());

    label(&manager, "m1", "zone=a");
    manager.skep(&["node", "update", "--availability", "drain", "m2"]).ok();
    assert_eq!((workers[0].container_pids().len(), manager.container_pids().len()), (0, 3));
}

#[test]
fn drain_command_warns_about_tasks_that_cannot_move() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, workers) = cluster(&network, 1);
    manager.skep(&["service", "create", "--name", "pin", "--constraint", "node.hostname==m2", "skep/hello"]).ok();
    let result = manager.skep(&["node", "update", "--availability", "drain", "m2"]);
    assert!(result.err.contains("1 of the tasks of node m2 do not run: pin.1"), "{result:?}");
    result.ok();
    assert!(workers[0].container_pids().is_empty());
}

#[test]
fn tasks_of_an_unreachable_node_are_shown_as_unknown() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, workers) = cluster(&network, 1);
    let worker = &workers[0];
    manager.skep(&["service", "create", "--name", "pin", "--constraint", "node.hostname==m2", "skep/hello"]).ok();
    let before = worker.container_pids();
    network.cable(worker, false);
    let row = wait_for("the task to be unknown", SOON, || {
        let rows = manager.column(&["service", "ps", "--no-trunc", "pin"], "{{.CurrentState}}|{{.Error}}");
        rows.into_iter().find(|row| row.starts_with("Unknown"))
    });
    assert!(row.contains("no contact with node m2: no heartbeat for 5.8 s"), "{row}");
    assert_eq!(manager.column(&["service", "ls"], "{{.Replicas}}"), ["0/1"]);
    let rows = manager.column(&["node", "ps", "m2"], "{{.CurrentState}}");
    assert!(rows.iter().all(|state| state.starts_with("Unknown")), "{rows:?}");
    network.cable(worker, true);
    wait_for("the task to run again", SOON, || {
        (manager.column(&["service", "ls"], "{{.Replicas}}") == ["1/1"]).then_some(())
    });
    wait_for_value("the tasks without the replacement", 1, || {
        manager.column(&["service", "ps", "pin"], "{{.Name}}").len()
    });
    wait_for_value("the container without a restart", before, || worker.container_pids());
}

#[test]
fn node_is_shown_as_down_immediately_after_leaving() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, mut workers) = cluster(&network, 2);
    manager.skep(&["service", "create", "--name", "web", "--replicas", "3", "skep/hello"]).ok();
    let status = |node: &str| {
        let rows = manager.column(&["node", "ls"], "{{.Hostname}} {{.Status}}");
        rows.into_iter().find(|row| row.starts_with(node)).unwrap()
    };
    workers[0].skep(&["swarm", "leave"]).ok();
    wait_for("the node that left to be down", SOON, || (status("m2") == "m2 Down").then_some(()));
    wait_for("its task to run on another node", SOON, || {
        (manager.column(&["service", "ls"], "{{.Replicas}}") == ["3/3"]).then_some(())
    });
    workers[1].stop();
    wait_for("the stop to be seen", SOON, || manager.log().contains("to=Disconnected").then_some(()));
    // The log line appears before the manager has stored the new state, so wait for the state too.
    wait_for("the state to be stored", SOON, || (status("m3") != "m3 Ready").then_some(()));
    workers[1].start();
    wait_for("the node to be back", SOON, || (status("m3") == "m3 Ready").then_some(()));
    workers[1].stop();
    workers[1].kill_keeper();
    wait_for("the node that stays away to be down", SOON, || (status("m3") == "m3 Down").then_some(()));
    assert!(manager.log().contains("the node was stopped"));
    wait_for("all tasks to run on the manager", SOON, || (manager.container_pids().len() == 3).then_some(()));
}

/// The managers tell the nodes the heartbeat period, so it can change at runtime.
#[test]
fn heartbeat_period_can_be_changed_at_runtime() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, workers) = cluster(&network, 1);
    let sentence = manager.skep(&["swarm", "update", "--dispatcher-heartbeat", "1ms"]).refused(1);
    assert!(sentence.contains("heartbeat period") && sentence.contains("between"), "{sentence}");
    manager.skep(&["swarm", "update"]).refused(2);
    manager.skep(&["swarm", "update", "--dispatcher-heartbeat", "200ms", "--task-history-limit", "2"]).ok();
    let info = manager.skep(&["info"]).ok();
    assert!(info.contains("Task History Retention Limit: 2"), "{info}");
    let status = || manager.column(&["node", "ls", "--filter", "name=m2"], "{{.Status}}");
    let disconnect = || {
        network.cable(&workers[0], false);
        wait_for_value("the disconnected node", ["Down"], status);
        let log = manager.log();
        network.cable(&workers[0], true);
        wait_for_value("the reconnected node", ["Ready"], status);
        log
    };
    let mut log = disconnect();
    // The old heartbeat timeout may still apply to the first disconnection, but to no later one.
    if log.contains("no heartbeat for 5.8 s") {
        log = disconnect();
    }
    assert!(log.contains("no heartbeat for 0.5 s"), "{log}");
}
