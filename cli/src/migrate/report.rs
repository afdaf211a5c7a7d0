//! Collects and formats the findings of a plan. This file does no I/O.

use skep_common::terminal::escape_line;

/// Findings with their subjects. A finding is printed once, however many subjects it has.
#[derive(Debug, Default)]
struct Findings(Vec<(String, Vec<String>)>);

impl Findings {
    fn add(&mut self, subject: &str, finding: String) {
        match self.0.iter_mut().find(|(known, _)| *known == finding) {
            Some((_, subjects)) if subjects.iter().any(|known| known == subject) => {}
            Some((_, subjects)) => subjects.push(subject.to_owned()),
            None => self.0.push((finding, vec![subject.to_owned()])),
        }
    }

    fn section(&self, title: &str) -> String {
        section(title, self.0.iter().map(|(finding, subjects)| format!("{}: {finding}", subjects.join(", "))))
    }
}

/// The findings about a swarm or a machine.
#[derive(Debug, Default)]
pub(super) struct MigrationReport {
    moves: Findings,
    chores: Findings,
    notes: Findings,
}

impl MigrationReport {
    /// Adds something that moves.
    pub(super) fn moves(&mut self, subject: &str, finding: impl Into<String>) {
        self.moves.add(subject, finding.into());
    }

    /// Adds something that the operator must do or decide.
    pub(super) fn chore(&mut self, subject: &str, finding: impl Into<String>) {
        self.chores.add(subject, finding.into());
    }

    /// Adds something that the operator should know.
    pub(super) fn note(&mut self, subject: &str, finding: impl Into<String>) {
        self.notes.add(subject, finding.into());
    }

    pub(super) fn chores_text(&self) -> String {
        self.chores.section("Needs a hand")
    }

    pub(super) fn text(&self) -> String {
        self.moves.section("Will move") + &self.chores_text() + &self.notes.section("Good to know")
    }
}

/// Returns a title with its lines, or nothing if there are no lines.
pub(super) fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| format!("  {}\n", escape_line(&line))).collect();
    if lines.is_empty() { lines } else { format!("\n{}:\n{lines}", escape_line(title)) }
}
