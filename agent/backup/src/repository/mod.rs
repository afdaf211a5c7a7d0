//! The files of one repository in a storage, and the rules that keep them consistent.
//!
//! **Order.** A writer stores packs, then their index, then the snapshot, and reads each file back. A
//! prune stores the new index, then removes the old one, then packs. So a crash at any point leaves
//! only complete snapshots, and some unused files.
//!
//! **Locks.** Writers and prunes take restic's locks, so users may run `restic` beside them. Readers
//! write nothing. A reader loads the index again if a prune has moved its data (`replicas`).
//!
//! **Damage.** A writer does not rely on a pack that is missing or archived, or that a check has found
//! damaged. So the next snapshot is complete again. The headers of the packs replace a lost index, and
//! a writer replaces a lost config or key file. [`Repository::damage`] tells what an operation has met.
//!
//! **Room.** A prune waits for a grace period, and then repacks all at once. A trim (`trim`) frees room at
//! once, and keeps to a limit meanwhile.
//!
//! Start reading in `api`.

mod api;
mod check;
mod files;
mod inside;
mod inventory;
mod lock;
mod prune;
mod reader;
mod replicas;
mod snapshot;
mod space;
mod trim;
mod writer;

pub use self::api::Repository;
pub use self::check::{CheckOptions, CheckSummary};
pub(crate) use self::files::RepoFiles;
pub use self::prune::PruneReport;
pub(crate) use self::reader::each_entry;
pub(crate) use self::replicas::ReplicaReader;
pub(crate) use self::snapshot::{SnapshotFile, SnapshotTotals};
pub use self::snapshot::{SnapshotInfo, SnapshotList};
pub use self::trim::{RepositorySpace, TrimGoal};
pub(crate) use self::writer::SnapshotWriter;
