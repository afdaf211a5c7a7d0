//! Access to standard output, the terminal, the environment and the clock.
//!
//! Any text can come from an image, a container or another user. So every function here escapes
//! control codes before they reach a terminal. The exception is [`write()`].

use std::env;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use jiff::tz::TimeZone;
use skep_common::terminal::escape_lines;
use skep_proto::model::Moment;
use skep_proto::model::moment::millis;

use super::error;
use super::format::progress::{ProgressOutput, Screen};

/// One of the two output streams of this program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sink {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

/// Writes a text to standard output.
///
/// # Errors
/// If the output cannot be written. For a broken pipe, the error has no message.
pub fn print(text: &str) -> anyhow::Result<()> {
    write(Sink::Out, escape_lines(text).as_bytes())
}

/// Same as [`print()`], but a pipe or a file gets the exact text. Use it for output that scripts
/// read, such as the result of a template.
///
/// # Errors
/// Same as [`print()`].
pub(crate) fn print_exact(text: &str) -> anyhow::Result<()> {
    if io::stdout().is_terminal() { print(text) } else { write(Sink::Out, text.as_bytes()) }
}

/// Shows new lines in a progress display on standard output.
///
/// # Errors
/// Same as [`print()`].
pub fn draw_progress(screen: &mut Screen, lines: &[String]) -> anyhow::Result<()> {
    write(Sink::Out, screen.draw(lines).as_bytes())
}

/// Writes a line to standard error, for messages that are not part of the result.
///
/// # Errors
/// Same as [`print()`].
pub(crate) fn print_to_stderr(text: &str) -> anyhow::Result<()> {
    prompt(&format!("{text}\n"))
}

/// Writes a question to standard error, without a line break.
///
/// # Errors
/// Same as [`print()`].
pub(crate) fn prompt(text: &str) -> anyhow::Result<()> {
    write(Sink::Err, escape_lines(text).as_bytes())
}

/// Writes bytes to an output stream, with their control codes. Use it only for the streams of a
/// program, for archives, and for Skep's own codes. Flushes the bytes immediately, because users
/// watch logs and progress live.
///
/// # Errors
/// Same as [`print()`].
pub(crate) fn write(sink: Sink, bytes: &[u8]) -> anyhow::Result<()> {
    let written = match sink {
        Sink::Out => put(&mut io::stdout().lock(), bytes),
        Sink::Err => put(&mut io::stderr().lock(), bytes),
    };
    match written {
        Err(gone) if gone.kind() == ErrorKind::BrokenPipe => Err(error::silent()),
        other => other.context("write the output"),
    }
}

fn put(to: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}

/// Returns the style of the progress display for standard output. On a terminal, new lines replace
/// the old lines. In a file or pipe, new lines are appended.
pub fn progress_output() -> ProgressOutput {
    progress_output_on(Sink::Out)
}

/// Returns the style of the progress display for an output stream.
pub(crate) fn progress_output_on(sink: Sink) -> ProgressOutput {
    let width = match sink {
        Sink::Out => width(),
        Sink::Err => width_of(&io::stderr()),
    };
    width.map_or(ProgressOutput::Plain, ProgressOutput::Terminal)
}

/// Returns the width of the terminal on standard output, or 0 if the width is unknown. Returns
/// `None` if standard output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    width_of(&io::stdout())
}

fn width_of(stream: &(impl IsTerminal + AsFd)) -> Option<usize> {
    let is_terminal = stream.is_terminal();
    is_terminal.then(|| rustix::termios::tcgetwinsize(stream).map_or(0, |size| size.ws_col.into()))
}

/// Returns the time zone from the variable `TZ`, or the time zone of this machine if `TZ` is not
/// set.
pub(crate) fn zone() -> TimeZone {
    TimeZone::system()
}

/// Returns the current time of this machine's clock.
pub(crate) fn now() -> Moment {
    Moment(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis))
}

/// Returns a variable of the client's environment.
pub(crate) fn client_variable(name: &str) -> Option<String> {
    env::var(name).ok()
}
