//! Makes mistakes, and undoes them with the commands that Skep prints.

use std::io::Write;
use std::process::Stdio;

use super::*;

/// Runs the command that a safety snapshot has printed.
#[track_caller]
fn undo(machine: &Machine, printed: &CommandResult) -> CommandResult {
    let command = printed.err.lines().find(|line| line.contains("back as before")).and_then(|it| it.split('`').nth(1));
    let result = skep(machine, command.and_then(|it| it.strip_prefix("skep ")).expect(&printed.err));
    assert_eq!(result.code, 0, "{result:?}");
    result
}

fn reasons(machine: &Machine) -> Vec<String> {
    machine.column(&["volume", "snapshot", "ls", "shop_data"], "{{.Reason}}")
}

#[test]
fn printed_commands_undo_a_removal_and_a_restore() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let deploy = || deploy(&machine, &format!("touch /c/x /w/x; {DATABASE}"), "'data:/d', 'wal:/w', 'cache:/c'", "");
    deploy().ok();
    wait_for_value("a snapshot of both", 2, || snapshot(&machine, "shop_wal").lines().count());
    let good = machine.column(&["volume", "snapshot", "ls", "shop_data"], "{{.ID}}").pop().unwrap();
    fs::write(file(&machine, "shop_data", "rows"), "latest").unwrap();

    let removal = skep(&machine, "stack rm --volumes shop");
    assert_eq!((removal.code, removal.err.lines().count()), (0, 1), "{removal:?}");
    undo(&machine, &removal);
    assert!(file(&machine, "shop_wal", "x").exists());
    deploy().ok();
    wait_for_start(&machine, "latest");

    snapshot(&machine, "shop_data");
    fs::write(file(&machine, "shop_data", "rows"), "unsaved").unwrap();
    let restore = skep(&machine, &format!("volume snapshot restore shop_data {good}"));
    wait_for_start(&machine, "new");
    undo(&machine, &restore);
    wait_for_start(&machine, "unsaved");
    for reason in ["manual", "before removal", "before restore"] {
        assert!(reasons(&machine).iter().any(|it| it == reason), "{reason}");
    }
}

#[test]
fn printed_command_undoes_a_migration() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let release = |script: &str| {
        let common = "image: tools, stop_grace_period: 1ms, deploy: {update_config: {monitor: 1ms}}";
        let text = format!(
            "services:\n  db: {{{common}, command: [sh, -c, {DATABASE:?}], volumes: ['data:/d']}}\n  \
             migrate: {{{common}, command: [sh, -c, {script:?}], volumes: ['data:/d'], depends_on: [db]}}\n  \
             web: {{{common}, command: [sleep, '999'], \
             depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}\n\
             volumes: {{data: {{x-skep: {{backup: {{schedule: '@yearly'}}}}}}}}\n"
        );
        fs::write(machine.scratch("compose.yaml"), text).unwrap();
        let result = skep(&machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display()));
        assert_eq!(result.code, 0, "{result:?}");
        result
    };
    assert!(!release("true").err.contains("before job"));
    let good = save_good_rows(&machine, &machine);
    assert_has(&release("true; true").err, &format!("restore shop_data {good}`"));

    fs::write(file(&machine, "shop_data", "rows"), "latest").unwrap();
    let mistake = release("echo dropped >/d/rows");
    assert_eq!(read(&machine, "shop_data", "rows"), "dropped");
    assert_eq!(reasons(&machine).iter().filter(|it| *it == "before job").count(), 1);
    undo(&machine, &mistake);
    wait_for_start(&machine, "latest");
}

#[test]
fn volume_that_a_worker_reads_and_removes_returns_until_a_prune() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    [manager, worker].iter().for_each(|machine| machine.import_busybox("tools"));
    add_target(manager, "safe").ok();
    worker.skep(&["run", "--rm", "-v", "shop_data:/d", "tools", "sh", "-c", "echo page >/d/rows"]).ok();
    skep(manager, "node update --availability drain m1").ok();
    deploy(manager, "exec sleep 999", "'data:/d:ro'", "").ok();
    snapshot(manager, "shop_data");
    assert_has(&skep(manager, "volume snapshot prune -f shop").refused(1), "it still exists");

    skep(manager, "stack rm shop").ok();
    let remove =
        || wait_for("the removal", SOON, || Some(skep(worker, "volume rm shop_data")).filter(|it| it.code == 0));
    fs::write(file(worker, "shop_data", "rows"), "later").unwrap();
    undo(manager, &remove());
    assert_eq!(read(worker, "shop_data", "rows"), "later");

    let sizes = || manager.column(&["volume", "snapshot", "ls", "--removed"], "{{.Stack}} {{.Size}}");
    assert!(sizes()[0].starts_with("shop ") && sizes() != ["shop 0B"], "{:?}", sizes());
    skep(manager, "volume snapshot prune -f").ok();
    assert_eq!(skep(manager, "volume snapshot ls -q").ok(), "");
    let packs = format!("ls {}/*/volumes/*/data/*/*", manager.scratch("safe").display());
    assert!(manager.run(&["sh", "-c", &packs]).stdout.is_empty());
}

#[test]
fn removal_without_a_snapshot_asks_a_terminal_and_needs_force_in_a_script() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, &format!("touch /c/x; {DATABASE}"), "'data:/d', 'wal:/empty', 'cache:/c'", "").ok();
    save_good_rows(&machine, &machine);
    skep(&machine, "stack rm shop").ok();
    fs::rename(machine.scratch("safe"), machine.scratch("away")).unwrap();
    fs::create_dir(machine.scratch("safe")).unwrap();

    let removal = skep(&machine, "stack rm --volumes shop");
    assert_eq!(removal.code, 1, "{removal:?}");
    assert_eq!(machine.column(&["volume", "ls"], "{{.Name}}"), ["shop_cache", "shop_data", "shop_wal"], "{removal:?}");
    for line in ["volume rm shop_data", "volume rm --node self shop_data"] {
        assert_has(&skep(&machine, line).refused(1), "or add --force to delete the data without a snapshot");
    }
    let socket = machine.run_dir().join("skep.sock").display().to_string();
    let docker = machine.run(&["curl", "-s", "--unix-socket", &socket, "-XDELETE", "http://skep/volumes/shop_data"]);
    assert_has(&String::from_utf8_lossy(&docker.stdout), "or add --force");
    for line in [&["stack", "rm", "--volumes", "shop"][..], &["volume", "rm", "shop_data"]] {
        let terminal = nix::pty::openpty(None, None).unwrap();
        let mut keyboard = fs::File::from(terminal.master);
        keyboard.write_all(b"n\n").unwrap();
        let mut command = machine.skep_command(line);
        command.stdin(terminal.slave.try_clone().unwrap()).stderr(terminal.slave).stdout(Stdio::null());
        assert_eq!(command.status().unwrap().code(), Some(1));
        assert_eq!(read(&machine, "shop_data", "rows"), "good");
    }
    let advice = removal.err.split('`').find_map(|part| part.strip_prefix("skep stack rm ")).expect(&removal.err);
    let removal = skep(&machine, &format!("stack rm {advice}"));
    assert_has(&removal.err, "WARNING: the snapshot of volume shop_data before the removal has failed");
    assert_has(&removal.ok(), "Removed volume shop_data");
}

#[test]
fn audit_log_names_each_volume_of_a_snapshot_of_all() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, &format!("touch /w/x; {DATABASE}"), "'data:/d', 'wal:/w'", "mode: live").ok();
    wait_for_value("the records", 2, || {
        let names = machine.column(&["volume", "snapshot", "ls"], "{{.Volume}}");
        std::collections::BTreeSet::from_iter(names).len()
    });
    skep(&machine, "volume snapshot create").ok();
    let objects = machine.column(&["audit"], "{{.Object}}");
    for name in ["volume shop_data", "volume shop_wal"] {
        assert!(objects.iter().any(|it| it == name), "{objects:?}");
    }
}
