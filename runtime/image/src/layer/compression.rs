//! Decompresses archives and layers. The compression is detected from the first bytes, because file
//! names and media types can be wrong.

use std::io::{self, BufRead, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode::ZSTD_error_frameParameter_windowTooLarge;
use zstd::zstd_safe::{DCtx, DParameter, ErrorCode, InBuffer, OutBuffer, get_error_name};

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
                let (mut decoder, window_log) = (DCtx::create(), (window_mib.ilog2() + 20).min(31));
                decoder.set_parameter(DParameter::WindowLogMax(window_log)).expect("zstd allows windows up to 2 GiB");
                Box::new(ZstdFrames { input, decoder, is_in_frame: false })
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

/// Reads all zstd frames of a stream. The library's own reader would refuse the zeros after a frame,
/// and hide the code of an error.
struct ZstdFrames<R> {
    input: R,
    decoder: DCtx<'static>,
    is_in_frame: bool,
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut output = OutBuffer::around(buffer);
        while output.pos() == 0 && output.capacity() > 0 && (self.is_in_frame || skip_padding(&mut self.input)?) {
            let mut input = InBuffer::around(self.input.fill_buf()?);
            self.is_in_frame = self.decoder.decompress_stream(&mut output, &mut input).map_err(zstd_error)? > 0;
            if self.is_in_frame && input.src.is_empty() && output.pos() == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let used = input.pos();
            self.input.consume(used);
        }
        Ok(output.pos())
    }
}

fn zstd_error(code: ErrorCode) -> io::Error {
    // The library returns the negative number of an error.
    if code.wrapping_neg() == ZSTD_error_frameParameter_windowTooLarge as usize {
        return window_too_large();
    }
    io::Error::new(io::ErrorKind::InvalidData, format!("a zstd frame is malformed: {}", get_error_name(code)))
}
