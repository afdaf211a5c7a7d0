//! Mistakes in a Dockerfile, and their places.

/// The lines of an instruction, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LineRange {
    /// The first line.
    pub start: usize,
    /// The last line.
    pub end: usize,
}

impl LineRange {
    pub(crate) fn error(self, reason: impl Into<String>) -> DockerfileError {
        DockerfileError { lines: Some(self), reason: reason.into() }
    }
}

/// A Dockerfile cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", .lines.map(|lines| format!("line {}: ", lines.start)).unwrap_or_default())]
pub struct DockerfileError {
    /// The place, if one instruction has the mistake.
    pub lines: Option<LineRange>,
    /// The mistake, on one line.
    pub reason: String,
}

impl DockerfileError {
    pub(crate) fn of_file(reason: impl Into<String>) -> Self {
        Self { lines: None, reason: reason.into() }
    }
}
