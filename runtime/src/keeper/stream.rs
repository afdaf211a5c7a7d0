//! Sends messages and their descriptors over a unix stream.
//!
//! A frame has the length of the JSON text (four bytes), the number of descriptors (one byte), and
//! the text. Datagrams would be simpler, but the records of a large service do not fit into one.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{RecvFlags, SendFlags};

use super::state::{Descriptors, KeeperMessage};
use crate::shim::datagram;

const HEADER_BYTES: usize = 5;

/// Sends one message on a blocking stream.
pub(super) fn send(mut stream: &UnixStream, message: &KeeperMessage, descriptors: &[OwnedFd]) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    let length = u32::try_from(text.len()).map_err(io::Error::other)?;
    let count = u8::try_from(descriptors.len()).map_err(io::Error::other)?;
    let frame = [&length.to_le_bytes()[..], &[count], &text].concat();
    if descriptors.is_empty() {
        return stream.write_all(&frame);
    }
    // The descriptors go with the first byte alone, because a longer write could be partial.
    let descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
    loop {
        match datagram::send(stream, &frame[..1], &descriptors, SendFlags::empty()) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.and_then(|()| stream.write_all(&frame[1..])),
        }
    }
}

/// The bytes and descriptors that have arrived, but belong to no returned message yet.
#[derive(Default)]
pub(super) struct MessageReader {
    bytes: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
}

impl MessageReader {
    /// Returns the next message, or `None` at the end of the stream. The call can be repeated after
    /// the error `WouldBlock`.
    pub(super) fn next(&mut self, stream: impl AsFd) -> io::Result<Option<(KeeperMessage, Descriptors)>> {
        loop {
            while let Some((text, descriptors)) = self.take_frame() {
                if let Ok(message) = serde_json::from_slice(&text[HEADER_BYTES..]) {
                    return Ok(Some((message, descriptors)));
                }
            }
            let mut buffer = [0; 4096];
            let (length, descriptors) = datagram::receive(&stream, &mut buffer, RecvFlags::empty())?;
            if length == 0 {
                return Ok(None);
            }
            self.bytes.extend(&buffer[..length]);
            self.descriptors.extend(descriptors);
        }
    }

    fn take_frame(&mut self) -> Option<(Vec<u8>, Descriptors)> {
        let [length @ .., count] = *self.bytes.first_chunk::<HEADER_BYTES>()?;
        let rest = self.bytes.get(HEADER_BYTES + usize::try_from(u32::from_le_bytes(length)).ok()?..)?.to_vec();
        let mut frame = std::mem::replace(&mut self.bytes, rest);
        frame.truncate(frame.len() - self.bytes.len());
        Some((frame, self.descriptors.drain(..usize::from(count).min(self.descriptors.len())).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keeper::state::KeeperState;

    /// The next version must read this form, because it takes over from a keeper of this version.
    const STATE: [&str; 7] = [
        r#"{"Records":{"network":"n","owner":"o","records":[{"name":"web","addresses":["10.0.0.2"],"has_reverse":true}]}}"#,
        r#""Complete""#,
        r#"{"Instructions":{"a":1}}"#,
        r#"{"Pulse":{"at":{"secs":1,"nanos":0},"next_due":{"secs":2,"nanos":0}}}"#,
        r#"{"Listen":{"container":"c","view":{"networks":[{"id":"n","name":"front"}],"upstreams":"Machine"},"has_overlay":true}}"#,
        r#"{"ApiSocket":[1,2]}"#,
        r#""End""#,
    ];

    #[test]
    fn state_and_descriptors_survive_a_handover() {
        let (near, far) = UnixStream::pair().unwrap();
        let counts = [0, 0, 0, 0, 3, 1, 0];
        (&near).write_all(b"\x08\0\0\0\0\"Future\"").unwrap();
        for (text, count) in STATE.into_iter().zip(counts) {
            let descriptors: Vec<OwnedFd> = (0..count).map(|_| rustix::pipe::pipe().unwrap().0).collect();
            send(&near, &serde_json::from_str(text).unwrap(), &descriptors).unwrap();
        }
        near.shutdown(std::net::Shutdown::Write).unwrap();
        let (mut reader, mut state) = (MessageReader::default(), KeeperState::default());
        while let Some((message, descriptors)) = reader.next(&far).unwrap() {
            state.apply(message, descriptors);
        }
        let copy = state.copy().into_iter().map(|(message, fds)| (serde_json::to_string(&message).unwrap(), fds.len()));
        assert_eq!(Vec::from_iter(copy), Vec::from_iter(STATE.map(str::to_owned).into_iter().zip(counts)));
    }
}
