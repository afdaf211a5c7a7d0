//! Plans jobs: services whose tasks run until they succeed.
//!
//! **Runs.** Each execution of a job is a run. A run has a number, which is stored in each of its
//! tasks. The service object stores the newest runs. A run is started by a change of the spec, by
//! the schedule, or by a user. [`runs`] creates the tasks of a run and decides when the run ends.
//! Several runs use the same slots, and [`run_slot`] reconciles the tasks of one run in one slot.
//!
//! **Invariants.**
//! - A slot that has succeeded in a run gets no further task in this run. The successful task is
//!   the only record of the success. So this task is kept as long as the run is stored, regardless
//!   of the task history limit.
//! - In each run, at most `max_concurrent` slots have a task that should be running. When a plan
//!   creates a task, it does not rely on another transaction to stop a task first. The store may
//!   refuse that other transaction, and the run would then exceed the limit.
//! - Each failure is counted once: one transaction both increments the run's failure counter and
//!   marks the failed task as stopped. A task that had to leave its node does not count as failed.
//! - Each scheduled time starts at most one run, because a single change both adds the run and
//!   stores the next scheduled time.
//!
//! **Cost.** During a large run, a plan skips the slots that have succeeded
//! ([`skep_manager_state::store::JobIndex`]). So the planning time does not grow with the number of completed
//! tasks. If a skipped slot exceeds the task history limit, the slot is cleaned up after the run.
//!
//! **Lost nodes.** The managers cannot know whether a task on a lost node has finished its work. So
//! the slot gets another task, and its program can run twice.
//!
//! **Crash and leader change.** The state of a job consists only of its runs and its tasks. The
//! counters and times are stored, so a new leader continues with the same limits.
//!
//! **Why do jobs not use the slot rules of other services?** Those rules keep a slot available, so
//! they start a replacement while the old task still runs. A job must avoid doing the same work
//! twice.

mod history;
mod run_slot;
mod runs;

pub(super) use runs::plan;
#[cfg(test)]
pub(super) use runs::read_slots;
