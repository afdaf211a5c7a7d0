//! Translates the bodies of swarm requests into messages for the managers.
//!
//! A Docker client updates a service by sending the whole spec, but it does not know Skep's
//! additional fields. So each body has a method `apply`, which writes Docker's fields into the
//! stored message and leaves all other fields unchanged. A new service starts from an empty
//! message.
//!
//! **Invariants**
//! - An unsupported field is rejected with an explanation.
//! - A body that is equivalent to the stored spec does not change the spec, so no task is replaced.
//! - The managers validate all values. These files reject only values that the protobuf messages
//!   cannot represent.

mod cluster;
mod container;
mod fields;
mod mount;
mod network;
mod object;
mod port;
mod service;
#[cfg(test)]
mod tests;

pub(crate) use cluster::{ClusterSpecBody, InitBody, JoinBody, NodeSpecBody, UnlockBody};
pub(crate) use network::OverlayBody;
pub(crate) use object::ObjectBody;
pub(crate) use service::ServiceBody;
