//! The frames that let one connection carry both standard output and standard error.

use skep_runtime::logs::Stream;

use crate::request::ApiVersion;

/// Length of the header of a frame.
pub(crate) const FRAME_HEADER_BYTES: usize = 8;

/// Content type of a stream that has frames.
const MULTIPLEXED: &str = "application/vnd.docker.multiplexed-stream";
/// Content type of a stream without frames. Before API version 1.42, all streams had this type.
const RAW: &str = "application/vnd.docker.raw-stream";

/// An output stream of a program. The values are the numbers of the streams in the frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputStream {
    Stdout = 1,
    Stderr = 2,
    /// An error message that explains why the daemon ends the stream. It is not output of the
    /// program.
    DaemonError = 3,
}

impl From<Stream> for OutputStream {
    fn from(stream: Stream) -> Self {
        match stream {
            Stream::Stdout => Self::Stdout,
            Stream::Stderr => Self::Stderr,
        }
    }
}

/// Returns the header of a frame with `length` bytes of data.
///
/// # Panics
/// If a frame is longer than 4 GiB.
pub(crate) fn frame_header(stream: OutputStream, length: usize) -> [u8; FRAME_HEADER_BYTES] {
    let length = u32::try_from(length).expect("frames are read in small pieces").to_be_bytes();
    [stream as u8, 0, 0, 0, length[0], length[1], length[2], length[3]]
}

/// Returns the content type of attached streams and logs.
pub(crate) fn stream_type(version: ApiVersion, has_frames: bool) -> &'static str {
    if has_frames && version >= ApiVersion(1, 42) { MULTIPLEXED } else { RAW }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_header_contains_the_stream_and_the_length() {
        assert_eq!(frame_header(OutputStream::Stdout, 6), [1, 0, 0, 0, 0, 0, 0, 6]);
        assert_eq!(frame_header(OutputStream::from(Stream::Stderr), 0x0102_0304), [2, 0, 0, 0, 1, 2, 3, 4]);
    }

    #[test]
    fn clients_before_version_1_42_get_the_old_content_type() {
        assert_eq!(stream_type(ApiVersion(1, 51), true), MULTIPLEXED);
        assert_eq!(stream_type(ApiVersion(1, 51), false), RAW);
        assert_eq!(stream_type(ApiVersion(1, 41), true), RAW);
    }
}
