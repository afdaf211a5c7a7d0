//! Tests that a slot starts on the data that it has used, or waits, whatever happens to disks and nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::support::swarm::Swarm;
use crate::support::{
    CommandResult, Machine, SKEP, SOON, TestNetwork, can_run, wait_for, wait_for_value, write_script,
};

/// A database that adds one row at each start.
const DB: &str = "echo r >>/d/rows; exec sleep 999";

pub(crate) fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

fn create(manager: &Machine, name: &str, flags: &str, script: &str) {
    let line = format!("service create -d --init --restart-delay 1s --name {name} {flags} tools sh -c");
    manager.skep(&line.split(' ').chain([script]).collect::<Vec<_>>()).ok();
}

pub(crate) fn rows(dir: &Path) -> usize {
    fs::read_to_string(dir.join("rows")).unwrap_or_default().lines().count()
}

pub(crate) fn volume(machine: &Machine, name: &str) -> PathBuf {
    machine.data_dir().join("volumes").join(name).join("_data")
}

/// Returns the node, the state and the error of each task that must run.
fn tasks(manager: &Machine, service: &str) -> String {
    let list = ["service", "ps", "--no-trunc", "-f", "desired-state=running", service];
    manager.column(&list, "{{.Node}} {{.CurrentState}} {{.Error}}").join("\n")
}

/// Waits until a task is pending, with a reason that contains `part`.
#[track_caller]
pub(crate) fn expect_waiting(manager: &Machine, service: &str, part: &str) {
    wait_for_value(&format!("{service} to wait for {part}"), "waiting", || {
        let found = tasks(manager, service);
        if found.contains("Pending") && found.contains(part) { "waiting".to_owned() } else { found }
    });
}

/// Waits until a node knows that its source holds the files of a service.
#[track_caller]
pub(crate) fn expect_bound(machine: &Machine, service: &str) {
    wait_for(&format!("{service} to be bound to its files"), SOON, || {
        let stored = fs::read(machine.data_dir().join("engine/bound-data.json")).ok()?;
        let stored: serde_json::Value = serde_json::from_slice(&stored).ok()?;
        stored["copies"].as_array()?.iter().any(|it| it["service"] == service && it["is_filled"] == true).then_some(())
    });
}

/// Starts a manager that runs no tasks, and two workers.
fn swarm(prepare: impl Fn(&mut Machine)) -> Swarm {
    let swarm = Swarm::with(1, 2, prepare);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    skep(&swarm.machines[0], "node update --availability drain m1").ok();
    swarm
}

/// Makes the daemon see the machine's own directory `srv` at the common path. The daemon then runs the
/// machine's script `fstab`, if there is one.
fn use_own_mounts(machine: &mut Machine, common: &TempDir) {
    let (own, fstab, common) = (machine.scratch("srv"), machine.scratch("fstab"), common.path().display());
    fs::create_dir_all(&own).unwrap();
    let mounts = format!("mount --rbind {} {common} && touch {1} && . {1}", own.display(), fstab.display());
    machine.binary = machine.scratch("daemon");
    let script = format!("#!/bin/sh\nexec unshare -m sh -c '{mounts} && exec \"$@\"' - {SKEP} \"$@\"\n");
    write_script(&machine.binary, &script);
}

fn reboot(machine: &mut Machine, fstab: &str) {
    machine.lose_power();
    fs::write(machine.scratch("fstab"), fstab).unwrap();
    machine.start();
}

#[test]
fn services_wait_for_a_disk_that_was_not_mounted_at_boot() {
    if !can_run() {
        return;
    }
    let common = tempfile::tempdir().unwrap();
    let mut swarm = swarm(|machine| use_own_mounts(machine, &common));
    let [manager, node, other] = &mut swarm.machines[..] else { unreachable!() };
    let (srv, disk) = (common.path().display(), node.scratch("disk"));
    let mounts = [("pg", "srv/pg"), ("more", "srv/more"), ("volumes", "data/volumes")].map(|(from, to)| {
        [disk.join(from), node.scratch(to)].iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        let point = to.strip_prefix("srv/").map_or(node.scratch(to), |below| common.path().join(below));
        format!("mount --bind {} {}\n", disk.join(from).display(), point.display())
    });
    reboot(node, &mounts.concat());
    skep(manager, "node update --availability drain m3").ok();

    let bind = |path: &str| format!("--mount type=bind,src={srv}/{path},dst=/d,bind-create-src");
    let services = [
        ("point", format!("--mount type=bind,src={srv}/pg,dst=/d"), "pg"),
        ("named", "--mount src=data,dst=/d".to_owned(), "volumes/data/_data"),
        ("slots", bind("more/s{{.Task.Slot}}"), "more/s1"),
        ("global", bind("more/global") + " --mode global --constraint node.hostname==m2", "more/global"),
        ("scaled", bind("more/scaled"), "more/scaled"),
        ("again", bind("more/again"), "more/again"),
        ("plain", bind("more/plain"), "more/plain"),
    ];
    services.iter().for_each(|(name, flags, _)| create(manager, name, flags, DB));
    services.iter().for_each(|(name, ..)| expect_bound(node, name));
    skep(manager, "node update --availability active m3").ok();
    skep(manager, "service scale scaled=0").ok();
    skep(manager, "service rm again").ok();

    reboot(node, "");
    skep(manager, "service scale -d scaled=1").ok();
    create(manager, "again", &bind("more/again"), DB);
    services.iter().for_each(|(name, ..)| expect_waiting(manager, name, "start-empty"));
    let created = |dir: PathBuf| fs::read_dir(dir).unwrap().count();
    assert_eq!([node.scratch("srv/pg"), node.scratch("srv/more"), other.scratch("srv")].map(created), [0; 3]);
    assert!(!volume(node, "data").exists() && !volume(other, "data").exists());

    reboot(node, &mounts.concat());
    wait_for_value("the second row of each", [2; 7], || services.each_ref().map(|(.., dir)| rows(&disk.join(dir))));

    reboot(node, "");
    expect_waiting(manager, "point", "start-empty");
    skep(manager, "service start-empty point").ok();
    wait_for_value("a row in the bare mount point", 1, || rows(&node.scratch("srv/pg")));
}

/// A FUSE mount of a directory.
struct Share(PathBuf);

impl Share {
    fn new(dir: &Path, at: PathBuf) -> Self {
        [dir, &at].iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        assert!(Command::new("bindfs").args([dir, &at]).status().expect("run bindfs").success());
        Self(at)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).output());
    }
}

#[test]
fn task_fails_over_only_if_the_nodes_see_the_same_storage() {
    if !can_run() {
        return;
    }
    let [common, server] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let shares = std::cell::RefCell::new(Vec::new());
    let swarm = swarm(|machine| {
        let dirs = [("all", "shared"), (machine.hostname.as_str(), "pool")];
        shares
            .borrow_mut()
            .extend(dirs.map(|(dir, at)| Share::new(&server.path().join(dir), machine.scratch("srv").join(at))));
        use_own_mounts(machine, &common);
    });
    let [manager, node, _] = &swarm.machines[..] else { unreachable!() };
    skep(manager, "node update --availability drain m3").ok();
    for name in ["shared", "pool"] {
        create(manager, name, &format!("--mount type=bind,src={}/{name},dst=/d", common.path().display()), DB);
        expect_bound(node, name);
    }
    skep(manager, "node update --availability active m3").ok();
    skep(manager, "node update --availability drain m2").ok();

    wait_for_value("the failover", 2, || rows(&server.path().join("all")));
    expect_waiting(manager, "pool", "m2");
    assert_eq!(rows(&server.path().join("m3")), 0);
    skep(node, "swarm leave").ok();
}

#[test]
fn service_follows_its_data_and_no_namesake_when_nodes_leave() {
    if !can_run() {
        return;
    }
    let swarm = swarm(|_| {});
    let [manager, node, other] = &swarm.machines[..] else { unreachable!() };
    skep(other, "swarm leave").ok();
    create(manager, "db", "--mount src=data,dst=/d", DB);
    expect_bound(node, "db");
    skep(other, "run --rm -v data:/d tools sh -c >/d/other").ok();
    other.join(manager);

    let refusal = skep(node, "swarm leave").refused(1);
    assert!(refusal.contains("volume data of service db") && refusal.contains("--move-volumes m2"), "{refusal}");
    let left = skep(node, "swarm leave --force");
    assert!(left.code == 0 && left.err.contains("volume data of service db"), "{left:?}");
    assert!(skep(node, "volume prune -af").err.contains("Kept volume data"));
    node.join(manager);
    wait_for_value("the start on the same data", 2, || rows(&volume(node, "data")));

    expect_bound(node, "db");
    skep(node, "swarm leave --force").ok();
    for id in manager.column(&["node", "ls", "-f", "name=m2"], "{{.ID}}") {
        skep(manager, &format!("node rm --force {id}")).ok();
    }
    expect_waiting(manager, "db", "use-copy");
    assert_eq!(rows(&volume(other, "data")), 0);
    skep(manager, "service use-copy db").ok();
    wait_for_value("the start on the chosen copy", 1, || rows(&volume(other, "data")));
}

#[test]
fn volume_of_a_service_is_deleted_only_on_purpose() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm(|_| {});
    let [manager, node, _] = &mut swarm.machines[..] else { unreachable!() };
    let file = manager.scratch("compose.yaml");
    let db = format!("image: tools, init: true, command: [sh, -c, '{DB}'], volumes: ['data:/d']");
    let deploy = "deploy: {placement: {constraints: [node.hostname==m2]}}";
    fs::write(&file, format!("services: {{db: {{{db}, {deploy}}}}}\nvolumes: {{data: {{}}}}")).unwrap();
    let (deploy, data) = (format!("stack deploy -d -c {} s", file.display()), volume(node, "s_data"));
    skep(manager, &deploy).ok();
    expect_bound(node, "s_db");

    skep(manager, "service scale s_db=0").ok();
    manager.kill_daemon();
    node.lose_power();
    node.start();
    skep(node, "system prune -f").ok();
    assert!(skep(node, "volume prune -af").err.contains("Kept volume s_data: it holds the data of service s_db"));
    assert!(skep(node, "volume rm s_data").refused(1).contains("service s_db"));
    manager.start();
    skep(manager, "service scale s_db=1").ok();
    wait_for_value("the second row", 2, || rows(&data));

    skep(manager, "stack rm s").ok();
    wait_for("the removal", SOON, || skep(node, "volume rm s_data").ok_unless(&["service s_db", "is in use"]));
    wait_for("the new stack", SOON, || skep(manager, &deploy).ok_unless(&["--allow-new-data"]));
    wait_for_value("a new first row", 1, || rows(&data));

    expect_bound(node, "s_db");
    skep(manager, "node update --availability drain m2").ok();
    wait_for("the forced removal", SOON, || skep(node, "volume rm -f s_data").ok_unless(&["is in use"]));
    skep(manager, "node update --availability active m2").ok();
    expect_waiting(manager, "s_db", "is missing");
    assert!(!data.exists());
}

#[test]
fn prune_keeps_the_volume_of_a_service_on_a_node_without_the_list_of_the_managers() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm(|_| {});
    let [manager, node, _] = &mut swarm.machines[..] else { unreachable!() };
    create(manager, "db", "--constraint node.hostname==m2 --mount src=data,dst=/d", DB);
    expect_bound(node, "db");
    skep(manager, "service scale db=0").ok();
    manager.kill_daemon();
    node.lose_power();
    fs::remove_file(node.data_dir().join("engine/bound-data.json")).unwrap();
    node.start();

    skep(node, "system prune -f").ok();
    let pruned = skep(node, "volume prune -af");
    assert!(pruned.err.contains("Kept volume data: it holds the data of service db"), "{pruned:?}");
    assert_eq!(rows(&volume(node, "data")), 1);
}

#[test]
fn empty_directory_blocks_a_service_unless_the_service_has_emptied_it() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm(|_| {});
    let [manager, node, _] = &mut swarm.machines[..] else { unreachable!() };
    let spool = "echo r >/d/rows; trap 'rm /d/rows; exit' TERM; while :; do sleep 0.1; done";
    for (name, script) in [("db", DB), ("spool", spool), ("halted", spool)] {
        create(manager, name, &format!("--constraint node.hostname==m2 --mount src={name},dst=/d"), script);
        expect_bound(node, name);
    }
    skep(manager, "service scale db=0 spool=0").ok();
    wait_for("the tasks to be gone", SOON, || {
        let names = node.column(&["ps", "-a"], "{{.Names}}");
        matches!(&names[..], [only] if only.starts_with("halted.")).then_some(())
    });
    fs::remove_file(volume(node, "db").join("rows")).unwrap();
    skep(manager, "service scale -d db=1 spool=1").ok();

    wait_for_value("the start on the empty spool", 1, || rows(&volume(node, "spool")));
    expect_waiting(manager, "db", "empty");
    assert_eq!(rows(&volume(node, "db")), 0);
    fs::write(volume(node, "db").join("rows"), "restored\n").unwrap();
    wait_for_value("the start on the restored files", 2, || rows(&volume(node, "db")));

    node.stop();
    let [data_dir, run_dir] = [node.data_dir(), node.run_dir()].map(|dir| dir.display().to_string());
    CommandResult::of(node.run(&[SKEP, "halt", "--data-dir", &data_dir, "--run-dir", &run_dir])).ok();
    assert_eq!(rows(&volume(node, "halted")), 0);
    node.start();
    wait_for_value("the start after a shutdown", 1, || rows(&volume(node, "halted")));
}

#[test]
fn node_rejects_a_prepared_task_whose_data_was_replaced() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let node = network.machine();
    node.init();
    node.import_busybox("tools");
    let slow_stop = "echo r >>/d/rows; trap '' TERM; until [ -e /d/end ]; do sleep 0.1; done";
    create(&node, "db", "--stop-grace-period 10m --mount src=data,dst=/d", slow_stop);
    expect_bound(&node, "db");
    let history = || node.column(&["service", "ps", "--no-trunc", "db"], "{{.CurrentState}} {{.Error}}");
    skep(&node, "service update -d --force db").ok();
    wait_for("the prepared task", SOON, || history().iter().any(|task| task.starts_with("Ready")).then_some(()));

    let (data, away) = (volume(&node, "data"), node.scratch("away"));
    fs::rename(&data, &away).and_then(|()| fs::create_dir(&data)).unwrap();
    fs::write(away.join("end"), "").unwrap();
    let is_rejected = |task: &String| task.starts_with("Rejected") && task.contains("only has the same name");
    wait_for("the rejection", SOON, || history().iter().any(is_rejected).then_some(()));
    assert_eq!([rows(&away), rows(&data)], [1, 0]);
}

#[test]
fn service_can_start_empty_after_its_directory_was_deleted() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    create(&machine, "db", "--mount src=data,dst=/d", DB);
    expect_bound(&machine, "db");
    skep(&machine, "service scale db=0").ok();
    fs::remove_dir_all(volume(&machine, "data")).unwrap();
    skep(&machine, "service scale -d db=1").ok();
    expect_waiting(&machine, "db", "is missing");
    skep(&machine, "service start-empty -d db").ok();
    wait_for_value("a new first row", 1, || rows(&volume(&machine, "data")));
}
