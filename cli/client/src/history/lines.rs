//! Searches the past lines of services.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use clap::Args;
use regex::bytes::{Regex, RegexBuilder};
use skep_proto::model::history::{CONTEXT_MAX, MS_NS, TAIL_MAX};
use skep_proto::pb;

use super::{client, print_warnings, require_all_nodes, time_of};
use crate::connect::Daemon;
use crate::error::usage;
use crate::log::{formatted_line, sink};
use crate::output::{Sink, write};

/// A tail drops its older lines when it holds so many.
const HELD_LINES_MAX: usize = 100_000;

/// Finds the colors and the last carriage return of a line, as the nodes do in a search of the history.
static UNSEEN: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\x1b\[[0-9;]*m|\r$").expect("the pattern is valid"));

/// The flags of `service logs` and `stack logs` that search the history.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SearchFlags {
    /// Show logs until a time, which is written as for --since
    #[arg(long = "until", value_name = "TIME")]
    pub(crate) end: Option<String>,
    /// Show only lines that match this regular expression
    #[arg(long, value_name = "REGEX")]
    grep: Option<String>,
    /// Let --grep ignore the case of letters
    #[arg(short, long, requires = "grep")]
    ignore_case: bool,
    /// Also show this number of the task's lines after each match
    #[arg(short = 'A', long, value_name = "LINES", requires = "grep", conflicts_with = "follow", value_parser = context_lines())]
    after_context: Option<u32>,
    /// Also show this number of the task's lines before each match
    #[arg(short = 'B', long, value_name = "LINES", requires = "grep", conflicts_with = "follow", value_parser = context_lines())]
    before_context: Option<u32>,
    /// Also show this number of the task's lines before and after each match
    #[arg(short = 'C', long = "context-lines", value_name = "LINES", requires = "grep", conflicts_with = "follow", value_parser = context_lines())]
    around: Option<u32>,
    /// Show only the lines of this node
    #[arg(long, value_name = "NODE", conflicts_with = "follow")]
    node: Option<String>,
    /// Show only the lines of this revision of the stack
    #[arg(long, value_name = "NUMBER", conflicts_with = "follow", value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
}

fn context_lines() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(..=i64::from(CONTEXT_MAX))
}

/// How the lines look.
pub(crate) struct LineStyle<'a> {
    pub(crate) timestamps: bool,
    pub(crate) prefix: &'a mut (dyn FnMut(&pb::LogSource) -> String + Send),
}

impl SearchFlags {
    /// Returns whether a command with these options reads the history, and not only the logs of existing tasks.
    pub(crate) fn reads_history(&self, options: pb::LogOptions) -> bool {
        !options.follow && (options.since != 0 || *self != Self::default())
    }

    /// Returns the pattern for lines that this program filters itself.
    pub(crate) fn pattern(&self) -> anyhow::Result<Option<Regex>> {
        let compile = |text: &String| {
            let mut builder = RegexBuilder::new(text);
            builder.case_insensitive(self.ignore_case).build().or_else(|_| builder.unicode(false).build()).map_err(|error| {
                let error = error.to_string();
                let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
                usage(format!(
                    "failed to use the pattern {text:?}: {reason}; it is a regular expression, so put a backslash before ( [ * + ? and ."
                ))
            })
        };
        self.grep.as_ref().map(compile).transpose()
    }

    /// Prints the lines of `target`.
    pub(crate) async fn print(
        &self,
        daemon: &Daemon,
        target: pb::HistoryQuery,
        options: pb::LogOptions,
        style: LineStyle<'_>,
    ) -> anyhow::Result<()> {
        self.pattern()?;
        let tail = usize::try_from(options.tail).ok();
        let mut query = pb::HistoryQuery {
            since: options.since,
            until: time_of(self.end.as_deref())?,
            node: self.node.clone().unwrap_or_default(),
            tail: u32::try_from(options.tail).ok().filter(|tail| *tail <= TAIL_MAX).map_or(0, |tail| tail.max(1)),
            revision: self.revision.unwrap_or(0),
            pattern: self.grep.clone().unwrap_or_default(),
            ignore_case: self.ignore_case,
            before: self.before_context.or(self.around).unwrap_or(0),
            after: self.after_context.or(self.around).unwrap_or(0),
            ..target
        };
        // With context, a tail counts matches. The nodes would count all lines.
        let before = query.before;
        if before + query.after > 0 {
            query.tail = 0;
        }
        let mut pages = client(daemon).list_past_lines(query).await?.into_inner();
        let mut prefixes = Vec::new();
        let (mut held, mut lacks_node) = (Vec::new(), false);
        let shown = |prefixes: &[String], line: &pb::PastLine| {
            let prefix = prefixes.get(line.source as usize).map_or("", String::as_str);
            (sink(line.stderr), formatted_line(style.timestamps.then_some(line.time_ns / MS_NS), prefix, &line.data))
        };
        while let Some(page) = pages.message().await? {
            print_warnings(&page)?;
            lacks_node |= page.lacks_node;
            prefixes.extend(page.sources.into_iter().map(|source| (style.prefix)(&source.into())));
            held.extend(page.lines);
            match tail {
                None => write_lines(held.drain(..).map(|line| shown(&prefixes, &line)))?,
                Some(most) if held.len() > HELD_LINES_MAX.max(most.saturating_mul(2)) => {
                    keep_last(&mut held, most, before)
                }
                Some(_) => {}
            }
        }
        keep_last(&mut held, tail.unwrap_or(0), before);
        write_lines(held.iter().map(|line| shown(&prefixes, line)))?;
        require_all_nodes(lacks_node)
    }
}

/// Returns whether a line matches as it was written, or as a terminal shows it.
pub(crate) fn matches(pattern: &Regex, line: &[u8]) -> bool {
    pattern.is_match(line) || pattern.is_match(&UNSEEN.replace_all(line, &b""[..]))
}

/// Keeps the last `count` matches, the lines after them, and `before` lines of the same task before each.
fn keep_last(lines: &mut Vec<pb::PastLine>, mut count: usize, before: u32) {
    let mut wanted = BTreeMap::<u32, u32>::new();
    lines.reverse();
    lines.retain(|line| {
        let left = wanted.entry(line.source).or_default();
        let is_kept = count > 0 || *left > 0;
        *left = left.saturating_sub(1);
        if count > 0 && !line.is_context {
            count -= 1;
            *left = before;
        }
        is_kept
    });
    lines.reverse();
}

/// Writes lines with one system call for each run on the same stream.
fn write_lines(lines: impl Iterator<Item = (Sink, Vec<u8>)>) -> anyhow::Result<()> {
    let mut run = (Sink::Out, Vec::new());
    for (sink, line) in lines {
        if sink == run.0 {
            run.1.extend(line);
        } else {
            let (sink, bytes) = std::mem::replace(&mut run, (sink, line));
            write(sink, &bytes)?;
        }
    }
    write(run.0, &run.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_counts_matches_and_keeps_their_context() {
        // Capitals match, and `x` is a line of another task.
        let line = |letter: u8| pb::PastLine {
            source: u32::from(letter == b'x'),
            is_context: letter.is_ascii_lowercase(),
            data: vec![letter],
            ..Default::default()
        };
        for (count, before, kept) in [(0, 2, ""), (1, 0, "Fg"), (1, 2, "deFg"), (2, 1, "aBcdxeFg")] {
            let mut lines = b"aBcdxeFg".map(line).to_vec();
            keep_last(&mut lines, count, before);
            assert_eq!(Vec::from_iter(lines.iter().map(|line| line.data[0])), kept.as_bytes());
        }
    }
}
