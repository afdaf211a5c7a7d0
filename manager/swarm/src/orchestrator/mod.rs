//! Creates, replaces, stops and deletes tasks, so that each service runs as its spec says.
//!
//! - **Owns** the number of tasks and their desired states. The orchestrator reads services, tasks
//!   and nodes. It proposes new tasks, desired states, the progress of updates, and two observed
//!   states: REJECTED for tasks that violate their constraints, and ORPHANED for tasks on lost
//!   nodes. The scheduler decides where each task runs. Agents report all other observed states.
//! - **Structure.** [`plan()`] plans the next changes of one service. `run.rs` proposes these
//!   changes and plans again until no change is left. Each plan contains only the next step for
//!   each slot, because later steps depend on the result. The slots of a replicated service are
//!   numbers ([`replicated`]). The slots of a global service are nodes ([`global`]).
//! - **Policies.** [`slot`] reconciles one slot. [`restart`] applies the restart policy. [`drain`]
//!   moves tasks away from drained nodes. [`update`] selects the slots that get a new spec next,
//!   and [`displaced`] finds the slots whose tasks fit on no node. [`monitor`] decides whether the
//!   new tasks keep running, and [`failure`] pauses or rolls back an update if they fail.
//!   [`reaper`] deletes old tasks. [`rebalance`] moves tasks to emptier nodes. [`job`] has the
//!   rules of jobs.
//!
//! **Invariants.**
//! - A slot normally has at most one task with the desired state RUNNING. It can have two during an
//!   update with `start-first`, during a move, or when a node is down or drained: see [`slot`].
//! - A drain never reduces the number of running tasks below the service's minimum: see [`drain`].
//! - A task with the desired state READY starts when its restart delay is over and the old tasks of
//!   its slot have stopped. The wait for an old task is limited to two stop grace periods plus a
//!   margin. Old tasks on nodes that are down do not delay the start. Services with single-writer
//!   tasks have stricter rules: see [`slot`].
//! - One transaction stops an ended task and creates its successor. So a slot always has a task,
//!   unless the restart policy allows no more tasks in it.
//! - A service gets no new tasks while it is being removed, or while its ports are not allocated.
//! - If nothing else changes, repeated planning reaches a state in which the plan is empty.
//!
//! **Crash and leader change.** A new leader needs nothing from the memory of the old one. The
//! restart counters and start times are stored in the tasks, and the tasks also show the progress
//! of an update. So a new leader can plan every service from the stored state.
//!
//! **Why does the orchestrator not handle each event separately?** It would then need special code
//! to recover from missed events. Instead, an event only says which service must be planned.
//!
//! **Read next**: [`slot`], then [`update`].

mod displaced;
mod drain;
mod failure;
mod global;
mod job;
mod monitor;
mod plan;
mod planner;
mod reaper;
mod rebalance;
mod replicated;
mod restart;
mod room;
mod run;
mod slot;
#[cfg(test)]
mod tests;
mod update;
mod work_queue;

pub use plan::{CHANGES_MAX, PROPOSED_MAX, REASONS_MAX, TaskPlan, plan};
pub use plan::{LeaderMemory, plan_as_leader};
pub use planner::{PlannedService, Planner, PlanningRound, RETRY_AFTER, TransactionBatch};
pub use reaper::{ORPHANED_AFTER, plan_nodes};
pub use run::{TOPICS, run};
pub use slot::STOP_MARGIN;
pub use work_queue::{COOLDOWN_FACTOR, COOLDOWN_FROM, COOLDOWN_MAX, FULL_SCAN_EVERY};
