//! Tests the recovery keys of targets, and what a real daemon says about its backups.

use std::fs::{self, File};
use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::disasters::restore;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

/// Adds the target `safe` with a generated key, which goes to `output`.
fn add_with_output(machine: &Machine, output: impl Into<Stdio>) -> CommandResult {
    let mut command = machine.skep_command(&["backup-target", "add", "safe"]);
    CommandResult::of(command.arg(machine.scratch("safe")).stdout(output).output().unwrap())
}

/// Deploys the service `shop_db`, which writes to the volume `shop_data`, with these further keys.
fn deploy(machine: &Machine, service: &str, volume: &str) -> CommandResult {
    let text = format!(
        "services:\n  db: {{image: tools, command: [sh, -c, 'echo x >/d/rows; exec sleep 999'], volumes: ['data:/d'], \
         stop_grace_period: 1ms, deploy: {{update_config: {{monitor: 1ms}}}}, \
         environment: {{DB_URL: 'postgres://u:hunter2@db/x', TOKEN: open-sesame}}, {service}}}\n\
         volumes: {{data: {{{volume}}}}}\n"
    );
    fs::write(machine.scratch("compose.yaml"), text).unwrap();
    skep(machine, &format!("stack deploy -d -c {} shop", machine.scratch("compose.yaml").display()))
}

#[test]
fn user_always_has_the_key_and_can_save_it_in_any_form() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut old = network.machine();
    old.init();
    unprintable_key_leaves_no_target(&old);
    let key = repeated_command_fills_its_key_file_again(&old);
    assert_eq!(skep(&old, "backup-target key safe").ok(), key);
    wait_for("the audit record", SOON, || skep(&old, "audit").out.find("GetRecoveryKey"));

    let saved = || old.column(&["backup-target", "ls"], "{{.StateSaved}}").pop().filter(|it| it != "never");
    wait_for("the copy of the state", SOON, saved);
    old.kill();
    let new = network.machine();
    let copied = format!("\u{feff}{}\r\nfor the target safe\r\n", key.trim().to_uppercase().replace('-', ""));
    fs::write(new.scratch("key"), Vec::from_iter(copied.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    restore(&new, &format!("{} --key-file {}", old.scratch("safe").display(), new.scratch("key").display())).ok();
    assert_eq!(skep(&new, "backup-target key safe").ok(), key);
    skep(&new, "backup-target resume safe").ok();
}

fn unprintable_key_leaves_no_target(machine: &Machine) {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_has(&add_with_output(machine, writer).refused(1), "its recovery key cannot be written");
    assert_eq!(skep(machine, "backup-target ls -q").ok(), "");
}

/// Returns the key.
fn repeated_command_fills_its_key_file_again(machine: &Machine) -> String {
    let [first, second] = [(); 2].map(|()| {
        add_with_output(machine, File::create(machine.scratch("key")).unwrap()).ok();
        fs::read_to_string(machine.scratch("key")).unwrap()
    });
    assert_eq!((first.len(), &second), (40, &first));
    assert_eq!(add_with_output(machine, Stdio::piped()).ok(), "");
    first
}

#[test]
fn daemon_tells_the_truth_about_backups_and_keeps_secrets() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    // restic does this to the owner of a lock.
    machine.signal(Signal::SIGHUP);
    deploy(&machine, "", "").ok();
    volume_is_not_stored_in_itself(&machine);
    errors_have_no_values_of_variables(&machine);
}

fn volume_is_not_stored_in_itself(machine: &Machine) {
    assert_eq!(skep(machine, "backup-target ls -q").ok(), "");
    let volume = machine.data_dir().join("volumes/shop_data/_data");
    // The target would otherwise create the volume's folder before the node does.
    wait_for_value("the first write", true, || volume.join("rows").exists());
    let folder = volume.join("bucket");
    skep(machine, &format!("backup-target add inner {} --check-days 90", folder.display())).ok();
    wait_for("the problem", SOON, || skep(machine, "problems").out.find("inner is stored in the swarm itself"));
    assert_eq!(skep(machine, "volume snapshot ls -q").ok(), "");
    assert_eq!(machine.column(&["backup-target", "ls"], "{{.CheckDays}}{{.Error}}"), ["90"]);
    skep(machine, "backup-target rm inner").ok();
    wait_for_value("the end of the problem", false, || skep(machine, "problems -q").out.contains("inside/"));
}

fn errors_have_no_values_of_variables(machine: &Machine) {
    let failing = "'echo no access to $$DB_URL with $$TOKEN >&2; exit 3'";
    let hidden = "no access to <hidden> with <hidden>";
    deploy(machine, "", &format!("x-skep: {{backup: {{tar_command: {failing}}}}}")).ok();
    add_with_output(machine, Stdio::piped()).ok();
    wait_for("the error of the command", SOON, || skep(machine, "volume snapshot create shop_data").err.find(hidden));
    deploy(machine, &format!("healthcheck: {{test: {failing}, interval: 100ms, retries: 1}}"), "").ok();
    wait_for("the error of the check", SOON, || skep(machine, "service ps --no-trunc shop_db").out.find(hidden));
    assert!(!["hunter2", "open-sesame"].iter().any(|value| machine.log().contains(value)));
}
