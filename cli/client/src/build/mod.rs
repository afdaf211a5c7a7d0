//! `skep build` and `skep builder`, and the builds of `skep stack deploy --build`.
//!
//! [`flags`] turns the command line into a [`BuildJob`], and [`job`] sends it to the daemon. On the
//! same connection, the daemon then asks for files, secrets and logins ([`session`]), and reports
//! its steps ([`progress`]). So the daemon can be on another machine.
//!
//! *Invariant*: The daemon can read only the folders, secrets and SSH agents that the job names.
//!
//! *Where to read next*: `skep_docker::build` for the other side.

mod agent;
mod command;
mod flags;
mod job;
mod private_files;
mod progress;
mod session;

pub(crate) use command::{BuilderCommand, manage, run};
pub(crate) use flags::{BuildFlags, parse_secret};
pub(crate) use job::{BuildJob, SecretSource, build};
pub(crate) use private_files::{PrivateFiles, is_env_file};
pub(crate) use session::read_secret;
