//! The simulator: tests a whole cluster in one thread, with fake time, network, disks and
//! containers. A seed determines everything that happens in a simulation.
//!
//! - **Real code:** the Raft members, the store, the dispatcher's sessions, the state machines of the agents, and the
//!   leader's decisions about tasks, stacks, data and [`backups`]. Routes, git followers and sleep are not simulated.
//! - **Simulated:** everything that surrounds these decisions: the order of events ([`queue`]), the
//!   network ([`net`]), the disks and threads of the Raft members ([`raft_thread`]), and the
//!   containers ([`executor`]).
//!
//! [`simulation`] creates a cluster and runs it, and [`events`] handles its events. [`raft_group`]
//! connects the Raft members. [`membership`] promotes, demotes and replaces managers. [`upgrade`]
//! installs newer and older versions on managers. [`fault`] injects faults. [`user`] creates
//! requests to the control API, and [`workload`] adds the [`jobs`], [`stacks`], [`secrets`] and
//! [`data`] of a run. [`check`] contains the invariants, and [`scenarios`] counts how often the situations that
//! they check occur. INVARIANTS.md maps each guarantee to its invariant.
//!
//! CONTRIBUTING.md explains how to run many seeds, replay one, and add a fault or an invariant.

mod agent;
mod backups;
mod calls;
mod check;
mod context;
mod data;
mod events;
mod executor;
mod fault;
mod jobs;
mod manager;
mod membership;
mod net;
mod partition;
mod queue;
mod raft_group;
mod raft_thread;
mod requests;
mod rng;
mod run;
mod scenarios;
mod secrets;
mod simulation;
mod stacks;
mod time;
mod upgrade;
mod user;
mod workload;

use skep_proto::model::ClusterId;

/// Id of the simulated cluster.
const CLUSTER: ClusterId = ClusterId::new(1);

/// Returns the Raft id of the manager at this index.
fn raft_id(manager: usize) -> u64 {
    u64::try_from(manager).expect("few managers") + 1
}

/// Returns the index of the manager with this Raft id, or `None` for id 0.
fn manager_index(raft_id: u64) -> Option<usize> {
    usize::try_from(raft_id).ok()?.checked_sub(1)
}

/// Number of seeds in a normal test run. A debug build needs about three minutes of processor
/// time for them.
const SEEDS_DEFAULT: u64 = 300;

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// `SKEP_SIM_SEEDS` sets the number of seeds, and `SKEP_SIM_FIRST` the first seed. With
/// `SKEP_SIM_WORKLOAD=data`, all seeds have the workload with databases.
#[test]
fn simulation_keeps_all_invariants_for_every_seed() {
    let first = number_from_env("SKEP_SIM_FIRST").unwrap_or(1);
    run::run_seeds(first, number_from_env("SKEP_SIM_SEEDS").unwrap_or(SEEDS_DEFAULT));
}

/// `SKEP_SIM_SEED=N cargo test --test sim replay -- --nocapture` prints all events of one run.
#[test]
fn simulator_replays_one_run_and_prints_its_events() {
    run::replay(number_from_env("SKEP_SIM_SEED").unwrap_or(1), number_from_env("SKEP_SIM_SEED").is_some());
}

#[test]
fn same_seed_gives_the_same_simulation() {
    run::run_twice(1..4);
    run::run_twice(workload::RECOVERY_SEEDS + 1..workload::RECOVERY_SEEDS + 2);
}
