//! The protocols through which clients use [`skep_builder`].
//!
//! | client | request | file |
//! |---|---|---|
//! | `docker build`, `buildx bake`, Compose | `POST /grpc` and `POST /session` | `control.rs`, `solve.rs` |
//! | SDKs, `DOCKER_BUILDKIT=0` | `POST /build` | `classic.rs` |
//! | `skep build` | `POST /skep/build` | `native.rs` |
//!
//! All three describe a build with the options of BuildKit's Dockerfile frontend (`options.rs`),
//! and end in `job.rs`. A *session* is a connection on which the daemon calls the client, to get
//! files, secrets and logins (`session.rs`). `skep build` serves the same calls as Docker's client,
//! with `skep_wire::build`.
//!
//! **Invariants**: A build ends when its client disconnects. Options and names are checked before
//! the first step runs.
//!
//! **Why no LLB**: Docker's clients never interpret the graph of a Dockerfile. They only pass it
//! from one target to another, so a reference to the finished build can take its place. The
//! graphs that they write themselves only download files (`remote_files.rs`).

pub(crate) mod cache;
pub(crate) mod classic;
mod cluster;
pub(crate) mod control;
mod exporter;
mod job;
pub(crate) mod native;
mod options;
mod progress;
mod remote_files;
mod rendezvous;
mod rights;
pub(crate) mod session;
mod solve;

pub(crate) use rendezvous::Rendezvous;
pub(crate) use rights::BuildRights;
pub use skep_wire::build::recorded_folder;
pub(crate) use skep_wire::build::{BuildOutput, NativeBuild, StoredFiles, rpc};
