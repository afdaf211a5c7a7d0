//! One problem, for a page or as a message of the API.

use skep_proto::pb::{self, ProblemSeverity};

use crate::words::{Tone, shorten};

/// Maximum number of services whose reasons a page reads, and of problems that it shows.
pub const SHOWN_MAX: usize = 20;

/// A way to learn more about a problem, or to end it. A page shows it as a button.
#[derive(Debug)]
pub enum Offer {
    /// Read the output of a failed task.
    LastLogs {
        /// The page of the task.
        url: String,
    },
    /// Start the services of the node with this id elsewhere, on their standbys or last snapshots.
    Recover(String),
    /// Start the service with this name on a copy of its data.
    UseCopy(String),
    /// Start this service without its data.
    StartEmpty(String),
    /// Continue the paused update of this service.
    Resume(String),
    /// Roll the paused update of this service back.
    Abort(String),
    /// Run this job again.
    Run(String),
}

/// The result of a rule.
#[derive(Debug)]
pub struct Finding {
    /// Stays the same while the texts change.
    pub id: String,
    /// How bad it is.
    pub tone: Tone,
    /// What is wrong.
    pub title: String,
    /// The page of the object.
    pub url: String,
    /// Why it is wrong. The output of a program has several lines.
    pub reason: String,
    /// What to do.
    pub advice: String,
    /// The ways out that a page can start.
    pub offers: Vec<Offer>,
    /// The problem is likely to end by itself, so a notification waits longer.
    pub may_pass: bool,
}

impl Finding {
    pub(super) fn new(id: impl Into<String>, tone: Tone, title: impl Into<String>, url: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            tone,
            title: title.into(),
            url: url.into(),
            reason: String::new(),
            advice: String::new(),
            offers: Vec::new(),
            may_pass: false,
        }
    }

    pub(super) fn because(self, reason: &str, advice: &str) -> Self {
        Self { reason: reason.to_owned(), advice: advice.to_owned(), ..self }
    }

    /// Adds the release after which the problem began to the advice.
    pub(super) fn with_undo(self, undo: &str) -> Self {
        let parts = [self.advice.as_str(), undo].into_iter().filter(|part| !part.is_empty());
        Self { advice: Vec::from_iter(parts).join("; "), ..self }
    }

    pub(super) fn passing(self, may_pass: bool) -> Self {
        Self { may_pass, ..self }
    }

    pub(super) fn into_message(self) -> pb::SwarmProblem {
        let severity = if self.tone == Tone::Bad { ProblemSeverity::Error } else { ProblemSeverity::Warning };
        pb::SwarmProblem {
            id: self.id,
            severity: severity.into(),
            title: shorten(&self.title),
            reason: shorten(&self.reason.replace('\n', " | ")),
            advice: shorten(&self.advice),
            may_pass: self.may_pass,
        }
    }
}
