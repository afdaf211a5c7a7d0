//! Reads and continues the backup target that a release wrote.
//!
//! The leader adds scheduled snapshots as soon as it runs. They displace none of the release on any
//! date, because retention keeps the last ten of each kind.

use std::fs;

use super::machine::{open, open_worker, skep, unpack, wait_for_rows};
use super::routes::wait_for_routes;
use super::stored::assert_restored_answers;
use super::{SINCE_0_2, SINCE_0_3, SINCE_0_5, fixture, fixture_text};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

fn assert_old_snapshots_are_listed(machine: &Machine, release: &str) {
    let listed = machine.column(&["volume", "snapshot", "ls"], "{{.ID}} {{.Volume}} {{.Node}} {{.Files}} {{.Size}}");
    for old in fixture_text(release, "snapshots.txt").lines() {
        assert!(listed.iter().any(|line| line == old), "{old} is not in {listed:#?}");
    }
}

#[test]
fn repository_of_a_release_is_listed_continued_and_restored() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_2 {
        let network = TestNetwork::new();
        let Some(machine) = &open(&network, release) else { return };
        // The worker keeps the default snapshots.
        let worker = SINCE_0_5.contains(release).then(|| open_worker(&network, release));
        worker.iter().for_each(|worker| worker.wait_until_ready(machine));
        wait_for_rows(machine, "ledger_books", "/pages", "the last rows");
        assert_old_snapshots_are_listed(machine, release);
        fs::write(machine.data_dir().join("volumes/ledger_pages/_data/rows"), "the new rows").unwrap();
        let new = wait_for("a snapshot", SOON, || {
            skep(machine, "volume snapshot create -q --timeout 2m ledger_pages").ok_unless(&["try again"])
        });
        let exported = skep(machine, &format!("volume snapshot export ledger_pages {}", new.trim())).ok();
        assert!(exported.contains("the new rows"));
        let mut repositories = machine.column(&["volume", "snapshot", "ls", "ledger_pages"], "{{.Repository}}");
        repositories.sort();
        repositories.dedup();
        assert_eq!(repositories.len(), 1 + worker.iter().count(), "one for each target: {repositories:?}");
        assert_old_snapshots_are_listed(machine, release);
        skep(machine, "volume snapshot check ledger_pages").ok();

        let first = fixture_text(release, "first-snapshot");
        skep(machine, &format!("volume snapshot restore --timeout 2m ledger_pages {}", first.trim())).ok();
        wait_for_rows(machine, "ledger_books", "/pages", "the first rows");
    }
}

#[test]
fn target_of_a_release_brings_back_its_swarm_and_its_volumes() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_2 {
        let network = TestNetwork::new();
        let machine = network.machine();
        unpack(release, "target.tar.gz", &machine.scratch("target"));
        let [target, key] =
            [machine.scratch("target"), fixture(release, "recovery-key")].map(|it| it.display().to_string());
        let address = &machine.address;
        let restore =
            ["restore", "--timeout", "3m", "--advertise-addr", address, "--key-file", &key, "--from", &target];
        let restored = machine.skep(&restore);
        if SINCE_0_3.contains(release) {
            // No node has room for this service, which keeps its permit open.
            let report = restored.refused(1);
            let missing = report.lines().filter_map(|line| line.strip_prefix("Not back: "));
            assert!(
                missing.clone().all(|line| line.starts_with("service emptied ")) && missing.count() > 0,
                "{report}"
            );
            wait_for_rows(&machine, "changed_store", "/stock", "the rows of the second volume");
            wait_for_rows(&machine, "followed_web", "/pages", "the rows of the followed stack");
        } else {
            restored.ok();
        }
        assert_restored_answers(&machine, release);
        wait_for_rows(&machine, "departed", "/data", "the rows of departed");
        wait_for_rows(&machine, "implicit_files", "/kept", "the rows in the volume of the image");
        wait_for_routes(&machine, release);
    }
}
