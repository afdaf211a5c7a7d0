//! Tests a service that goes back and forth between the `VOLUME` of its image and named volumes.

use super::*;

/// Returns one replica with this volume at `/data`, or without a mount if the name is empty.
fn mounting(volume: &str) -> String {
    let text = REPLICAS.replace("replicas: 3", "replicas: 1").replace("start-first", "stop-first");
    match volume {
        "" => text,
        _ => format!("{text}    volumes: ['{volume}:/data']\nvolumes: {{{volume}: {{}}}}\n"),
    }
}

fn run_on(manager: &Machine, command: &str, volume: &str) -> CommandResult {
    let file = manager.scratch("compose.yaml");
    fs::write(&file, mounting(volume)).unwrap();
    skep(manager, &format!("stack {command} -c {} s", file.display()))
}

/// Returns a replica that has gone to the volume `left`, and has returned to its first one by a rollback.
/// The first one has the lines of three stops.
fn after_rollback(first: &str) -> Swarm {
    let swarm = with_image();
    let manager = &swarm.machines[0];
    run_on(manager, "deploy", first).ok();
    expect_stops(manager, &[0]);
    skep(manager, "service update --force s_db").ok();
    expect_stops(manager, &[1]);
    run_on(manager, "deploy --allow-new-data", "left").ok();
    expect_stops(manager, &[if first.is_empty() { 2 } else { 0 }]);
    skep(manager, "stack rollback s").ok();
    expect_stops(manager, &[2]);
    skep(manager, "service update --force s_db").ok();
    expect_stops(manager, &[3]);
    swarm
}

#[test]
fn new_volume_gets_the_files_that_were_written_after_a_rollback() {
    if !can_run() {
        return;
    }
    for line in ["stack ls", "stack rm s"] {
        let swarm = after_rollback("");
        let manager = &swarm.machines[0];
        skep(manager, line).ok();
        run_on(manager, "deploy", "new").ok();
        expect_stops(manager, &[4]);
    }
}

#[test]
fn empty_volume_waits_for_the_one_in_use_and_gets_no_stale_files() {
    if !can_run() {
        return;
    }
    let swarm = after_rollback("");
    let manager = &swarm.machines[0];
    run_on(manager, "deploy --allow-new-data", "left").ok();
    expect_stops(manager, &[3]);
    skep(manager, "service update -d --mount-rm /data --mount-add src=new,dst=/data s_db").ok();
    wait_for_value("the wait", true, || skep(manager, "problems").out.contains("volume s_left"));
}

#[test]
fn refusal_after_a_rollback_names_the_volume_in_use() {
    if !can_run() {
        return;
    }
    let swarm = after_rollback("used");
    let refusal = run_on(&swarm.machines[0], "deploy", "new").refused(1);
    assert!(refusal.contains("the data is in volume s_used"), "{refusal}");
}

#[test]
fn return_to_a_filled_volume_names_the_unsaved_one_of_the_image() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    run_on(manager, "deploy", "named").ok();
    expect_stops(manager, &[0]);
    skep(manager, "service update --force s_db").ok();
    run_on(manager, "deploy --allow-new-data", "").ok();
    wait_for_value("the notice", true, || {
        let plan = run_on(manager, "plan", "named");
        format!("{}{}", plan.out, plan.err).contains("starts without the anonymous volume")
    });
}

#[test]
fn rollback_of_a_rename_does_not_name_a_volume_that_was_copied_before() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    run_on(manager, "deploy", "").ok();
    expect_stops(manager, &[0]);
    run_on(manager, "deploy", "named").ok();
    expect_stops(manager, &[1]);
    deploy_text(manager, &mounting("named").replace("db:", "pg:")).ok();
    let rollback = skep(manager, "stack rollback s");
    assert!(rollback.code == 0 && !rollback.err.contains("in place of"), "{rollback:?}");
}
