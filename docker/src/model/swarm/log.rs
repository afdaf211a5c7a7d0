//! Formats the log lines of services and tasks for Docker's clients.

use skep_proto::pb;

use super::parts::{id_text, nanos};
use crate::error::HttpError;
use crate::model::{OutputStream, frame_header};
use crate::request::{Query, parse_event_time, rfc3339_fixed};

/// The log lines that a client wants, and their format.
#[derive(Debug)]
pub(crate) struct ServiceLogFormat {
    /// The options for the managers.
    pub(crate) options: pb::LogOptions,
    /// Whether the two output streams are sent in frames. The output of a terminal has no frames.
    pub(crate) has_frames: bool,
    /// Lines after this time, in Unix nanoseconds, are left out.
    pub(crate) until_ns: Option<u64>,
    has_timestamps: bool,
    has_details: bool,
    service_id: String,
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
        })
    }

    /// Formats log lines for the client. The details of each line contain ids, which the `docker`
    /// command needs to print the task name.
    pub(crate) fn lines(&self, lines: &[pb::LogLine]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for line in lines.iter().filter(|line| self.until_ns.is_none_or(|until| nanos(line.at) <= until)) {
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
            let end: &[u8] = if line.partial { b"" } else { b"\n" };
            let stream = if line.stderr { OutputStream::Stderr } else { OutputStream::Stdout };
            bytes.extend(self.frame(stream, &[prefix.as_bytes(), &line.data[..], end].concat()));
        }
        bytes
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_begins_with_a_timestamp_and_source_ids() {
        let query = Query::parse("stderr=1&details=1&timestamps=1&until=2");
        let format = ServiceLogFormat::new(&query, "s".into(), None).unwrap();
        let line = |at| pb::LogLine { at, stderr: true, data: "hi".into(), ..Default::default() };
        let bytes = format.lines(&[line(1_000), line(3_000)]);
        let text = "1970-01-01T00:00:01.000000000Z \
                    com.docker.swarm.node.id=,com.docker.swarm.service.id=s,com.docker.swarm.task.id= hi\n";
        assert_eq!(bytes, [&frame_header(OutputStream::Stderr, text.len())[..], text.as_bytes()].concat());
    }
}
