//! Tests first files on workers of the last release. Without `SKEP_TEST_OLD_BINARY`, they have the current version.

use super::*;
use crate::upgrade::last_release;

/// Returns a swarm whose replicas run on older workers, and have saved nothing.
fn with_unsaved_replicas(count: usize) -> Swarm {
    let mut swarm = with_image();
    for (worker, binary) in swarm.machines[1..].iter_mut().zip(last_release().iter().cycle()) {
        worker.stop();
        worker.binary.clone_from(binary);
        worker.start();
    }
    let manager = &swarm.machines[0];
    deploy_text(manager, &REPLICAS.replace("replicas: 3", &format!("replicas: {count}"))).ok();
    expect_stops(manager, &vec![0; count]);
    let file = manager.scratch("renamed.yaml");
    fs::write(&file, STACK.replace("db:", "pg:")).unwrap();
    wait_for_value("the list of unwritten volumes", true, || {
        let plan = skep(manager, &format!("stack plan --prune -c {} s", file.display()));
        format!("{}{}", plan.out, plan.err).contains("no files yet")
    });
    swarm
}

#[test]
fn drained_replica_waits_for_the_file_that_its_stop_saves() {
    if !can_run() {
        return;
    }
    for count in [1, 2] {
        let swarm = with_unsaved_replicas(count);
        let manager = &swarm.machines[0];
        let home = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
        docker(manager, &format!("node update --availability drain {home}")).ok();
        wait_for_value("the wait", true, || skep(manager, "problems").out.contains("/data and is drained"));
        docker(manager, &format!("node update --availability active {home}")).ok();
        wait_for_value("the file", true, || skep(manager, "service logs --raw s_db").out.contains("found: 1 1"));
    }
}

#[test]
fn updated_replica_gets_the_file_that_its_stop_saves() {
    if !can_run() {
        return;
    }
    for count in [1, 3] {
        let swarm = with_unsaved_replicas(count);
        skep(&swarm.machines[0], "service update --force s_db").ok();
        expect_stops(&swarm.machines[0], &vec![1; count]);
    }
}
