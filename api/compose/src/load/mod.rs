//! Loads Compose files and merges them into one YAML tree.
//!
//! [`project`] takes each file through these steps, in the order of the specification:
//!
//! 1. [`interpolate`] replaces the variables. Their values come from the environment and from the
//!    files that [`env_file`] reads.
//! 2. [`expand`] replaces the short syntax by the long syntax, and makes paths absolute. So later
//!    steps handle only one syntax, and do not need to know from which folder a value came.
//! 3. `extends` is resolved, and [`include`] adds the included files.
//! 4. [`merge`] merges the file into the earlier files.
//!
//! At the end, [`finish`] removes the services of inactive profiles. It also reads the env files
//! and label files of the remaining services. [`values`] converts numbers in variables to texts.

mod default_files;
mod dockerfile;
mod env_file;
mod expand;
mod finish;
mod include;
mod interpolate;
mod jobs;
mod merge;
mod name;
mod path;
mod print;
mod project;
mod values;

pub(crate) use expand::RELATIVE_KEY;
pub use path::absolute;
pub use project::{LoadOptions, Project, ProjectFiles, STANDARD_INPUT, check_env_files, load};
