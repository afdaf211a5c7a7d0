//! Tests the networks of a swarm with five nodes, in the situations that have caused outages in
//! other orchestrators.
//!
//! Starting five nodes is expensive, so all scenarios share one swarm ([`lab`]). The test prints
//! the name and duration of each scenario. Two environment variables are available for manual runs:
//! - `SKEP_TEST_REQUEST_SECONDS` is the duration of the long requests during the update.
//! - `SKEP_TEST_OLD_BINARY` is the path of the last release, as `tests/upgrade/build-release` prints
//!   it. The swarm starts with this version, and is upgraded in the second scenario.

mod churn;
mod faults;
mod lab;
pub(crate) mod probe;
mod updates;

use std::time::Instant;

use crate::support::swarm::Swarm;
use crate::support::{Machine, can_run, wait_for_value};
use crate::upgrade::last_release;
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

/// A short case for `.ci/run`, which leaves out the test above.
#[test]
fn overlay_works_again_after_its_devices_and_rules_are_deleted() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let manager = &swarm.machines[0];
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let skep = |line: &str| manager.skep(&Vec::from_iter(line.split(' ')));
    skep("network create --driver overlay back").ok();
    let create = "service create --no-resolve-image --stop-signal KILL --network back";
    skep(&format!("{create} --name web --constraint node.role==worker -p 8080:80 box httpd -f -h /etc")).ok();
    skep(&format!("{create} --name client --constraint node.role==manager box sleep 1d")).ok();
    let published = format!("http://{}:8080/group", manager.address);
    let wait_for_traffic = |what: &str| {
        wait_for_value(what, 0, || skep("exec client busybox timeout 2 wget -qO- http://web/group").code);
        let curl = ["curl", "-fs", "-m", "2", "--noproxy", "*", &published];
        wait_for_value(what, true, || swarm.network.run(&curl).status.success());
    };
    wait_for_traffic("the first traffic");
    let containers = || Vec::from_iter(swarm.machines.iter().map(Machine::container_pids));
    let before = containers();
    for damage in ["delete vxlan", "nft flush ruleset"] {
        swarm.machines.iter().for_each(|machine| faults::inflict(machine, damage));
        wait_for_traffic(damage);
    }
    assert_eq!(containers(), before, "no task may restart");
}
