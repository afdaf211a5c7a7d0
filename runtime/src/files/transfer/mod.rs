//! Sends a directory tree as a stream, and builds an exact copy from such a stream.
//!
//! The copy has the owners, modes, times, extended attributes, links, special files and holes of the
//! original. Nothing may change the original while it is sent. Memory does not grow with the tree.
//!
//! **Verification.** The sender computes a checksum of all that it reads. The receiver keeps a
//! list of all that has arrived. It reads its copy with the sender's code, and compares each file with
//! the list, and the sum with the sender's checksum. The checksum does not depend on the order of
//! directory entries or on the block size, so the two filesystems may differ.
//!
//! **Attributes of a filesystem**, such as `btrfs.compression`, are neither copied nor compared. The
//! receiver drops them, not the sender: a receiver of the release 1bdd662d expects them in the checksum
//! if both sides have the same filesystem.
//!
//! **The stream is untrusted.** It contains single names, never paths. The receiver only creates new
//! files, in directories that it has created itself, and never follows a link.
//!
//! **Why not tar?** The archives of this crate sort each directory in memory, and leave out sockets,
//! holes and most extended attributes.
//!
//! Read next: [`wire`] for the format, then [`send`], [`receive`] and [`verify`].

mod owners;
mod receive;
mod send;
#[cfg(test)]
mod tests;
mod verify;
mod wire;

use std::ffi::CStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub use owners::OwnerRanges;
pub use receive::receive_tree;
pub use send::{measure_tree, send_tree, send_tree_of};
pub use verify::ReceivedTree;

use super::file::magic_path;
use super::walk::shown;
use crate::files::FilesError;

/// Maximum number of nested directories. Each level needs one open descriptor. A deeper tree is
/// refused.
const DEPTH_MAX: usize = 512;

/// Counts the work of a transfer, and lets another thread cancel the transfer.
#[derive(Debug, Default)]
pub struct TransferMeter {
    bytes: AtomicU64,
    steps: AtomicU64,
    is_cancelled: AtomicBool,
}

impl TransferMeter {
    /// Returns the number of bytes of file content that were sent, received or verified.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns a number that grows with each file and each part of a file.
    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    /// Makes the next step of the transfer fail.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    fn count(&self, bytes: usize) -> io::Result<()> {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.steps.fetch_add(1, Ordering::Relaxed);
        if self.is_cancelled.load(Ordering::Relaxed) { Err(io::Error::other("it was cancelled")) } else { Ok(()) }
    }
}

/// Returns a path for the entry `name` of a directory. The calls for extended attributes accept no
/// directory descriptor.
fn path_in(dir: BorrowedFd<'_>, name: &CStr) -> Vec<u8> {
    [magic_path(dir).as_bytes(), b"/", name.to_bytes()].concat()
}

/// Appends a name to the path of the current file. Returns the former length of the path.
fn enter(path: &mut Vec<u8>, name: &CStr) -> usize {
    let length = path.len();
    path.push(b'/');
    path.extend_from_slice(name.to_bytes());
    length
}

fn tree_error(action: &'static str, path: &[u8], source: io::Error) -> FilesError {
    FilesError::File { action, path: shown(path), source }
}

fn path_error(action: &'static str, path: &Path, source: impl Into<io::Error>) -> FilesError {
    FilesError::File { action, path: path.display().to_string(), source: source.into() }
}
