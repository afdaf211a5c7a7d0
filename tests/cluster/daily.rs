//! Tests one-off commands, the short names of tasks, `stack logs`, and contexts with several managers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SKEP, can_run, wait_for_value};

const STACK: &str = r#"
x-common: &common
  image: box
  stop_grace_period: 1ms
  deploy: {update_config: {monitor: 1ms}}
services:
  db:
    <<: *common
    command: [sh, -c, "echo row >>/data/rows; echo stored; exec sleep 999"]
    environment: {COLOUR: amber}
    secrets: [key]
    volumes: ["data:/data"]
  web:
    <<: *common
    command: [sh, -c, "echo serving | busybox tee /page; exec busybox httpd -f -h /"]
secrets: {key: {file: ./key}}
volumes: {data: {}}
"#;

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

/// Returns a swarm with the stack `shop`.
fn shop(workers: usize) -> Swarm {
    let swarm = Swarm::new(1, workers);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let manager = &swarm.machines[0];
    fs::write(manager.scratch("key"), "sesame\n").unwrap();
    fs::write(manager.scratch("compose.yaml"), STACK).unwrap();
    skep(manager, &format!("stack deploy -c {} shop", manager.scratch("compose.yaml").display())).ok();
    wait_for_value("the programs", 2, || skep(manager, "service logs shop_db shop_web").ok().lines().count());
    swarm
}

/// Creates a token, and returns a function that runs commands with it.
fn user<'a>(manager: &'a Machine, flags: &str) -> impl Fn(&str) -> CommandResult + use<'a> {
    let token = skep(manager, &format!("token create -q {flags}")).ok();
    move |line| {
        let mut command = manager.skep_command(&line.split(' ').collect::<Vec<_>>());
        CommandResult::of(command.env("SKEP_TOKEN", token.trim()).stdin(Stdio::null()).output().unwrap())
    }
}

/// Starts a command that does not end, and waits until it runs.
fn start_endless(manager: &Machine) -> Child {
    let mut command = std::process::Command::new(SKEP);
    command.arg("-H").arg(manager.run_dir().join("skep.sock"));
    command.args(["service", "run", "shop_db", "sh", "-c", "echo up; sleep 999"]);
    let mut client = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(BufReader::new(client.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "up");
    client
}

#[test]
fn command_gets_the_settings_and_the_data_of_a_stopped_service() {
    if !can_run() {
        return;
    }
    let swarm = shop(1);
    let manager = &swarm.machines[0];
    let node = manager.column(&["service", "ps", "shop_db"], "{{.Node}}").remove(0);
    skep(manager, "service scale shop_db=0").ok();
    let script = "cat - /data/rows /run/secrets/key; busybox wget -qO- web/page; echo $COLOUR >&2; exit 7";
    let result = manager.skep_with(&["service", "run", "shop_db", "sh", "-c", script], b"input\n");
    assert_eq!((result.code, &*result.out, &*result.err), (7, "input\nrow\nsesame\nserving\n", "amber\n"));
    skep(manager, &format!("node update -d --availability drain {node}")).ok();
    has(&skep(manager, "service run shop_db true").refused(125), "volume shop_data");
}

#[test]
fn container_of_a_command_goes_with_its_client_or_its_daemon() {
    if !can_run() {
        return;
    }
    let mut swarm = shop(0);
    let manager = &mut swarm.machines[0];
    let count = |machine: &Machine| skep(machine, "ps -aq --filter label=skep.one-off").ok().lines().count();
    let mut client = start_endless(manager);
    assert_eq!(count(manager), 1);
    client.kill().unwrap();
    client.wait().unwrap();
    wait_for_value("the removal after the client's end", 0, || count(manager));
    let mut client = start_endless(manager);
    manager.kill_daemon();
    assert_eq!(client.wait().unwrap().code(), Some(125));
    manager.start();
    wait_for_value("the removal after the daemon's start", 0, || count(manager));
}

#[test]
fn token_needs_the_right_to_exec_for_commands_but_not_for_logs() {
    if !can_run() {
        return;
    }
    let swarm = shop(0);
    let manager = &swarm.machines[0];
    let viewer = user(manager, "viewer --role viewer --stack shop");
    for line in ["logs shop_db.1", "service logs --raw shop_db.1", "stack logs --raw shop db"] {
        assert_eq!(viewer(line).ok(), "stored\n", "{line}");
    }
    has(&viewer("service run shop_db true").refused(125), "--allow-exec");
    let other = user(manager, "other --role deployer --stack blog --allow-exec");
    has(&other("service run shop_db true").refused(125), "--stack shop");
    has(&other("logs shop_db.1").refused(1), "--stack shop");
    let developer = user(manager, "developer --role viewer --stack shop --allow-exec");
    assert_eq!(developer("service run shop_db cat /data/rows").ok(), "row\n");
    let is_record = |line: &str| line.contains("token:developer") && line.contains("shop_db.run.");
    wait_for_value("the record", true, || skep(manager, "audit --format json").ok().lines().any(is_record));
    assert_eq!(developer("exec shop_db cat /data/rows").ok(), "row\n");
    has(&developer("exec db true").refused(1), "did you mean shop_db?");
}

#[test]
fn stack_stays_whole_while_another_service_uses_its_network() {
    if !can_run() {
        return;
    }
    let swarm = shop(0);
    let manager = &swarm.machines[0];
    skep(manager, "service create -d --name guest --replicas 0 --network shop_default box true").ok();
    has(&skep(manager, "stack rm shop").refused(1), "network shop_default is in use by service guest");
    assert_eq!(manager.column(&["stack", "services", "shop"], "{{.Name}}"), ["shop_db", "shop_web"]);
}

#[test]
fn context_passes_over_managers_that_do_not_answer() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::with(1, 1, |machine| machine.options.push("--api-addr=0.0.0.0:2378".to_owned()));
    let [manager, frozen] = &swarm.machines[..] else { unreachable!() };
    let token = skep(manager, "token create -q ci --role deployer").ok();
    let remote = |line: &str| {
        let mut command = swarm.network.command(&[SKEP]);
        command.args(line.split(' ')).env("SKEP_CONFIG", manager.scratch("")).env("SKEP_TOKEN", token.trim());
        CommandResult::of(command.output().unwrap())
    };
    let hosts = [(frozen, 2378), (manager, 1), (manager, 2378)];
    let flags = hosts.map(|(machine, port)| format!("--host tcp://{}:{port}", machine.address));
    remote(&format!("context create prod {}", flags.join(" "))).ok();
    frozen.signal(nix::sys::signal::SIGSTOP);
    let listed = remote("--context prod node ls -q");
    frozen.signal(nix::sys::signal::SIGCONT);
    assert_eq!(listed.ok().lines().count(), 2);
}
