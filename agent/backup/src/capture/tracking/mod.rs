//! Learns from the kernel what was written, so that the reads and the pause of a snapshot follow the writes.
//!
//! - **Owns** an `index` of each tracked directory: its names, and the metadata, the map and the pieces of each
//!   inode. The index ends with the process.
//! - **Input.** `trace` gives the disk blocks that were written. `watch` names the inodes that programs have opened
//!   or changed, and `held` those that they keep open or mapped. Nothing enters the write path.
//! - **A piece has changed** if one of its blocks was written, or if `extents` maps it differently than before.
//! - **A pass** looks only at the named inodes. It writes them back, takes the marks of the trace, and then maps and
//!   reads each one. Passes run beside the programs until one is quick. The pass in the pause gives the moment.
//! - **A standby** has trackers of its own, whose passes go to its mirror (`standby`). `../feed` has their invariants.
//!
//! # Invariants
//! 1. Trees are built only from the index of a pause. If nothing has changed since, no program is paused again.
//! 2. A piece stays in the backlog until its content is in the index. Each capture first makes sure that its targets
//!    have all pieces of the index, so a failed upload, a new target and damage only add to the backlog.
//! 3. Any doubt drops the tracker, and the next one reads everything ([`Doubt`]).
//! 4. A tracker starts only on a known filesystem, and after a direct write has appeared at its block (`disk`).
//! 5. `check` reads unmarked pieces after each snapshot: all of them in a day, and the changed files every hour.
//!    A mismatch ends tracking on the machine, and so does a write that its disk has lost.
//!
//! Why fanotify, and not inotify? Its events name the inode, so renames and hard links need no rules. It also has no
//! limit that a volume with many directories would take from other programs.
//!
//! Read next: `need.rs` for when tracking begins, `trackers.rs` for who owns a tracker, and `pass.rs`.

mod check;
mod disk;
mod extents;
mod held;
mod index;
mod lapse;
mod listing;
mod marks;
mod names;
mod need;
mod pass;
mod pieces;
mod standby;
mod sys;
mod trace;
mod tracker;
mod trackers;
mod trees;
mod watch;

pub(super) use self::check::slice_bytes;
pub(super) use self::index::TrackerUse;
pub(super) use self::lapse::Setback;
pub use self::lapse::{Doubt, TrackingObstacle};
pub(super) use self::need::ComparisonCost;
pub(super) use self::pieces::Spool;
pub(super) use self::trackers::TrackerLease;
pub use self::trackers::{Trackers, Tracking, TrackingFault};
