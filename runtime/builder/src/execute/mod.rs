//! Runs one build.
//!
//! `planning.rs` reads the Dockerfile, `sources.rs` loads its images and contexts, and `build.rs`
//! runs all stages at once: a step waits only for the stages that it reads. `step.rs` asks the
//! cache, and else calls `copy.rs` or `run.rs`.
//!
//! **Cancellation.** The first failure cancels the token of the build. The future of a step is never
//! dropped: it returns after its container is removed. So an ended build has left nothing.
//!
//! **Secrets** are files in the run directory, which is in memory. They are in no key and no layer,
//! and `output.rs` hides them in the output of a command.

mod build;
mod cache_mounts;
mod copy;
mod downloads;
mod listing;
mod mounts;
mod options;
mod output;
mod planning;
mod run;
mod secrets;
mod sources;
mod state;
mod step;

pub(crate) use build::{Build, BuildHost};
pub use planning::CheckReport;
pub(crate) use secrets::remove_old_secrets;
pub use state::BuiltImage;
