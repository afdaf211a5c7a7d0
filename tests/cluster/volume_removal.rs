//! Tests the removal of volumes through a manager.

use std::fs;

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, can_run, wait_for_value};

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

fn copies(manager: &Machine) -> Vec<String> {
    manager.column(&["volume", "ls", "--cluster"], "{{.Name}} {{.Node}} {{.State}}")
}

/// Returns a swarm whose tasks run on its workers.
fn swarm(workers: usize) -> Swarm {
    let swarm = Swarm::new(1, workers);
    skep(&swarm.machines[0], "node update --availability drain m1").ok();
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    swarm
}

/// Deploys a service that writes to the volume `data` and to the external volume `shop_outside`.
fn deploy(manager: &Machine, stack: &str) {
    let text = "services: {db: {image: box, command: [sh, -c, 'touch /d/row; exec sleep 999'], stop_grace_period: 0s, \
        volumes: ['data:/d', 'outside:/o:ro'], deploy: {update_config: {monitor: 1ms}}}}\n\
        volumes: {data: {}, outside: {external: true, name: shop_outside}}";
    let file = manager.scratch("compose.yaml");
    fs::write(&file, text).unwrap();
    skep(manager, &format!("stack deploy -c {} {stack}", file.display())).ok();
}

fn create_external(manager: &Machine, worker: &Machine) {
    skep(worker, "volume create shop_outside").ok();
    wait_for_value("the external volume", ["shop_outside m2 current"], || copies(manager));
}

#[test]
fn manager_removes_and_restores_a_copy_on_its_node() {
    if !can_run() {
        return;
    }
    let swarm = swarm(2);
    let [manager, first, _] = &swarm.machines[..] else { unreachable!() };
    skep(first, "volume create data").ok();
    wait_for_value("the volume", ["data m2 current"], || copies(manager));
    skep(manager, "service create --name db --stop-grace-period 0s --mount src=data,dst=/d box sleep 999").ok();
    assert!(skep(manager, "volume rm --node m2 data").refused(1).contains("service db uses it"));
    assert!(skep(manager, "volume rm -f --node m2 data").refused(1).contains("container db.1."));
    assert!(skep(manager, "volume restore --node m2 data").refused(1).contains("not the old copy"));
    skep(manager, "volume move data --to m3").ok();
    skep(manager, "service rm db").ok();
    wait_for_value("the mark", ["old"], || first.column(&["volume", "ls"], "{{.State}}"));
    skep(manager, "volume restore --node m2 data").ok();
    assert_eq!(copies(manager), ["data m2 current", "data m3 current"]);
    skep(manager, "volume rm --node m3 data").ok();
    assert_eq!(copies(manager), ["data m2 current"]);
    assert!(skep(manager, "volume rm --node m3 data").refused(1).contains("there is none"));
    let audit = skep(manager, "audit --format json").ok();
    assert!(audit.contains("restore on node m2") && audit.contains("remove on node m3"), "{audit}");
}

#[test]
fn deployer_removes_only_the_volumes_of_its_stack() {
    if !can_run() {
        return;
    }
    let swarm = swarm(1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    create_external(manager, worker);
    ["shop", "shop_eu"].iter().for_each(|stack| deploy(manager, stack));
    let notice = skep(manager, "stack rm shop_eu").err;
    assert!(notice.contains("these volumes stay: shop_eu_data (m2);"), "{notice}");
    let token = skep(manager, "token create -q ci --role deployer --stack shop").ok();
    let ci = |line: &str| {
        let mut command = manager.skep_command(&line.split(' ').collect::<Vec<_>>());
        CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap())
    };
    assert!(ci("volume rm shop_eu_data").refused(1).contains("--stack shop_eu"));
    assert!(ci("volume rm -f shop_outside").refused(1).contains("role admin"));
    assert!(ci("stack rm --volumes shop").ok().contains("Removed volume shop_data on m2"));
    assert_eq!(copies(manager), ["shop_eu_data m2 current", "shop_outside m2 current"]);
}

#[test]
fn stack_removal_names_the_volumes_that_it_must_leave() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm(1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    create_external(manager, worker);
    deploy(manager, "shop");
    skep(manager, "service create -d --name backup --replicas 0 --mount src=shop_data,dst=/d,ro box sleep 999").ok();
    let used = skep(manager, "stack rm --volumes shop");
    assert!(used.code == 1 && used.err.contains("service backup uses it"), "{used:?}");
    skep(manager, "service rm backup").ok();
    worker.kill();
    let down = skep(manager, "stack rm --volumes shop");
    assert!(down.code == 1 && down.err.contains("shop_data") && down.err.contains("on node m2"), "{down:?}");
    worker.start();
    worker.wait_until_ready(manager);
    skep(manager, "stack rm --volumes shop").ok();
    assert_eq!(copies(manager), ["shop_outside m2 current"]);
}

#[test]
fn stack_removal_does_not_advise_to_remove_a_volume_that_another_service_uses() {
    if !can_run() {
        return;
    }
    let swarm = swarm(1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    create_external(manager, worker);
    deploy(manager, "shop");
    skep(manager, "service create -d --name heir --replicas 0 --mount src=shop_data,dst=/d box sleep 999").ok();
    let removal = skep(manager, "stack rm shop");
    assert!(removal.code == 0 && !removal.err.contains("--volumes"), "{removal:?}");
}
