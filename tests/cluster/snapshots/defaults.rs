//! Tests the snapshots that other nodes keep without any target or schedule.

use std::fs;
use std::io::Read;

use super::{DATABASE, assert_has, file, read, skep, snapshot, wait_for_start};
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for, wait_for_value};

/// Deploys the service `shop_db` with the volume `shop_data`, which has these keys.
fn deploy(manager: &Machine, script: &str, volume: &str) {
    let text = format!(
        "services:\n  db: {{image: tools, command: [sh, -c, {script:?}], stop_grace_period: 1ms, volumes: ['data:/d'], \
         deploy: {{update_config: {{monitor: 1ms}}}}}}\nvolumes: {{data: {{{volume}}}}}\n"
    );
    fs::write(manager.scratch("compose.yaml"), text).unwrap();
    skep(manager, &format!("stack deploy -c {} shop", manager.scratch("compose.yaml").display())).ok();
}

#[test]
fn database_of_a_lost_node_waits_and_returns_with_the_rows_that_another_node_has_kept() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    [&manager, &worker].iter().for_each(|machine| machine.import_busybox("tools"));
    skep(manager, "node update --availability pause m1").ok();
    // Each new database has other rows.
    let script = DATABASE.replace("echo new", "echo row-$$(cat /proc/sys/kernel/random/uuid)");
    deploy(manager, &script, "");
    let rows = wait_for("the rows", SOON, || Some(read(worker, "shop_data", "seen")).filter(|it| !it.is_empty()));
    skep(manager, "node update --availability active m1").ok();
    let export = || Some(skep(manager, "volume snapshot export shop_data").out).filter(|tar| tar.contains(&rows));
    wait_for("a snapshot that no user has asked for", SOON, export);
    wait_for_value("its record", ["nodes 1/1"], || manager.column(&["backup-target", "ls"], "{{.Name}} {{.Volumes}}"));
    let search = manager.run(&["grep", "-rlF", &rows, &manager.data_dir().join("backups").display().to_string()]);
    assert_eq!(search.status.code(), Some(1), "the holder must have only encrypted rows: {search:?}");

    worker.lose_power();
    wait_for("the wait", SOON, || skep(manager, "service ps --no-trunc shop_db").ok().find("skep node recover m2"));
    assert!(manager.column(&["ps", "-a"], "{{.ID}}").is_empty());
    assert!(!file(manager, "shop_data", "rows").exists());

    skep(manager, "node recover m2").ok();
    wait_for_start(manager, &rows);
}

#[test]
fn advice_for_a_pause_that_is_too_long_leads_to_the_first_snapshot() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let manager = &swarm.machines[0];
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    // No machine reads this file in a millisecond.
    let script = "yes | head -c 40000000 >/d/table; while :; do echo >>/d/table; sleep 0.2; done";
    deploy(manager, script, "x-skep: {backup: false}");
    wait_for("the key", SOON, || skep(manager, "backup-target key nodes").ok_unless(&["find backup target"]));
    let size = |machine: &Machine| fs::metadata(file(machine, "shop_data", "table")).map_or(0, |it| it.len());
    wait_for_value("the table", true, || swarm.machines.iter().any(|machine| size(machine) > 40_000_000));
    deploy(manager, script, "x-skep: {backup: {max_pause: 1ms}}");

    let lacks_copy = |problems: &String| problems.contains("There is no copy of volume shop_data");
    wait_for("the problem", SOON, || Some(skep(manager, "problems").out).filter(lacks_copy));
    // On a busy machine, the freeze alone can take more than a millisecond, which is another failure.
    let problems = wait_for("the advice", SOON, || {
        skep(manager, "volume snapshot create shop_data").refused(1);
        Some(skep(manager, "problems").out).filter(|problems| problems.contains("max_pause=10s"))
    });
    assert!(lacks_copy(&problems), "{problems}");
    for command in problems.split('`').filter_map(|part| part.strip_prefix("skep ")) {
        let words = skep_common::shell::words(command).unwrap();
        manager.skep(&Vec::from_iter(words.iter().map(String::as_str))).ok();
    }
    assert_eq!(skep(manager, "problems").ok(), "No problems.\n");
}

/// Deploys the last Compose file again on a terminal, and returns the output.
fn deploy_on_terminal(manager: &Machine) -> String {
    let terminal = nix::pty::openpty(None, None).unwrap();
    let path = manager.scratch("compose.yaml").display().to_string();
    let mut command = manager.skep_command(&["stack", "deploy", "-c", &path, "shop"]);
    command.env_remove("CI").stdin(terminal.slave.try_clone().unwrap()).stderr(terminal.slave);
    assert!(command.output().unwrap().status.success());
    drop(command);
    let mut shown = Vec::new();
    // The end of a terminal is an error.
    drop(fs::File::from(terminal.master).read_to_end(&mut shown));
    String::from_utf8(shown).unwrap()
}

#[test]
fn user_gets_the_key_and_the_pace_and_no_restore_that_brings_nothing_back() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    [manager, worker].iter().for_each(|machine| machine.import_busybox("tools"));
    skep(manager, "node update --availability pause m1").ok();
    deploy(manager, DATABASE, "");
    wait_for_start(worker, "new");
    snapshot(manager, "shop_data");
    assert_eq!(manager.column(&["volume", "ls", "--cluster"], "{{.Pace}}"), ["every 5 minutes"]);

    assert_has(&skep(manager, "problems").out, "run `skep backup-target key nodes`");
    let shown = deploy_on_terminal(manager);
    assert!(!skep(manager, "problems -q").out.contains("key/"));
    let key = skep(manager, "backup-target key nodes").ok();
    assert_has(&shown, key.trim());
    assert!(!deploy_on_terminal(manager).contains(key.trim()));

    let tasks = worker.container_pids();
    let refusal = || skep(manager, "volume snapshot restore shop_data").refused(1);
    fs::remove_file(file(worker, "shop_data", "rows")).unwrap();
    snapshot(manager, "shop_data");
    let unchanged = refusal();
    assert_has(&unchanged, "equals the present files, so nothing was changed");
    // The first scheduled snapshot has the same files, and may be the later one.
    let (_, good) = unchanged.split_once("one of these: ").expect(&unchanged);
    fs::remove_file(file(worker, "shop_data", "seen")).unwrap();
    snapshot(manager, "shop_data");
    assert_has(&refusal(), "has no files, so nothing was changed");
    assert_eq!(worker.container_pids(), tasks);
    skep(manager, &format!("volume snapshot restore shop_data {good:.8}")).ok();
    assert_eq!(read(worker, "shop_data", "rows"), "new");
}
