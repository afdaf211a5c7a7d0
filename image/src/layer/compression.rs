//! Decompresses archives and layers. The compression is detected from the first bytes, because file
//! names and media types can be wrong.

use std::error::Error;
use std::io::{self, BufRead, Cursor, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::archive::ArchiveRefusal;

/// The compression of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// No compression.
    None,
    /// gzip.
    Gzip,
    /// Zstandard.
    Zstd,
    /// xz.
    Xz,
    /// bzip2.
    Bzip2,
}

/// Memory limit for xz in KiB. `xz -9` needs 65 MiB. Without a limit, a header of a few bytes could
/// make the decoder allocate 4 GiB.
const XZ_MEMORY_KIB_MAX: u32 = 100 << 10;

/// A stream whose first bytes were inspected but not consumed.
pub(crate) type Peeked<R> = io::Chain<Cursor<Vec<u8>>, R>;

/// Returns up to `count` bytes from the start of a stream, and a reader for the whole stream
/// including these bytes.
///
/// # Errors
/// If the input cannot be read.
pub fn peek<R: Read>(mut input: R, count: u64) -> io::Result<(Vec<u8>, Peeked<R>)> {
    let mut start = Vec::new();
    Read::by_ref(&mut input).take(count).read_to_end(&mut start)?;
    Ok((start.clone(), Cursor::new(start).chain(input)))
}

impl Compression {
    /// Number of bytes that [`Self::detect`] needs.
    pub const MAGIC_BYTES: u64 = 10;

    /// Detects the compression format by its magic number (RFC 1952, RFC 8878, the xz file format,
    /// bzip2). zstd has a second magic number, for streams that start with a skippable frame. The
    /// bzip2 magic number is only three letters, so a plain tar archive could start with it by
    /// chance. To rule this out, the function also checks the magic number that follows the bzip2
    /// header. That number marks either the first block or the end of the stream.
    pub fn detect(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd,
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, 0x59, 0x26, 0x53, 0x59, ..]
            | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, 0x45, 0x38, 0x50, 0x90, ..] => Self::Bzip2,
            _ => Self::None,
        }
    }

    /// Returns a reader of the decompressed bytes.
    pub fn decompress<'a>(self, input: impl BufRead + 'a) -> Box<dyn Read + 'a> {
        match self {
            Self::None => Box::new(input),
            // Parallel and seekable compressors write several gzip members, one after the other.
            Self::Gzip => Box::new(MultiGzDecoder::new(input)),
            Self::Zstd => Box::new(ZstdFrames { input, decoder: FrameDecoder::new(), open: false }),
            Self::Xz => Box::new(XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB_MAX)),
            // Parallel compressors write several bzip2 streams, one after the other.
            Self::Bzip2 => Box::new(MultiBzDecoder::new(input)),
        }
    }
}

/// Reads all zstd frames of a stream and checks their checksums. The decoder refuses windows larger
/// than 100 MiB, which limits its memory.
struct ZstdFrames<R> {
    input: R,
    decoder: FrameDecoder,
    open: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    /// Starts the next frame that has content. Returns false at the end of the stream.
    fn open_frame(&mut self) -> io::Result<bool> {
        while !self.open && !self.input.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.input) {
                Ok(()) => self.open = true,
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    io::copy(&mut self.input.by_ref().take(u64::from(length)), &mut io::sink())?;
                }
                Err(error) => return Err(decode_error(&error)),
            }
        }
        Ok(self.open)
    }

    fn decode(&mut self, wanted: usize) -> io::Result<()> {
        while self.decoder.can_collect() < wanted && !self.decoder.is_finished() {
            let strategy = BlockDecodingStrategy::UptoBytes(wanted - self.decoder.can_collect());
            self.decoder.decode_blocks(&mut self.input, strategy).map_err(|error| decode_error(&error))?;
        }
        Ok(())
    }

    fn finish_frame(&mut self) -> io::Result<()> {
        self.open = false;
        let stated = self.decoder.get_checksum_from_data();
        if stated.is_some() && stated != self.decoder.get_calculated_checksum() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a zstd frame has a wrong checksum"));
        }
        Ok(())
    }
}

/// Converts a decoder error to an I/O error. If one of this crate's readers caused the error (for
/// example, an exceeded limit or an unexpected EOF), returns that original error.
fn decode_error(error: &(dyn Error + 'static)) -> io::Error {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(read) = error.downcast_ref::<io::Error>() {
            let refusal = read.get_ref().and_then(|inner| inner.downcast_ref::<ArchiveRefusal>());
            return refusal.map_or_else(|| read.kind().into(), |refusal| io::Error::other(refusal.clone()));
        }
        cause = error.source();
    }
    io::Error::new(io::ErrorKind::InvalidData, "a zstd frame is malformed")
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() && self.open_frame()? {
            self.decode(buffer.len())?;
            let count = self.decoder.read(buffer)?;
            if count > 0 {
                return Ok(count);
            }
            self.finish_frame()?;
        }
        Ok(0)
    }
}
