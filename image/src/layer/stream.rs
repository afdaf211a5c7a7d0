//! Readers that count and hash the bytes of a stream, and that enforce limits.

use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;

use crate::archive::{ArchiveLimits, ArchiveRefusal};
use crate::digest::{Digest, Hasher};

/// A reader that counts the bytes of a stream, and optionally computes their digest.
#[expect(missing_debug_implementations, reason = "the state of a hash cannot be printed")]
pub struct CountingReader<R> {
    input: R,
    hasher: Option<Hasher>,
    count: Rc<Cell<u64>>,
}

impl<R: Read> CountingReader<R> {
    /// Creates a reader that computes the digest if `hashed` is true. Request the digest only if it
    /// is needed, because hashing takes a third of the unpacking time.
    pub fn new(input: R, hashed: bool) -> Self {
        Self { input, hasher: hashed.then(Hasher::new), count: Rc::default() }
    }

    /// Returns a shared counter of the bytes read so far. The counter stays usable after this
    /// reader is moved into a decoder.
    pub fn counter(&self) -> Rc<Cell<u64>> {
        Rc::clone(&self.count)
    }

    /// Reads the rest of the stream and returns the count and the digest of the whole stream.
    pub(crate) fn finish(mut self) -> io::Result<(u64, Option<Digest>)> {
        io::copy(&mut self, &mut io::sink())?;
        Ok((self.count.get(), self.hasher.map(Hasher::finish)))
    }
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..count]);
        }
        self.count.set(self.count.get() + count as u64);
        Ok(count)
    }
}

/// Reads the output of a decoder, and fails when this output exceeds a limit. The [`io::Error`]
/// contains the [`ArchiveRefusal`].
#[derive(Debug)]
pub struct LimitedReader<R> {
    pub(crate) input: R,
    pub(crate) bytes_max: u64,
    /// Number of compressed bytes that were read so far, or `None` if the stream is not compressed.
    pub(crate) compressed: Option<Rc<Cell<u64>>>,
    pub(crate) limits: ArchiveLimits,
    pub(crate) count: u64,
}

impl<R: Read> LimitedReader<R> {
    /// Creates a reader. `compressed` counts the bytes before decompression, if there is any.
    pub fn new(input: R, bytes_max: u64, compressed: Option<Rc<Cell<u64>>>, limits: ArchiveLimits) -> Self {
        Self { input, bytes_max, compressed, limits, count: 0 }
    }

    fn check(&self) -> Result<(), ArchiveRefusal> {
        if self.count > self.bytes_max {
            return Err(ArchiveRefusal::TooManyBytes(self.bytes_max));
        }
        let compressed = self.compressed.as_ref().map_or(u64::MAX, |count| count.get());
        let believable = compressed.saturating_mul(self.limits.ratio).max(self.limits.bomb_free_bytes);
        if self.count > believable { Err(ArchiveRefusal::CompressionBomb(self.limits.ratio)) } else { Ok(()) }
    }
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.count += count as u64;
        self.check().map_err(io::Error::other)?;
        Ok(count)
    }
}
