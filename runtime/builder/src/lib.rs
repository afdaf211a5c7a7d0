//! Builds images from Dockerfiles.
//!
//! **Input**: a [`BuildRequest`], and a [`BuildClient`] for the user's files and secrets.
//! **Output**: [`BuildEvent`]s and a [`BuiltImage`]. The crate knows no protocol of a client.
//!
//! Life of a build: [`dockerfile`] parses the text, and [`plan`] expands it to stages and steps.
//! `context` fetches the files that the steps read. `execute` runs the steps that `cache` lacks,
//! with `files` for `COPY` and the runtime for `RUN`. Start reading at [`Builder`].
//!
//! All steps together may use the available memory, without a reserve of a tenth of the machine (at
//! most 512 MiB), and half of the machine's limit on processes. So a build spares a running site.

mod builder;
mod cache;
mod cancel;
mod client;
mod context;
pub mod dockerfile;
mod error;
mod execute;
mod files;
pub mod plan;
mod progress;
pub mod remote;
mod request;

pub use builder::Builder;
pub use cache::{CacheKind, CacheRecord};
pub use client::{BuildClient, BuildLimits, ClusterBase, ClusterSearch};
pub use context::folder_archive;
pub use error::{BuildError, BuildErrorKind, ErrorLocation};
pub use execute::{BuiltImage, CheckReport};
pub use progress::{BuildEvent, StepNumber, StepOutcome, WHOLE_BUILD};
pub use request::{BuildNetwork, BuildRequest, ContextSource, DockerfileSource, NoCache, Sandbox};
pub use skep_wire::build::{
    ChangeStamp, ClientFolder, FileChunk, FolderEntry, FolderEntryKind, FolderQuery, list_folder, pattern,
};
