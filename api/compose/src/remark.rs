//! Errors and notices about Compose files, each with its file and line.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The result of an operation that fails if a Compose file is invalid.
pub(crate) type Result<T> = std::result::Result<T, ComposeError>;

/// A line of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The path of the file, relative to the working directory if the file is below it.
    pub file: Arc<str>,
    /// The line number, starting at 1. The value 0 stands for the whole file.
    pub line: usize,
}

impl Place {
    pub(crate) fn at_line(&self, line: usize) -> Self {
        Self { file: Arc::clone(&self.file), line }
    }

    pub(crate) fn error(&self, message: impl Into<String>) -> ComposeError {
        ComposeError { place: self.clone(), message: message.into(), is_unknown_key: false }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 { f.write_str(&self.file) } else { write!(f, "{}:{}", self.file, self.line) }
    }
}

/// The reason why a Compose file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read {place}: {message}")]
pub struct ComposeError {
    /// The line that causes the error.
    pub place: Place,
    /// The problem, and how to solve it.
    pub message: String,
    /// Whether the problem is a key that the Compose Specification does not have.
    pub(crate) is_unknown_key: bool,
}

/// A message for the user about one line of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remark {
    /// The line that the message is about.
    pub place: Place,
    /// The text for the user.
    pub message: String,
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.message)
    }
}

/// All remarks about a project.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remarks {
    /// Keys that have no effect in a swarm, or that work differently than on a single machine.
    pub notices: Vec<Remark>,
    /// Files and variables that must exist before the stack can be deployed.
    pub missing: Vec<Remark>,
    /// Whether `missing` contains a required variable (`${NAME:?error}`).
    pub lacks_variable: bool,
    /// The paths of the files of secrets that were read.
    pub secret_files: BTreeSet<String>,
    /// The paths of the env files that were read. A `.env` that no user has named has its variables here.
    pub env_files: BTreeMap<String, BTreeSet<String>>,
    /// The variables that the project has asked for.
    pub(crate) used_variables: BTreeSet<String>,
}

impl Remarks {
    /// Returns the env files that are meant for the deploy. Other programs read a `.env` with further variables.
    pub fn used_env_files(&self) -> impl Iterator<Item = &String> {
        let is_used = |name: &String| name.starts_with("COMPOSE_") || self.used_variables.contains(name);
        self.env_files.iter().filter(move |(_, names)| names.iter().all(is_used)).map(|(path, _)| path)
    }

    pub(crate) fn notice(&mut self, place: &Place, message: impl Into<String>) {
        self.notices.push(Remark { place: place.clone(), message: message.into() });
    }

    pub(crate) fn miss(&mut self, place: &Place, message: impl Into<String>) {
        self.missing.push(Remark { place: place.clone(), message: message.into() });
    }

    /// Sorts the remarks by line and removes duplicates. Aliases and `extends` cause such
    /// duplicates.
    pub(crate) fn tidy(&mut self) {
        for remarks in [&mut self.notices, &mut self.missing] {
            remarks.sort();
            remarks.dedup();
        }
    }

    /// Extends an error message with the remarks about the same line. An unset variable is often
    /// the real cause of an invalid value.
    pub(crate) fn explain(&self, mut error: ComposeError) -> ComposeError {
        if let Some(remark) = self.missing.iter().chain(&self.notices).find(|remark| remark.place == error.place) {
            error.message = format!("{} ({})", error.message, remark.message);
        }
        error
    }
}
