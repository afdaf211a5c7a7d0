//! Reads files past the page cache, so that a snapshot neither fills it nor drops what the programs have in it.

use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::FileExt;

use rustix::fs::{FsWord, OFlags, fcntl_getfl, fcntl_setfl, fstatfs};

use super::walk::fill;

/// A direct read needs its address, its offset and its length to be multiples of this.
pub(crate) const ALIGNMENT: usize = 4096;

/// ext4, XFS and btrfs. Others may accept the flag, and then refuse the reads. *Source:* `statfs(2)`.
const DIRECT_FILESYSTEMS: [FsWord; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// Makes the reads of a file direct, if its filesystem can do that.
pub(crate) fn bypass_cache(file: &File) {
    if fstatfs(file).is_ok_and(|disk| DIRECT_FILESYSTEMS.contains(&disk.f_type)) {
        let _ = fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::DIRECT));
    }
}

/// Reads until the buffer is full or the file ends, and returns the length.
pub(crate) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    fill(buffer, |rest, filled| {
        // A direct read ends inside a block only at the end of the file, and cannot continue there.
        if filled % ALIGNMENT != 0 && fcntl_getfl(file)?.contains(OFlags::DIRECT) {
            return Ok(0);
        }
        file.read_at(rest, offset + filled as u64)
    })
}

/// Zeroed bytes at an address that suits direct reads.
#[derive(Default)]
pub(crate) struct AlignedBuffer {
    bytes: Vec<u8>,
    start: usize,
    length: usize,
}

impl AlignedBuffer {
    pub(crate) fn new(length: usize) -> Self {
        let bytes = vec![0; length.next_multiple_of(ALIGNMENT) + ALIGNMENT];
        Self { start: bytes.as_ptr().align_offset(ALIGNMENT), bytes, length }
    }

    /// Returns the bytes with the rest of their last block.
    pub(crate) fn whole_blocks(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..][..self.length.next_multiple_of(ALIGNMENT)]
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..][..self.length]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..][..self.length]
    }
}
