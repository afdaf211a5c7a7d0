//! Tests which moment a restore brings back, and that the code then fits the data.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

use super::{QUICK, assert_has, file, restore, single, skep};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Deploys a database, a job that adds its version to the schema, and a site that prints the schema at its start.
fn release(machine: &Machine, stack: &str, version: u32) -> String {
    let server = format!("image: tools, stop_grace_period: 1ms, deploy: {{{QUICK}}}");
    let text = format!(
        "volumes: {{db: {{x-skep: {{backup: {{schedule: '@yearly'}}}}}}}}\nservices:\n  \
         db: {{{server}, volumes: ['db:/d'], command: sleep 999}}\n  \
         migrate: {{image: tools, restart: 'no', volumes: ['db:/d'], depends_on: [db], \
           command: [sh, -c, 'sleep 1; echo -n {version} >>/d/schema']}}\n  \
         web: {{{server}, volumes: ['db:/d:ro'], command: [sh, -c, 'echo {version} on $$(cat /d/schema); exec sleep 999'], \
           depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
    );
    fs::write(machine.scratch("compose.yaml"), text).unwrap();
    skep(machine, &format!("stack deploy -c {} {stack}", machine.scratch("compose.yaml").display())).ok()
}

fn snapshot(machine: &Machine, volume: &str) -> String {
    let early = ["once a service has files in it", "no service has files", "try again"];
    let create = format!("volume snapshot create -q {volume}");
    wait_for("a snapshot", SOON, || skep(machine, &create).ok_unless(&early)).trim().to_owned()
}

fn read(machine: &Machine, volume: &str, name: &str) -> String {
    fs::read_to_string(file(machine, volume, name)).unwrap_or_default()
}

/// Creates a service with a spool and a database. The last snapshot has an empty spool, and the rows `friday`.
/// Returns a time between the snapshots of monday and friday.
fn empty_a_spool(machine: &Machine) -> String {
    let mounts =
        "--mount source=mail,target=/spool --mount source=store,target=/d --label skep.backup=schedule=@yearly";
    skep(machine, &format!("service create --name store --stop-grace-period 1ms {mounts} tools sleep 999")).ok();
    fs::write(file(machine, "mail", "1"), "pay").unwrap();
    fs::write(file(machine, "store", "rows"), "monday").unwrap();
    snapshot(machine, "store");
    snapshot(machine, "mail");
    let between = format!("{:.3}", UNIX_EPOCH.elapsed().unwrap().as_secs_f64());
    fs::remove_file(file(machine, "mail", "1")).unwrap();
    fs::write(file(machine, "store", "rows"), "friday").unwrap();
    snapshot(machine, "mail");
    between
}

#[test]
fn lost_swarm_returns_to_its_newest_moment_with_its_migrations_and_owners() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (mut old, access) = single(&network, dir.path());
    old.import_busybox("tools");
    skep(&old, "service create --name app --user 1000 --mount source=uploads,target=/d tools sleep 999").ok();
    skep(&old, "run --rm -v uploads:/d tools busybox chown 1000:50 /d").ok();
    for stack in ["shop", "blog"] {
        release(&old, stack, 1);
        snapshot(&old, &format!("{stack}_db"));
    }
    release(&old, "shop", 2);
    empty_a_spool(&old);
    old.lose_power();
    drop(old);

    let new = network.machine();
    let listed = skep(&new, &format!("restore --list --from {access}")).ok();
    ["state", "volume shop_db", "volume mail"].into_iter().for_each(|part| assert_has(&listed, part));
    assert_has(&skep(&new, "info").ok(), "Swarm: inactive");
    new.import_busybox("tools");
    let result = restore(&new, &format!("{access} --before 0s"));
    assert_has(&result.err, "volume mail had no files at that time");
    assert_has(&result.ok(), "job shop_migrate: runs again");
    assert_eq!([read(&new, "store", "rows"), read(&new, "mail", "1")], ["friday", ""]);
    assert_eq!([read(&new, "shop_db", "schema"), read(&new, "blog_db", "schema")], ["12", "1"]);
    assert_eq!(skep(&new, "service logs --raw shop_web").out.trim(), "2 on 12");
    let uploads = fs::metadata(file(&new, "uploads", "")).unwrap();
    assert_eq!((uploads.uid(), uploads.gid()), (1000, 50));
    restore(&new, &access).ok();
    assert_eq!(read(&new, "shop_db", "schema"), "12", "a repeated restore runs no job");
}

#[test]
fn restore_in_place_takes_its_time_and_leaves_the_migration_to_the_user() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (machine, _) = single(&network, dir.path());
    machine.import_busybox("tools");
    let between = empty_a_spool(&machine);
    skep(&machine, &format!("volume snapshot restore mail --before {between}")).ok();
    assert_eq!([read(&machine, "store", "rows"), read(&machine, "mail", "1")], ["monday", "pay"]);

    release(&machine, "shop", 1);
    let first = snapshot(&machine, "shop_db");
    release(&machine, "shop", 2);
    let result = skep(&machine, &format!("volume snapshot restore shop_db {first}"));
    assert_has(&result.err, "`skep service run shop_migrate`");
    result.ok();
    assert_eq!(read(&machine, "shop_db", "schema"), "1");
    release(&machine, "shop", 2);
    assert_eq!(read(&machine, "shop_db", "schema"), "12");

    skep(&machine, &format!("volume snapshot restore shop_db {first} --as shop_rescued")).ok();
    skep(&machine, "stack rm --volumes shop").ok();
    wait_for_value("the removal", "", || read(&machine, "shop_db", "schema"));
    assert_eq!(read(&machine, "shop_rescued", "schema"), "1");
}
