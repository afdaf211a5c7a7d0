//! Tests that `service logs` has the lines that an operator needs after a failure.

use std::fs;

use crate::support::{Machine, TestNetwork, can_run, wait_for_value};

/// Returns the exit code and the output of `service logs`.
fn logs(machine: &Machine, service: &str) -> (i32, String) {
    let result = machine.skep(&["service", "logs", "--raw", service]);
    (result.code, result.out)
}

#[test]
fn logs_survive_a_reboot_until_their_tasks_are_removed() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let program = ["box", "sh", "-c", "echo up; exec sleep 999"];
    let service = ["service", "create", "--stop-grace-period", "0s", "--name"];
    let unhealthy = ["slow", "-d", "--health-cmd", "false", "--health-start-period", "10m"];
    machine.skep(&[&service[..], &["web"], &program].concat()).ok();
    machine.skep(&[&service[..], &unhealthy, &program].concat()).ok();
    machine.skep(&[&service[..], &["quiet", "box", "sleep", "999"]].concat()).ok();
    machine.skep(&[&["run", "-d", "--rm", "--name", "own"][..], &program].concat()).ok();
    wait_for_value("the line of the container", "up\n", || machine.skep(&["logs", "own"]).out);
    for name in ["web", "slow"] {
        wait_for_value("the first line", (0, "up\n".to_owned()), || logs(&machine, name));
    }
    machine.lose_power();
    machine.start();
    for (name, lines) in [("web", "up\nup\n"), ("slow", "up\nup\n"), ("quiet", "")] {
        wait_for_value("the lines of both tasks", (0, lines.to_owned()), || logs(&machine, name));
    }
    machine.stop();
    machine.start();
    wait_for_value("the lines after a restart", (0, "up\nup\n".to_owned()), || logs(&machine, "web"));
    machine.skep(&["service", "rm", "web", "slow", "quiet"]).ok();
    wait_for_value("the removal of the logs", 0, || fs::read_dir(machine.data_dir().join("logs")).unwrap().count());
}

#[test]
fn default_log_driver_of_the_daemon_applies_to_tasks() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let defaults = ["--log-driver=json-file", "--log-opt=labels=com.docker.swarm.service.name"];
    let mut machine = network.machine_with(|machine| machine.options.extend(defaults.map(str::to_owned)));
    machine.init();
    machine.import_busybox("box");
    let program = ["box", "sh", "-c", "grep -o 'containers/[0-9a-f]*/hostname' /proc/self/mountinfo; exec sleep 999"];
    machine.skep(&[&["service", "create", "--stop-grace-period", "0s", "--name", "web"][..], &program].concat()).ok();
    let id = machine.skep(&["ps", "-q", "--no-trunc"]).ok().trim().to_owned();
    assert_eq!(id.len(), 64);
    let line = format!("containers/{id}/hostname\n");
    wait_for_value("the first line", (0, line.clone()), || logs(&machine, "web"));
    let text = fs::read_to_string(machine.data_dir().join(format!("containers/{id}/{id}-json.log"))).unwrap();
    assert!(text.contains(r#""attrs":{"com.docker.swarm.service.name":"web"}"#), "{text}");
    machine.lose_power();
    machine.start();
    let both = || {
        let (_, text) = logs(&machine, "web");
        (text.starts_with(&line), text.lines().count())
    };
    wait_for_value("the lines of both tasks", (true, 2), both);
}
