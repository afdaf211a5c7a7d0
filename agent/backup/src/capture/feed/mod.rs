//! Sends the changes of some directories to their standby, one frozen moment at a time.
//!
//! - **Owns** the `mirror`: the names, attributes and block hashes that the standby has, and the changes since. It is in
//!   a file without a name, and ends with the session.
//! - **Input.** A large directory has a tracker of its own (`../tracking`). Any other one is walked (`compare`). Both
//!   tell the mirror what they find, and it passes only the differences on to the `outbox`.
//! - **A round** (`run`) repeats such passes beside the programs until one is quick. The pass in the pause gives the
//!   moment, and `commit` turns the changed names into steps. Without changes, no program is paused.
//!
//! # Invariants
//! 1. A batch is committed only after a whole pass in a pause, or if it has no changes.
//! 2. The mirror always equals the standby with all steps so far. So a pass may end at any point, and a pause that runs
//!    out of time loses no work.
//! 3. Any doubt, and any error of the mirror or the standby, ends the session. The next one reads all files on both
//!    nodes, and sends their differences. The standby keeps its moment meanwhile.
//! 4. The `audit` reads all blocks on both nodes within a day. After a mismatch, the copy is not whole until the next
//!    session has committed. A write that a tracker has missed also ends tracking on the machine.
//!
//! Why a second tracker, and not that of the snapshots? A snapshot holds its tracker for minutes, and has larger pieces.
//!
//! Read next: `run.rs`, then `mirror.rs`. The other end is `../../standby`.

mod audit;
mod commit;
mod compare;
mod mirror;
mod outbox;
mod run;

pub(super) use self::mirror::{Mirror, SourceKey};
pub use self::outbox::StandbyLink;
pub use self::run::{FeedRound, FeedVolume, StandbyFeed};
