//! Checks that the claims of a release still bind its slots to their data.

use super::machine::{on_each, open, open_worker, skep, unlock, unpack_data_directory, wait_for_rows};
use super::{SINCE_0_2, SINCE_0_3, SINCE_0_4, fixture, fixture_text};
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Deploys the file of the stack `gone`, which the release has removed.
fn deploy_removed(machine: &Machine, release: &str, stack: &str) -> CommandResult {
    let file = fixture(release, "removed.yml").display().to_string();
    machine.skep_during_election(&["stack", "deploy", "-c", &file, stack])
}

/// Waits until the services have the data that the release has claimed for them.
pub(super) fn wait_for_claimed_data(machine: &Machine, release: &str) {
    wait_for_rows(machine, "ledger_books", "/pages", "the last rows");
    wait_for_rows(machine, "implicit_files", "/kept", "the rows in the volume of the image");
    if SINCE_0_3.contains(&release) {
        wait_for_rows(machine, "several_files.1", "/kept", "the rows of replica 1");
        wait_for_rows(machine, "several_files.2", "/kept", "the rows of replica 2");
    }
}

/// A version that has lost the claims would find the data by its name, and pass the check above.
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
    on_each(SINCE_0_2, |machine, release| {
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

#[test]
fn volume_that_a_service_of_a_release_has_left_is_remembered() {
    if !can_run() {
        return;
    }
    on_each(SINCE_0_3, |machine, release| {
        wait_for_rows(machine, "changed_store", "/stock", "the rows of the second volume");
        let pruned = skep(machine, "volume prune -af");
        assert!(pruned.err.contains("Kept volume changed_first"), "{pruned:?}");
        // Without a variable, the file names the first volume.
        let back = format!("stack deploy -c {} changed", fixture(release, "changed.yml").display());
        let refusal = skep(machine, &back).refused(1);
        assert!(refusal.contains("changed_second") && refusal.contains("--allow-new-data"), "{refusal}");
        skep(machine, &format!("{back} --allow-new-data")).ok();
        wait_for_rows(machine, "changed_store", "/stock", "the rows of the first volume");
    });
}

#[test]
fn permits_of_a_release_let_their_services_start_empty() {
    if !can_run() {
        return;
    }
    on_each(SINCE_0_2, |machine, release| {
        skep(machine, "service scale --timeout 1m fresh_store=1").ok();
        assert!(machine.data_dir().join("volumes/fresh_stock/_data").is_dir());
        if SINCE_0_3.contains(&release) {
            // Without the permit of `start-empty`, the task would wait for the node that never returns.
            skep(machine, "service update --timeout 1m --reserve-cpu 0 emptied").ok();
            assert_eq!(machine.data_dir().join("volumes/emptied/_data").read_dir().unwrap().count(), 0);
        }
    });
}

#[test]
fn data_of_stopped_and_removed_services_of_a_release_returns_after_a_prune() {
    if !can_run() {
        return;
    }
    on_each(SINCE_0_4, |machine, release| {
        wait_for_claimed_data(machine, release);
        let pruned = skep(machine, "volume prune -af");
        assert!(pruned.err.contains("Kept volume dropped") && pruned.err.contains("Kept volume stopped"), "{pruned:?}");
        skep(machine, "service scale -d stopped=1 resting_files=1").ok();
        skep(machine, "service create -d --name dropped --mount src=dropped,dst=/data tiny:1 /show /greeting wait")
            .ok();
        skep(machine, &format!("stack deploy -d -c {} vanished", fixture(release, "implicit.yml").display())).ok();
        wait_for_rows(machine, "stopped", "/data", "the rows of the stopped service");
        wait_for_rows(machine, "dropped", "/data", "the rows of the dropped service");
        wait_for_rows(machine, "resting_files", "/kept", "the rows of the resting stack");
        wait_for_rows(machine, "vanished_files", "/kept", "the rows of the vanished stack");
    });
}

/// The release has created this service with `--volume-move after=0s`. Its data is on the worker.
#[test]
fn service_that_a_release_has_allowed_to_leave_its_data_starts_empty() {
    if !can_run() {
        return;
    }
    on_each(SINCE_0_4, |machine, _| {
        wait_for_value("the task", 0, || skep(machine, "exec cache /show /greeting").code);
        assert_eq!(machine.data_dir().join("volumes/cache/_data").read_dir().unwrap().count(), 0);
    });
}

#[test]
fn worker_of_a_release_returns_with_its_data_and_its_lost_copy() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_4 {
        let network = TestNetwork::new();
        let Some(manager) = open(&network, release) else { return };
        let worker = open_worker(&network, release);
        worker.wait_until_ready(&manager);
        wait_for_rows(&manager, "departed", "/data", "the rows of departed");
        wait_for_rows(&manager, "recovered", "/data", "the rows since the loss");
        wait_for("the problem of the lost copy", SOON, || {
            skep(&manager, "problems").out.find("Node m2 has returned with its copy of volume recovered")
        });
        let copies = manager.column(&["volume", "ls", "--cluster", "-f", "name=recovered"], "{{.Node}} {{.State}}");
        assert_eq!(copies, ["m1 current", "m2 replaced"]);
        skep(&manager, "service use-copy -d recovered --node m2").ok();
        wait_for_rows(&manager, "recovered", "/data", "the rows of the lost copy");
    }
}
