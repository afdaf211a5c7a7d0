//! Tests killed daemons, shims and containers. No task may be lost, and no files or processes may
//! remain.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{Machine, SKEP, SOON, TestNetwork, can_run, wait_for, wait_for_value};

fn running(machine: &Machine, service: &str) -> usize {
    let rows = machine.column(&["service", "ps", "--filter", "desired-state=running", service], "{{.CurrentState}}");
    rows.iter().filter(|state| state.starts_with("Running")).count()
}

fn kill_process(pid: &str) {
    kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).unwrap();
}

#[test]
fn containers_keep_running_when_the_daemon_is_killed() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    machine.skep(&["service", "create", "--name", "web", "--replicas", "3", "skep/hello"]).ok();
    let before = machine.container_pids();
    for _ in 0..3 {
        machine.kill_daemon();
        machine.start();
        wait_for("the tasks to be seen running", SOON, || (running(&machine, "web") == 3).then_some(()));
        assert_eq!(machine.container_pids(), before);
    }
    machine.stop();
    machine.start();
    assert_eq!(machine.container_pids(), before, "a clean stop leaves them too");
    machine.skep(&["service", "scale", "web=4"]).ok();
}

#[test]
fn restarted_daemon_notices_that_a_container_has_exited() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    // The program prints half of its lines, waits until the test has killed the daemon, and then
    // prints the rest.
    let script = "for i in $(seq 0 149); do echo line $i; done; until [ -e /go ]; do sleep 0.05; done; \
                  for i in $(seq 150 299); do echo line $i; done; exit 3";
    machine
        .skep(&["service", "create", "--name", "job", "--restart-condition", "none", "box", "sh", "-c", script])
        .ok();
    let pid = machine.container_pids().remove(0).1;
    machine.kill();
    fs::write(format!("/proc/{pid}/root/go"), "").unwrap();
    wait_for("the program to end without a daemon", SOON, || {
        (!Path::new(&format!("/proc/{pid}")).exists()).then_some(())
    });
    machine.start();
    wait_for("the exit code to be known", SOON, || {
        let rows = machine.column(&["service", "ps", "--no-trunc", "job"], "{{.CurrentState}} {{.Error}}");
        rows.iter().any(|row| row.starts_with("Failed") && row.contains("(3)")).then_some(())
    });
    let lines: String = (0..300).map(|i| format!("line {i}\n")).collect();
    wait_for_value("the output", lines, || machine.skep(&["service", "logs", "--raw", "job"]).out);
}

#[test]
fn killed_containers_and_shims_are_replaced() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine
        .skep(&["service", "create", "--name", "web", "--replicas", "3", "--restart-delay", "10ms", "skep/hello"])
        .ok();
    for round in 0..6 {
        let (name, pid) = machine.container_pids().remove(round % 3);
        let victim = if round % 2 == 0 { pid.clone() } else { parent(&pid) };
        kill_process(&victim);
        wait_for("the dead task to be replaced", SOON, || {
            let now = machine.container_pids();
            (now.len() == 3 && !now.contains(&(name.clone(), pid.clone())) && running(&machine, "web") == 3)
                .then_some(())
        });
    }
}

fn parent(pid: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().to_owned()
}

#[test]
fn new_service_is_not_lost_when_the_daemon_is_killed() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine_with(Machine::use_real_disk);
    machine.init();
    for round in 0..5 {
        for number in 0..4 {
            let name = format!("s{round}-{number}");
            machine.skep(&["service", "create", "-d", "--replicas", "0", "--name", &name, "skep/hello"]).ok();
        }
        machine.kill();
        machine.start();
        assert_eq!(machine.column(&["service", "ls"], "{{.Name}}").len(), (round + 1) * 4);
    }
}

#[test]
fn tasks_of_a_dead_worker_move_to_another_node() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, mut worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    manager.skep(&["service", "create", "--name", "web", "--replicas", "4", "skep/hello"]).ok();
    assert_eq!(worker.container_pids().len(), 2, "two of four run on each node");
    worker.kill();
    wait_for("the node to be down", SOON, || {
        let states = manager.column(&["node", "ls"], "{{.Hostname}} {{.Status}}");
        states.contains(&"m2 Down".to_owned()).then_some(())
    });
    wait_for("all four on the manager", SOON, || (manager.container_pids().len() == 4).then_some(()));
    worker.start();
    wait_for("the node to be back without its old tasks", SOON, || worker.container_pids().is_empty().then_some(()));
    wait_for_value("the running tasks", 4, || running(&manager, "web"));
}

/// Installs a version of the binary at `path`. Like a package manager, replaces the old file with a
/// new file. Each version has different bytes appended to the program, so a test can distinguish
/// the versions.
fn install(path: &Path, version: &str) {
    // Write the file in a child process. Otherwise, another test's child could inherit the open
    // file, and the kernel would refuse to execute it.
    let script = r#"cp "$0" "$1.new" && printf %s "$2" >>"$1.new" && mv "$1.new" "$1""#;
    assert!(Command::new("sh").args(["-c", script, SKEP]).arg(path).arg(version).status().unwrap().success());
}

fn executable(machine: &Machine) -> PathBuf {
    fs::read_link(format!("/proc/{}/exe", machine.pid())).unwrap()
}

/// The binary is replaced while fifty containers run. In other orchestrators, this restarts all
/// containers.
#[test]
fn containers_survive_an_upgrade_of_the_binary() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine_with(|machine| {
        machine.binary = machine.scratch("skep");
        install(&machine.binary, "one");
    });
    let binary = machine.binary.clone();
    machine.init();
    machine.skep(&["service", "create", "--name", "web", "--replicas", "50", "-p", "8080:80", "skep/hello"]).ok();
    let before = machine.container_pids();
    assert_eq!(before.len(), 50);
    for (version, how) in [("two", "stopped"), ("three", "killed")] {
        install(&binary, version);
        let was = executable(&machine);
        assert!(was.to_string_lossy().ends_with("(deleted)"), "{}", was.display());
        if how == "stopped" {
            machine.stop()
        } else {
            machine.kill_daemon()
        }
        machine.start();
        assert_eq!(executable(&machine), fs::canonicalize(&binary).unwrap());
        wait_for("all fifty to be seen running", SOON, || {
            (machine.column(&["service", "ls"], "{{.Replicas}}") == ["50/50"]).then_some(())
        });
        assert_eq!(machine.container_pids(), before, "no container may be restarted: {how}");
    }
    let answer = network.run(&["curl", "-s", &format!("http://{}:8080", machine.address)]);
    assert!(answer.status.success(), "the published port must work: {answer:?}");
    machine.skep(&["service", "scale", "web=52"]).ok();
    let after = machine.container_pids();
    assert!(after.len() == 52 && before.iter().all(|container| after.contains(container)));
    machine.skep(&["service", "rm", "web"]).ok();
}
