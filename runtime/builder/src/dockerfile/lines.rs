//! Splits a Dockerfile into directives and logical lines with their heredocs.

use std::iter::Peekable;
use std::str::Lines;

use skep_image_reference::ImageReference;
use skep_wire::build::expand::shell_words;

use super::words::{first_word, unquote};
use super::{DockerfileError, LineRange, quoted};

/// The lines between `<<NAME` and `NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Heredoc {
    /// The word that opens the heredoc, such as `<<-"EOF"`.
    pub(crate) marker: String,
    pub(crate) name: String,
    /// Whether the name has no quotes, so that `COPY` expands variables.
    pub(crate) expands: bool,
    strips_tabs: bool,
    body: String,
}

impl Heredoc {
    fn open(marker: &str) -> Option<Self> {
        let rest = marker.trim_start_matches(|it: char| it.is_ascii_digit()).strip_prefix("<<")?;
        let word = rest.strip_prefix('-').unwrap_or(rest).trim_start();
        if word.is_empty() || word.contains('<') {
            return None;
        }
        let (expands, strips_tabs) = (!word.contains(['"', '\'']), rest.starts_with('-'));
        Some(Self { marker: marker.to_owned(), name: unquote(word, '\\'), expands, strips_tabs, body: String::new() })
    }

    fn strip<'a>(&self, line: &'a str) -> &'a str {
        if self.strips_tabs { line.trim_start_matches('\t') } else { line }
    }

    /// Returns the text, without the tabs that `<<-` removes.
    pub(crate) fn content(&self) -> String {
        self.body.split_inclusive('\n').map(|line| self.strip(line)).collect()
    }

    /// Returns a line followed by its heredocs, as a shell reads them.
    pub(crate) fn join(line: &str, heredocs: &[Self]) -> String {
        heredocs.iter().fold(line.to_owned(), |text, it| text + "\n" + &it.body + &it.name)
    }
}

/// An instruction whose continued lines are joined.
#[derive(Clone)]
pub(super) struct LogicalLine {
    pub(super) text: String,
    pub(super) heredocs: Vec<Heredoc>,
    pub(super) lines: LineRange,
}

pub(super) struct LogicalLines<'a> {
    rest: Peekable<Lines<'a>>,
    /// The number of the line that was read last.
    number: usize,
    pub(super) escape: char,
    /// The place and the value of the directive `check`.
    pub(super) check: Option<(LineRange, &'a str)>,
    /// The last empty line before the end of the last instruction's text.
    pub(super) last_empty: usize,
    /// The comments directly above the last instruction.
    pub(super) comments: Vec<&'a str>,
}

impl<'a> LogicalLines<'a> {
    /// Reads the directives at the start of `text`.
    pub(super) fn new(text: &'a str) -> Result<Self, DockerfileError> {
        let mut reader = Self {
            rest: text.lines().peekable(),
            number: 0,
            check: None,
            last_empty: 0,
            comments: Vec::new(),
            escape: '\\',
        };
        if text.starts_with("#!") {
            reader.physical();
        }
        let mut seen = Vec::new();
        while let Some((name, value)) = reader.rest.peek().and_then(|line| directive(line)) {
            reader.physical();
            let lines = LineRange { start: reader.number, end: reader.number };
            match (name, value) {
                _ if seen.contains(&name) => return Err(lines.error(format!("the directive {name} occurs twice"))),
                ("syntax", _) => check_frontend(first_word(value).0).map_err(|error| lines.error(error.reason))?,
                ("escape", "`") => reader.escape = '`',
                ("escape", "\\") => {}
                ("check", _) => reader.check = Some((lines, value)),
                _ => return Err(lines.error(format!("the escape character must be \\ or `, not {}", quoted(value)))),
            }
            seen.push(name);
        }
        Ok(reader)
    }

    fn physical(&mut self) -> Option<&'a str> {
        let line = self.rest.next()?;
        self.number += 1;
        Some(line.trim_end_matches('\r'))
    }

    /// Returns the next line that is neither empty nor a comment.
    fn significant(&mut self) -> Option<&'a str> {
        loop {
            let line = self.physical()?;
            match line.trim_start().chars().next() {
                None => {
                    self.last_empty = self.number;
                    self.comments.clear();
                }
                Some('#') => self.comments.push(line),
                Some(_) => return Some(line),
            }
        }
    }

    /// Returns the next instruction, or `None` at the end of the file.
    pub(super) fn read(&mut self) -> Result<Option<LogicalLine>, DockerfileError> {
        self.comments.clear();
        let Some(mut line) = self.significant() else { return Ok(None) };
        let comments = std::mem::take(&mut self.comments);
        let (start, escape, mut text) = (self.number, self.escape, String::new());
        while let Some(part) = line.trim_end_matches([' ', '\t']).strip_suffix(escape)
            && !part.ends_with(escape)
        {
            text.push_str(part);
            line = self.significant().unwrap_or_default();
        }
        self.comments = comments;
        let text = (text + line).trim().to_owned();
        let opening = LineRange { start, end: self.number };
        let mut heredocs = open_heredocs(&text);
        for heredoc in &mut heredocs {
            loop {
                let Some(line) = self.physical() else {
                    let name = quoted(&heredoc.name);
                    return Err(
                        opening.error(format!("the heredoc has no end; add a line {name}, without spaces around it"))
                    );
                };
                if heredoc.strip(line) == heredoc.name {
                    break;
                }
                heredoc.body.extend([line, "\n"]);
            }
        }
        let lines = LineRange { start, end: self.number };
        Ok((!text.is_empty()).then_some(LogicalLine { text, heredocs, lines }))
    }
}

pub(super) fn directive(line: &str) -> Option<(&'static str, &str)> {
    let (name, value) = line.trim_start().strip_prefix('#')?.split_once('=')?;
    let name = ["syntax", "escape", "check"].into_iter().find(|it| it.eq_ignore_ascii_case(name.trim()))?;
    Some((name, value.trim())).filter(|(_, value)| !value.is_empty())
}

fn open_heredocs(text: &str) -> Vec<Heredoc> {
    let (mut keyword, mut rest) = first_word(text);
    if keyword.eq_ignore_ascii_case("ONBUILD") {
        (keyword, rest) = first_word(rest);
    }
    let mut heredocs = Vec::new();
    if ["RUN", "COPY", "ADD"].iter().any(|it| it.eq_ignore_ascii_case(keyword)) {
        // In `$((1 << 2))`, the operator is a shift.
        let mut in_arithmetic = false;
        for word in shell_words(rest, Some('\\')) {
            if !in_arithmetic {
                heredocs.extend(Heredoc::open(word));
            }
            in_arithmetic = (in_arithmetic || word.contains("$((")) && !word.contains("))");
        }
    }
    heredocs
}

/// Checks that an image from `# syntax=` or `BUILDKIT_SYNTAX` stands for the Dockerfile language.
///
/// # Errors
/// If the image is another frontend.
pub fn check_frontend(image: &str) -> Result<(), DockerfileError> {
    // Mirrors put their own host and path before the name.
    let path = ImageReference::parse(image).map(|it| format!("/{}", it.path())).unwrap_or_default();
    if path.ends_with("/docker/dockerfile") || path.ends_with("/docker/dockerfile-upstream") {
        return Ok(());
    }
    Err(DockerfileError::of_file(format!(
        "the frontend {} is not supported, because Skep builds only Dockerfiles; use docker/dockerfile:1",
        quoted(image)
    )))
}
