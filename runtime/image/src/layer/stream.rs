//! Readers that count and hash the bytes of a stream, and that enforce limits.

use std::io::{self, Read};

use crate::archive::ArchiveRefusal;
use crate::digest::{Digest, Hasher};

/// A reader that counts the bytes of a stream, and optionally computes their digest.
#[expect(missing_debug_implementations, reason = "the state of a hash cannot be printed")]
pub struct CountingReader<R> {
    input: R,
    hasher: Option<Hasher>,
    pub(super) count: u64,
}

impl<R: Read> CountingReader<R> {
    /// Creates a reader that computes the digest if `hashed` is true. Request the digest only if it
    /// is needed, because hashing takes a third of the unpacking time.
    pub fn new(input: R, hashed: bool) -> Self {
        Self { input, hasher: hashed.then(Hasher::new), count: 0 }
    }

    /// Reads the rest of the stream and returns the count and the digest of the whole stream.
    pub(crate) fn finish(mut self) -> io::Result<(u64, Option<Digest>)> {
        io::copy(&mut self, &mut io::sink())?;
        Ok((self.count, self.hasher.map(Hasher::finish)))
    }
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..count]);
        }
        self.count += count as u64;
        Ok(count)
    }
}

/// Reads the output of a decoder, and fails when this output exceeds a limit. The [`io::Error`]
/// contains the [`ArchiveRefusal`].
#[derive(Debug)]
pub struct LimitedReader<R> {
    input: R,
    bytes_max: u64,
    pub(crate) count: u64,
}

impl<R: Read> LimitedReader<R> {
    /// Creates a reader that accepts at most `bytes_max` bytes.
    pub fn new(input: R, bytes_max: u64) -> Self {
        Self { input, bytes_max, count: 0 }
    }
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.count += count as u64;
        if self.count > self.bytes_max {
            return Err(io::Error::other(ArchiveRefusal::TooManyBytes(self.bytes_max)));
        }
        Ok(count)
    }
}
