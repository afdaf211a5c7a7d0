//! Defines log lines, and the query that selects lines.

/// The output stream of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A line, or a part of a long line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// Time at which the shim read the line, in Unix milliseconds.
    pub at_ms: u64,
    /// Nanoseconds to add to `at_ms`. Always less than 1,000,000.
    pub rest_ns: u32,
    /// The output stream.
    pub stream: Stream,
    /// The text without the newline.
    pub bytes: Vec<u8>,
    /// True if this record does not end with a newline. Then either the line continues in the next
    /// record of the same stream, or the stream has ended.
    pub partial: bool,
}

impl LogLine {
    /// Returns the time at which the shim read the line, in Unix nanoseconds.
    #[must_use]
    pub fn at_ns(&self) -> u64 {
        self.at_ms.saturating_mul(1_000_000).saturating_add(self.rest_ns.into())
    }
}

/// Selects lines of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogQuery {
    /// Number of lines to read from the end of the log. `None` means all lines.
    pub tail: Option<usize>,
    /// Time of the first line to read, in Unix milliseconds. Earlier lines are ignored. 0 means all
    /// lines.
    pub since_ms: u64,
    /// Time of the last line to read, in Unix milliseconds. 0 means no limit. A reader that waits
    /// for new lines stops at this time.
    pub until_ms: u64,
    /// Whether to wait for new lines until the container ends.
    pub follow: bool,
    /// Whether to include standard output.
    pub stdout: bool,
    /// Whether to include standard error.
    pub stderr: bool,
}

impl Default for LogQuery {
    fn default() -> Self {
        Self { tail: None, since_ms: 0, until_ms: 0, follow: false, stdout: true, stderr: true }
    }
}

impl LogQuery {
    /// Returns whether the query includes this line.
    #[must_use]
    pub fn wants(&self, line: &LogLine) -> bool {
        let stream = match line.stream {
            Stream::Stdout => self.stdout,
            Stream::Stderr => self.stderr,
        };
        stream && line.at_ms >= self.since_ms && (self.until_ms == 0 || line.at_ms <= self.until_ms)
    }

    /// Returns whether a reader at the end of the log must stop instead of waiting for new lines.
    /// `now_ms` is the current time.
    #[must_use]
    pub fn is_over(&self, now_ms: u64) -> bool {
        !self.follow || (self.until_ms != 0 && now_ms > self.until_ms)
    }
}
