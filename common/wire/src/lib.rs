//! The formats that the `skep` command shares with a node, but not the gRPC messages (see `skep_proto`).
//! The crate also runs on macOS.
//!
//! - `bodies` has the JSON of Docker's API.
//! - `build` lists and transfers the context of a build.
//! - `registry` has the user's logins.
//! - `backup` reads the input for a backup target.
//!
//! The crate knows nothing of the swarm's messages, so a change of them rebuilds no crate that runs
//! containers; see `skep_api` for those.

pub mod backup;
#[expect(missing_docs, reason = "the reference of Docker's API describes the fields")]
pub mod bodies;
pub mod build;
pub mod registry;
