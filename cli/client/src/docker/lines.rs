//! Reads a stream of JSON objects, one on each line.

use anyhow::{Context, bail};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

/// Maximum length of a line in bytes. A longer line is an error.
const LINE_BYTES_MAX: usize = 16 << 20;

/// A stream of JSON objects from the daemon.
#[derive(Debug)]
pub struct JsonLines {
    body: Incoming,
    buffer: Vec<u8>,
}

impl JsonLines {
    /// Creates a stream of the JSON objects in this body.
    pub(super) fn new(body: Incoming) -> Self {
        Self { body, buffer: Vec::new() }
    }

    /// Waits for the next object. Returns `None` after the last one.
    ///
    /// # Errors
    /// If the connection breaks, or if an object has an unexpected form.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> anyhow::Result<Option<T>> {
        loop {
            if let Some(line) = take_line(&mut self.buffer) {
                return serde_json::from_slice(&line).context("read the daemon's answer").map(Some);
            }
            if self.buffer.len() > LINE_BYTES_MAX {
                bail!("read the daemon's answer: a line has more than {LINE_BYTES_MAX} bytes");
            }
            match self.body.frame().await {
                Some(frame) => {
                    let frame = frame.context(match crate::context::token() {
                        Some(_) => "get the rest of the answer; is the token still valid, and does the manager run?",
                        None => "get the rest of the daemon's answer; does the daemon still run?",
                    })?;
                    self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                }
                None if self.buffer.iter().all(u8::is_ascii_whitespace) => return Ok(None),
                None => self.buffer.push(b'\n'),
            }
        }
    }
}

/// Removes the first complete line from the buffer and returns it. Skips empty lines.
fn take_line(buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
    loop {
        let end = buffer.iter().position(|byte| *byte == b'\n')?;
        let line: Vec<u8> = buffer.drain(..=end).collect();
        if !line.iter().all(u8::is_ascii_whitespace) {
            return Some(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_incomplete_lines_are_not_returned() {
        let mut buffer = b"\r\n{\"a\":1}\r\n\n{\"b\"".to_vec();
        assert_eq!(take_line(&mut buffer), Some(b"{\"a\":1}\r\n".to_vec()));
        assert_eq!(take_line(&mut buffer), None);
        assert_eq!(buffer, b"{\"b\"");
    }
}
