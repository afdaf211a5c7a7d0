//! Tests that real nodes report their volumes and paths, and that tasks go where their data is.

use std::fs;

use crate::support::swarm::Swarm;
use crate::support::{SOON, can_run, wait_for, wait_for_value};

const STACK: &str = "
x-task: &task {image: tools, init: true, command: sleep 999, deploy: {update_config: {monitor: 1ms}}}
services:
  writer: {<<: *task, volumes: ['old:/old', 'common:/common']}
  reader: {<<: *task, volumes: ['common:/common:ro']}
  files: {<<: *task, volumes: ['./files:/files']}
volumes: {common: {}, old: {external: true}}
";

#[test]
fn stack_runs_at_its_data_and_waits_for_it_during_a_drain() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 2);
    let manager = &swarm.machines[0];
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    let file = manager.scratch("compose.yaml");
    fs::write(&file, STACK).unwrap();
    let stack = |verb| manager.skep(&["stack", verb, "-c", file.to_str().unwrap(), "s"]);
    let node_of =
        |service| manager.column(&["service", "ps", "-f", "desired-state=running", service], "{{.Node}}").concat();

    wait_for("the reports of all nodes", SOON, || {
        stack("plan").err.contains("external volume old: no node has it").then_some(())
    });
    swarm.machines[2].skep(&["volume", "create", "old"]).ok();
    wait_for("the report on the new volume", SOON, || stack("plan").ok_unless(&["no node has it"]));
    stack("deploy").ok();
    assert_eq!([node_of("s_writer"), node_of("s_reader")], ["m3", "m3"]);

    let home = node_of("s_files");
    let drain = manager.skep(&["node", "update", "--availability", "drain", &home]);
    let reason = format!("waits for node {home}, which has path {} and is drained", manager.scratch("files").display());
    assert!(drain.err.contains(&reason), "{drain:?}");
    assert!(stack("plan").ok().contains(&reason));
    manager.skep(&["node", "update", "--availability", "active", &home]).ok();
    wait_for_value("the return to the path", home, || node_of("s_files"));
}

#[test]
fn drained_replica_waits_for_the_first_file_that_it_writes_during_its_stop() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 2);
    let manager = &swarm.machines[0];
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    let create = "service create --name cache --replicas 2 --update-monitor 1ms --constraint node.role==worker \
        --mount src=dump,dst=/dump tools sh -c";
    let program = "trap 'echo rows >/dump/file; exit' TERM; echo ready; sleep 999 & wait";
    manager.skep(&create.split(' ').chain([program]).collect::<Vec<_>>()).ok();
    wait_for_value("both traps", 2, || manager.skep(&["service", "logs", "cache"]).ok().matches("ready").count());

    let drain = manager.skep(&["node", "update", "--availability", "drain", "m2"]);
    assert!(drain.err.contains("waits for node m2, which has volume dump and is drained"), "{drain:?}");
}
