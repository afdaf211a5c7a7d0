//! Tests when a new task counts as ready.

use std::fs;

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, can_run};

fn swarm() -> Option<Swarm> {
    let swarm = can_run().then(|| Swarm::new(1, 0))?;
    swarm.machines[0].import_busybox("box");
    Some(swarm)
}

/// Deploys a stack with one service that runs `script`.
fn deploy(machine: &Machine, keys: &str, script: &str) -> CommandResult {
    let quick = "stop_grace_period: 1ms, deploy: {update_config: {monitor: 1ms}, rollback_config: {monitor: 1ms}}";
    let file = format!("services: {{web: {{{keys}, command: [sh, -c, '{script}'], {quick}}}}}");
    machine.skep_with(&["stack", "deploy", "--timeout", "2m", "-c", "-", "s"], file.as_bytes())
}

#[test]
fn early_checks_find_a_healthy_task_and_count_no_failure() {
    let Some(swarm) = swarm() else { return };
    let keys = "image: box, healthcheck: {test: 'echo >>/checks; [ $$(busybox wc -l </checks) -gt 2 ]', interval: 1h, retries: 1}";
    deploy(&swarm.machines[0], keys, "sleep 1000").ok();
}

#[test]
fn slow_program_without_a_health_check_replaces_nothing_before_it_listens() {
    let Some(swarm) = swarm() else { return };
    let keys = "image: box, ports: ['8080:80']";
    let machine = &swarm.machines[0];
    deploy(machine, keys, "httpd -f").ok();
    let old = machine.container_pids();
    let error = deploy(machine, keys, "sleep 7; exit 1").refused(3);
    assert!(error.contains("it ended during its start"), "{error}");
    assert_eq!(machine.container_pids(), old);
}

#[test]
fn health_check_and_volume_of_the_image_decide_the_order() {
    let Some(swarm) = swarm() else { return };
    let machine = &swarm.machines[0];
    let folder = tempfile::tempdir().unwrap();
    for (line, order) in [("", "start-first"), ("VOLUME /data", "stop-first")] {
        fs::write(folder.path().join("Dockerfile"), format!("FROM box\nHEALTHCHECK CMD true\n{line}")).unwrap();
        machine.skep(&["build", "-t", order, folder.path().to_str().unwrap()]).ok();
        deploy(machine, &format!("image: {order}"), "sleep 1000").ok();
        assert_eq!(machine.column(&["service", "inspect", "s_web"], "{{.Spec.UpdateConfig.Order}}"), [order]);
    }
}

#[test]
fn program_that_stops_first_must_listen_like_its_predecessor() {
    let Some(swarm) = swarm() else { return };
    let keys = "image: box, ports: ['8080:80'], volumes: [/data]";
    deploy(&swarm.machines[0], keys, "httpd -f").ok();
    let error =
        deploy(&swarm.machines[0], &format!("{keys}, x-skep: {{update_deadline: 10s}}"), "sleep 1000").refused(3);
    assert!(error.contains("listens on 0.0.0.0:80"), "{error}");
}
