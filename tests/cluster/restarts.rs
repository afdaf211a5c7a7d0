//! Tests `skep service restart`.

use std::fs;

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, can_run};

const STACK: &str = "
services:
  web:
    image: box
    command: [sleep, '999']
    stop_grace_period: 1ms
    deploy: {replicas: 2, update_config: {monitor: 1ms}, rollback_config: {monitor: 1ms}}
";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

fn deploy(machine: &Machine) {
    fs::write(machine.scratch("compose.yaml"), STACK).unwrap();
    skep(machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display())).ok();
}

fn shop() -> Swarm {
    let swarm = Swarm::new(1, 0);
    swarm.machines[0].import_busybox("box");
    deploy(&swarm.machines[0]);
    swarm
}

#[test]
fn operator_replaces_all_tasks_and_the_next_deploy_keeps_them() {
    if !can_run() {
        return;
    }
    let swarm = shop();
    let manager = &swarm.machines[0];
    let before = manager.container_pids();
    let token = skep(manager, "token create -q night --role operator --stack shop").ok();
    let mut restart = manager.skep_command(&["service", "restart", "shop_web"]);
    CommandResult::of(restart.env("SKEP_TOKEN", token.trim()).output().unwrap()).ok();
    let after = manager.container_pids();
    assert!(after.len() == 2 && after.iter().all(|task| !before.contains(task)), "{before:?} {after:?}");
    deploy(manager);
    assert_eq!(manager.container_pids(), after);
}

#[test]
fn rollback_after_many_restarts_undoes_the_last_real_change() {
    if !can_run() {
        return;
    }
    let swarm = shop();
    let manager = &swarm.machines[0];
    skep(manager, "service update -q --env-add A=1 shop_web").ok();
    skep(manager, &format!("service restart -d{}", " shop_web".repeat(12))).ok();
    assert!(skep(manager, "service rollback shop_web").ok().contains("Env: A"));
}
