//! Sends the output of a command to the client, without its secrets.

use std::cmp::Reverse;
use std::io;
use std::os::fd::OwnedFd;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

use crate::progress::StepReporter;

/// A shorter secret is not hidden, because it occurs in ordinary text.
const SECRET_BYTES_MIN: usize = 4;

const MASK: &[u8] = b"****";

/// Forwards a stream until it ends.
pub(super) async fn forward_output(
    pipe: Option<OwnedFd>,
    is_stderr: bool,
    secrets: &[Vec<u8>],
    reporter: &StepReporter,
) -> io::Result<()> {
    let Some(pipe) = pipe else { return Ok(()) };
    let (mut pipe, mut filter, mut buffer) =
        (Receiver::from_owned_fd(pipe)?, SecretFilter::new(secrets), vec![0; 32 << 10]);
    loop {
        let count = pipe.read(&mut buffer).await?;
        reporter.output(is_stderr, filter.pass(&buffer[..count])).await;
        if count == 0 {
            return Ok(());
        }
    }
}

struct SecretFilter<'a> {
    /// The secrets, longest first.
    secrets: Vec<&'a [u8]>,
    /// The last bytes, if they can be the start of a secret.
    held: Vec<u8>,
}

impl<'a> SecretFilter<'a> {
    fn new(secrets: &'a [Vec<u8>]) -> Self {
        let mut secrets: Vec<_> = secrets.iter().map(|secret| secret.trim_ascii()).collect();
        secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
        secrets.sort_by_key(|secret| Reverse(secret.len()));
        Self { secrets, held: Vec::new() }
    }

    /// Returns the bytes that may be shown. An empty `chunk` ends the stream.
    fn pass(&mut self, chunk: &[u8]) -> Vec<u8> {
        if self.secrets.is_empty() {
            return chunk.to_vec();
        }
        self.held.extend_from_slice(chunk);
        let (mut shown, mut rest) = (Vec::new(), &self.held[..]);
        while !rest.is_empty() && (chunk.is_empty() || !self.secrets.iter().any(|secret| secret.starts_with(rest))) {
            let secret = self.secrets.iter().find(|secret| rest.starts_with(secret));
            shown.extend_from_slice(secret.map_or(&rest[..1], |_| MASK));
            rest = &rest[secret.map_or(1, |secret| secret.len())..];
        }
        self.held = rest.to_vec();
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_wherever_the_output_is_split() {
        let secrets = [b"token\n".to_vec(), b"token-two".to_vec(), b"a".to_vec()];
        let text = b"a totoken token-two tok";
        for size in 1..=text.len() {
            let mut filter = SecretFilter::new(&secrets);
            let shown: Vec<u8> = text.chunks(size).chain([&b""[..]]).flat_map(|chunk| filter.pass(chunk)).collect();
            assert_eq!(String::from_utf8(shown).unwrap(), "a to**** **** tok");
        }
    }
}
