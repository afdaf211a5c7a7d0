//! Checks that the claims of a release still bind its slots to their data.

use super::machine::{on_each_since_0_2, skep, unlock, unpack_data_directory, wait_for_rows};
use super::{SINCE_0_2, fixture, fixture_text};
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for};

/// Deploys the file of the stack `gone`, which the release has removed.
fn deploy_removed(machine: &Machine, release: &str, stack: &str) -> CommandResult {
    let file = fixture(release, "removed.yml").display().to_string();
    machine.skep_during_election(&["stack", "deploy", "-c", &file, stack])
}

#[test]
fn services_find_the_data_that_a_release_has_claimed() {
    if !can_run() {
        return;
    }
    on_each_since_0_2(|machine, _| {
        wait_for_rows(machine, "ledger_books", "/pages", "the last rows");
        wait_for_rows(machine, "implicit_files", "/kept", "the rows in the volume of the image");
    });
}

/// A version that has lost the claims would find the data by its name, and pass the test above.
#[test]
fn service_of_a_release_waits_if_its_volume_is_only_a_copy() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_2 {
        let network = TestNetwork::new();
        let machine = network.machine_with(|machine| unpack_data_directory(machine, release));
        unlock(&machine, release);
        wait_for("the service to wait for its data", SOON, || {
            let tasks =
                machine.column(&["service", "ps", "ledger_books", "--no-trunc"], "{{.CurrentState}} {{.Error}}");
            tasks.iter().any(|task| task.starts_with("Pending") && task.contains("use-copy")).then_some(())
        });
        skep(&machine, "service use-copy -d ledger_books").ok();
        wait_for_rows(&machine, "ledger_books", "/pages", "the last rows");
    }
}

#[test]
fn data_of_a_stack_that_a_release_has_removed_is_remembered() {
    if !can_run() {
        return;
    }
    on_each_since_0_2(|machine, release| {
        let pruned = skep(machine, "volume prune -af");
        assert!(pruned.err.contains("Kept volume gone_stock"), "{pruned:?}");
        let file = machine.scratch("other.yml");
        std::fs::write(&file, fixture_text(release, "removed.yml").replace("stock:", "other:")).unwrap();
        let refusal = skep(machine, &format!("stack deploy -c {} gone", file.display())).refused(1);
        assert!(refusal.contains("gone_stock") && refusal.contains("--allow-new-data"), "{refusal}");
        deploy_removed(machine, release, "renamed").ok();
        deploy_removed(machine, release, "gone").ok();
        wait_for_rows(machine, "gone_store", "/stock", "the rows of the removed stack");
    });
}

/// The permit is a claim without a node, which must not make its slot wait.
#[test]
fn permit_of_a_release_lets_its_service_start_empty() {
    if !can_run() {
        return;
    }
    on_each_since_0_2(|machine, _| {
        skep(machine, "service scale --timeout 1m fresh_store=1").ok();
        assert!(machine.data_dir().join("volumes/fresh_stock/_data").is_dir());
    });
}
