//! Tests the read-only API sockets of tasks with the real curl in their containers.

use std::fs;
use std::process::Command;

use crate::docker_swarm::docker;
use crate::support::swarm::Swarm;
use crate::support::{Machine, SKEP, SOON, can_run, wait_for};

const STACK: &str = r#"
services:
  proxy:
    image: curl
    command: [sleep, "999"]
    user: "1000"
    read_only: true
    stop_grace_period: 0s
    environment: {PASSWORD: hunter2}
    deploy: {mode: global, restart_policy: {delay: 10ms}}
    x-skep: {api_socket: /var/run/docker.sock}
"#;

/// Imports the curl of this machine with its libraries as an image.
fn import_curl(machine: &Machine) {
    let tar = machine.scratch("curl.tar").display().to_string();
    let pack = r#"tar -chf "$0" /usr/bin/curl /bin/sleep $(ldd /usr/bin/curl | grep -o '/[^ ]*')"#;
    assert!(Command::new("sh").args(["-c", pack, &tar]).output().unwrap().status.success());
    machine.skep(&["import", &tar, "curl"]).ok();
}

/// Returns the id of the machine's running task container.
fn container(machine: &Machine) -> String {
    machine.skep(&["ps", "-q"]).ok().trim().to_owned()
}

/// Calls the socket from inside the machine's task. Returns the reply with its headers.
fn curl(machine: &Machine, options: &str, path: &str) -> String {
    let id = container(machine);
    let line = format!("exec {id} curl -si -m 20 --unix-socket /var/run/docker.sock {options} http://localhost{path}");
    machine.skep(&line.split_whitespace().collect::<Vec<_>>()).out
}

fn wait_for_services(machine: &Machine) {
    wait_for("the list of services", SOON, || curl(machine, "", "/services").contains("edge_proxy").then_some(()));
}

fn check_rights(machine: &Machine) {
    let reads = [
        ("/v1.24/services", "edge_proxy"),
        ("/tasks", "PASSWORD"),
        ("/nodes", "\"m2\""),
        ("/networks", "edge_default"),
        ("/swarm", "Raft"),
        (&format!("/events?since=1&until={}", std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1), "edge_proxy"),
    ];
    for (path, expected) in reads {
        let reply = curl(machine, "", path);
        assert!(reply.contains(expected) && !reply.contains("hunter2") && !reply.contains("TKN-"), "{path}: {reply}");
    }
    let refused =
        [("-X DELETE", "/services/edge_proxy"), ("", "/services/edge_proxy/logs?stdout=1"), ("", "/containers/json")];
    for (options, path) in refused {
        let reply = curl(machine, options, path);
        assert!(reply.starts_with("HTTP/1.1 403"), "{path}: {reply}");
    }
    for method in ["Control/GetBackup", "Control/GetUnlockKey", "TaskAccess/GetTaskFiles", "Local/Info"] {
        let reply = curl(machine, "--http2-prior-knowledge -X POST", &format!("/skep.v1.{method}"));
        assert!(reply.contains("grpc-status: 7"), "{method}: {reply}");
    }
    let (_, pid) = machine.container_pids().remove(0);
    let host = format!("unix:///proc/{pid}/root/var/run/docker.sock");
    let listed = machine.run(&[SKEP, "-H", &host, "service", "ls", "--format", "{{.Name}}"]);
    assert_eq!(listed.stdout, b"edge_proxy\n", "{listed:?}");
}

#[test]
fn task_reads_the_swarm_through_its_socket_on_any_node() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(import_curl);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    fs::write(manager.scratch("stack.yml"), STACK).unwrap();
    manager.skep(&["stack", "deploy", "-c", &manager.scratch("stack.yml").display().to_string(), "edge"]).ok();
    check_rights(manager);
    check_rights(worker);
    let relative = docker(manager, "service update -d --container-label-add skep.api-socket=true edge_proxy");
    assert!(relative.refused(1).contains("absolute path"));
    let mount = ["service", "update", "-d", "--mount-add", "type=tmpfs,dst=/run/docker.sock", "edge_proxy"];
    assert!(manager.skep(&mount).err.contains("the socket needs no mount"));

    let before = container(worker);
    for machine in [&mut *worker, &mut *manager] {
        machine.kill_daemon();
        machine.start();
        wait_for_services(machine);
    }
    wait_for_services(worker);
    assert_eq!(container(worker), before);

    worker.kill_daemon();
    worker.kill_keeper();
    worker.start();
    wait_for_services(worker);
    assert_ne!(container(worker), before, "a task with a dead socket is replaced");

    manager.skep_during_election(&["service", "update", "--api-socket", "none", "edge_proxy"]).ok();
    assert_eq!(curl(worker, "", "/services"), "");
}
