//! Sends the output of a command to the client, without its secrets.

use std::io;
use std::os::fd::OwnedFd;

use skep_common::mask::{MaskedStream, SecretMask};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

use crate::progress::StepReporter;

/// Programs print these words if the kernel refuses them a device or a connection.
const REFUSALS: [&str; 4] = ["not permitted", "refused", "connect to", "unreachable"];

/// Forwards a stream until it ends, and completes its last line. Returns whether it has one of [`REFUSALS`].
pub(super) async fn forward_output(
    pipe: Option<OwnedFd>,
    is_stderr: bool,
    mask: &SecretMask,
    reporter: &StepReporter,
) -> io::Result<bool> {
    let Some(pipe) = pipe else { return Ok(false) };
    let (mut pipe, mut filter, mut buffer) =
        (Receiver::from_owned_fd(pipe)?, MaskedStream::new(mask.clone()), vec![0; 32 << 10]);
    let (mut is_within_line, mut has_refusal) = (false, false);
    loop {
        let count = pipe.read(&mut buffer).await?;
        reporter.output(is_stderr, filter.pass(&buffer[..count])).await;
        if count == 0 {
            reporter.output(is_stderr, if is_within_line { b"\n".to_vec() } else { Vec::new() }).await;
            return Ok(has_refusal);
        }
        let text = String::from_utf8_lossy(&buffer[..count]);
        has_refusal |= REFUSALS.iter().any(|words| text.contains(words));
        is_within_line = buffer[count - 1] != b'\n';
    }
}
