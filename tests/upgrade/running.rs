//! Upgrades running nodes of the last release, whose services have data.

mod hostnames;
mod postgres;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use skep_manager::feature::NEWEST;

use super::LAST_RELEASE;
use super::machine::skep;
use crate::feature_levels::feature_level;
use crate::support::swarm::{Swarm, voters};
use crate::support::{CommandResult, Machine, SKEP, busybox_tar, can_run, wait_for_value};

/// The tasks of the stack `shop`. Each one writes its name to `/data/rows`.
const TASKS: [&str; 4] = ["shop_named.1", "shop_single.1", "shop_several.1", "shop_several.2"];

const SHOP: &str = "
services:
  named: {<<: *box, volumes: ['data:/data']}
  single: {<<: *box}
  several: {<<: *box, deploy: {<<: *deploy, replicas: 2}}
volumes: {data: {}}";

const GONE: &str = "
services: {store: {<<: *box, volumes: ['stock:/data']}}
volumes: {stock: {}}";

/// Builds the last release from the git history, and returns the path of its binary.
pub(crate) fn build_last_release() -> PathBuf {
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrade/build-release"));
    CommandResult::of(script.arg(LAST_RELEASE).stderr(Stdio::inherit()).output().unwrap()).ok().trim().into()
}

/// Deploys services on the workers. Their image has the `VOLUME` /data.
fn deploy(manager: &Machine, stack: &str, text: &str) -> CommandResult {
    let anchors = "x-deploy: &deploy {update_config: {monitor: 1ms}, placement: {constraints: [node.role==worker]}}
x-box: &box {image: box, command: [sleep, 1d], stop_grace_period: 10ms, deploy: *deploy}";
    let file = manager.scratch("compose.yaml");
    fs::write(&file, format!("{anchors}{text}")).unwrap();
    skep(manager, &format!("stack deploy --timeout 2m -c {} {stack}", file.display()))
}

fn write_rows(manager: &Machine, task: &str) {
    manager.skep(&["exec", task, "sh", "-c", &format!("echo {task} >/data/rows")]).ok();
}

#[track_caller]
fn wait_for_own_rows(manager: &Machine, task: &str) {
    wait_for_value("the rows", task, || skep(manager, &format!("exec {task} cat /data/rows")).out.trim().to_owned());
}

/// Returns a swarm of the last release with the stack `shop`, and with the data of the removed stack `gone`.
fn swarm_with_data() -> Swarm {
    let old = build_last_release();
    let swarm = Swarm::with(3, 2, |machine| machine.binary.clone_from(&old));
    let manager = &swarm.machines[0];
    // A slow restart of a daemon must not move a task.
    skep(manager, "swarm update --dispatcher-heartbeat 30s").ok();
    let tar = manager.scratch("busybox.tar");
    busybox_tar(&tar);
    for machine in &swarm.machines {
        machine.skep(&["image", "import", "--change", "VOLUME /data", tar.to_str().unwrap(), "box"]).ok();
    }
    deploy(manager, "shop", SHOP).ok();
    deploy(manager, "gone", GONE).ok();
    TASKS.iter().chain(&["gone_store.1"]).for_each(|task| write_rows(manager, task));
    skep(manager, "stack rm gone").ok();
    wait_for_value("the containers", TASKS.len(), || containers(&swarm).len());
    swarm
}

fn containers(swarm: &Swarm) -> Vec<(String, String)> {
    swarm.machines.iter().flat_map(Machine::container_pids).collect()
}

fn upgrade(swarm: &mut Swarm, index: usize) {
    let machine = &mut swarm.machines[index];
    machine.stop();
    machine.binary = SKEP.into();
    machine.start();
    let nodes = swarm.machines.len();
    swarm.wait_until("all nodes to be ready", |lines| {
        voters(lines) == 3 && lines.iter().filter(|line| line.contains(" Ready")).count() == nodes
    });
}

fn replace_tasks(manager: &Machine) {
    for service in ["shop_named", "shop_single", "shop_several"] {
        skep(manager, &format!("service update --force --timeout 2m {service}")).ok();
    }
}

#[test]
fn data_survives_the_upgrade_from_the_last_release() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_with_data();
    let mut levels = Vec::new();
    for nodes in [0..3, 3..5] {
        levels.push(feature_level(&swarm.machines[0]));
        let before = containers(&swarm);
        nodes.for_each(|index| upgrade(&mut swarm, index));
        if swarm.machines.iter().all(|machine| machine.binary == Path::new(SKEP)) {
            wait_for_value("the feature level", NEWEST.0, || feature_level(&swarm.machines[0]));
        }
        TASKS.iter().for_each(|task| wait_for_own_rows(&swarm.machines[0], task));
        assert_eq!(containers(&swarm), before);
        replace_tasks(&swarm.machines[0]);
    }

    let manager = &swarm.machines[0];
    TASKS.iter().for_each(|task| wait_for_own_rows(manager, task));
    let refusal = deploy(manager, "gone", &GONE.replace("stock", "other")).refused(1);
    assert!(refusal.contains("gone_stock") && refusal.contains("--allow-new-data"), "{refusal}");
    deploy(manager, "gone", GONE).ok();
    wait_for_own_rows(manager, "gone_store.1");

    // The other worker has room, but the service waits for its volume.
    let home = manager.column(&["service", "ps", "-f", "desired-state=running", "shop_named"], "{{.Node}}").concat();
    skep(manager, &format!("node update -d --availability drain {home}")).ok();
    wait_for_value("the wait for the drained node", true, || {
        let errors = manager.column(&["service", "ps", "--no-trunc", "shop_named"], "{{.Error}}");
        errors.iter().any(|error| error.contains(&format!("waits for node {home}")))
    });
    skep(manager, &format!("node update --availability active {home}")).ok();
    wait_for_own_rows(manager, "shop_named.1");
    assert_eq!(levels[1], levels[0], "the feature level must wait for the workers");
}
