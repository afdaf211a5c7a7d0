//! Chooses a node for each task that has no node yet.
//!
//! **Owns** each task's transition from PENDING to ASSIGNED, and the explanations of why tasks
//! wait. The scheduler reads tasks, nodes, and the resource usage that the store tracks for each
//! node. Each pass proposes one change that contains all placements. The explanations stay in the
//! leader's memory.
//!
//! **Algorithm.** All tasks of one service and spec version have the same requirements, so they are
//! placed as a group. [`filter`] checks once how many tasks of the group fit on each node.
//! [`spread`] sorts these nodes. Placing one task then takes logarithmic time in the number of
//! nodes. [`node_set`] records the resources that the pass has already used, so that two groups do
//! not use the same resources. Some tasks can run on one node only: tasks of global services, tasks
//! that move to a chosen node, and tasks whose slot owns data. The scheduler only checks whether
//! these tasks fit. [`volumes`] delays a task to protect its data.
//! If a task has no node, [`preempt`] may stop other tasks to free resources, and [`explain`] says
//! why the task waits. Nodes with the same labels, role and platform form a class. The scheduler
//! reads these properties from one node of each class, which saves cache misses.
//!
//! **Invariants.**
//! - No resource is reserved twice. Only the scheduler loop assigns nodes, and it proposes one pass
//!   at a time. Each pass tracks the resources that it has already used. `apply` refuses a
//!   placement if the node no longer accepts tasks or the task has changed.
//! - Every task that stays without a node has an explanation.
//! - The same state, time and seed give the same plan.
//!
//! **Crash and leader change.** The scheduler has no stored data of its own. If placements were not
//! committed, a new leader plans them again. The new leader also creates new explanations, and
//! finds earlier failures in the old tasks of each slot.
//!
//! **Why prefer the node with the fewest tasks over the node with the most free memory and CPU?**
//! If a service's tasks are spread evenly, a node failure affects as few of them as possible. The
//! scheduler compares reserved memory and CPU only between nodes that run the same number of the
//! service's tasks.
//!
//! **Why not delay a pass to collect more tasks?** Batching happens anyway: new tasks arrive while
//! the last proposal is being committed, and the next pass places them together.
//!
//! **Read next**: `plan.rs`, then [`spread`].

mod addresses;
mod claims;
mod explain;
mod failure;
mod filter;
mod node_set;
mod pass;
mod plan;
mod preempt;
mod run;
mod spread;
#[cfg(test)]
mod tests;
mod volumes;

pub use pass::{FULL_SCAN_EVERY, RETRY_AFTER, SchedulePass, Scheduler};
pub use plan::{PLACED_MAX, SchedulePlan, plan, plan_by};
pub use run::{TOPICS, run};
