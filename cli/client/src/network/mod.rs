//! `skep network`: manages networks, and connects containers to them.
//!
//! All subcommands except `doctor` are clients of the Docker API. The daemon decides whether a network
//! belongs to this machine or to the swarm, so the same commands work for both kinds.
//!
//! `command.rs` has the subcommands. `create.rs` converts the flags of `network create` to a request.

mod command;
mod create;
mod doctor;

pub(crate) use command::{NetworkCommand, inspect, names, run};
pub(crate) use doctor::{DoctorFlags, doctor, faults};
