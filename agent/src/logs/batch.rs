//! Batches log lines into messages, and parses the options of a log subscription.

use skep_proto::model::{Moment, NodeId, TaskId};
use skep_proto::pb;

use crate::sys::{LogLine, LogOptions};

/// Maximum number of lines in one message.
pub const LINES_MAX: usize = 256;

/// Soft limit for the size of a message in bytes: the last line that is added may exceed it.
/// Messages are kept small, because managers copy each message that they forward.
pub const BYTES_MAX: usize = 256 << 10;

/// The lines of the next message.
#[derive(Debug, Default)]
pub struct LineBatch {
    lines: Vec<pb::LogLine>,
    bytes: usize,
}

impl LineBatch {
    /// Adds a line.
    pub fn push(&mut self, node: NodeId, task: TaskId, line: LogLine) {
        self.bytes += line.data.len();
        self.lines.push(pb::LogLine {
            task: task.to_bytes(),
            node: node.to_bytes(),
            at: line.at.0,
            stderr: line.stderr,
            data: line.data.into(),
            partial: line.partial,
        });
    }

    /// Returns whether the batch must be sent before more lines are added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lines.len() >= LINES_MAX || self.bytes >= BYTES_MAX
    }

    /// Returns whether the batch contains no lines.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Returns the message and empties the batch.
    pub fn take(&mut self, subscription: &[u8]) -> pb::PublishRequest {
        self.bytes = 0;
        let lines = std::mem::take(&mut self.lines);
        pb::PublishRequest { subscription: subscription.to_vec(), lines, ..pb::PublishRequest::default() }
    }
}

/// Reads the options of a subscription. If neither standard output nor standard error is selected,
/// the result selects both.
#[must_use]
pub fn options(message: Option<pb::LogOptions>) -> LogOptions {
    let message = message.unwrap_or_else(|| pb::LogOptions { tail: -1, ..pb::LogOptions::default() });
    let both = !message.stdout && !message.stderr;
    LogOptions {
        follow: message.follow,
        tail: u64::try_from(message.tail).ok(),
        since: Moment(message.since),
        stdout: message.stdout || both,
        stderr: message.stderr || both,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(length: usize) -> LogLine {
        LogLine { at: Moment(1), stderr: false, data: vec![b'x'; length], partial: false }
    }

    #[test]
    fn log_batch_is_limited_by_lines_and_by_bytes() {
        let mut batch = LineBatch::default();
        for _ in 0..LINES_MAX {
            assert!(!batch.is_full());
            batch.push(NodeId::new(1), TaskId::new(2), line(1));
        }
        assert!(batch.is_full());
        assert_eq!(batch.take(b"s").lines.len(), LINES_MAX);
        assert!(batch.is_empty() && !batch.is_full());
        batch.push(NodeId::new(1), TaskId::new(2), line(BYTES_MAX));
        assert!(batch.is_full());
    }

    #[test]
    fn default_log_options_select_all_lines() {
        let read = options(Some(pb::LogOptions { tail: -1, ..pb::LogOptions::default() }));
        assert_eq!((read.tail, read.stdout, read.stderr), (None, true, true));
        let read = options(Some(pb::LogOptions { tail: 0, stderr: true, ..pb::LogOptions::default() }));
        assert_eq!((read.tail, read.stdout, read.stderr), (Some(0), false, true));
        assert_eq!(options(None).tail, None);
    }
}
