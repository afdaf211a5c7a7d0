//! Tests that a replica with data keeps its hostname.

use std::collections::BTreeSet;
use std::fs;

use crate::data_identity::skep;
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, busybox_tar, can_run, wait_for, wait_for_value};

/// Like RabbitMQ, the services with data have a file for each hostname. The image `store` has the `VOLUME` /data.
const STACK: &str = "
x-deploy: &deploy {update_config: {monitor: 1ms}, rollback_config: {monitor: 1ms}, restart_policy: {delay: 1ms}}
x-box: &box
  {image: box, command: [sh, -c, 'echo row >>/data/$$(hostname); exec sleep 1d'], init: true, deploy: *deploy}
services:
  mq: {<<: *box, volumes: ['mq:/data']}
  anonymous: {<<: *box, image: store}
  pair: {<<: *box, volumes: ['pair:/data'], deploy: {<<: *deploy, replicas: 2}}
  written: {<<: *box, volumes: ['written:/data'], hostname: mine}
  web: {<<: *box}
volumes: {mq: {}, pair: {}, written: {}}";

/// The replicas that keep their hostnames.
const KEPT: [&str; 5] = ["a_mq.1", "a_anonymous.1", "a_pair.1", "a_pair.2", "a_written.1"];

pub(crate) fn import_images(machine: &Machine) {
    let tar = machine.scratch("busybox.tar");
    busybox_tar(&tar);
    machine.skep(&["image", "import", tar.to_str().unwrap(), "box"]).ok();
    machine.skep(&["image", "import", "--change", "VOLUME /data", tar.to_str().unwrap(), "store"]).ok();
}

pub(crate) fn deploy(manager: &Machine) {
    let file = manager.scratch("compose.yaml");
    fs::write(&file, STACK).unwrap();
    skep(manager, &format!("stack deploy --timeout 2m -c {} a", file.display())).ok();
}

/// Returns the hostname of a replica, once it runs. The name must resolve in its container.
pub(crate) fn hostname(manager: &Machine, replica: &str) -> String {
    wait_for(&format!("the hostname of {replica}"), SOON, || {
        let said = manager.skep(&["exec", replica, "sh", "-c", "busybox grep -qw $(hostname) /etc/hosts && hostname"]);
        (said.code == 0).then(|| said.out.trim().to_owned())
    })
}

pub(crate) fn kept_hostnames(manager: &Machine) -> [String; 5] {
    KEPT.map(|replica| hostname(manager, replica))
}

/// Moves the volume of `a_mq`, and waits until its task has followed.
pub(crate) fn move_mq(manager: &Machine, to: &str) {
    wait_for("the move", SOON, || skep(manager, &format!("volume move a_mq --to {to}")).ok_unless(&["try again"]));
    let list = ["service", "ps", "-f", "desired-state=running", "a_mq"];
    wait_for_value("the moved task", [to], || manager.column(&list, "{{.Node}}"));
}

#[test]
fn replica_with_data_keeps_its_hostname() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    [&*manager, &*worker].into_iter().for_each(import_images);
    skep(manager, &format!("backup-target add safe {}", manager.scratch("safe").display())).ok();
    skep(manager, "node update --availability pause m2").ok();
    deploy(manager);
    skep(manager, "node update --availability active m2").ok();
    let (first, stateless) = (kept_hostnames(manager), hostname(manager, "a_web.1"));
    assert_eq!(BTreeSet::from_iter(&first).len(), KEPT.len(), "{first:?}");
    assert_eq!(first[4], "mine");

    for command in ["service restart a_mq", "service update --env-add A=b a_mq", "service rollback a_mq"] {
        skep(manager, command).ok();
        assert_eq!(hostname(manager, "a_mq.1"), first[0], "{command}");
    }
    let lookup = format!("exec a_web.1 busybox nslookup -type=a {}", first[0]);
    wait_for_value("the kept name in DNS", true, || skep(manager, &lookup).out.contains("Name:"));
    manager.lose_power();
    manager.start();
    assert_eq!(kept_hostnames(manager), first, "reboot");
    assert_ne!(hostname(manager, "a_web.1"), stateless);

    move_mq(manager, "m2");
    skep(manager, "stack rm a").ok();
    deploy(manager);
    assert_eq!(kept_hostnames(manager), first, "move and removal");

    let early = ["once a service has files in it", "no service has files"];
    wait_for("a snapshot", SOON, || skep(manager, "volume snapshot create a_mq").ok_unless(&early));
    let spare = swarm.network.machine();
    spare.join(manager);
    spare.wait_until_ready(manager);
    import_images(&spare);
    skep(manager, "node update --availability pause m1").ok();
    worker.lose_power();
    wait_for("the recovery", SOON, || skep(manager, "node recover m2").ok_unless(&["it is not down"]));
    assert_eq!(hostname(manager, "a_mq.1"), first[0], "recovery");
    assert_eq!(skep(manager, "exec a_mq.1 busybox ls /data").ok().trim(), first[0]);
}
