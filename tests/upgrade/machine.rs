//! Starts a machine on the files that a release wrote.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{SINCE_0_2, fixture, fixture_text};
use crate::support::disk::Disk;
use crate::support::{CommandResult, Machine, TestNetwork, wait_for_value, write_script};

/// The folder that contains the backup target, as `make-fixtures` has named it in the state.
const SHARE: &str = "/run/skep-fixture";

/// Unpacks an archive of a release into a new folder.
pub(super) fn unpack(release: &str, archive: &str, folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--xattrs", "--xattrs-include=*", "-xzf"]).arg(fixture(release, archive));
    assert!(tar.arg("-C").arg(folder).status().unwrap().success());
}

/// Gives a machine the data directory of a release. Its volumes are copies, which have new identities.
pub(super) fn unpack_data_directory(machine: &Machine, release: &str) {
    unpack(release, "data.tar.gz", &machine.data_dir());
}

/// Mounts the disk with the original volumes. Prints SKIP and returns `None` on machines without loop devices.
fn mount_volumes(machine: &Machine, release: &str) -> Option<Disk> {
    let image = tempfile::NamedTempFile::new().unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xzOf").arg(fixture(release, "volumes.tar.gz")).stdout(image.reopen().unwrap());
    assert!(tar.status().unwrap().success());
    let disk = Disk::of_image(&machine.data_dir().join("volumes"), image);
    if disk.is_none() {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "the volumes of {release} need a loop device");
        eprintln!("SKIP: there are no loop devices");
    }
    disk
}

/// Lets only this daemon see its own copy of the backup target, at the path in its state.
fn mount_target(machine: &mut Machine, release: &str) {
    let (own, script) = (machine.scratch("share"), machine.scratch("daemon"));
    unpack(release, "target.tar.gz", &own.join("target"));
    let mount = format!("mkdir -p {SHARE} && mount --bind {} {SHARE}", own.display());
    let binary = machine.binary.display();
    write_script(&script, &format!("#!/bin/sh\nexec unshare -m sh -c '{mount} && exec \"$@\"' - {binary} \"$@\"\n"));
    machine.binary = script;
}

/// Starts and unlocks the manager of a release, with its volumes and its backup target. Prints SKIP and
/// returns `None` if that needs a loop device, and this machine has none.
pub(super) fn open(network: &TestNetwork, release: &str) -> Option<Machine> {
    let mut machine = network.bare_machine();
    unpack_data_directory(&machine, release);
    if SINCE_0_2.contains(&release) {
        machine.disk = Some(mount_volumes(&machine, release)?);
        mount_target(&mut machine, release);
    }
    // The history must not expire as the fixture ages.
    machine.options.push("--history-days=3650".to_owned());
    machine.start();
    unlock(&machine, release);
    Some(machine)
}

/// Starts the worker of a release. Call it after [`open`], so that the machine gets its old address.
pub(super) fn open_worker(network: &TestNetwork, release: &str) -> Machine {
    let folder = format!("{release}/worker");
    network.machine_with(|machine| {
        unpack_data_directory(machine, &folder);
        machine.disk = Some(mount_volumes(machine, &folder).expect("the manager has got a loop device"));
        mount_target(machine, release);
    })
}

/// Starts the two living managers of a release's swarm that has lost its third one.
pub(super) fn open_outage(network: &TestNetwork, release: &str) -> Option<[Machine; 2]> {
    let open = |name: &str| {
        let (mut machine, folder) = (network.bare_machine(), format!("{release}/outage/{name}"));
        unpack_data_directory(&machine, &folder);
        machine.disk = Some(mount_volumes(&machine, &folder)?);
        machine.start();
        Some(machine)
    };
    Some([open("m1")?, open("m2")?])
}

/// Runs a check on the manager of each of these releases.
pub(super) fn on_each(releases: &[&str], check: impl Fn(&Machine, &str)) {
    for release in releases {
        let network = TestNetwork::new();
        if let Some(machine) = open(&network, release) {
            check(&machine, release);
        }
    }
}

/// Unlocks the manager with the key of the release.
pub(super) fn unlock(machine: &Machine, release: &str) {
    machine.skep_with(&["swarm", "unlock"], fixture_text(release, "unlock-key").as_bytes()).ok();
}

/// Runs a command whose words are separated by spaces.
pub(super) fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

/// Waits until a running task of the service has this line in the file `rows` of a folder.
#[track_caller]
pub(super) fn wait_for_rows(machine: &Machine, service: &str, folder: &str, line: &str) {
    wait_for_value(service, line, || {
        let result = skep(machine, &format!("exec {service} /show {folder}/rows"));
        format!("{}{}", result.out, result.err).trim().to_owned()
    });
}
