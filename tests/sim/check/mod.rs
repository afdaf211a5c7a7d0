//! The invariants. Each one is a function `invariant_*` whose comment explains why it must hold.
//!
//! [`checker`] checks the stored state after each applied log entry, with the invariants in
//! [`tasks`], [`updates`], [`rollouts`], [`nodes`], [`networks`] and [`levels`].
//! It also remembers earlier states, because some
//! invariants compare the old and the new state. [`containers`] compares the stored state with the
//! running programs. [`consistency`] checks what the API has answered. [`convergence`] checks the
//! final state, after all faults have ended and the cluster has had time to recover. [`jobs`] has the
//! invariants of jobs and schedules.

mod checker;
mod consistency;
mod containers;
mod convergence;
mod jobs;
mod levels;
mod networks;
mod nodes;
mod rollouts;
mod tasks;
mod updates;

pub(crate) use checker::{InvariantChecker, Verdict, Violation, violated};
pub(crate) use consistency::{
    invariant_control_api_is_linearizable, invariant_reads_see_acknowledged_writes, invariant_replicas_agree,
};
pub(crate) use containers::{
    invariant_acknowledged_reports_are_stored, invariant_ended_task_does_not_run,
    invariant_single_writer_never_runs_twice,
};
pub(crate) use convergence::check_converged;
