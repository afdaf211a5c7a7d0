//! Tests the lifecycle of services.

use crate::support::{SOON, TestNetwork, can_run, wait_for, wait_for_value};

#[test]
fn basic_service_commands_work() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.skep(&["service", "create", "--name", "web", "--replicas", "2", "-p", "8080:80", "skep/hello"]).ok();
    assert_eq!(machine.column(&["service", "ls"], "{{.Name}} {{.Replicas}}"), ["web 2/2"]);

    let answer = |url: &str| {
        let output = network.run(&["curl", "-s", "--max-time", "5", url]);
        String::from_utf8(output.stdout).unwrap()
    };
    let url = format!("http://{}:8080/", machine.address);
    wait_for_value("the tasks that answer", 2, || {
        let task = |_| answer(&url).lines().find(|line| line.starts_with("task:")).map(str::to_owned);
        (0..20).filter_map(task).collect::<std::collections::BTreeSet<String>>().len()
    });

    machine.skep(&["service", "scale", "web=4"]).ok();
    assert_eq!(machine.column(&["service", "ps", "web"], "{{.Name}} {{.DesiredState}}").len(), 4);
    machine.skep(&["service", "scale", "web=1"]).ok();
    assert_eq!(machine.column(&["service", "ls"], "{{.Replicas}}"), ["1/1"]);
    machine.skep(&["service", "rm", "web"]).ok();
    assert!(machine.column(&["service", "ls"], "{{.Name}}").is_empty());
    wait_for_value("the containers", "", || machine.skep(&["ps", "-aq"]).ok());
}

#[test]
fn failed_task_is_replaced_in_its_slot() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let create =
        ["service", "create", "-d", "--name", "flaky", "--restart-delay", "100ms", "box", "sh", "-c", "exit 7"];
    machine.skep(&create).ok();
    wait_for("two tasks of slot 1 that failed with 7", SOON, || {
        let rows = machine.column(&["service", "ps", "--no-trunc", "flaky"], "{{.Name}}|{{.Error}}");
        (rows.iter().filter(|row| row.contains("flaky.1") && row.contains("non-zero exit (7)")).count() >= 2)
            .then_some(())
    });
}

#[test]
fn timeout_message_says_why_no_node_is_suitable() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let create = ["service", "create", "--timeout", "2s", "--constraint", "node.labels.zone==moon", "skep/hello"];
    // Retry, because on a busy machine the command can time out before the scheduler has seen the
    // task.
    wait_for("the reason in the message", SOON, || {
        machine.skep(&create).refused(4).contains("no suitable node").then_some(())
    });
    let sentence = machine.skep(&["service", "create", "nothing:here"]).refused(1);
    assert!(sentence.contains("no such image"), "{sentence}");
}

#[test]
fn tasks_are_updated_one_after_the_other() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.skep(&["service", "create", "--name", "web", "--replicas", "3", "skep/hello"]).ok();
    let before = machine.container_pids();
    machine.skep(&["service", "update", "--env-add", "A=B", "web"]).ok();
    let after = machine.container_pids();
    assert_eq!((before.len(), after.len()), (3, 3));
    assert!(after.iter().all(|new| !before.contains(new)), "every task is a new one");
    machine.skep(&["service", "update", "--replicas", "3", "web"]).ok();
    assert_eq!(machine.container_pids(), after, "an update that changes nothing restarts nothing");
    machine.skep(&["service", "update", "--force", "web"]).ok();
    assert!(machine.container_pids().iter().all(|new| !after.contains(new)), "--force replaces them all the same");
}

#[test]
fn each_log_line_shows_which_task_wrote_it() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let script = "for i in $(seq 1 50); do echo line $i; done; echo bad >&2; sleep 1000";
    machine.skep(&["service", "create", "--name", "talk", "--replicas", "2", "box", "sh", "-c", script]).ok();
    let result = wait_for("every line of both tasks", SOON, || {
        let result = machine.skep(&["service", "logs", "talk"]);
        (result.out.matches("line 50").count() == 2 && result.err.matches("bad\n").count() == 2).then_some(result)
    });
    assert_eq!(result.out.lines().count(), 100);
    let labelled = |line: &str| line.starts_with("talk.") && line.contains(&format!("@{}", machine.hostname));
    assert!(result.out.lines().all(labelled), "{}", result.out);

    machine.skep(&["service", "create", "--name", "other", "box", "sh", "-c", "echo hello; sleep 1000"]).ok();
    let both = wait_for("the lines of both services", SOON, || {
        Some(machine.skep(&["service", "logs", "talk", "other"]).out).filter(|out| out.lines().count() == 101)
    });
    assert_eq!(both.lines().filter(|line| labelled(line)).count(), 100, "{both}");
    assert!(both.lines().any(|line| line.starts_with("other.") && line.ends_with("hello")), "{both}");
}

#[test]
fn logs_of_two_nodes_are_sorted_by_time() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    [&manager, &worker].into_iter().for_each(|machine| machine.import_busybox("box"));
    let script = "for i in $(seq 1 10); do echo line $i; sleep 0.05; done; printf rest";
    let create = ["service", "create", "-d", "--name", "talk", "--replicas", "4", "--restart-condition", "none"];
    manager.skep(&[&create[..], &["box", "sh", "-c", script]].concat()).ok();
    let followed = manager.scratch("followed");
    let mut follow = manager.skep_command(&["service", "logs", "-f", "--raw", "talk"]);
    let mut follower = follow.stdout(std::fs::File::create(&followed).unwrap()).spawn().unwrap();
    let read = |more: &[&str]| manager.skep(&[&["service", "logs", "--raw", "-t", "talk"], more].concat()).ok();
    let all = wait_for("every line, the unfinished ones included", SOON, || {
        Some(read(&[])).filter(|all| all.lines().count() == 44 && all.matches("rest").count() == 4)
    });
    let times: Vec<&str> = all.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(times.is_sorted(), "{all}");
    let last = all.lines().skip(41).map(|line| format!("{line}\n")).collect::<String>();
    assert_eq!(read(&["--tail", "3"]), last, "the last three lines of all tasks");

    wait_for("the followed lines", SOON, || {
        std::fs::read_to_string(&followed).unwrap().contains("line 10").then_some(())
    });
    manager.skep(&["service", "rm", "talk"]).ok();
    assert!(follower.wait().unwrap().success(), "the follower must end with the service");
}

#[test]
fn global_service_runs_once_on_every_suitable_node() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    manager.skep(&["service", "create", "--name", "all", "--mode", "global", "skep/hello"]).ok();
    let nodes = manager.column(&["service", "ps", "all"], "{{.Node}}");
    assert_eq!(nodes.len(), 2, "{nodes:?}");
    manager.skep(&["node", "update", "--availability", "drain", "m2"]).ok();
    wait_for("the drained node to be empty", SOON, || worker.skep(&["ps", "-q"]).ok().is_empty().then_some(()));
    manager.skep(&["node", "update", "--availability", "active", "m2"]).ok();
    wait_for("the node to run it again", SOON, || (!worker.skep(&["ps", "-q"]).ok().is_empty()).then_some(()));
}
