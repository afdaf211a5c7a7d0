//! The format of a frame, which is the unit of storage and of damage.
//!
//! A frame has `SKH` and the format as one byte. Four little-endian numbers of 32 bits follow: the lengths of header and
//! body, the checksum of the body, and the checksum of these three numbers and the header. The header is a
//! [`pb::FrameHeader`], and the body is compressed with zstd.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use prost::Message;
use skep_proto::pb;

const MAGIC: [u8; 3] = *b"SKH";
const FORMAT: u8 = 1;
const PREFIX_BYTES: usize = 20;

/// One read gets the whole header, unless it is damaged.
const HEADER_BYTES_MAX: usize = 492;

/// A larger body counts as damaged.
const PLAIN_BYTES_MAX: u32 = 8 << 20;

/// The place of a frame's body in its segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameBody {
    offset: u64,
    length: u32,
    checksum: u32,
    plain_bytes: u32,
}

/// Returns the bytes of a frame.
pub(crate) fn encode(header: &pb::FrameHeader, plain: &[u8]) -> io::Result<Vec<u8>> {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).map_err(io::Error::other);
    let header = pb::FrameHeader { plain_bytes: length(plain)?, ..header.clone() }.encode_to_vec();
    let body = zstd::bulk::compress(plain, 1)?;
    let numbers = [length(&header)?, length(&body)?, crc32fast::hash(&body)].map(u32::to_le_bytes).concat();
    let checksum = crc32fast::hash(&[&numbers[..], &header].concat()).to_le_bytes();
    Ok([&MAGIC[..], &[FORMAT], &numbers, &checksum, &header, &body].concat())
}

/// Decodes the start of the frame at `offset`.
fn decode(bytes: &[u8], offset: u64) -> Option<(pb::FrameHeader, FrameBody)> {
    let (prefix, rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    let number = |at: usize| u32::from_le_bytes([prefix[at], prefix[at + 1], prefix[at + 2], prefix[at + 3]]);
    let header = rest.get(..number(4) as usize).filter(|_| prefix[..3] == MAGIC && prefix[3] == FORMAT)?;
    if crc32fast::hash(&[&prefix[4..16], header].concat()) != number(16) {
        return None;
    }
    let offset = offset + (PREFIX_BYTES + header.len()) as u64;
    let header = pb::FrameHeader::decode(header).ok()?;
    let body = FrameBody { offset, length: number(8), checksum: number(12), plain_bytes: header.plain_bytes };
    Some((header, body))
}

/// Passes each frame of a segment to `found`. Returns whether it has skipped damage, or frames of a later format.
/// An incomplete last frame is no damage: it is being written, or a crash has left its records unsealed.
pub(crate) fn scan(file: &File, mut found: impl FnMut(pb::FrameHeader, FrameBody)) -> io::Result<bool> {
    let size = file.metadata()?.len();
    let mut window = [0; PREFIX_BYTES + HEADER_BYTES_MAX];
    let mut offset = 0;
    let mut is_damaged = false;
    while offset < size {
        let length = file.read_at(&mut window, offset)?;
        let bytes = &window[..length];
        if let Some((header, body)) = decode(bytes, offset) {
            offset = body.offset + u64::from(body.length);
            if offset <= size {
                found(header, body);
            }
        } else {
            is_damaged = true;
            offset += bytes.iter().skip(1).position(|byte| *byte == MAGIC[0]).map_or(window.len(), |at| at + 1) as u64;
        }
    }
    Ok(is_damaged)
}

impl FrameBody {
    /// Returns the content, or `None` if it is damaged.
    pub(crate) fn read(self, file: &File) -> Option<Vec<u8>> {
        let mut packed =
            vec![0; (self.plain_bytes.max(self.length) <= PLAIN_BYTES_MAX).then_some(self.length)? as usize];
        file.read_exact_at(&mut packed, self.offset).ok().filter(|()| crc32fast::hash(&packed) == self.checksum)?;
        zstd::bulk::decompress(&packed, self.plain_bytes as usize).ok()
    }
}
