//! Converts the swarm's objects to JSON, with Docker's names and structure. The Docker API and
//! `skep … inspect` both use it. `skep_docker::model::swarm` has the rules, and the reverse conversion.

pub mod container;
pub mod node;
pub mod object;
pub mod parts;
pub mod service;
pub mod spec;
pub mod task;
#[cfg(test)]
mod tests;

pub use self::parts::{base64, id_text, meta_id, number_or_null, or_null, text_or_null, time, without_nulls};
