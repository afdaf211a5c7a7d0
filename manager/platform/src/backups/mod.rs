//! Decides when volumes get snapshots, and restores them. The nodes move the bytes.
//!
//! - **Owns** the targets, one record for each copy of data, and the jobs (`state/src/store/backup_table.rs`).
//! - **Input.** The claims of slots say which data exists, and the labels of services have the policies.
//! - **Default.** The leader adds the target `nodes` by itself (`automatic.rs`).
//! - **Pace.** Without a written schedule, the median cost of the last snapshots sets their period (`pace.rs`).
//! - **Holders.** A snapshot gets its holder when its job starts, with the rule by which its node frees room there
//!   (`holders.rs`). Replies count no snapshot that is on the node of its data. The automatic target drops the
//!   snapshots of a removed stack (`removed_stacks.rs`).
//! - **One writer.** An active job is the lease on its repositories, and its node asks the leader before
//!   each write. An object in the target names the swarm that may write, which fences a former swarm.
//! - **A repository belongs to data, not to a name.** So a new, empty volume cannot displace the
//!   snapshots of its predecessor.
//! - **A restore** writes a second copy, stops the users, installs the copy, and rebinds their slots in
//!   one transaction. The copy has a new identity, so no slot returns to the replaced data. From the
//!   installation on, it only goes forward, like a move (`swarm/src/requests/handover.rs`).
//! - **A lost node.** `recovery.rs` plans the restores of all its data. A copy that its services give up while
//!   its node is down gets a record of its own, and a snapshot if the node returns (`lost_copies.rs`).
//!   `unattended.rs` decides whether the leader may begin a recovery without a user, and `recovery_watch.rs` when.
//!   The volumes of such a stack have a copy that is only seconds old (`standbys`).
//! - **Failures.** `retry.rs` spaces the attempts by their cost. The outage of a node is stored as no failure. Replies
//!   show it while it lasts, and the snapshot follows when the node returns.
//! - **Undo.** A removal, a restore in place and an awaited job first get a snapshot (`safety.rs`). The record
//!   stores the retention, so a lost label does not shorten it (`retention.rs`).
//! - **Crash and leader change.** Each step follows from the stored state. A node continues its jobs
//!   under the next leader, and repeats them after a restart of its daemon.
//! - **Why is the list of snapshots not stored?** It would outlive a deleted bucket, and restored
//!   managers would miss the newest snapshots.
//! - **Safety snapshots** have 30 seconds before a restore, 30 seconds without progress before a
//!   job, and no limit before a removal. Only a removal stops if its snapshot fails. One serves
//!   all jobs of a deploy, and covers the data that they and their dependencies write, or else the
//!   whole stack. A job starts once the moment is fixed.
//! - **The default choice** of a restore skips incomplete moments, and the snapshots from before a
//!   restore, because these have the data that the user gave up. It is refused if it would bring
//!   nothing back (`futile.rs`).
//! - **Counts.** Scheduled, manual and safety snapshots each have their own count in the retention.
//!
//! Read next: the scripts in `tests/scripts`; `coverage.rs`, `schedule.rs` and `jobs.rs`; then `choice.rs`, `restore.rs` and `rebind.rs`.

mod automatic;
mod choice;
mod config_files;
mod coverage;
mod damage;
mod futile;
mod holders;
mod host_paths;
mod job_end;
mod jobs;
mod losses;
mod lost_copies;
mod own_storage;
mod pace;
mod rebind;
mod recovery;
mod recovery_notes;
mod recovery_watch;
mod removal;
mod removed_stacks;
mod restore;
mod restored;
mod results;
mod retention;
mod retry;
mod run;
mod safety;
mod schedule;
mod service;
mod sources;
mod standbys;
mod step_data;
mod steps;
mod targets;
#[cfg(test)]
pub(crate) mod tests;
mod tracking;
mod unattended;

pub(crate) use coverage::plan_notices;
pub(crate) use holders::is_holder;
pub use holders::{former_holders, state_holder, state_lacks_holder};
pub(crate) use jobs::may_use;
pub use losses::{Losses, RestoredSwarm};
pub use lost_copies::{is_replaced, records_for_claims};
pub use recovery::EmptySlot;
pub use recovery_watch::{LostData, RecoveryStep, RecoveryWatch};
pub use restored::{is_time_notice, snapshots_of_job, utc_time};
pub use retention::{KeepPlan, shortening_notices};
pub use run::check_period;
pub use run::run;
pub(crate) use safety::before_jobs_of;
pub use service::link::BackupAccess;
pub(crate) use service::link::BackupLink;
pub use service::link::TargetAccess;
pub use service::{BackupAgentService, BackupService, HolderService, snapshot_before_removal};
pub use standbys::{StandbyFacts, StandbyReports, may_feed, plan_standbys, standby_orders};
pub(crate) use step_data::SNAPSHOT_WAIT_MAX;
pub(crate) use step_data::StepData;
pub use steps::{RestoreFacts, advance_jobs, after_report, cancel_restores, plan_restore, start_due_jobs};
pub(crate) use unattended::{MANAGERS_MIN, RecoveryOutlook};

use skep_manager_state::store::ProposeError;

/// A call about backups that failed. Each text completes "failed to".
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The volume, the target or the snapshot does not exist.
    #[error("{0}")]
    Missing(String),
    /// The state does not allow the request.
    #[error("{0}")]
    Refused(String),
    /// The change was not stored.
    #[error(transparent)]
    Write(#[from] ProposeError),
}
