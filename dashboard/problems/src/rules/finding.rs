//! One problem, as a part of a page and as a message of the API.

use maud::{Html, ToHtml, html};
use skep_proto::pb::{self, ProblemSeverity};

use crate::html::{Tone, prose, shorten};

/// Maximum number of services whose reasons a page reads, and of problems that it shows.
pub(crate) const SHOWN_MAX: usize = 20;

pub(crate) struct Finding {
    /// Stays the same while the texts change.
    pub id: String,
    pub tone: Tone,
    pub title: String,
    pub url: String,
    pub reason: String,
    pub advice: String,
    pub buttons: Html,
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
            buttons: Html::default(),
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
            reason: shorten(&self.reason),
            advice: shorten(&self.advice),
            may_pass: self.may_pass,
        }
    }
}

impl ToHtml for Finding {
    fn append_html_to(&self, output: &mut maud::Output) {
        output.push(html! {
            li.problem.(self.tone.class()) {
                (self.tone.icon())
                div { h3 { a href=(self.url) { (self.title) } } (prose(&self.reason)) .muted.advice { (prose(&self.advice)) } }
                .row { (self.buttons) }
            }
        });
    }
}

/// Shows problems, worst first.
pub(crate) fn list(mut problems: Vec<Finding>) -> Html {
    problems.sort_by_key(|problem| problem.tone);
    html! {
        ul #problems .card hidden[problems.is_empty()] {
            @for problem in problems.iter().take(SHOWN_MAX) { (problem) }
            @if problems.len() > SHOWN_MAX {
                li.empty { (problems.len() - SHOWN_MAX) " more. " code { "skep problems" } " prints all of them." }
            }
        }
    }
}
