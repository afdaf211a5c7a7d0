//! Takes snapshots of real databases under writes, and starts a database on each of them.

use std::process::{Command, Stdio};

use crate::support::{Machine, SKEP, TestNetwork, can_run};

#[test]
#[ignore = "takes several minutes"]
fn two_hundred_snapshots_of_busy_databases_are_complete() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    // In memory, a snapshot would trust no change time, and so skip no file.
    save_and_start_databases(&network.machine_with(Machine::use_real_disk));
}

#[test]
#[ignore = "takes several minutes"]
fn two_hundred_tracked_snapshots_of_busy_databases_are_complete() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine_with(|machine| {
        machine.use_real_disk();
        machine.use_tracked_disk(4_000);
    });
    if machine.can_track_writes() {
        save_and_start_databases(&machine);
        let log = machine.log();
        assert_eq!(log.matches("are tracked from now on").count(), 3, "{log}");
        assert!(!machine.data_dir().join("tracking-fault").exists(), "{log}");
    }
}

fn save_and_start_databases(machine: &Machine) {
    machine.init();
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/snapshot_databases/run"));
    script.env("SKEP_HOST", format!("unix://{}", machine.run_dir().join("skep.sock").display()));
    script.arg(SKEP).arg(machine.scratch("databases")).stdin(Stdio::null());
    assert!(script.status().unwrap().success());
}
