//! Replaces the previous lines of the progress display by the new lines.

use std::collections::BTreeSet;

use skep_common::terminal::is_control;

use super::lines::{COUNTDOWN, has_bar};
use crate::format::units::ellipsis;

/// Indentation of the continuation lines of a wrapped line.
const INDENT: &str = "     ";

/// Kind of output that the progress is written to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ProgressOutput {
    /// A terminal and its width in columns. The width is 0 if it is unknown. New lines replace the
    /// previous lines.
    Terminal(usize),
    /// A file or pipe. New lines are added at the end, without progress bars.
    Plain,
}

/// The progress display. It remembers the lines that are currently shown.
#[derive(Debug)]
pub struct Screen {
    target: ProgressOutput,
    drawn: Vec<String>,
}

impl Screen {
    /// Creates a display without any lines.
    pub fn new(target: ProgressOutput) -> Self {
        Self { target, drawn: Vec::new() }
    }

    /// Returns the text to print so that the display shows `lines`. The text is empty if nothing
    /// has changed.
    ///
    /// After the text is printed, the cursor is at the start of the line below the display. So an
    /// error message or a prompt can follow.
    pub(crate) fn draw(&mut self, lines: &[String]) -> String {
        match self.target {
            ProgressOutput::Terminal(columns) => self.redraw(lines, columns),
            ProgressOutput::Plain => self.append(lines),
        }
    }

    fn redraw(&mut self, lines: &[String], columns: usize) -> String {
        let lines = fitted(lines, columns);
        if lines == self.drawn {
            return String::new();
        }
        let mut out = up(self.drawn.len());
        for (index, line) in lines.iter().enumerate() {
            // Skips unchanged lines, because rewriting them makes a slow terminal flicker.
            if self.drawn.get(index) == Some(line) {
                out.push('\n');
            } else {
                out.push_str(&format!("\r\x1b[2K{line}\n"));
            }
        }
        if lines.len() < self.drawn.len() {
            out.push_str("\x1b[J");
        }
        self.drawn = lines;
        out
    }

    /// Returns the new lines to append to a file or pipe. Omits progress bars and empty slots, and
    /// writes the countdown only once.
    fn append(&mut self, lines: &[String]) -> String {
        let useful: Vec<String> = lines.iter().filter(|line| !has_bar(line) && !is_empty_slot(line)).cloned().collect();
        let new = useful.iter().filter(|line| !self.drawn.iter().any(|drawn| is_repeated(drawn, line)));
        let out = new.map(|line| clip(line, 0) + "\n").collect();
        self.drawn = useful;
        out
    }
}

/// Returns whether the line contains only the label of a slot, because the slot has no task.
fn is_empty_slot(line: &str) -> bool {
    line.trim_start().strip_suffix(':').is_some_and(|label| !label.contains(' '))
}

fn is_repeated(drawn: &str, line: &str) -> bool {
    drawn == line || (drawn.starts_with(COUNTDOWN) && line.starts_with(COUNTDOWN))
}

fn up(lines: usize) -> String {
    if lines == 0 { String::new() } else { format!("\x1b[{lines}A") }
}

/// Fits the lines to the terminal width. The first line with a given error message is wrapped, so
/// that the whole message is visible. Further lines with the same message are truncated. Lines with
/// a progress bar are always truncated.
fn fitted(lines: &[String], columns: usize) -> Vec<String> {
    let mut known = BTreeSet::new();
    let mut fitted = Vec::new();
    for line in lines {
        let is_new = line.split_once(": ").is_none_or(|(_, reason)| known.insert(reason));
        if is_new && !has_bar(line) {
            fitted.extend(wrapped(line, columns));
        } else {
            let line = clip(line, 0);
            fitted.push(if columns == 0 { line } else { ellipsis(&line, columns.saturating_sub(1)) });
        }
    }
    fitted
}

/// Breaks a line between words, so that each part is shorter than the width of the terminal.
fn wrapped(line: &str, columns: usize) -> Vec<String> {
    let most = columns.saturating_sub(1);
    // Does not break the line if the terminal is very narrow or its width is unknown.
    if line.chars().count() <= most || most <= 2 * INDENT.len() {
        return vec![clip(line, columns)];
    }
    let (mut parts, mut part) = (Vec::new(), String::new());
    for word in line.split(' ') {
        let length = part.chars().count();
        if length > INDENT.len() && length + 1 + word.chars().count() > most {
            parts.push(clip(&part, columns));
            part = INDENT.to_owned();
        } else if length > 0 {
            part.push(' ');
        }
        part.push_str(word);
    }
    parts.push(clip(&part, columns));
    parts
}

/// Truncates a line so that it is shorter than the terminal width. A line that fills the whole
/// width would wrap. Does not truncate if the width is unknown (0).
///
/// Replaces control characters by spaces, because a control character in an error text could move
/// the cursor.
fn clip(line: &str, columns: usize) -> String {
    let most = if columns == 0 { usize::MAX } else { columns.saturating_sub(1) };
    line.chars().take(most).map(|letter| if is_control(letter) { ' ' } else { letter }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(screen: &mut Screen, lines: &[&str]) -> String {
        screen.draw(&lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn new_progress_lines_replace_the_previous_lines_on_a_terminal() {
        let mut screen = Screen::new(ProgressOutput::Terminal(80));
        assert_eq!(draw(&mut screen, &["head 0", "1/1:"]), "\r\x1b[2Khead 0\n\r\x1b[2K1/1:\n");
        assert_eq!(draw(&mut screen, &["head 0", "1/1:"]), "");
        assert_eq!(draw(&mut screen, &["head 0", "1/1: new"]), "\x1b[2A\n\r\x1b[2K1/1: new\n");
        assert_eq!(draw(&mut screen, &["head 1", "1/1: new", "verify"]), "\x1b[2A\r\x1b[2Khead 1\n\n\r\x1b[2Kverify\n");
        assert_eq!(draw(&mut screen, &["head 2"]), "\x1b[3A\r\x1b[2Khead 2\n\x1b[J");
    }

    #[test]
    fn progress_lines_are_shorter_than_the_terminal_width() {
        let mut screen = Screen::new(ProgressOutput::Terminal(5));
        assert_eq!(draw(&mut screen, &["1234567"]), "\r\x1b[2K1234\n");
        assert_eq!(draw(&mut Screen::new(ProgressOutput::Terminal(0)), &["a\x1b[1mb"]), "\r\x1b[2Ka [1mb\n");
    }

    #[test]
    fn repeated_error_is_shortened_to_one_line() {
        let why = "no suitable node: one does not satisfy node.labels.zone==a";
        let lines = ["1/2", "2/2"].map(|slot| format!("{slot}: {why}"));
        let wanted = [
            "1/2: no suitable node: one does not",
            "     satisfy node.labels.zone==a",
            "2/2: no suitable node: one does not sa…",
        ];
        assert_eq!(fitted(&lines, 40), wanted);
        assert_eq!(fitted(&lines, 0), lines, "the width is unknown");
    }

    #[test]
    fn piped_output_does_not_repeat_unchanged_progress_lines() {
        let mut screen = Screen::new(ProgressOutput::Plain);
        assert_eq!(
            draw(&mut screen, &["overall progress: 0 out of 1 tasks", "1/1:"]),
            "overall progress: 0 out of 1 tasks\n"
        );
        let bar = format!("1/1: new       [=>{}]", " ".repeat(49));
        assert_eq!(draw(&mut screen, &["overall progress: 0 out of 1 tasks", &bar]), "");
        let failed = ["overall progress: 0 out of 1 tasks", "1/1: no suitable node [a > b]"];
        assert_eq!(draw(&mut screen, &failed), "1/1: no suitable node [a > b]\n");
        assert_eq!(draw(&mut screen, &[COUNTDOWN, &bar]), format!("{COUNTDOWN}\n"));
        assert_eq!(draw(&mut screen, &[&format!("{COUNTDOWN}4 seconds")]), "");
        assert_eq!(draw(&mut screen, &["verify: Service web converged"]), "verify: Service web converged\n");
    }
}
