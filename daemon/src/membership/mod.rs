//! The state of this machine in a swarm, and the operations that change it.
//!
//! - **Owns** the agent and the manager of this node, and the files of the swarm in the data
//!   directory.
//! - **Input and output**: The local socket brings the commands, and the agent reports a new role
//!   or certificate. The cluster API, the swarm events and the keeper follow the state.
//! - **Parts**: [`Membership`] (`node.rs`) owns three parts, and gives each job only those that it
//!   needs. No job knows [`Membership`], so only `node.rs` can make a started node the current one.
//!
//!   | part | allows | jobs |
//!   |---|---|---|
//!   | `SwarmFiles` | to change the files, and to run a manager on them | all that write |
//!   | `Machine` | that, and to start an agent or remove the tasks | `start`, `init`, `join`, `restore`, `leave` |
//!   | `SharedState` | to lock and change the state | `leave`, `role`, `recovery`, `autolock`, the waits in `join` |
//!
//!   `agent_watch` calls `role` and `leave` when the agent reports a change. `status` and `docker`
//!   only read a state that is already locked.
//! - **Locks**: Operations run one at a time, because each holds the state lock while it writes.
//!   The exception is a promotion, which can wait long for the other managers. It holds the role
//!   lock instead, so that `skep info` still answers. `leave` and `recovery` cancel a promotion and
//!   take the role lock. Always take the role lock before the state lock.
//! - **Crash**: A machine is part of a swarm if it has both the file `swarm.json` and an identity
//!   under `certificates/`. Joining writes `swarm.json` last, and leaving removes it last. If a
//!   crash interrupts a join, the daemon finishes the join at its next start ([`pending_join`]).
//!   After a crash in any other operation, either the machine is outside the swarm, or `swarm
//!   leave` still works.
//! - **Cancellation**: A call that is dropped releases its locks, and can leave files behind as a
//!   crash does. So `init`, `join` and `restore` first remove all files of a swarm.
//!
//! Read next: `state.rs`, then `node.rs`.

mod agent_watch;
mod autolock;
mod docker;
mod files;
mod init;
mod join;
mod leave;
mod machine;
mod manager;
mod node;
mod own_address;
mod pending_join;
mod recovery;
mod restore;
mod role;
mod start;
mod state;
mod status;

pub(crate) use init::InitOptions;
pub(crate) use machine::MembershipConfig;
pub(crate) use node::{Membership, STOP_TIME_MAX};
pub(crate) use restore::{RestoreOptions, refuse_living_managers};
pub(crate) use state::AlreadyAMember;
