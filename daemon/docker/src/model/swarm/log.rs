//! Formats the log lines of services and tasks for Docker's clients.

use std::collections::BTreeMap;

use skep_api::json::parts::{id_text, nanos};
use skep_proto::pb;

use crate::error::HttpError;
use crate::model::{OutputStream, frame_header};
use crate::request::{Query, parse_event_time, rfc3339_fixed};

/// Maximum total size in bytes of the incomplete lines that one request may buffer. Above this
/// limit, a line is sent in several parts.
const UNFINISHED_BYTES_MAX: usize = 1 << 20;

/// The log lines that a client wants, and their format.
#[derive(Debug)]
pub(crate) struct ServiceLogFormat {
    /// The options for the managers.
    pub(crate) options: pb::LogOptions,
    /// Whether stdout and stderr are multiplexed in frames. Terminal output has no frames.
    pub(crate) has_frames: bool,
    /// Lines after this time, in Unix nanoseconds, are left out.
    pub(crate) until_ns: Option<u64>,
    has_timestamps: bool,
    has_details: bool,
    service_id: String,
    /// Buffered lines whose last part has not arrived yet, keyed by `(task id, is_stderr)`.
    unfinished: BTreeMap<(Vec<u8>, bool), Vec<u8>>,
}

impl ServiceLogFormat {
    /// Reads the query of a request for the logs of a service or of one of its tasks.
    ///
    /// # Errors
    /// If a time is invalid, or if the client selects neither standard output nor standard error.
    pub(crate) fn new(query: &Query, service_id: String, spec: Option<&pb::TaskSpec>) -> Result<Self, HttpError> {
        let options = pb::LogOptions {
            follow: query.flag("follow"),
            // As in Docker, a value that is not a number selects all lines.
            tail: query.text("tail").parse().unwrap_or(-1),
            since: parse_event_time(query.text("since"))?.unwrap_or(0) / 1_000_000,
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
        };
        if !options.stdout && !options.stderr {
            return Err(HttpError::invalid("Bad parameters: you must choose at least one stream"));
        }
        Ok(Self {
            options,
            has_frames: !spec.and_then(|spec| spec.container.as_ref()).is_some_and(|container| container.tty),
            until_ns: parse_event_time(query.text("until"))?.filter(|until| *until != 0),
            has_timestamps: query.flag("timestamps"),
            has_details: query.flag("details"),
            service_id,
            unfinished: BTreeMap::new(),
        })
    }

    /// Formats log lines for the client. A line that arrives in parts is joined into one frame,
    /// because the `docker` command prints the task name before each frame.
    pub(crate) fn lines(&mut self, lines: &[pb::LogLine]) -> Vec<u8> {
        let (mut bytes, until_ns) = (Vec::new(), self.until_ns);
        for line in lines.iter().filter(|line| until_ns.is_none_or(|until| nanos(line.at) <= until)) {
            let source = (line.task.clone(), line.stderr);
            let mut text = self.unfinished.remove(&source).unwrap_or_else(|| self.prefix(line).into_bytes());
            text.extend_from_slice(&line.data);
            if !line.partial {
                text.push(b'\n');
            } else if text.len() + self.unfinished.values().map(Vec::len).sum::<usize>() <= UNFINISHED_BYTES_MAX {
                self.unfinished.insert(source, text);
                continue;
            }
            bytes.extend(self.frame(stream_of(line.stderr), &text));
        }
        bytes
    }

    /// Formats the buffered lines that were never completed.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        let lines = std::mem::take(&mut self.unfinished).into_iter();
        lines.flat_map(|((_, stderr), text)| self.frame(stream_of(stderr), &[&text[..], b"\n"].concat())).collect()
    }

    /// Returns the text before a line. The details contain ids, which the `docker` command needs to
    /// print the task name.
    fn prefix(&self, line: &pb::LogLine) -> String {
        let mut prefix = String::new();
        if self.has_timestamps {
            prefix = format!("{} ", rfc3339_fixed(nanos(line.at)));
        }
        if self.has_details {
            let (node, service, task) = (id_text(&line.node), &self.service_id, id_text(&line.task));
            prefix += &format!(
                "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task} "
            );
        }
        prefix
    }

    /// Formats an error message that tells the client why the log is incomplete. The client exits
    /// with an error after this message.
    pub(crate) fn error(&self, reason: &str) -> Vec<u8> {
        self.frame(OutputStream::DaemonError, format!("Error grabbing logs: {reason}\n").as_bytes())
    }

    fn frame(&self, stream: OutputStream, text: &[u8]) -> Vec<u8> {
        if self.has_frames { [&frame_header(stream, text.len())[..], text].concat() } else { text.to_vec() }
    }
}

fn stream_of(is_stderr: bool) -> OutputStream {
    if is_stderr { OutputStream::Stderr } else { OutputStream::Stdout }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_can_include_a_timestamp_and_details() {
        let query = Query::parse("stderr=1&details=1&timestamps=1&until=2");
        let mut format = ServiceLogFormat::new(&query, "s".into(), None).unwrap();
        let line = |at| pb::LogLine { at, stderr: true, data: "hi".into(), ..Default::default() };
        let bytes = format.lines(&[line(1_000), line(3_000)]);
        let text = "1970-01-01T00:00:01.000000000Z \
                    com.docker.swarm.node.id=,com.docker.swarm.service.id=s,com.docker.swarm.task.id= hi\n";
        assert_eq!(bytes, [&frame_header(OutputStream::Stderr, text.len())[..], text.as_bytes()].concat());
    }

    #[test]
    fn partial_log_lines_are_joined_into_one_frame() {
        let mut format = ServiceLogFormat::new(&Query::parse("stdout=1&timestamps=1"), "s".into(), None).unwrap();
        let part = |task, data: &str, partial| pb::LogLine {
            task: vec![task],
            data: data.to_owned().into(),
            partial,
            ..Default::default()
        };
        let frame = |text: &str| {
            let text = format!("{} {text}", rfc3339_fixed(0));
            [&frame_header(OutputStream::Stdout, text.len())[..], text.as_bytes()].concat()
        };
        assert_eq!(format.lines(&[part(1, "a", true), part(2, "b", false), part(3, "c", true)]), frame("b\n"));
        assert_eq!(format.lines(&[part(1, "d", true), part(1, "", false)]), frame("ad\n"));
        assert_eq!(format.finish(), frame("c\n"));
        assert!(format.lines(&[part(1, &"x".repeat(UNFINISHED_BYTES_MAX), true)]).len() > UNFINISHED_BYTES_MAX);
    }
}
