//! This node's part in standbys: it sends the changes of its own volumes, and keeps the copies of others.
//!
//! - **Input and output.** The orders come with the jobs. Both ends report to the leader every few seconds.
//! - **Connections** are those of the holders, and each needs the leader's permit. The standby's node also compares each
//!   call with its own orders. So a former primary cannot write, even on a connection that is still open.
//! - **A recovery** is a restore whose first phase only closes the standby. Its files move when the restore can no
//!   longer be cancelled, because the copies of a failed restore are deleted.
//! - **A move** to the node of the standby takes its files too, after a last round (`moves.rs`).
//! - **Crash.** A restart of the primary's daemon costs one reading of all files on both nodes. The standby stays whole.
//!
//! Read next: `feed.rs` for the primary, then `held.rs` and `promotion.rs`. The format is in `skep_backup`.

mod feed;
mod held;
mod moves;
mod promotion;

use std::time::Duration;

pub(super) use self::feed::RunningFeed;
pub(crate) use self::held::HeldStandbys;

/// Time between two reports without news. A new leader knows all standbys after this time.
const REPORT_PERIOD: Duration = Duration::from_secs(5);
