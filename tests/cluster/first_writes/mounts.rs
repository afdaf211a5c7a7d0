//! Tests a service that goes back and forth between the `VOLUME` of its image and named volumes.

use super::*;

/// Returns one replica with this volume at `/data`, or without a mount if the name is empty.
fn mounting(volume: &str) -> String {
    let text = REPLICAS.replace("replicas: 3", "replicas: 1");
    match volume {
        "" => text,
        _ => format!("{text}    volumes: ['{volume}:/data']\nvolumes: {{{volume}: {{}}}}\n"),
    }
}

fn deploy_on(manager: &Machine, volume: &str) -> CommandResult {
    deploy_text(manager, &mounting(volume))
}

/// Returns a replica that has gone to the volume `left`, and has returned to its first one by a rollback.
/// The first one has the lines of three stops.
fn after_rollback() -> Swarm {
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy_on(manager, "").ok();
    expect_stops(manager, &[0]);
    skep(manager, "service update --force s_db").ok();
    expect_stops(manager, &[1]);
    deploy_on(manager, "left").ok();
    expect_stops(manager, &[2]);
    skep(manager, "stack rollback --to 1 s").ok();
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
    let swarm = after_rollback();
    let manager = &swarm.machines[0];
    deploy_on(manager, "new").ok();
    expect_stops(manager, &[4]);
}
