//! The invariants. Each one is a function `invariant_*` whose comment explains why it must hold.
//!
//! [`checker`] checks the stored state after each applied log entry, with the invariants in
//! [`tasks`], [`updates`], [`rollouts`], [`nodes`], [`networks`] and [`levels`]. [`peers`] checks which
//! nodes know each other.
//! It also remembers earlier states, because some
//! invariants compare the old and the new state. [`containers`] compares the stored state with the
//! running programs. [`consistency`] checks what the API has answered. [`convergence`] checks the
//! final state, after all faults have ended and the cluster has had time to recover. [`jobs`] has
//! the invariants of jobs and schedules, [`stacks`] those of stacks, and [`secrets`] those of
//! secrets and configs. [`plans`] and [`placement`] check each plan of the orchestrator and of the
//! scheduler before it is proposed. [`data`] follows the rows of databases on the simulated disks, and
//! [`restores`] what restores and recoveries do to them.

mod checker;
mod consistency;
mod containers;
mod convergence;
mod data;
mod jobs;
mod levels;
mod networks;
mod nodes;
mod peers;
mod placement;
mod plans;
mod restores;
mod rollouts;
mod secrets;
mod stacks;
mod tasks;
#[cfg(test)]
mod tests;
mod updates;

pub(crate) use checker::{InvariantChecker, Verdict, Violation, violated};
pub(crate) use consistency::{
    invariant_control_api_is_linearizable, invariant_reads_see_acknowledged_writes, invariant_replicas_agree,
};
pub(crate) use containers::{
    invariant_acknowledged_reports_are_stored, invariant_ended_task_does_not_run,
    invariant_single_writer_never_runs_twice, invariant_task_runs_only_after_its_health_check,
};
pub(crate) use convergence::check_converged;
pub(crate) use data::DataChecker;
pub(crate) use peers::{invariant_node_has_the_peers_that_it_needs, needed_peers};
pub(crate) use placement::check_schedule;
pub(crate) use plans::{check_plan, invariant_autoscaler_scales_down_only_after_the_quiet_period};
pub(crate) use restores::{invariant_recovery_takes_the_newest_copy, invariant_restore_never_installs_beside_a_writer};
pub(crate) use secrets::{
    invariant_files_reach_only_the_node_of_a_living_task, invariant_new_version_rolls_the_services_that_ask_for_it,
    invariant_task_gets_the_version_that_its_spec_names,
};
pub(crate) use stacks::{check_stack_step, invariant_deploy_applies_its_file};
