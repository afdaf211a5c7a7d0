//! The JSON of the swarm's objects, with Docker's names and structure. The Docker API,
//! `skep … inspect` and `skep migrate` use it. These files do no I/O.
//!
//! **Input and output**: the functions convert the managers' gRPC messages to JSON. Durations are
//! in nanoseconds, times are in RFC 3339, and ids are text. Clients also send specs, so each part
//! of a spec is a serde type, called a body, that converts in both directions.
//!
//! A Docker client updates a service by sending the whole spec, but it does not know Skep's
//! additional fields. So a body has a method `apply`, which writes Docker's fields into the stored
//! message and leaves all other fields unchanged. A new service starts from an empty message.
//!
//! **Invariants**
//! - An object always has all its fields, so that templates can use them. An empty field is `null`.
//!   [`without_nulls`] removes these fields before a client gets the JSON.
//! - Settings that only Skep has are additional fields, which Docker's clients ignore.
//! - An unsupported field is rejected with an explanation.
//! - A body that is equivalent to the stored spec does not change the spec, so no task is replaced.
//! - The managers validate all values. These files reject only values that the protobuf messages
//!   cannot represent.
//!
//! Read next: `body.rs` for the notation of a body, then `spec.rs`.

mod body;
pub mod cluster;
mod container;
pub mod fields;
mod mount;
pub mod node;
pub mod object;
pub mod parts;
mod port;
pub mod service;
pub mod spec;
pub mod task;
#[cfg(test)]
mod tests;

pub use self::parts::{base64, id_text, meta_id, or_null, time, without_nulls};
