//! Adds managers to the Raft group, removes them, and updates their addresses.
//!
//! - **Owns** two lists that must match. The managers in the state (`Node.manager`,
//!   `Node.spec.role`) are the desired list. The members of the Raft group are the actual list. The
//!   pure function [`plan`] returns the next step that makes the Raft group match the state.
//! - **Input and output.** The component receives `Join` and `Leave` calls from managers
//!   ([`service`]). It reads the desired role of each node, and the leader's view of the Raft
//!   group. It changes the group one member at a time, changes node objects, and transfers
//!   leadership.
//! - **Joining.** A new manager gets its certificate first, and becomes a voter last. After the
//!   node is promoted in the state, it renews its certificate, opens its port, and asks to join
//!   with a random Raft id. The leader first connects to the given address, so that a wrong address
//!   is detected early. The new manager then becomes a learner, and a voter once it has caught up.
//!   So the group never waits for a member with an empty log.
//! - **Leaving.** A manager first stops being a voter, and only then loses the manager role in its
//!   certificate. So every voter has the rights of a manager. If the leader itself must leave, it
//!   first transfers leadership. The new leader then removes the old leader.
//! - **Invariants.** No step removes a voter if the remaining voters would have no quorum. A
//!   removed Raft id never comes back. Raft ids are random: a manager that lost its log joins with
//!   a new id, and the old id is removed.
//! - **Crash and leader change.** The state and the members of the Raft group are both durable. So
//!   a new leader compares them and continues, and needs nothing from the memory of the old leader.
//!   If a join request was committed but never answered, the new node never connects. That node is
//!   removed after an hour ([`unconnected`]).
//! - **Why does the RPC not change the group itself?** The manager that serves the RPC can fail
//!   before the change is complete. So a background loop is needed anyway, to complete interrupted
//!   changes. It is simpler to let this loop make all changes.
//! - **Cluster epochs.** A cluster starts a new epoch when it is recovered with one manager or from
//!   a backup ([`recovery`]). The first change in the new Raft log makes one manager the only
//!   voter. The others become former managers. When a former manager learns of the new epoch from
//!   any manager or agent, it archives its log and joins again. It must do so even if the former
//!   managers still have a quorum, because the operator's latest decision wins. A former manager
//!   might never contact a node that knows the new epoch. So the leader also calls the stored
//!   address of each former manager until that manager has joined ([`former_managers`]).
//! - **Removed while disconnected.** A manager can be removed from the Raft group while it is
//!   disconnected. Raft never tells this manager about the removal, even if the node is promoted
//!   again later. So a manager without a leader asks other managers whether it is still a member.
//!   If its Raft id was removed, the manager archives its log and joins again.
//! - **Feature level.** The leader raises the feature level once every manager supports the next
//!   one ([`feature_level`]).
//!
//! Read next: [`plan`], then [`run`] (the loop) and [`service`] (the RPCs).

pub mod error;
pub mod feature_level;
pub mod former_managers;
pub mod plan;
mod reboots;
pub mod record;
pub mod recovery;
pub mod run;
pub mod service;
pub mod unconnected;

pub use error::MembershipError;
pub use run::run;
pub use service::MembershipService;
