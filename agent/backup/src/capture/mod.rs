//! Stores one moment of several directories in several repositories.
//!
//! A large directory has a tracker, which knows what was written (`tracking`). Any other one is compared:
//!
//! 1. A very short pause ends all `write` calls that are running.
//! 2. `precopy` uploads the changed files while their programs run. `catalog` keeps the change time of
//!    each file, and a quick hash of each piece.
//! 3. `rehearsal` ends the attempt if the real pause cannot succeed.
//! 4. In the real pause, `moment` lists all entries. It clones each file that may have changed, or
//!    compares it with the catalog and copies the differing pieces to a spool. It uses no network.
//!    With `settled`, an unchanged file costs one system call.
//! 5. After the pause, `moment` uploads these changes and the trees. The snapshots come last.
//!
//! Without a pause, step 2 builds the trees. `streams` handles the sources that are no directories.
//! `feed` sends such moments to a standby.
//!
//! A target that fails drops out in `upload`, and the others go on. Any failure of a source ends the
//! whole run without a snapshot. Start reading in `run` and `attempt`.

mod attempt;
mod catalog;
pub(crate) mod direct;
mod feed;
mod moment;
mod pause;
mod precopy;
mod rehearsal;
mod request;
mod run;
mod scratch;
mod settled;
mod streams;
mod tracking;
mod upload;
pub(crate) mod walk;

pub use self::feed::{FeedRound, FeedVolume, StandbyFeed, StandbyLink};
pub use self::request::{
    CaptureReport, CaptureRequest, CaptureSource, CaptureVolume, CapturedFolder, NamedFile, Pause,
};
pub use self::run::capture;
pub use self::tracking::{Doubt, Trackers, Tracking, TrackingFault, TrackingObstacle};
