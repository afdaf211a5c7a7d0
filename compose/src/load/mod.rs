//! Turns Compose files into one tree.
//!
//! [`project`] takes each file through these steps, in the order of the specification:
//!
//! 1. [`interpolate`] replaces the variables. Their values come from the environment and from the
//!    files that [`env_file`] reads.
//! 2. [`expand`] replaces each short syntax by the long one, and makes paths absolute. So later
//!    steps know only one syntax, and do not need to know the folder of a value's file.
//! 3. The services get the keys of the services that they extend, and included files are added.
//! 4. [`merge`] merges the file into the earlier ones.
//!
//! At the end, [`finish`] removes the services of inactive profiles, and reads the env files and
//! label files of the other services.

mod env_file;
mod expand;
mod finish;
mod interpolate;
mod merge;
mod path;
mod project;

pub use project::{LoadOptions, Machine, Project, STANDARD_INPUT, load};
