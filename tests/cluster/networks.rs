//! Tests the networks of a swarm with five nodes, in the situations that have caused outages in
//! other orchestrators.
//!
//! Starting five nodes is expensive, so all scenarios share one swarm ([`lab`]). The test prints
//! the name and duration of each scenario. Two environment variables are available for manual runs:
//! - `SKEP_TEST_REQUEST_SECONDS` is the duration of the long requests during the update.
//! - `SKEP_TEST_OLD_BINARY` is the path of an older `skep`, as `tests/upgrade/build-release` prints
//!   it. The swarm starts with this version, and is upgraded in the second scenario.

mod churn;
mod faults;
mod lab;
pub(crate) mod probe;
mod updates;

use std::time::Instant;

use crate::support::can_run;
use crate::upgrade::{RELEASE_0_1, build_release, last_release};
use lab::Lab;

/// Runs scenarios one after the other.
macro_rules! run_scenarios {
    ($lab:ident: $($scenario:path),+ $(,)?) => {$(
        eprintln!("scenario {}", stringify!($scenario));
        let begun = Instant::now();
        $scenario(&mut $lab);
        eprintln!("  passed after {:.1?}", begun.elapsed());
    )+};
}

#[test]
fn swarm_networks_keep_working_under_faults() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::new(last_release());
    run_scenarios!(lab: faults::disconnected_node_causes_no_duplicate_task_or_address);
    // Use a long heartbeat period, so that a slow daemon restart does not move any tasks.
    lab.skep("swarm update --dispatcher-heartbeat 30s");
    run_scenarios!(lab:
        updates::encrypted_network_works_while_the_daemons_restart,
        updates::rolling_update_loses_no_request_and_moves_udp_flows,
        faults::deleted_kernel_objects_are_restored,
        faults::traffic_continues_while_all_daemons_hang,
        faults::records_forget_drained_killed_and_rebooted_tasks,
        churn::new_task_resolves_its_own_names_immediately,
        churn::stack_can_be_deployed_and_removed_many_times,
        // These two scenarios must run last, because they do not undo their changes to the swarm.
        faults::large_transfers_work_with_a_small_mtu,
        churn::thousands_of_tasks_leak_no_address,
    );
}

#[test]
#[ignore = "builds a release; `tests/run --all` runs it"]
fn swarm_networks_keep_working_during_the_upgrade_from_0_1() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::new(Some(build_release(RELEASE_0_1)));
    lab.skep("swarm update --dispatcher-heartbeat 30s");
    run_scenarios!(lab:
        updates::encrypted_network_works_while_the_daemons_restart,
        updates::rolling_update_loses_no_request_and_moves_udp_flows,
    );
}
