//! Tests rollbacks, the history of a service and autoscaling with a real daemon.

use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for};

/// Flags that make all updates and rollbacks of a test fast.
const QUICK: &str = "--update-monitor 100ms --rollback-monitor 100ms --stop-grace-period 100ms";

fn machine(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    machine
}

fn service(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&["service"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
}

/// Docker Swarm exits with code 0 after an automatic rollback.
#[test]
fn failed_update_is_rolled_back_and_the_command_exits_with_code_3() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let state = || machine.column(&["service", "inspect", "web"], "{{.UpdateStatus.State}}").concat();
    service(
        &machine,
        &format!("create --name web --replicas 2 {QUICK} --update-failure-action rollback box sleep 1000"),
    )
    .ok();
    assert!(service(&machine, "rollback web").refused(1).contains("does not have a previous spec"));
    // Use a long monitor time, so that the failure counts even if the node reports it late.
    let sentence = service(&machine, "update --update-monitor 1h --args false web").refused(3);
    assert!(sentence.contains("rolled back to version 1") && sentence.contains("non-zero exit (1)"), "{sentence}");
    assert_eq!(state(), "rollback_completed");
    let history = machine.column(&["service", "history", "web"], "{{.Version}} {{.State}} {{.Changes}}");
    assert_eq!(history, ["3 completed rollback to version 1", "2 failed Args, UpdateConfig", "1 completed created"]);
    let diff = service(&machine, "diff --to 2 web").ok();
    assert!(diff.contains("+TaskTemplate.ContainerSpec.Args: [\"false\"]"), "{diff}");

    service(&machine, "update -d --update-monitor 1h --env-add A=1 web").ok();
    service(&machine, "update --pause web").ok();
    assert_eq!(state(), "paused");
    service(&machine, "update --resume --timeout 100ms web").refused(4);
    service(&machine, "update --abort --force web").refused(2);
    service(&machine, "update --abort web").ok();
    assert_eq!(service(&machine, "diff --from 1 web").ok().trim(), "--- version 1\n+++ version 5");
    assert!(service(&machine, "rollback --to 9 web").refused(1).contains("no such earlier version"));
}

#[test]
fn scaling_does_not_resume_a_failed_update() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    service(&machine, &format!("create --name web --replicas 2 {QUICK} box sleep 1000")).ok();
    // The program does not exist, so the new task fails even with a very short monitor time.
    assert!(service(&machine, "update --entrypoint /missing web").refused(1).contains("paused"));
    for replicas in [3, 3, 1] {
        service(&machine, &format!("scale web={replicas}")).ok();
        assert_eq!(machine.column(&["service", "ls"], "{{.Replicas}}"), [format!("{replicas}/{replicas}")]);
        assert_eq!(machine.column(&["service", "inspect", "web"], "{{.UpdateStatus.State}}"), ["paused"]);
    }
    service(&machine, "update --replicas 2 web").ok();
    assert_eq!(machine.column(&["service", "ls"], "{{.Replicas}}"), ["2/2"]);
}

#[test]
fn twelve_simultaneous_updates_are_all_applied() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    service(&machine, &format!("create --name web {QUICK} box sleep 1000")).ok();
    std::thread::scope(|scope| {
        for number in 0..12 {
            let machine = &machine;
            scope.spawn(move || service(machine, &format!("update -q --env-add V{number}=1 web")).ok());
        }
    });
    let env = machine.column(&["service", "inspect", "web"], "{{len .Spec.TaskTemplate.ContainerSpec.Env}}");
    assert_eq!(env, ["12"]);
}

#[test]
fn service_scales_up_if_a_custom_metric_exceeds_its_target() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let options = format!("service create --name web {QUICK} --replicas-max 2 --scale-metric 8080/queue=10 box sh -c");
    let script = "echo 25 > /tmp/queue; exec httpd -f -p 8080 -h /tmp";
    machine.skep(&options.split(' ').chain([script]).collect::<Vec<_>>()).ok();
    wait_for("the autoscaler to add a task", SOON * 2, || {
        let shown = service(&machine, "ps web");
        (shown.out.contains("web.2")
            && shown.err.contains("scaled from 1 to 2")
            && shown.err.contains("/queue is 25 (target 10)"))
        .then_some(())
    });
}
