//! Tests programs that write their first file late, as Redis does during its stop.

mod mounts;
mod next_images;
mod older_nodes;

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
      update_config: {monitor: 1ms, order: start-first}
      placement: {constraints: [node.role==worker]}
"#;

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

/// Returns a swarm with two workers, and an image with a `VOLUME`.
fn with_image() -> Swarm {
    add_image(Swarm::new(1, 2))
}

fn add_image(swarm: Swarm) -> Swarm {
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
fn drain_names_the_first_file_for_which_one_of_several_replicas_waits() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy(manager, "s", "      replicas: 2\n");
    wait_for_value("both programs", 2, || skep(manager, "service logs s_db").out.matches("found:").count());
    let node = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
    let drain = skep(manager, &format!("node update --availability drain {node}"));
    assert!(drain.err.contains(&format!("node {node}, which has anonymous volume /data and is drained")), "{drain:?}");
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
      update_config: {monitor: 1ms, order: start-first}
      placement: {constraints: [node.role==worker]}
"#;

fn deploy_text(manager: &Machine, text: &str) -> CommandResult {
    let file = manager.scratch("compose.yaml");
    fs::write(&file, text).unwrap();
    manager.skep(&["stack", "deploy", "--prune", "-c", file.to_str().unwrap(), "s"])
}

/// Switches a worker off, and waits until the managers know that.
fn fail(manager: &Machine, workers: &mut [Machine], name: &str) {
    workers.iter_mut().find(|it| it.hostname == name).unwrap().lose_power();
    wait_for_value("the loss of the node", true, || skep(manager, "node ls").out.contains("Down"));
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
fn each_of_several_replicas_returns_to_its_own_files() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let nodes = manager.column(&["node", "ls", "-f", "role=worker"], "{{.ID}}");
    // All replicas begin on one node, so the usual spread would take some away from their files.
    skep(manager, &format!("node update --availability pause {}", nodes[0])).ok();
    deploy_text(manager, &REPLICAS.replace("replicas: 3", "replicas: 1")).ok();
    expect_stops(manager, &[0]);
    skep(manager, "service update --force s_db").ok();
    deploy_text(manager, REPLICAS).ok();
    expect_stops(manager, &[1, 0, 0]);
    skep(manager, &format!("node update --availability active {}", nodes[0])).ok();
    let lines = ["stack rm s", "service update --force s_db", "service scale s_db=0", "stack rm s"];
    for (line, stops) in lines.into_iter().zip(1..) {
        skep(manager, line).ok();
        deploy_text(manager, REPLICAS).ok();
        expect_stops(manager, &[stops + 1, stops, stops]);
    }
}

#[test]
fn deploy_that_keeps_replicas_from_their_files_is_refused() {
    if !can_run() {
        return;
    }
    let mut swarm = with_image();
    let (manager, workers) = swarm.machines.split_first_mut().unwrap();
    deploy_text(manager, REPLICAS).ok();
    expect_stops(manager, &[0; 3]);
    skep(manager, "service update --force s_db").ok();
    let expect_refusal = |text: &str| {
        let result = deploy_text(manager, text);
        assert!(result.err.contains("--allow-new-data") && result.err.contains("skep.kept"), "{text}: {result:?}");
    };
    let excluded = REPLICAS.replace("==worker", "==manager");
    let covered =
        format!("{REPLICAS}    volumes: ['data:/data']\nvolumes: {{data: {{}}}}\n").replace("start-", "stop-");
    for text in [&excluded, &covered, &REPLICAS.replace("db:", "pg:")] {
        expect_refusal(text);
    }
    let node = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
    skep(manager, "stack rm s").ok();
    for text in [&excluded, &covered, &REPLICAS.replace("replicas: 3", "mode: global"), &REPLICAS.replace("db:", "pg:")]
    {
        expect_refusal(text);
    }
    fail(manager, workers, &node);
    expect_refusal(REPLICAS);
}

#[test]
fn docker_may_not_rename_a_service_whose_stop_saves_to_a_volume_of_the_image() {
    if !can_run() {
        return;
    }
    for count in [1, 3] {
        let swarm = with_image();
        let manager = &swarm.machines[0];
        let text = REPLICAS.replace("replicas: 3", &format!("replicas: {count}")).replace("trap '", "trap 'sleep 1; ");
        deploy_text(manager, &text).ok();
        expect_stops(manager, &vec![0; count]);
        fs::write(manager.scratch("renamed.yaml"), text.replace("db:", "pg:")).unwrap();
        for _ in 0..2 {
            let refusal = docker(manager, "stack deploy -d --resolve-image never --prune -c renamed.yaml s").refused(1);
            assert!(refusal.contains("--allow-new-data=pg"), "{refusal}");
        }
        docker(manager, "stack deploy -d --resolve-image never --prune -c compose.yaml s").ok();
        expect_stops(manager, &vec![1; count]);
    }
}

#[test]
fn rename_right_after_a_removal_waits_for_the_first_file_and_is_refused() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let slow = STACK.replace("trap '", "trap 'sleep 1; ");
    deploy_text(manager, &slow).ok();
    found(manager, "s");
    skep(manager, "stack rm -d s").ok();
    let refusal = deploy_text(manager, &slow.replace("db:", "pg:")).refused(1);
    assert!(refusal.contains("--allow-new-data=pg"), "{refusal}");
}

#[test]
fn other_volume_right_after_a_removal_waits_for_the_first_file_and_is_refused() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let slow = STACK.replace("trap '", "trap 'sleep 4; ").replace("start-", "stop-");
    let on = |volume: &str| format!("{slow}    volumes: ['{volume}:/data']\nvolumes: {{{volume}: {{}}}}\n");
    deploy_text(manager, &on("old")).ok();
    found(manager, "s");
    wait_for_value("the report", true, || skep(manager, "volume ls --cluster").out.contains("s_old"));
    fs::write(manager.scratch("new.yaml"), on("new")).unwrap();
    docker(manager, "service rm s_db").ok();
    let refusal = docker(manager, "stack deploy -d --resolve-image never -c new.yaml s").refused(1);
    assert!(refusal.contains("--allow-new-data=db"), "{refusal}");
}

#[test]
fn detached_drain_names_the_files_for_which_replicas_will_wait() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy_text(manager, REPLICAS).ok();
    expect_stops(manager, &[0; 3]);
    skep(manager, "service update --force s_db").ok();
    let home = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
    let drain = skep(manager, &format!("node update -d --availability drain {home}"));
    assert!(drain.err.contains("anonymous volume /data of service s_db; these replicas wait"), "{drain:?}");
}

#[test]
fn replica_keeps_its_first_file_when_docker_closes_its_node() {
    if !can_run() {
        return;
    }
    for (close, open) in
        [("--availability drain", "--availability active"), ("--label-add full=yes", "--label-rm full")]
    {
        let swarm = with_image();
        let manager = &swarm.machines[0];
        let text = REPLICAS.replace("node.role==worker", "node.labels.full!=yes").replace("trap '", "trap 'sleep 1; ");
        deploy_text(manager, &text).ok();
        expect_stops(manager, &[0; 3]);
        let home = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
        docker(manager, &format!("node update {close} {home}")).ok();
        wait_for_value("the wait", true, || {
            let problems = skep(manager, "problems").out;
            ["waits for node", "waits for the node"].iter().any(|it| problems.contains(it))
        });
        docker(manager, &format!("node update {open} {home}")).ok();
        expect_stops(manager, &[1, 0, 0]);
    }
}

#[test]
fn global_service_gets_no_empty_volume_over_the_files_of_its_image() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let global = format!("{STACK}      mode: global\n").replace("start-", "stop-");
    let count = |text: &str| skep(manager, "service logs s_db").out.matches(text).count();
    deploy_text(manager, &global).ok();
    wait_for_value("both programs", 2, || count("found:"));
    for line in ["service update --force s_db", "stack rm s"] {
        skep(manager, line).ok();
        let refusal =
            deploy_text(manager, &format!("{global}    volumes: ['data:/data']\nvolumes: {{data: {{}}}}\n")).refused(1);
        assert!(refusal.contains("in place of anonymous volume /data"), "{line}: {refusal}");
        deploy_text(manager, &global).ok();
        wait_for_value("both files", 2, || count("found: rows"));
    }
}

#[test]
fn worker_with_the_files_of_a_replica_does_not_simply_leave() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy_text(manager, REPLICAS).ok();
    expect_stops(manager, &[0; 3]);
    skep(manager, "service update --force s_db").ok();
    let refusal = skep(&swarm.machines[1], "swarm leave").refused(1);
    assert!(refusal.contains("anonymous volume /data of service s_db"), "{refusal}");
}

/// Returns a swarm in which one of two workers runs all three replicas. Each of them needs a second for its stop.
fn with_uneven_replicas(text: &str) -> Swarm {
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let empty = &swarm.machines[1].hostname;
    skep(manager, &format!("node update --availability pause {empty}")).ok();
    deploy_text(manager, &text.replace("trap '", "trap 'sleep 1; ")).ok();
    expect_stops(manager, &[0; 3]);
    skep(manager, &format!("node update --availability active {empty}")).ok();
    swarm
}

#[test]
fn rebalance_of_replicas_without_files_ends_when_the_moved_one_runs() {
    if !can_run() {
        return;
    }
    let swarm = with_uneven_replicas(&REPLICAS.replace(">>/data/dump", ""));
    let manager = &swarm.machines[0];
    skep(manager, "service rebalance s_db").ok();
    let tasks = manager.column(&["service", "ps", "s_db"], "{{.Node}} {{.CurrentState}}");
    let moved = format!("{} Running", swarm.machines[1].hostname);
    assert!(tasks.iter().any(|task| task.starts_with(&moved)), "{tasks:?}");
}

#[test]
fn rebalance_succeeds_if_the_moved_replica_writes_its_first_file() {
    if !can_run() {
        return;
    }
    let writes =
        REPLICAS.replace(">>/data/dump", "").replace("sleep 999", "[ $$HOST = m2 ] && touch /data/new; sleep 999");
    let text = writes.replace("{SLOT:", r#"{HOST: "{{.Node.Hostname}}", SLOT:"#).replace("1ms", "3s");
    skep(&with_uneven_replicas(&text).machines[0], "service rebalance s_db").ok();
}

#[test]
fn rebalance_takes_no_replica_from_the_first_file_that_its_stop_saves() {
    if !can_run() {
        return;
    }
    let swarm = with_uneven_replicas(REPLICAS);
    let manager = &swarm.machines[0];
    let refusal = skep(manager, "service rebalance s_db").refused(1);
    assert!(refusal.contains("has saved files in its stop"), "{refusal}");
    wait_for_value("a replica on its file", true, || {
        skep(manager, "service logs --raw s_db").out.lines().any(|line| line.split(' ').count() == 3)
    });
}

#[test]
fn replica_waits_for_the_host_port_beside_its_files() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let two = REPLICAS.replace("replicas: 3", "replicas: 2").replace("node.role==worker", "");
    deploy_text(manager, &format!("{two}    ports: [{{target: 80, published: 8080, mode: host}}]\n")).ok();
    expect_stops(manager, &[0; 2]);
    for stops in 1..=2 {
        skep(manager, "service update --force s_db").ok();
        expect_stops(manager, &[stops; 2]);
    }
}

#[test]
fn replica_waits_until_the_node_with_its_files_takes_it_again() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let stack = REPLICAS.replace("node.role==worker", "node.labels.full!=yes");
    deploy_text(manager, &stack).ok();
    expect_stops(manager, &[0; 3]);
    let node = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
    let table = [("--availability pause", "--availability active"), ("--label-add full=yes", "--label-rm full")];
    for ((close, open), stops) in table.into_iter().zip(1..) {
        skep(manager, &format!("node update {close} {node}")).ok();
        skep(manager, "service update -d --force s_db").ok();
        let reason = format!("its files in a VOLUME of the image: {node} ");
        wait_for(&reason, SOON, || skep(manager, "problems").out.contains(&reason).then_some(()));
        let elsewhere = deploy_text(manager, &REPLICAS.replace("role==worker", &format!("hostname!={node}")));
        assert!(elsewhere.err.contains("--allow-new-data"), "{elsewhere:?}");
        skep(manager, &format!("node update {open} {node}")).ok();
        expect_stops(manager, &[stops; 3]);
    }
}

#[test]
fn volume_does_not_move_away_from_the_other_files_of_its_replica() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let mount = "    volumes: ['own:/own']\nvolumes: {own: {name: 'own{{.Task.Slot}}'}}\n";
    deploy_text(manager, &format!("{REPLICAS}{mount}").replace("start-", "stop-")).ok();
    expect_stops(manager, &[0; 3]);
    let home = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
    let target = swarm.machines[1..].iter().find(|it| it.hostname != home).unwrap();
    for line in ["service update --force s_db", "service scale s_db=0"] {
        skep(manager, line).ok();
        let result = skep(manager, &format!("volume move own1 --to {}", target.hostname));
        assert!(result.err.contains("anonymous volume at /data, which cannot move"), "{line}: {result:?}");
    }
}

#[test]
fn files_of_another_replica_are_no_copy_to_use() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy_text(manager, &REPLICAS.replace("replicas: 3", "replicas: 1")).ok();
    expect_stops(manager, &[0]);
    skep(manager, "service update --force s_db").ok();
    let home = running(manager, "s", "{{.Node}}");
    skep(manager, "service scale s_db=2").ok();
    expect_stops(manager, &[1, 0]);
    skep(manager, "service update --force s_db").ok();
    expect_stops(manager, &[2, 1]);
    skep(manager, &format!("node update -d --availability drain {home}")).ok();
    let advice =
        wait_for("the wait", SOON, || Some(skep(manager, "problems").out).filter(|it| it.contains("start-empty")));
    assert!(!advice.contains("use-copy"), "{advice}");
    assert!(skep(manager, "service use-copy s_db").err.contains("has no files"));
    skep(manager, "service start-empty s_db").ok();
    expect_stops(manager, &[0, 1]);
}

#[test]
fn replicas_that_save_at_a_scale_to_zero_still_fail_over() {
    if !can_run() {
        return;
    }
    let mut swarm = with_image();
    let (manager, workers) = swarm.machines.split_first_mut().unwrap();
    deploy_text(manager, &REPLICAS.replace("trap '", "trap 'sleep $$SLOT; ")).ok();
    expect_stops(manager, &[0; 3]);
    let home = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
    skep(manager, "service scale s_db=0").ok();
    fail(manager, workers, &home);
    let result = skep(manager, "service scale --timeout 60s s_db=3");
    assert!(result.code == 0 && result.err.contains("none of the files that replica 1 has"), "{result:?}");
}

#[test]
fn task_saves_its_files_when_its_node_leaves() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let slow = STACK.replace("trap '", "trap 'sleep 1; ").replace("start-", "stop-");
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
