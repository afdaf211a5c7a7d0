//! Keeps the nodes of the files whose change time can be trusted, so that the pause only has to check
//! that time. A new owner, mode, link or attribute also changes it.

use std::fs::File;
use std::io;

use rustix::fs::{AtFlags, StatxFlags, statx};

use super::catalog::FileVersion;
use super::scratch::{ScratchFile, WorkFolder};
use crate::error::Result;
use crate::format::TreeNode;

const LENGTH_BYTES: usize = size_of::<usize>();

/// The nodes are in a temporary file, and memory holds 24 bytes for each.
pub(super) struct SettledFiles {
    nodes: ScratchFile,
    /// The stamp of each file's version, and the position of its node.
    positions: Vec<([u8; 16], u64)>,
}

impl SettledFiles {
    pub(super) fn new(work: &WorkFolder) -> Result<Self> {
        Ok(Self { nodes: work.unnamed()?, positions: Vec::new() })
    }

    /// Adds a file with the offset of its record in the catalog. Its node must be read after its version.
    pub(super) fn add(&mut self, version: FileVersion, node: &TreeNode, record: u64) -> io::Result<()> {
        let json = serde_json::to_vec(&(node, record))?;
        self.positions.push((version.stamp(), self.nodes.append(&json.len().to_le_bytes())?));
        self.nodes.append(&json).map(drop)
    }

    /// Returns the index with which a walk recognizes the files that were added.
    pub(super) fn take_index(&mut self) -> SettledIndex {
        let mut positions = std::mem::take(&mut self.positions);
        positions.sort_unstable();
        SettledIndex(positions)
    }

    /// Returns the node at a position, and the offset of its record in the catalog.
    pub(super) fn read(&mut self, position: u64) -> io::Result<(TreeNode, u64)> {
        let length = self.nodes.read(position, LENGTH_BYTES)?.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(serde_json::from_slice(&self.nodes.read(position + LENGTH_BYTES as u64, usize::from_le_bytes(length))?)?)
    }
}

#[derive(Default)]
pub(super) struct SettledIndex(Vec<([u8; 16], u64)>);

impl SettledIndex {
    /// Returns the position of the node of an entry, if it is a file that has not changed. Needs one system call.
    pub(super) fn find(&self, directory: &File, name: &[u8]) -> Option<u64> {
        if self.0.is_empty() {
            return None;
        }
        let found = statx(directory, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS).ok()?;
        let stamp = FileVersion::of_statx(&found).stamp();
        self.0.binary_search_by(|(other, _)| other.cmp(&stamp)).ok().map(|index| self.0[index].1)
    }
}
