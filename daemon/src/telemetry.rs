//! The daemon's log on standard error, as text for people or as JSON for programs.

use std::io::{self, Write};

use clap::ValueEnum;
use skep_common::terminal::escape_line;
use tracing_subscriber::EnvFilter;

/// Format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// One readable line for each event.
    Text,
    /// One JSON object for each event.
    Json,
}

/// Sets up logging for the whole process. The environment variable `SKEP_LOG` sets the filter, for
/// example `skep_manager=debug`. The default is `info`.
pub(crate) fn install(format: LogFormat) {
    // rustls warns about harmless habits of clients, so any stranger could fill the log.
    let filter = EnvFilter::try_from_env("SKEP_LOG").unwrap_or_else(|_| EnvFilter::new("info,rustls=error"));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| EscapedEvents(io::stderr()));
    match format {
        LogFormat::Text => builder.with_ansi(false).init(),
        LogFormat::Json => builder.json().init(),
    }
}

/// Escapes the control codes in events, whose fields can come from images and users. Each write
/// must be one event. So a field cannot add a line to the log, either.
struct EscapedEvents<W>(W);

impl<W: Write> Write for EscapedEvents<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = escape_line(String::from_utf8_lossy(event).trim_end_matches('\n')) + "\n";
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_one_line_without_control_codes() {
        let mut log = EscapedEvents(Vec::new());
        log.write_all("user=\x1b[2J\u{9b}\nINFO forged\n".as_bytes()).unwrap();
        assert_eq!(String::from_utf8(log.0).unwrap(), "user=\\u001b[2J\\u009b\\nINFO forged\n");
    }
}
