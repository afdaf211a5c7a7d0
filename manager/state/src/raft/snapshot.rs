//! Defines the format of a snapshot file, and decides when a new snapshot is due.
//!
//! A snapshot file consists of a header and encrypted frames: the metadata, the chunks of the
//! state, and an end frame. A file without the end frame is incomplete. Skep never leaves such a
//! file, but an interrupted manual copy can.

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::SnapshotMetadata;

use skep_proto::pb::SnapshotChunk;

use super::seal::KEY_LEN;

/// Size of a snapshot file's header in bytes. The header contains the magic bytes, the index, the
/// salt, a checksum, and zeros.
pub(super) const HEADER_LEN: usize = 64;

const MAGIC: &[u8; 8] = b"skepsnp1";

/// A snapshot is forced after this many times the configured snapshot interval, even if the log is
/// still much smaller than the state.
const INTERVALS_MAX: u64 = 10;

/// Log size in bytes that triggers a snapshot. The log size must be limited, because the log is
/// kept in memory, and a starting manager reads the whole log. If the last snapshot is larger than
/// this value, the log may grow to the size of that snapshot.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// A snapshot is due when there are more than this many log files. The manager creates a new file
/// each time it starts.
const LOG_FILES_MAX: usize = 64;

/// Header of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SnapshotHeader {
    /// Index of the last entry that the snapshot contains.
    pub(super) index: u64,
    /// Salt from which the file's key is derived.
    pub(super) salt: [u8; KEY_LEN],
}

/// Content of one frame.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "nearly all frames are chunks, and only one exists at a time")]
pub(super) enum Frame {
    /// The first frame. It contains the index, the term, and the members of the Raft group.
    Metadata(SnapshotMetadata),
    /// Part of the state.
    Chunk(SnapshotChunk),
    /// The last frame.
    End,
}

/// Size of the log since the last snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogSinceSnapshot {
    pub(super) entries: u64,
    pub(super) bytes: u64,
    pub(super) files: usize,
    /// Size of the last snapshot in bytes.
    pub(super) snapshot_bytes: u64,
}

impl LogSinceSnapshot {
    /// Returns whether a new snapshot is due. If the state is small, a snapshot is due every
    /// `interval` entries. If the state is large, snapshots are less frequent. This limits the
    /// bytes written for snapshots to a few times the bytes written for the log.
    pub(super) fn is_due(&self, interval: u64) -> bool {
        let is_log_larger = self.bytes >= self.snapshot_bytes;
        self.entries > 0
            && (self.entries >= interval.saturating_mul(INTERVALS_MAX)
                || self.files > LOG_FILES_MAX
                || self.bytes >= LOG_BYTES_MAX.max(self.snapshot_bytes)
                || (self.entries >= interval && is_log_larger))
    }
}

impl SnapshotHeader {
    /// Encodes the header.
    pub(super) fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..16].copy_from_slice(&self.index.to_le_bytes());
        bytes[16..48].copy_from_slice(&self.salt);
        let crc = crc32fast::hash(&bytes[..48]);
        bytes[48..52].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `None` if it is invalid.
    pub(super) fn decode(bytes: &[u8; HEADER_LEN]) -> Option<Self> {
        let index = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
        let header = Self { index, salt: bytes[16..48].try_into().expect("32 bytes") };
        (header.encode() == *bytes).then_some(header)
    }
}

impl Frame {
    /// Encodes the frame before encryption.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self {
            Self::Metadata(metadata) => {
                bytes.push(1);
                metadata.write_to_vec(&mut bytes).expect("writing to memory cannot fail and every field is set");
            }
            Self::Chunk(chunk) => {
                bytes.push(2);
                chunk.encode(&mut bytes).expect("a vector grows as needed");
            }
            Self::End => bytes.push(3),
        }
        bytes
    }

    /// Decodes a decrypted frame. Returns `None` if it is invalid.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (1, metadata) => SnapshotMetadata::parse_from_bytes(metadata).ok().map(Self::Metadata),
            (2, chunk) => SnapshotChunk::decode(chunk).ok().map(Self::Chunk),
            (3, []) => Some(Self::End),
            _ => None,
        }
    }
}

/// Returns the name of the snapshot file with this index. The names sort in numeric order.
pub(super) fn name(index: u64) -> String {
    format!("{index:020}.snap")
}

/// Returns the index from the name of a snapshot file. Returns `None` for any other file name.
pub(super) fn index_of(name: &str) -> Option<u64> {
    name.strip_suffix(".snap").filter(|digits| digits.len() == 20)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_needed_when_the_log_is_large() {
        let mb = 1 << 20;
        let cases = [
            (LogSinceSnapshot { files: 100, ..LogSinceSnapshot::default() }, false),
            (LogSinceSnapshot { entries: 1, files: 65, ..LogSinceSnapshot::default() }, true),
            (LogSinceSnapshot { entries: 9_999, bytes: mb, files: 2, snapshot_bytes: mb }, false),
            (LogSinceSnapshot { entries: 10_000, bytes: mb, files: 2, snapshot_bytes: mb }, true),
            (LogSinceSnapshot { entries: 10_000, bytes: mb, files: 2, snapshot_bytes: 300 * mb }, false),
            (LogSinceSnapshot { entries: 100_000, bytes: mb, files: 2, snapshot_bytes: 300 * mb }, true),
            (LogSinceSnapshot { entries: 10, bytes: 64 * mb, files: 2, snapshot_bytes: mb }, true),
            (LogSinceSnapshot { entries: 10, bytes: 64 * mb, files: 2, snapshot_bytes: 300 * mb }, false),
        ];
        for (since, due) in cases {
            assert_eq!(since.is_due(10_000), due, "{since:?}");
        }
        let small = LogSinceSnapshot { entries: 50, bytes: mb, files: 2, snapshot_bytes: mb };
        assert_eq!([50, 51, u64::MAX].map(|interval| small.is_due(interval)), [true, false, false]);
    }

    #[test]
    fn snapshot_format_survives_a_round_trip() {
        let metadata = SnapshotMetadata { index: 9, term: 2, ..SnapshotMetadata::default() };
        for frame in [Frame::Metadata(metadata), Frame::Chunk(SnapshotChunk::default()), Frame::End] {
            assert_eq!(Frame::decode(&frame.encode()), Some(frame));
        }
        let header = SnapshotHeader { index: 5, salt: [7; KEY_LEN] };
        assert_eq!(SnapshotHeader::decode(&header.encode()), Some(header));
        assert_eq!((Frame::decode(&[]), Frame::decode(&[9]), Frame::decode(&[3, 0])), (None, None, None));
    }
}
