//! Tests what deploys, rollbacks and updates do to the data of a stack, with real daemons.

use std::fs;

use crate::data_identity::{expect_bound, expect_waiting, rows, skep, volume};
use crate::docker_swarm::docker;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, busybox_tar, can_run, wait_for, wait_for_value};

/// The settings of a database that adds one row at each start.
const DB: &str = "command: [sh, -c, 'echo r >>/d/rows; exec sleep 999'], stop_grace_period: 1ms";
const WEB: &str =
    "web: {image: tools, command: [sleep, '999'], stop_grace_period: 1ms, deploy: {update_config: {monitor: 1ms}}}";

fn machine(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    machine
}

/// Returns the line of a database in a Compose file.
fn db(image: &str, mounts: &str) -> String {
    format!("db: {{image: {image}, {DB}, volumes: [{mounts}], deploy: {{update_config: {{monitor: 1ms}}}}}}")
}

/// Writes a Compose file, and returns the arguments that deploy it.
fn arguments(machine: &Machine, services: &[&str], end: &str) -> String {
    let file = machine.scratch("compose.yaml");
    let volumes = "{data: {}, other: {}, pg: {name: pg}}";
    fs::write(&file, format!("services: {{{}}}\nvolumes: {volumes}", services.join(", "))).unwrap();
    format!("stack deploy -c {} {end}", file.display())
}

fn deploy(machine: &Machine, services: &[&str], end: &str) -> CommandResult {
    skep(machine, &arguments(machine, services, end))
}

/// Starts the stack `s`, whose database has written one row to its volume.
fn with_database(network: &TestNetwork) -> Machine {
    let machine = machine(network);
    deploy(&machine, &[&db("tools", "'data:/d'"), WEB], "s").ok();
    expect_bound(&machine, "s_db");
    machine
}

#[test]
fn rollback_starts_no_second_server_on_a_database_that_has_moved_to_another_stack() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (machine, db) = (machine(&network), db("tools", "'pg:/d'"));
    deploy(&machine, &[&db, WEB], "a").ok();
    expect_bound(&machine, "a_db");
    deploy(&machine, &[WEB], "--prune a").ok();
    deploy(&machine, &[&db], "b").ok();
    wait_for_value("the row of the second stack", 2, || rows(&volume(&machine, "pg")));

    let refusal = skep(&machine, "stack rollback a").refused(1);
    assert!(refusal.contains("volume pg") && refusal.contains("beside service b_db"), "{refusal}");
    assert_eq!(machine.column(&["stack", "services", "a"], "{{.Name}}"), ["a_web"]);
}

#[test]
fn automatic_rollback_waits_for_the_service_that_has_taken_its_volume() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let script = "echo r >>/d/rows; until [ -e /fail ]; do sleep 0.1; done; false";
    let create = |name: &str| {
        let flags =
            "--stop-grace-period 1ms --update-monitor 1ms --update-failure-action rollback --mount src=pg,dst=/d";
        let line = format!("service create --name {name} {flags} tools sh -c");
        machine.skep(&line.split(' ').chain([script]).collect::<Vec<_>>()).ok();
        expect_bound(&machine, name);
    };
    create("old");
    let update = skep(&machine, "service update -d --update-monitor 1h --mount-rm /d old");
    assert!(update.code == 0 && update.err.contains("while the data is in volume pg"), "{update:?}");
    create("new");
    wait_for_value("the row of the new service", 2, || rows(&volume(&machine, "pg")));

    wait_for("the failure of the update", SOON, || {
        (skep(&machine, "exec old.1 busybox touch /fail").code == 0).then_some(())
    });
    expect_waiting(&machine, "old", "waits for service new, which still writes volume pg");
    wait_for("the problem", SOON, || skep(&machine, "problems").out.contains("still writes volume pg").then_some(()));
    assert_eq!(rows(&volume(&machine, "pg")), 2);
    skep(&machine, "service rm new").ok();
    wait_for_value("the return of the old service", 3, || rows(&volume(&machine, "pg")));
}

#[test]
fn deploy_refuses_to_leave_the_writes_of_a_task_that_is_not_healthy_yet() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    // The check passes only in the first task on a volume.
    let check = "healthcheck: {test: '[ $$(busybox wc -l </d/rows) = 1 ]', interval: 100ms, start_period: 1h}";
    let [old, new] = ["'data:/d'", "'other:/d'"].map(|mount| db(&format!("tools, {check}"), mount));
    deploy(&machine, &[&old], "s").ok();
    expect_bound(&machine, "s_db");
    deploy(&machine, &[&new], "--allow-new-data s").ok();
    assert_eq!(skep(&machine, "service rollback -d --to 1 s_db").code, 0);
    wait_for_value("the row of the returned task", 2, || rows(&volume(&machine, "s_data")));

    let plan = arguments(&machine, &[&new], "s").replace("stack deploy", "stack plan");
    let refusal = wait_for("the refusal", SOON, || Some(skep(&machine, &plan)).filter(|it| it.code == 1));
    assert!(refusal.err.contains("later changes in volume s_data"), "{refusal:?}");
}

#[test]
fn deploy_refuses_a_database_that_loses_its_mount() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_database(&network);
    for mounts in ["", "'data:/e'"] {
        let line = arguments(&machine, &[&db("tools", mounts), WEB], "s");
        for refusal in [skep(&machine, &line).refused(1), docker(&machine, &line.replace("deploy", "deploy -d")).err] {
            assert!(refusal.contains("volume s_data") && refusal.contains("--allow-new-data=db"), "{refusal}");
        }
    }
    let lost = db("tools", "");
    deploy(&machine, &[&lost, WEB], "--allow-new-data=web s").refused(1);
    assert_eq!(rows(&volume(&machine, "s_data")), 1);
    assert!(deploy(&machine, &[&lost, WEB], "--allow-new-data s").err.contains("NOTICE: service s_db starts with no"));
}

#[test]
fn old_file_is_refused_and_a_rollback_names_the_newer_volume() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_database(&network);
    deploy(&machine, &[&db("tools", "'other:/d'"), WEB], "--allow-new-data=db s").ok();
    let newer = "the newer data is in volume s_other";
    let plan = arguments(&machine, &[&db("tools", "'data:/d'"), WEB], "s").replace("deploy", "plan");
    wait_for("the report on the new volume", SOON, || skep(&machine, &plan).err.contains(newer).then_some(()));

    assert!(skep(&machine, &plan.replace("plan", "deploy")).refused(1).contains(newer));
    let rollback = skep(&machine, "stack rollback --to 1 s");
    let is_warned = rollback.err.lines().any(|line| line.starts_with("WARNING: ") && line.contains(newer));
    assert!(rollback.code == 0 && is_warned, "{rollback:?}");
    wait_for_value("the start on the older volume", 2, || rows(&volume(&machine, "s_data")));
}

#[test]
fn deploy_succeeds_right_after_the_copy_that_its_refusal_describes() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_database(&network);
    let renamed = db("tools", "'other:/d'");
    let refusal = deploy(&machine, &[&renamed, WEB], "s").refused(1);
    for command in refusal.split('`').filter_map(|part| part.strip_prefix("skep ")) {
        skep(&machine, &command.replace("busybox", "tools busybox")).ok();
    }
    deploy(&machine, &[&renamed, WEB], "s").ok();
    wait_for_value("the second row", 2, || rows(&volume(&machine, "s_other")));
}

#[test]
fn removed_stack_stops_no_other_stack() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_database(&network);
    skep(&machine, "stack rm s").ok();
    let unrelated = deploy(&machine, &[&db("tools", "'other:/d'")], "crm");
    assert!(unrelated.code == 0 && !unrelated.err.contains("NOTICE"), "{unrelated:?}");
    let same = deploy(&machine, &[&db("tools", "'data:/d'"), WEB], "t");
    assert!(same.code == 0 && same.err.contains("the removed stack s has left volume s_data"), "{same:?}");
    wait_for_value("the first rows", [1; 3], || {
        ["s_data", "crm_other", "t_data"].map(|name| rows(&volume(&machine, name)))
    });
}

#[test]
fn volume_of_the_image_outlives_its_stack_and_goes_into_a_named_volume() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    for machine in &swarm.machines {
        let tar = machine.scratch("busybox.tar");
        busybox_tar(&tar);
        machine.skep(&["image", "import", "--change", "VOLUME /d", &tar.display().to_string(), "pg"]).ok();
    }
    let [manager, node] = &swarm.machines[..] else { unreachable!() };
    let all_rows =
        || node.column(&["volume", "ls"], "{{.Mountpoint}}").iter().map(|it| rows(it.as_ref())).collect::<Vec<_>>();
    skep(manager, "node update --availability drain m1").ok();
    let warning = deploy(manager, &[&db("pg", "")], "s").err;
    assert!(warning.contains("for a cache, add `tmpfs: /d`"), "{warning}");
    expect_bound(node, "s_db");
    skep(manager, "node update --availability active m1").ok();

    for count in [2, 3] {
        skep(manager, "stack rm s").ok();
        deploy(manager, &[&db("pg", "")], "s").ok();
        wait_for_value("one more row in the same volume", [count], all_rows);
    }
    deploy(manager, &[&db("pg", "'data:/d'")], "s").ok();
    wait_for_value("the next row in the named volume", 4, || rows(&volume(node, "s_data")));
}

#[test]
fn new_replica_shares_the_filled_volume() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    let [manager, node] = &swarm.machines[..] else { unreachable!() };
    let one = db("tools", "'data:/d'");
    skep(manager, "node update --availability drain m1").ok();
    deploy(manager, &[&one], "s").ok();
    expect_bound(node, "s_db");
    skep(manager, "node update --availability active m1").ok();

    let two = deploy(manager, &[&one.replace("deploy: {", "deploy: {replicas: 2, ")], "s");
    assert!(
        two.code == 0 && two.err.contains("replicas of service s_db share volume s_data, so they run on one node"),
        "{two:?}"
    );
    wait_for_value("the row of the second replica", 2, || rows(&volume(node, "s_data")));
}
