//! Tests updates of services. Commands must report whether the new program keeps running. No update
//! may stop all tasks of a service.

use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// A program that runs until it is stopped.
const LOOP: &str = "trap exit TERM; while :; do sleep 0.2; done";

/// Makes an update monitor each new task for a long time. A task failure then fails the update even
/// if the node reports the failure late. The test does not wait for an hour, because the command
/// returns at the first failure.
const LONG_MONITOR: &str = "--update-monitor=1h";

/// Creates a swarm of one machine with the image `box`.
fn machine(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    machine
}

fn create(machine: &Machine, name: &str, options: &[&str], script: &str) -> crate::support::CommandResult {
    let begin = ["service", "create", "--name", name];
    machine.skep(&[&begin, options, &["box", "sh", "-c", script]].concat())
}

fn running(machine: &Machine, name: &str) -> usize {
    let states = machine.column(&["service", "ps", "--filter", "desired-state=running", name], "{{.CurrentState}}");
    states.iter().filter(|state| state.starts_with("Running")).count()
}

fn update_state(machine: &Machine, name: &str) -> String {
    machine.column(&["service", "inspect", name], "{{.UpdateStatus.State}}").concat()
}

#[test]
fn creating_a_service_fails_if_its_program_exits_early() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    for (name, script, reason) in [
        ("at-once", "echo the cause; exit 7", "non-zero exit (7)"),
        ("late", "sleep 1; exit 1", "non-zero exit (1)"),
        ("done", "sleep 1", "exit code 0"),
    ] {
        let options = [LONG_MONITOR, "--replicas=3", "--restart-max-attempts=1", "--restart-delay=100ms"];
        let sentence = create(&machine, name, &options, script).refused(1);
        assert_eq!(sentence.contains("  | the cause\n"), name == "at-once", "{sentence}");
        assert!(sentence.contains(&format!("task {name}.")) && sentence.contains(reason), "{sentence}");
        assert!(sentence.contains(&format!("skep service logs {name}")), "{sentence}");
    }
    create(&machine, "job", &["--update-monitor=3s", "--restart-condition", "none"], "sleep 1").ok();
    create(&machine, "steady", &["--update-monitor=1s", "--replicas", "2"], LOOP).ok();
    assert_eq!(running(&machine, "steady"), 2);
}

#[test]
fn update_is_paused_if_the_new_program_crashes() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    for (name, replicas, order) in [("many", 4, "stop-first"), ("first", 2, "start-first"), ("one", 1, "stop-first")] {
        create(&machine, name, &["--replicas", &replicas.to_string(), "--update-order", order], LOOP).ok();
        let sentence =
            machine.skep(&["service", "update", LONG_MONITOR, "--args", "sh -c 'sleep 1; exit 1'", name]).refused(1);
        assert!(sentence.contains("the update is paused") && sentence.contains("non-zero exit (1)"), "{sentence}");
        assert_eq!(update_state(&machine, name), "paused");
        wait_for("all tasks of the old spec to run", SOON, || (running(&machine, name) == replicas).then_some(()));
    }
    let repaired = format!("sh -c '{LOOP}'");
    machine
        .skep(&["service", "update", "--update-monitor=100ms", "--env-add", "A=1", "--args", &repaired, "first"])
        .ok();
    assert_eq!((update_state(&machine, "first").as_str(), running(&machine, "first")), ("completed", 2));
}

#[test]
fn old_task_is_stopped_first_if_the_ports_conflict() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let port = ["--update-order", "start-first", "-p", "published=443,target=80,mode=host"];
    create(&machine, "web", &port, LOOP).ok();
    let result = machine.skep(&["service", "update", "--force", "web"]);
    assert!(result.err.contains("WARNING: service web was updated stop-first"), "{result:?}");
    assert_eq!((result.code, running(&machine, "web")), (0, 1));
}

#[test]
fn unschedulable_task_does_not_block_the_update_of_other_tasks() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let half_and_more = {
        let bytes = machine.column(&["node", "inspect", "self"], "{{.Description.Resources.MemoryBytes}}").concat();
        (bytes.trim().parse::<u64>().unwrap() / 3 * 2).to_string()
    };
    create(&machine, "big", &["-d", "--reserve-memory", &half_and_more, "--replicas", "2"], LOOP).ok();
    wait_for("the first task", SOON, || (running(&machine, "big") == 1).then_some(()));
    machine.skep(&["service", "update", "-d", "--env-add", "A=1", "big"]).ok();
    wait_for("a running task with the new environment", SOON, || {
        let containers = machine.skep(&["ps", "-q", "--no-trunc"]).ok();
        let inspect = |id: &str| machine.skep(&["inspect", id]).out;
        (containers.lines().any(|id| inspect(id).contains("A=1"))).then_some(())
    });
}

/// For a host-mode port without a published number, the node chooses the number.
#[test]
fn node_chooses_a_host_port_if_the_user_gives_none() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = machine(&network);
    let options = ["--name", "web", "--replicas", "2", "-p", "target=80,mode=host", "skep/hello"];
    machine.skep(&[&["service", "create"], &options[..]].concat()).ok();
    let ports = |machine: &Machine| machine.column(&["service", "ps", "web"], "{{.Ports}}");
    let before = ports(&machine);
    assert_eq!(before.len(), 2);
    let answers = |text: &String| {
        let port = text.trim_start_matches("*:").trim_end_matches("->80/tcp");
        let url = format!("http://{}:{port}/", machine.address);
        network.run(&["curl", "-s", "--max-time", "5", &url]).status.success()
    };
    assert_ne!(before[0], before[1]);
    wait_for("both ports to answer", SOON, || before.iter().all(answers).then_some(()));
    machine.kill();
    machine.start();
    wait_for("the ports to answer after a restart of the daemon", SOON, || {
        let after = machine.skep(&["service", "ps", "--format", "{{.Ports}}", "web"]).out;
        (after.lines().eq(before.iter().map(String::as_str))).then_some(())
    });
}

#[test]
fn power_loss_does_not_count_as_a_restart_attempt() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = machine(&network);
    create(&machine, "a", &["--restart-max-attempts", "1"], LOOP).ok();
    for _ in 0..3 {
        machine.lose_power();
        machine.start();
        wait_for("the task to run again", SOON, || {
            let result = machine.skep(&["service", "ps", "--format", "{{.CurrentState}}", "a"]);
            (result.code == 0 && result.out.starts_with("Running") && !machine.container_pids().is_empty())
                .then_some(())
        });
    }
}

#[test]
fn new_image_with_the_same_name_causes_an_update() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let tar = machine.scratch("busybox.tar").display().to_string();
    let import =
        |value: &str| machine.skep(&["image", "import", "-c", &format!("ENV CONTENT={value}"), &tar, "app"]).ok();
    let script = format!("echo content $CONTENT; {LOOP}");
    let told = || machine.skep(&["service", "logs", "--raw", "app"]).ok();
    import("old");
    let create = ["service", "create", "--name", "app", "--restart-delay", "100ms", "app:latest", "sh", "-c", &script];
    machine.skep(&create).ok();
    wait_for("the output of the first task", SOON, || told().contains("content old").then_some(()));
    import("new");
    let (_, pid) = machine.container_pids().remove(0);
    machine.run(&["kill", "-9", &pid]);
    wait_for("a second task", SOON, || (told().lines().count() == 2).then_some(()));
    assert!(!told().contains("content new"), "a restarted task runs what it was given");
    machine.skep(&["service", "update", "--image", "app:latest", "app"]).ok();
    wait_for("the new content", SOON, || told().contains("content new").then_some(()));
}

#[test]
fn create_command_warns_about_an_unschedulable_global_service() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    for flags in [&["--name", "a"][..], &["--name", "b", "-d"][..]] {
        let place = ["--mode", "global", "--constraint", "node.platform.os==notreal", "skep/hello"];
        let result = machine.skep(&[&["service", "create"], flags, &place[..]].concat());
        assert!(result.code == 0 && result.err.contains("WARNING: no task of global service"), "{result:?}");
    }
    let result = machine.skep(&["service", "create", "-d", "--replicas", "0", "--anti-affinity", "typo", "skep/hello"]);
    assert!(result.code == 0 && result.err.contains("anti-affinity to typo, but no service"), "{result:?}");
}
