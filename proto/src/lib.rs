//! The foundation of the swarm, and not only its messages: also the model, TLS, encryption and files.
//!
//! - [`pb`]: the messages on the wire.
//! - [`model`]: validated values.
//! - [`convert`]: converts messages to validated values and back.
//! - [`derived`]: adds the text forms of ids to replies.
//! - [`verdict`]: decides whether a change has converged or failed.
//! - `client`: pins the images of specs, for all clients.
//! - [`chain`]: prints an error with its causes.
//! - [`seal`]: encryption of secrets on disk.
//! - [`disk`]: file operations.
//! - [`merge`]: merges streams in order of time.
//! - [`certificate`]: reads the certificates of nodes.
//! - [`tls`]: configures connections to managers.
//! - [`trust_mismatch`]: detects managers that do not trust each other's certificates.
//! - [`proof`]: signed statements that only managers can create.
//! - [`reason`]: machine-readable reasons for refused calls.
//! - [`sys`]: ends the process if an essential part panics.
//!
//! This crate depends on no other crate of Skep than `skep_common`.

pub mod certificate;
pub mod chain;
pub mod client;
pub mod convert;
pub mod derived;
pub mod disk;
pub mod model;
pub mod new_fields;
mod omitted;
pub mod pb;
pub mod proof;
pub mod reason;
pub mod seal;
pub mod sys;
pub mod tls;
pub mod trust_mismatch;
pub mod verdict;
