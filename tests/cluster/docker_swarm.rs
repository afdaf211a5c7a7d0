//! Tests that the unmodified `docker` command can manage a swarm.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for};

/// Time limit for one `docker` command in seconds. Without it, `docker` could wait forever for a
/// service to converge.
const COMMAND_SECONDS_MAX: &str = "120";

const STACK: &str = r#"
version: "3.9"
services:
  web:
    image: busybox
    command: [sh, -c, "cat /run/secrets/key /motd; sleep 1000"]
    stop_grace_period: 1ms
    secrets: [key]
    configs: [motd]
    volumes: ["data:/data"]
    ports: ["8080:80"]
    deploy:
      update_config: {monitor: 100ms}
volumes:
  data:
secrets:
  key: {file: ./key}
configs:
  motd: {file: ./motd}
"#;

/// Returns the binary that `tests/docker/prepare` has installed, or else the name of the one in `PATH`.
pub(crate) fn docker_program() -> PathBuf {
    let prepared = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/docker/usr/bin/docker");
    if prepared.exists() { prepared } else { "docker".into() }
}

/// Runs `docker` with these space-separated arguments.
pub(crate) fn docker(machine: &Machine, arguments: &str) -> CommandResult {
    let mut command = Command::new("timeout");
    command.arg(COMMAND_SECONDS_MAX).arg(docker_program());
    command.env("DOCKER_HOST", format!("unix://{}", machine.run_dir().join("docker.sock").display()));
    command.env("DOCKER_CONFIG", machine.scratch("docker")).current_dir(machine.scratch(""));
    let output = command.args(arguments.split(' ')).stdin(Stdio::null()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    CommandResult { code: output.status.code().unwrap_or(-1), out: text(&output.stdout), err: text(&output.stderr) }
}

/// Runs a `docker` command, and retries it after a conflict with a concurrent write by the
/// managers.
fn docker_update(machine: &Machine, arguments: &str) -> CommandResult {
    let is_final = |result: &CommandResult| !result.err.contains("update out of sequence");
    wait_for(arguments, SOON, || Some(docker(machine, arguments)).filter(is_final))
}

#[test]
fn docker_client_can_manage_a_swarm() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    docker(&manager, &format!("swarm init --default-addr-pool 10.20.0.0/16 --advertise-addr {}", manager.address)).ok();
    docker(&manager, "network create -d overlay back").ok();
    assert!(docker(&manager, "network inspect back").ok().contains("\"Subnet\": \"10.20."));
    let like_an_id = &docker(&manager, "network inspect -f {{.Id}} host").ok()[..4];
    docker(&manager, &format!("network create -d overlay {like_an_id}")).ok();
    assert_eq!(docker(&manager, &format!("network inspect -f {{{{.Driver}}}} {like_an_id}")).ok(), "overlay");
    docker(&manager, &format!("network rm {like_an_id}")).ok();
    let old_token = docker(&manager, "swarm join-token -q worker").ok();
    let token = docker_update(&manager, "swarm join-token -q --rotate worker").ok();
    let join = |token: &str| docker(&worker, &format!("swarm join --token {token} {}:2377", manager.address));
    join(&old_token).refused(1);
    join(&token).ok();
    assert!(join("other").refused(1).contains("already part of a swarm"));
    assert!(join(&format!("{token} --advertise-addr nowhere0")).refused(1).contains("nowhere0"));
    assert!(docker(&worker, "node ls").refused(1).contains("Worker nodes can't be used"));

    let idle = "service create -d --no-resolve-image --replicas 0 --restart-window 1h box";
    let created = docker(&manager, idle);
    assert!(created.code == 0 && created.err.contains("a restart window has no effect"), "{}", created.err);
    docker_update(&manager, "swarm update --snapshot-interval 5000").ok();
    assert_eq!(docker(&manager, "info -f {{.Swarm.Cluster.Spec.Raft.SnapshotInterval}}").ok(), "5000");
    docker_update(&manager, "node update --label-add zone=a m2").ok();
    assert_eq!(docker(&manager, "node ls --filter node.label=zone=a --format {{.Hostname}}").ok(), "m2");
    assert!(docker(&manager, "swarm leave").refused(1).contains("participating as a manager"));
    docker(&worker, "swarm leave").ok();
    docker(&manager, "node rm --force m2").ok();
    wait_for("the event for the removed node", SOON, || {
        let listed = docker(&manager, "events --since 1 --until 0s --filter scope=swarm --filter event=remove").ok();
        listed.contains("(name=m2)").then_some(())
    });
}

#[test]
fn docker_client_can_deploy_a_stack() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    for (name, text) in [("stack.yml", STACK), ("key", "hidden\n"), ("motd", "welcome\n")] {
        fs::write(machine.scratch(name), text).unwrap();
    }
    let deploy = || docker_update(&machine, "stack deploy --detach=false --resolve-image never -c stack.yml shop");
    let running = || docker(&machine, "stack ps -q --filter desired-state=running shop").ok();
    deploy().ok();
    let first = running();
    let container = docker(&machine, &format!("inspect -f {{{{.Status.ContainerStatus.ContainerID}}}} {first}")).ok();
    assert_eq!(docker(&machine, &format!("inspect -f {{{{.State.Status}}}} {container}")).ok(), "running");
    wait_for("the output of the task", SOON, || {
        (docker(&machine, "service logs --raw shop_web").out == "hidden\nwelcome").then_some(())
    });

    machine.skep(&["service", "update", "--min-available", "1", "shop_web"]).ok();
    deploy().ok();
    docker_update(&machine, "service update --label-add a=b shop_web").ok();
    assert_eq!(running(), first);
    assert_eq!(machine.column(&["service", "inspect", "shop_web"], "{{.Spec.MinAvailable}}"), ["1"]);

    docker_update(&machine, "service update --env-add A=b --rollback-monitor 100ms shop_web").ok();
    assert_ne!(running(), first);
    fs::write(machine.scratch("key"), "other\n").unwrap();
    assert!(deploy().refused(1).contains("only updates to Labels are allowed"));
    docker_update(&machine, "service rollback -d shop_web").ok();
    assert_eq!(docker(&machine, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Env}} shop_web").ok(), "[]");

    for message in ["second", "third"] {
        let id = docker(&machine, &format!("import -m {message} busybox.tar busybox")).ok();
        docker_update(&machine, "service update -d --image busybox shop_web").ok();
        let pinned = "{{.Spec.TaskTemplate.ContainerSpec.ImageDigest}}";
        assert_eq!(machine.column(&["service", "inspect", "shop_web"], pinned), [id]);
    }

    docker(&machine, "stack rm --detach=false shop").ok();
    for list in ["service ls -q", "secret ls -q", "config ls -q", "network ls -q --filter name=shop"] {
        assert_eq!(docker(&machine, list).ok(), "", "{list}");
    }
}

#[test]
fn docker_can_name_the_last_words_of_a_deleted_task() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    let create = ["service", "create", "--name", "web", "--update-monitor", "1ms", "--stop-grace-period", "0s"];
    machine.skep(&[&create[..], &["busybox", "sh", "-c", "echo hello; sleep 1000"]].concat()).ok();
    let task = docker(&machine, "service ps -q --no-trunc web").ok();
    wait_for("the output", SOON, || docker(&machine, "service logs web").out.contains("hello").then_some(()));
    machine.skep(&["service", "rm", "web"]).ok();
    // This is the request that `docker service logs` sends when it gets the first line of a task.
    assert_eq!(
        docker(&machine, &format!("inspect --type task -f {{{{.Slot}}}}{{{{.Status.Message}}}} {task}")).ok(),
        "1deleted"
    );
}

#[test]
fn failed_global_job_does_not_look_complete() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    let create = ["service", "create", "--name", "job", "--mode", "global-job", "--restart-condition", "none"];
    machine.skep(&[&create[..], &["busybox", "sh", "-c", "exit 1"]].concat()).refused(1);
    assert_eq!(docker(&machine, "service ls --format {{.Replicas}}").ok(), "0/1 (0/1 completed)");
}
