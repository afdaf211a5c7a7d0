//! Tests of whole managers over TLS on the loopback interface. They cover single managers without
//! Raft, and groups of managers with Raft.

mod access;
mod client;
mod clocks;
mod expired_certificates;
mod feature_levels;
mod forwarding;
mod group;
mod joining;
mod locking;
mod logs;
mod malformed_messages;
mod overload;
mod recovery;
mod removed_manager;
mod restart;
mod rotation;
mod scale;
mod services;
mod sessions;
