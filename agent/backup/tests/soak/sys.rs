//! Shared maps, and asynchronous writes. *Source*: mmap(2), io_submit(2) and io_uring(7).
#![expect(unsafe_code, reason = "these calls have no safe wrapper")]

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::{io, ptr, slice};

use libc::{c_long, syscall};

#[track_caller]
fn checked(result: c_long) -> usize {
    usize::try_from(result).map_err(|_| io::Error::last_os_error()).unwrap()
}

/// A shared, writable map of a file. It needs no descriptor.
pub(crate) struct SharedMap {
    start: *mut libc::c_void,
    pub(crate) length: usize,
}

impl SharedMap {
    pub(crate) fn new(file: impl AsFd, offset: i64, length: usize) -> Self {
        let (rights, file) = (libc::PROT_READ | libc::PROT_WRITE, file.as_fd().as_raw_fd());
        // SAFETY: The kernel chooses an unused address.
        let start = unsafe { libc::mmap(ptr::null_mut(), length, rights, libc::MAP_SHARED, file, offset) };
        assert_ne!(start, libc::MAP_FAILED, "{}", io::Error::last_os_error());
        Self { start, length }
    }

    /// Stores the part of `data` that fits into the map.
    pub(crate) fn store(&self, offset: usize, data: &[u8]) {
        // SAFETY: The map lives as long as `self`, and atomic bytes may change at any time.
        let bytes: &[AtomicU8] = unsafe { slice::from_raw_parts(self.start.cast(), self.length) };
        for (place, byte) in bytes[offset..].iter().zip(data) {
            place.store(*byte, Ordering::Relaxed);
        }
    }

    fn word(&self, offset: u32) -> &AtomicU32 {
        // SAFETY: As in `store`. The map begins at a page, so its words are aligned.
        let words: &[AtomicU32] = unsafe { slice::from_raw_parts(self.start.cast(), self.length / 4) };
        &words[offset as usize / 4]
    }

    /// Writes the dirty pages to the disk.
    pub(crate) fn sync(&self) {
        // SAFETY: The call changes no memory.
        checked(unsafe { libc::msync(self.start, self.length, libc::MS_SYNC) }.into());
    }
}

impl Drop for SharedMap {
    fn drop(&mut self) {
        // SAFETY: No reference into the map outlives `self`.
        unsafe { libc::munmap(self.start, self.length) };
    }
}

/// A context of Linux AIO. It lasts until the process ends.
pub(crate) struct AioContext(libc::c_ulong);

impl AioContext {
    pub(crate) fn new() -> Self {
        let mut id = 0;
        // SAFETY: The kernel writes only `id`.
        checked(unsafe { syscall(libc::SYS_io_setup, 8_usize, &raw mut id) });
        Self(id)
    }

    /// Submits a write for each offset, and waits until all have completed.
    pub(crate) fn write(&self, file: &File, data: &[u8], offsets: &[u64]) {
        const IOCB_CMD_PWRITE: u64 = 1;
        let command = IOCB_CMD_PWRITE | u64::try_from(file.as_raw_fd()).unwrap() << 32;
        for offset in offsets {
            let mut iocb = [0, 0, command, data.as_ptr() as u64, data.len() as u64, *offset, 0, 0];
            let list = [iocb.as_mut_ptr()];
            // SAFETY: The kernel copies `iocb`, and writes only its key. It only reads `data`.
            checked(unsafe { syscall(libc::SYS_io_submit, self.0, 1_usize, list.as_ptr()) });
        }
        for _ in offsets {
            let mut event = [0_u64; 4];
            // SAFETY: The kernel writes one `io_event`, which has the size of `event`.
            checked(unsafe { syscall(libc::SYS_io_getevents, self.0, 1_usize, 1_usize, &raw mut event, 0_usize) });
            assert_eq!(event[2], data.len() as u64);
        }
    }
}

/// An io_uring with one entry and one registered file.
pub(crate) struct FileRing {
    ring: OwnedFd,
    queues: SharedMap,
    entry: SharedMap,
    /// The words of `io_uring_params`.
    parameters: [u32; 30],
}

impl FileRing {
    /// Closes the descriptor, so that only the ring holds the file. Returns nothing if io_uring is forbidden.
    pub(crate) fn new(file: File) -> Option<Self> {
        const IORING_REGISTER_FILES: usize = 2;
        const IORING_OFF_SQES: i64 = 0x1000_0000;
        let mut parameters = [0_u32; 30];
        // SAFETY: The kernel writes only `parameters`, which has the size of `io_uring_params`.
        let number = u16::try_from(unsafe { syscall(libc::SYS_io_uring_setup, 1_usize, &raw mut parameters) }).ok()?;
        // SAFETY: The descriptor is new, and has no other owner.
        let ring = unsafe { OwnedFd::from_raw_fd(number.into()) };
        let files = [file.as_raw_fd()];
        // SAFETY: The kernel only reads one descriptor from `files`.
        checked(unsafe {
            syscall(libc::SYS_io_uring_register, ring.as_raw_fd(), IORING_REGISTER_FILES, files.as_ptr(), 1_usize)
        });
        let (queues, entry) = (SharedMap::new(&ring, 0, 4096), SharedMap::new(&ring, IORING_OFF_SQES, 64));
        Some(Self { ring, queues, entry, parameters })
    }

    /// Submits a write, and waits until it has completed.
    pub(crate) fn write(&self, data: &[u8], offset: u64) {
        const WRITE_TO_FIXED_FILE: u64 = 23 | 1 << 8;
        const IORING_ENTER_GETEVENTS: usize = 1;
        let [submission_tail, completion_head, completions] = [11, 20, 25].map(|index| self.parameters[index]);
        let entry = [WRITE_TO_FIXED_FILE, offset, data.as_ptr() as u64, data.len() as u64];
        self.entry.store(0, entry.map(u64::to_le_bytes).as_flattened());
        let count = self.queues.word(submission_tail).fetch_add(1, Ordering::AcqRel);
        let ring = self.ring.as_raw_fd();
        // SAFETY: The kernel only reads `data`, and writes only to the queues.
        checked(unsafe {
            syscall(libc::SYS_io_uring_enter, ring, 1_usize, 1_usize, IORING_ENTER_GETEVENTS, 0_usize, 0_usize)
        });
        // The queue has two completions of 16 bytes. The result is the third word.
        assert_eq!(self.queues.word(completions + count % 2 * 16 + 8).load(Ordering::Acquire) as usize, data.len());
        self.queues.word(completion_head).fetch_add(1, Ordering::AcqRel);
    }
}
