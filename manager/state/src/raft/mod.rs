//! Raft: the managers agree on a log of changes, and each manager stores this log on its own disk.
//! This is the only module that uses the raft crate.
//!
//! # What it owns
//! - The raft directory. It contains `member` (the Raft id of this member), `key` (the data key,
//!   encrypted if autolock is on), `wal/` (log files), `snap/` (snapshots) and a lock file.
//! - The thread `skep:raft`.
//! - The streams to the other members.
//!
//! # Input and output
//! Proposals come from the store's queue. Proposals that wait at the same time share one log entry
//! and one disk sync. Each proposer gets its own answer after the entry was applied.
//!
//! A proposal without changes is a read. The leader first gets a confirmation from the other
//! members that it is still the leader. Then it applies all writes that were acknowledged before
//! the read, and answers the read.
//!
//! A proposal can name the Raft term in which it was computed. The leader refuses the proposal if
//! the current term is different. This prevents a former leader's background loops from changing
//! the state.
//!
//! [`Raft::leadership`] reports the current leader. It reports this member as the leader only after
//! the member has applied all entries of earlier terms.
//!
//! Members are added and removed one at a time, through [`crate::sys::Consensus`]. The module
//! `manager/swarm/src/membership` decides which managers are members.
//!
//! # Order of work
//! For each output of the state machine, the Raft thread does these steps in this order: send the
//! leader's messages, save the new data, send the messages that acknowledge the saved data, apply
//! the committed entries. `machine.rs` explains each step. A leader's messages go first, because
//! its followers need not wait for the leader's disk.
//!
//! # Invariants
//! - Every write is synced to disk before it is acknowledged. Each sync makes exactly one record
//!   durable (`record.rs`). So a damaged record at the end of the log was never acknowledged, and
//!   the manager drops it when it starts.
//! - If a damaged record is followed by a valid record or by another file, the damaged record was
//!   acknowledged. The manager then refuses to start and does not change the files.
//! - No two records are encrypted with the same key and nonce. Each log file has its own key, and
//!   the log continues in a new file after each restart or failed write (`seal.rs`). The header of
//!   a new file contains the ordinal (sequence number) of its first record. If an older file has
//!   records with the same or a higher ordinal, those records are ignored.
//! - Enabling autolock replaces a data key that was stored unencrypted (`disk/key.rs`). The log
//!   then continues in a new file, with the new key. The old key is kept until a snapshot has
//!   replaced all files that were encrypted with the old key.
//! - A log file is deleted only if a durable snapshot contains all its entries, and a newer file
//!   contains this member's Raft term and vote.
//!
//! # Failed writes
//! After a failed write or sync, the content of the log file is unknown, so nothing is appended to
//! this file again. The manager becomes read-only: it refuses all changes and reports why. The
//! manager discards the state machine and keeps only the data that is safely on disk, as after a
//! crash. Then the manager tries to create a new log file, with increasing delays between the
//! attempts.
//!
//! # Crash and change of leader
//! - A starting manager reads the newest snapshot and the log entries after it. The commit index is
//!   not synced to disk if nothing else has changed. Losing the commit index in a crash is
//!   harmless, because the first entry of the next leader commits all earlier entries. An elected
//!   manager reports itself as leader only after it has applied that first entry.
//! - If a leader loses leadership, callers with unanswered proposals get an error. The error says
//!   that their changes may or may not have been made.
//! - If a leader stops, or its disk has become slow, it transfers leadership to the most up-to-date
//!   member.
//! - If a follower's connection to the leader breaks, the follower treats the leader as failed. So
//!   the next election starts earlier.
//! - A member that cannot write to its disk does not handle or send Raft messages. The other
//!   members continue without it.
//! - If a member's disk loses acknowledged entries, the leader sends them again. Until then, the
//!   member votes only for candidates that have these entries (`loss.rs`).
//!
//! # Members that are far behind
//! Some entries from before the last snapshot stay in memory. A member that needs older entries
//! receives the snapshot, which is copied from file to file. The log of a new cluster starts with
//! entry 2. Entry 1 does not exist, so every new member must first receive a snapshot. This is
//! necessary because only the snapshot lists the cluster's first manager as a member.
//!
//! # New epoch
//! If the other managers are permanently lost, one manager can continue alone ([`RecoveredState`]).
//! This manager creates a new directory from its snapshot and its whole log. The new directory
//! replaces the old one in one step. The new group has one voter with a new Raft id, so messages
//! from the old group are ignored. The indexes and terms of the new group are higher than all
//! earlier ones.
//!
//! The new group has a higher epoch number than the old group. A manager of the old group learns of
//! the higher epoch when it connects to the new group. That manager then stops its Raft member
//! permanently (`retire` in `run/driver.rs`). A manager that was removed while it was offline stops
//! in the same way.
//!
//! # Alternatives that were rejected
//! - *An embedded database* writes 2 to 50 times as many bytes as a log file, and Raft only needs
//!   to append.
//! - *A batching timer for proposals* only adds delay. Even without a timer, proposals accumulate
//!   for the next batch during the current sync.
//! - *Async file I/O* has no advantage, because the thread has no other work while it waits for the
//!   disk.
//!
//! # Where to read next
//! Read `machine.rs` first, then `member.rs` (waiting proposals and reads), `run/round.rs` (one
//! round of the thread), `net/` (streams between members), `record.rs` and `segment.rs` (file
//! formats), `disk/` (file operations), `testing/` (members for the simulator).

mod address_book;
mod client;
mod command;
mod disk;
mod error;
mod log;
mod machine;
mod member;
mod net;
mod pending;
mod record;
pub mod run;
mod seal;
mod segment;
mod snapshot;
pub mod testing;
mod timing;

pub use client::RaftHandle;
pub use disk::key::{is_sealed, set_sealed as set_key_sealed};
pub use disk::new_epoch::{RecoveredState, archive_dir, has_archive, restore_archive, sibling_dirs};
pub use disk::{RaftHome, StartMode};
pub use error::RaftError;
pub use net::{PeerConfig, RaftService};
pub use run::{Raft, RaftOptions, RaftStatus};
