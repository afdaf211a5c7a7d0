//! The messages between a primary and its standby, in postcard's format. Journals have the same steps.
//!
//! Nodes of two releases exchange them. So a release may add a variant at the end of an enum, and change nothing else.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io::{self, Read};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use crate::capture::walk::{FoundEntry, kind_of};
use crate::format::{TreeNode, TreeNodeKind, is_zero};

/// The unit in which files are compared and sent.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// The hashes of this many blocks form a row.
pub(crate) const ROW_BLOCKS: usize = 64;
pub(crate) const ROW_BYTES: u64 = (ROW_BLOCKS * BLOCK_BYTES) as u64;

/// A larger message is refused. The primary sends 4 MiB at once, and collects up to 64 MiB in a pause.
pub(crate) const MESSAGE_BYTES_MAX: u64 = 128 << 20;

/// The fastest usual level of zstd.
const LEVEL: i32 = 1;

/// The number of a file or a directory in one session.
pub(crate) type EntryId = u64;

/// The directory that has the root of each volume.
pub(crate) const TOP: EntryId = 0;

/// Describes the files of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyMoment {
    /// The time at which the volumes had these files, by the clock of the primary.
    pub time: SystemTime,
    /// A number that the primary's caller has chosen before that time.
    pub counter: u64,
    /// The id of the data of each volume, by its name.
    pub data_ids: BTreeMap<String, u64>,
    /// The size of all files.
    pub bytes: u64,
}

/// The beginning of a call. Its steps follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallId {
    /// Random. It is also the seed of the hashes, so that applications cannot plan collisions.
    pub(crate) session: u64,
    /// The first call has the number 0.
    pub(crate) number: u64,
}

/// The properties of an entry that never change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryShape {
    pub(crate) kind: TreeNodeKind,
    pub(crate) device: u64,
    pub(crate) link_target: Vec<u8>,
}

impl EntryShape {
    pub(crate) fn of(entry: &FoundEntry<'_>) -> io::Result<Self> {
        let device = std::os::unix::fs::MetadataExt::rdev(&entry.metadata);
        Ok(Self { kind: kind_of(&entry.metadata), device, link_target: entry.link_target()? })
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.kind == TreeNodeKind::Dir
    }
}

/// Returns the JSON of the properties that can change, which is equal for a file and its copy.
pub(crate) fn attributes(mut node: TreeNode, size: u64) -> Vec<u8> {
    (node.name, node.links, node.inode, node.device_id, node.size) = (Vec::new(), 0, 0, 0, size);
    serde_json::to_vec(&node).expect("a node can be written to memory")
}

/// Returns the size of a regular file, and 0 for any other entry.
pub(crate) fn content_bytes(metadata: &Metadata) -> u64 {
    if metadata.is_file() { metadata.len() } else { 0 }
}

/// A path leads from [`TOP`] to an entry.
#[derive(Serialize, Deserialize)]
pub(crate) enum StandbyStep<'a> {
    /// Begins a session. A doubtful copy counts as whole again only after the next commit.
    Begin {
        is_doubtful: bool,
    },
    /// Asks for the next [`ListedPart`]s.
    List,
    /// States the hashes that a row of a file had at the last commit.
    Expect {
        #[serde(with = "serde_bytes")]
        path: &'a [u8],
        row: u64,
        hashes: Vec<u64>,
    },
    Create {
        entry: EntryId,
        shape: EntryShape,
    },
    /// Makes an entry loose. A directory loses its name, and a file keeps it.
    Loosen {
        entry: EntryId,
        #[serde(with = "serde_bytes")]
        path: &'a [u8],
    },
    Unlink {
        #[serde(with = "serde_bytes")]
        path: &'a [u8],
    },
    /// Writes whole blocks. The size of the file follows with its attributes.
    Write {
        entry: EntryId,
        offset: u64,
        #[serde(with = "serde_bytes")]
        bytes: &'a [u8],
    },
    Clear {
        entry: EntryId,
        offset: u64,
        length: u64,
    },
    Describe {
        entry: EntryId,
        #[serde(with = "serde_bytes")]
        attributes: &'a [u8],
    },
    Place {
        entry: EntryId,
        #[serde(with = "serde_bytes")]
        path: &'a [u8],
    },
    DescribeFolder {
        #[serde(with = "serde_bytes")]
        path: &'a [u8],
        #[serde(with = "serde_bytes")]
        attributes: &'a [u8],
    },
    /// Ends a batch, and its call.
    Commit {
        call: CallId,
        moment: StandbyMoment,
    },
}

/// A part of the answer to [`StandbyStep::List`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ListedPart {
    Entry {
        entry: EntryId,
        shape: EntryShape,
        attributes: Vec<u8>,
        size: u64,
    },
    Name {
        folder: EntryId,
        name: Vec<u8>,
        entry: EntryId,
    },
    /// Rows that have only zeros are left out.
    Row {
        entry: EntryId,
        row: u64,
        hashes: Vec<u64>,
    },
    End,
}

/// Returns the hash of each block. A short one counts as filled with zeros, and only zeros have the hash 0.
pub(crate) fn block_hashes(seed: u64, bytes: &[u8]) -> Vec<u64> {
    let hash = |block: &[u8]| match is_zero(block) {
        true => 0,
        false => (XxHash3_128::oneshot_with_seed(seed, block) >> 64) as u64 | 1,
    };
    let (whole, rest) = bytes.as_chunks::<BLOCK_BYTES>();
    let mut hashes = Vec::from_iter(whole.iter().map(|block| hash(block)));
    if !rest.is_empty() {
        hashes.push(hash(&padded(rest)));
    }
    hashes
}

/// Returns bytes with the zeros that fill their last block.
pub(crate) fn padded(bytes: &[u8]) -> Vec<u8> {
    let mut blocks = bytes.to_vec();
    blocks.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    blocks
}

/// Returns the positions at which two rows differ. Missing hashes are those of zeros.
pub(crate) fn differences<'a>(first: &'a [u64], second: &'a [u64]) -> impl Iterator<Item = usize> + 'a {
    let at = |row: &[u64], position| row.get(position).copied().unwrap_or(0);
    (0..first.len().max(second.len())).filter(move |position| at(first, *position) != at(second, *position))
}

pub(crate) fn append(message: &mut Vec<u8>, part: &impl Serialize) {
    message.extend(postcard::to_vec(part).expect("a message can be written to memory"));
}

/// Removes the first part from a message.
pub(crate) fn take_part<'a, T: Deserialize<'a>>(message: &mut &'a [u8]) -> io::Result<T> {
    let (part, rest) = postcard::take_from_bytes(message).map_err(|_| io::ErrorKind::InvalidData)?;
    *message = rest;
    Ok(part)
}

pub(crate) fn pack(message: &[u8]) -> io::Result<Vec<u8>> {
    zstd::bulk::compress(message, LEVEL)
}

pub(crate) fn unpack(packed: &[u8]) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    zstd::Decoder::with_buffer(packed)?.take(MESSAGE_BYTES_MAX + 1).read_to_end(&mut message)?;
    if message.len() as u64 > MESSAGE_BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(message) }
}
