//! The replicated state of the cluster, the changes that can be proposed, and the notifications
//! after a change.
//!
//! # What it owns
//! [`State`] contains the cluster, nodes, services, tasks and named objects (secrets, configs,
//! networks and stacks), and all indexes that are needed for decisions. [`LeaderState`] contains
//! the data that exists only on the leader. The store also owns the queue of [`Proposal`]s for the
//! Raft log, and wakes the loops that wait for changes. The store does not depend on Raft: the
//! `raft` component reads the queue and calls [`Store::apply`].
//!
//! # Input and output
//! The input is transactions of [`Change`]s. The result of each transaction is a Raft index or a
//! [`Refusal`]. The index becomes the version of all objects that the transaction wrote.
//!
//! Readers get the state from [`StoreView::read`]. A [`Subscription`] tells a loop which objects
//! changed ([`ChangedObjects`]). Changes are merged while the loop is busy, so a slow loop needs no
//! queue. A [`Watch`] reports changes of one service or one node.
//!
//! # Handles
//! The loops and the services for nodes hold a [`Store`], which can propose. A service that answers
//! users holds a [`StoreView`], which cannot. Its handlers get a `CallStore` from the request, and
//! the guard then checks and records each of their transactions (`run/review.rs`).
//!
//! # Invariants
//! - `apply` is deterministic: all managers get the same state from the same Raft log. A
//!   transaction contains the time and all ids, so `apply` needs no clock and no random numbers.
//!   When `apply` chooses subnets, addresses and node numbers, it uses only the state.
//! - A transaction is applied completely or changes nothing. A transaction cannot change one object
//!   twice, because each change must contain the object's current version. The first change gives
//!   the object a new version, which is not yet known when the transaction is built.
//! - A task's observed and desired states only move forward. The service and the revision of a task
//!   exist as long as the task exists. A removed service is deleted together with its last task.
//! - Rebuilding an index from all objects always gives the same index. Tests check this with random
//!   changes. `apply` never visits all tasks.
//!
//! # Cost
//! A task is a record of about 300 bytes in one dense table. The indexes refer to a task by a
//! handle of four bytes (`task_table.rs`). A placement takes about a microsecond. So the largest
//! plan, 100,000 placements, holds the write lock for a tenth of a second. Most changes by a user
//! hold the lock for microseconds. When a secret or config is removed or updated, only the services
//! that use it are checked (`files.rs`).
//!
//! # Crash and leader change
//! After a restart, the state is rebuilt from the last snapshot ([`StateBuilder`]) and the Raft
//! log. The leader state is lost when the leader changes, and the agents send their reports again.
//!
//! # Rejected alternatives
//! - *A copy-on-write snapshot for every plan*: copying a million tasks for each plan is too slow,
//!   and a persistent (immutable) tree makes every lookup slower. Instead, readers hold a read lock
//!   for a short time, and never across an `await`. If an object changes after a plan was made, the
//!   version check in `apply` detects this. Only snapshots and backups need a view that stays
//!   unchanged for seconds. `freeze.rs` provides that view.
//! - *Events that say what happened*: if an event were lost, the loop would never react to it.
//!   [`ChangedObjects`] only says which objects to read.
//! - *A lock that is held during a proposal*: a slow disk would then block all readers.
//!
//! # Where to read next
//! `change.rs` defines the changes, `apply.rs` and `rule/` contain the rules, `migrate/` those of earlier
//! feature levels, and `edit.rs` updates the indexes. All other components use the store through [`Store`] in `run.rs`. `testing` has a
//! store without Raft.

mod apply;
mod audit;
mod away;
pub mod backup;
mod backup_table;
pub mod certificates;
pub mod change;
mod change_log;
pub mod changed_objects;
mod chunk;
mod claims;
pub mod codec;
mod data_index;
mod dry_run;
mod edit;
pub mod error;
mod fetches;
mod files;
mod former;
mod freeze;
mod hosts;
mod index;
mod job_index;
mod journal;
pub mod leader_state;
mod load;
mod migrate;
mod network_entry;
mod network_index;
mod object_table;
mod pauses;
mod placement_wait;
mod port;
mod read_guard;
mod releases;
mod restored;
mod retired;
mod rule;
pub mod run;
mod stack_masks;
mod stacks;
pub mod state;
mod task_counts;
mod task_name;
mod task_notes;
mod task_table;
#[cfg(test)]
mod tests;
mod usage;
mod volume_users;

pub use backup::{BackupError, BackupReader};
pub use change::{Change, ObservedStatus, TaskPlacement, Transaction};
pub use change_log::ChangeLog;
pub use changed_objects::{ChangedObjects, Topics};
pub use chunk::{StateBuildError, StateBuilder};
pub use claims::{ClaimKey, ClaimState};
pub use claims::{ClaimUpdate, DataClaim};
pub use error::{FULL_DISK_RETRY, NetworkRefusal, ProposeError, Refusal};
pub use fetches::{Fetches, ImageSet, ImageSupply};
pub use files::{FileError, ResolvedFiles};
pub use former::forgotten;
pub use index::{NodeCapacity, NodeUsage};
pub use job_index::JobIndex;
pub use leader_state::{LeaderState, NodeCredentials, RotationProgress, WaitingGroup};
pub use load::{ClusterLoad, MeasuredLoad};
pub use migrate::EarlierView;
pub use network_index::SMALL_SWARM_MAX;
pub use network_index::{NetworkIndex, NetworkMember, SharedSetting, is_ready};
pub use placement_wait::PlacementWait;
pub use read_guard::ReadGuard;
pub use releases::{Release, ReleaseFact};
pub use retired::RetiredReason;
pub use rule::followers::put_login;
pub use rule::route::check_route_overlap;
pub use run::one_offs::OneOff;
pub use run::testing;
pub use run::turns::UpdateTurn;
pub use run::{CallStore, Exemption, Reviewer, update_pause};
pub use run::{
    ChangedTasks, EpochClaim, OutdatedRoot, Proposal, SnapshotReader, SnapshotReplaced, Store, StoreView, Subscription,
    TransactionResult, Watch,
};
pub use stack_masks::StackMasks;
pub use state::State;
pub use usage::{UsageAnswers, UsageRound};
pub use volume_users::VolumeUser;
