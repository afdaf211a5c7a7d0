//! The JSON of the swarm's objects, with Docker's names and structure. The Docker API and
//! `skep … inspect` both use it. These files do no I/O.
//!
//! **Input and output**: the functions convert the managers' gRPC messages to JSON. Durations are
//! in nanoseconds, times are in RFC 3339, and ids are text. The `body` module does the reverse: it
//! converts the JSON requests of Docker clients to gRPC messages.
//!
//! **Invariants**
//! - An object always has all its fields, so that templates can use them. An empty field is `null`.
//!   [`without_nulls`] removes these fields before a client gets the JSON.
//! - Settings that only Skep has are additional fields, which Docker's clients ignore.
//! - The conversion round-trips: if a client sends the JSON of a spec back, the spec stays the
//!   same.

pub(crate) mod body;
pub(crate) mod cluster;
pub(crate) mod filter;
pub(crate) mod log;
pub(crate) mod log_sources;
pub(crate) mod network;

pub use skep_api::json::{
    base64, id_text, meta_id, node, number_or_null, object, or_null, service, spec, task, text_or_null, time,
    without_nulls,
};
use skep_api::json::{container, parts};
