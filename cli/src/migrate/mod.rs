//! `skep migrate`: takes over the stacks and the data of a live Docker Swarm on the same machines.
//!
//! - **Input and output.** [`source`] reads Docker's API into the types of [`model`]. [`export`] converts
//!   the swarm to files, without I/O. [`plan`] prints the [`report`] of the same conversion, and adds this
//!   machine with its [`settings`]. [`import`] copies images, volumes and secrets to Skep's daemon.
//! - **Docker never changes.** [`source`] has the only connection to Docker, and can send only GET. The
//!   commands that stop and start Docker's services are scripts, which the operator reads and runs.
//! - **Nothing is lost silently.** The conversion takes each field out of Docker's JSON, and reports all
//!   fields that remain. So it also reports the fields of a newer Docker.
//! - **Nothing is overwritten.** An import keeps each image, volume and secret that Skep already has.
//! - **Why not read Docker's Raft log?** It has all secrets and logins, but its format is internal.
//!
//! Read next: [`command`], then `export/service.rs`.

mod command;
mod export;
mod import;
mod model;
mod plan;
mod report;
mod settings;
mod source;

pub(crate) use command::{MigrateCommand, run};
