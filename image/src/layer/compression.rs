//! Decompresses archives and layers. The compression is detected from the first bytes, because file
//! names and media types can be wrong.

use std::error::Error;
use std::io::{self, BufRead, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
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

/// Maximum size in MiB of the window of zstd and the dictionary of xz. A decoder keeps this much of
/// its output in memory. `zstd --long` needs 128 MiB, and `xz -9` needs 64 MiB. *Source:* Docker's
/// limit for zstd.
const WINDOW_MIB_MAX: u32 = 512;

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

    /// Returns a reader of the decompressed bytes. It reads all joined streams, which parallel and
    /// seekable compressors write, and skips the zeros with which `bsdtar` pads its output.
    pub fn decompress<'a>(self, input: impl BufRead + 'a) -> Box<dyn Read + 'a> {
        self.decompress_within(input, WINDOW_MIB_MAX)
    }

    /// Like [`Self::decompress`], but with another limit for the window.
    pub(crate) fn decompress_within<'a>(self, input: impl BufRead + 'a, window_mib: u32) -> Box<dyn Read + 'a> {
        match self {
            Self::None => Box::new(input),
            Self::Gzip => Box::new(JoinedStreams::new(input, GzDecoder::new, GzDecoder::into_inner)),
            Self::Bzip2 => Box::new(JoinedStreams::new(input, BzDecoder::new, BzDecoder::into_inner)),
            Self::Zstd => {
                let mut decoder = FrameDecoder::new();
                decoder.set_max_window_size(u64::from(window_mib) << 20);
                Box::new(ZstdFrames { input, decoder, open: false })
            }
            // The additional MiB is for the state of the decoder.
            Self::Xz => {
                let memory_kib = window_mib.saturating_add(1).saturating_mul(1024);
                Box::new(XzStreams(XzReader::new_mem_limit(input, true, memory_kib)))
            }
        }
    }
}

fn window_too_large() -> io::Error {
    io::Error::other(ArchiveRefusal::WindowTooLarge(WINDOW_MIB_MAX))
}

/// Skips zeros. Returns whether other bytes follow.
fn skip_padding(input: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let available = input.fill_buf()?;
        let zeros = available.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(!available.is_empty());
        }
        input.consume(zeros);
    }
}

/// Reads several compressed streams, each with a new decoder.
struct JoinedStreams<R, D> {
    /// `None` after the last stream.
    decoder: Option<D>,
    open: fn(R) -> D,
    close: fn(D) -> R,
}

impl<R, D> JoinedStreams<R, D> {
    fn new(input: R, open: fn(R) -> D, close: fn(D) -> R) -> Self {
        Self { decoder: Some(open(input)), open, close }
    }
}

impl<R: BufRead, D: Read> Read for JoinedStreams<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let count = decoder.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            if let Some(mut input) = self.decoder.take().map(self.close)
                && skip_padding(&mut input)?
            {
                self.decoder = Some((self.open)(input));
            }
        }
        Ok(0)
    }
}

/// Reads xz streams, and explains the refusal of a large dictionary.
struct XzStreams<R: Read>(XzReader<R>);

impl<R: Read> Read for XzStreams<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let explain =
            |error: io::Error| if error.kind() == io::ErrorKind::OutOfMemory { window_too_large() } else { error };
        self.0.read(buffer).map_err(explain)
    }
}

/// Reads all zstd frames of a stream and checks their checksums.
struct ZstdFrames<R> {
    input: R,
    decoder: FrameDecoder,
    open: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    /// Starts the next frame that has content. Returns false at the end of the stream.
    fn open_frame(&mut self) -> io::Result<bool> {
        while !self.open && skip_padding(&mut self.input)? {
            match self.decoder.reset(&mut self.input) {
                Ok(()) => self.open = true,
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    io::copy(&mut self.input.by_ref().take(u64::from(length)), &mut io::sink())?;
                }
                Err(FrameDecoderError::WindowSizeTooBig { .. }) => return Err(window_too_large()),
                Err(error) => return Err(decode_error(&error)),
            }
        }
        Ok(self.open)
    }

    /// Decodes blocks until there is output. The decoder doubles its buffer if more than two blocks
    /// wait beside the window.
    fn decode(&mut self) -> io::Result<()> {
        while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
            let strategy = BlockDecodingStrategy::UptoBlocks(1);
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
            self.decode()?;
            let count = self.decoder.read(buffer)?;
            if count > 0 {
                return Ok(count);
            }
            self.finish_frame()?;
        }
        Ok(0)
    }
}
