//! Tests programs that write their first file late, as Redis does during its stop.

mod mounts;

use std::fs;

use crate::docker_swarm::docker;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, busybox_tar, can_run, wait_for, wait_for_value};

/// Prints the file at its start, and writes it only at the stop signal.
const STACK: &str = r#"
services:
  db:
    image: store
    command: [sh, -c, "trap 'echo rows >/data/dump; exit' TERM; echo found: $$(cat /data/dump); sleep 999 & wait"]
    deploy:
      update_config: {monitor: 1ms}
      placement: {constraints: [node.role==worker]}
"#;

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

/// Returns a swarm with two workers, and an image with a `VOLUME`.
fn with_image() -> Swarm {
    let swarm = Swarm::new(1, 2);
    let tar = swarm.machines[0].scratch("busybox.tar");
    busybox_tar(&tar);
    for machine in &swarm.machines {
        machine.skep(&["image", "import", "--change", "VOLUME /data", tar.to_str().unwrap(), "store"]).ok();
    }
    swarm
}

fn deploy(manager: &Machine, stack: &str, more: &str) {
    let file = manager.scratch("compose.yaml");
    fs::write(&file, format!("{STACK}{more}")).unwrap();
    manager.skep(&["stack", "deploy", "-c", file.to_str().unwrap(), stack]).ok();
}

fn running(manager: &Machine, stack: &str, format: &str) -> String {
    manager.column(&["service", "ps", "-f", "desired-state=running", &format!("{stack}_db")], format).concat()
}

/// Returns what the running task has found in its file.
fn found(manager: &Machine, stack: &str) -> String {
    wait_for("the first line of the program", SOON, || {
        let logs = manager.skep(&["service", "logs", "--raw", &running(manager, stack, "{{.ID}}")]).out;
        logs.lines().find_map(|line| line.strip_prefix("found:")).map(|text| text.trim().to_owned())
    })
}

#[test]
fn successor_gets_the_first_file_that_a_stop_writes_to_a_volume_of_the_image() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let table = [
        ("updated", false, "    environment: [A=1]\n"),
        ("mounted", false, "    volumes: ['data:/data']\nvolumes: {data: {}}\n"),
        ("removed", true, ""),
    ];
    for (stack, is_removed, change) in table {
        deploy(manager, stack, "");
        assert_eq!(found(manager, stack), "");
        if is_removed {
            manager.skep(&["stack", "rm", stack]).ok();
        }
        deploy(manager, stack, change);
        assert_eq!(found(manager, stack), "rows", "{stack}");
    }
}

#[test]
fn drained_task_waits_for_the_first_file_in_a_volume_of_its_image() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy(manager, "s", "");
    found(manager, "s");
    let drain = skep(manager, &format!("node update --availability drain {}", running(manager, "s", "{{.Node}}")));
    assert!(drain.err.contains("which has anonymous volume /data and is drained"), "{drain:?}");
}

#[test]
fn problem_leads_back_to_the_first_file_on_a_lost_node() {
    if !can_run() {
        return;
    }
    let mut swarm = with_image();
    let (manager, workers) = swarm.machines.split_first_mut().unwrap();
    deploy(manager, "s", "");
    let name = running(manager, "s", "{{.Node}}");
    let home = workers.iter_mut().find(|worker| !worker.container_pids().is_empty()).unwrap();
    let volume = home.column(&["volume", "ls"], "{{.Mountpoint}}").concat();
    home.lose_power();
    fs::write(format!("{volume}/dump"), "unreported").unwrap();
    wait_for_value("the failover", 1, || {
        workers.iter().filter(|it| it.runs() && !it.container_pids().is_empty()).count()
    });
    workers.iter_mut().filter(|worker| !worker.runs()).for_each(Machine::start);

    let advice = format!("service use-copy s_db --slot 1 --node {name}");
    wait_for_value("the problem", true, || skep(manager, "problems").out.contains(&advice));
    skep(manager, &advice).ok();
    wait_for_value("the file", "unreported", || found(manager, "s"));
    assert!(!skep(manager, "problems").out.contains("use-copy"));
}

/// Three replicas on two workers. Each one saves its slot and a line for each of its earlier stops.
const REPLICAS: &str = r#"
services:
  db:
    image: store
    command: [sh, -c, "trap 'echo $$SLOT >>/data/dump; exit' TERM; echo found: $$SLOT $$(cat /data/dump); sleep 999 & wait"]
    environment: {SLOT: "{{.Task.Slot}}"}
    deploy:
      replicas: 3
      update_config: {monitor: 1ms}
      placement: {constraints: [node.role==worker]}
"#;

fn deploy_text(manager: &Machine, text: &str) -> CommandResult {
    let file = manager.scratch("compose.yaml");
    fs::write(&file, text).unwrap();
    manager.skep(&["stack", "deploy", "--prune", "-c", file.to_str().unwrap(), "s"])
}

/// Waits until each slot runs on the lines of this many stops.
fn expect_stops(manager: &Machine, stops: &[usize]) {
    let line = |(count, slot): (&usize, u32)| format!("found:{}", format!(" {slot}").repeat(count + 1));
    wait_for_value("the files of the replicas", stops.iter().zip(1..).map(line).collect::<Vec<_>>(), || {
        let tasks = manager.column(&["service", "ps", "-f", "desired-state=running", "s_db"], "{{.ID}}");
        let logs = tasks.iter().map(|task| manager.skep(&["service", "logs", "--raw", task]).out);
        let mut lines: Vec<String> = logs.map(|text| text.trim().to_owned()).collect();
        lines.sort();
        lines
    });
}

#[test]
fn several_replicas_keep_their_files_in_an_update_and_leave_them_in_a_drain() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let [home, other] = [1, 2].map(|index| &swarm.machines[index].hostname);
    skep(manager, &format!("node update --availability pause {other}")).ok();
    deploy_text(manager, REPLICAS).ok();
    expect_stops(manager, &[0; 3]);
    skep(manager, &format!("node update --availability active {other}")).ok();
    skep(manager, "service update --force s_db").ok();
    expect_stops(manager, &[1; 3]);
    let drain = docker(manager, &format!("node update --availability drain {home}"));
    assert_eq!(drain.code, 0, "{drain:?}");
    expect_stops(manager, &[0; 3]);
    wait_for_value("the end of all problems", 0, || skep(manager, "problems").code);
    // The volumes go with the last tasks that have used them.
    skep(manager, "swarm update --task-history-limit 1").ok();
    wait_for_value("the removal of the left volumes", "", || skep(&swarm.machines[1], "volume ls -q").ok());
}

#[test]
fn task_saves_its_files_when_its_node_leaves() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let slow = STACK.replace("trap '", "trap 'sleep 1; ");
    deploy_text(manager, &(slow + "    volumes: ['data:/data']\nvolumes: {data: {}}\n")).ok();
    assert_eq!(found(manager, "s"), "");
    let host = running(manager, "s", "{{.Node}}");
    let home = swarm.machines.iter().find(|it| it.hostname == host).unwrap();
    skep(home, "swarm leave --force").ok();
    let folder = skep(home, "volume inspect --format {{.Mountpoint}} s_data").ok();
    assert_eq!(fs::read_to_string(format!("{}/dump", folder.trim())).unwrap(), "rows\n");
}

#[test]
fn replica_that_was_scaled_away_does_not_hold_the_deploy_after_a_removal() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy_text(manager, REPLICAS).ok();
    expect_stops(manager, &[0; 3]);
    skep(manager, "service scale s_db=1").ok();
    skep(manager, "service update --force s_db").ok();
    expect_stops(manager, &[1]);
    skep(manager, "stack rm s").ok();
    deploy_text(manager, &REPLICAS.replace("replicas: 3", "replicas: 1")).ok();
    expect_stops(manager, &[2]);
}
