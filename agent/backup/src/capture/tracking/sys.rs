//! The system calls for which rustix has no safe function.

#![expect(unsafe_code, reason = "rustix lacks FIEMAP, file handles, fanotify and sync_file_range")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};

use bytes::Buf;
use rustix::fs::OFlags;

/// *Source:* `linux/fs.h`.
const FS_IOC_FIEMAP: libc::Ioctl = 0xc020_660b;
/// The extents that one call returns.
pub(super) const EXTENTS_MAX: usize = 256;

/// The types of file handles, with an inode number of 32 and of 64 bits. *Source:* `linux/exportfs.h`, `xfs_export.h`.
const HANDLE_32: i32 = 1;
const HANDLE_64: i32 = 0x81;

/// *Source:* `linux/fiemap.h`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(super) struct RawExtent {
    pub(super) logical: u64,
    pub(super) physical: u64,
    pub(super) length: u64,
    reserved: [u64; 2],
    pub(super) flags: u32,
    padding: [u32; 3],
}

#[repr(C)]
struct MapRequest {
    start: u64,
    length: u64,
    flags: u32,
    found: u32,
    capacity: u32,
    reserved: u32,
    extents: [RawExtent; EXTENTS_MAX],
}

/// *Source:* `open_by_handle_at(2)`.
#[repr(C)]
struct RawHandle {
    length: u32,
    kind: i32,
    bytes: [u8; 12],
}

/// A file, whatever its names. The generation tells it from earlier files with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InodeHandle {
    pub(super) number: u64,
    pub(super) generation: u32,
}

impl InodeHandle {
    pub(super) fn decode(kind: i32, mut bytes: &[u8]) -> io::Result<Self> {
        let number = match kind {
            HANDLE_32 => bytes.try_get_u32_ne()?.into(),
            HANDLE_64 => bytes.try_get_u64_ne()?,
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok(Self { number, generation: bytes.try_get_u32_ne()? })
    }

    fn encode(self) -> RawHandle {
        let (kind, length, mut bytes) = match u32::try_from(self.number) {
            Ok(number) => (HANDLE_32, 8, number.to_ne_bytes().to_vec()),
            Err(_) => (HANDLE_64, 12, self.number.to_ne_bytes().to_vec()),
        };
        bytes.extend(self.generation.to_ne_bytes());
        RawHandle { length, kind, bytes: std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0)) }
    }

    /// Returns the handle of an open file, and the id of the mount through which it was opened.
    pub(super) fn of(file: &File) -> io::Result<(Self, i32)> {
        let (mut raw, mut mount) = (RawHandle { length: 12, kind: 0, bytes: [0; 12] }, 0);
        let (call, descriptor) = (libc::SYS_name_to_handle_at, file.as_raw_fd());
        // SAFETY: The path ends with a zero, both outputs outlive the call, and `raw` states its capacity.
        checked(unsafe {
            libc::syscall(call, descriptor, c"".as_ptr(), &raw mut raw, &raw mut mount, libc::AT_EMPTY_PATH)
        })?;
        Ok((Self::decode(raw.kind, &raw.bytes)?, mount))
    }

    /// Opens the file through the mount of another one.
    pub(super) fn open(self, neighbor: &File, flags: OFlags) -> io::Result<File> {
        let (raw, flags) = (self.encode(), (flags | OFlags::CLOEXEC).bits());
        // SAFETY: `raw` outlives the call, and is as long as it states.
        owned(unsafe { libc::syscall(libc::SYS_open_by_handle_at, neighbor.as_raw_fd(), &raw const raw, flags) })
    }
}

/// Returns the first extents of a range of a file.
pub(super) fn map_range(file: &File, start: u64, length: u64) -> io::Result<Vec<RawExtent>> {
    let capacity = EXTENTS_MAX.try_into().map_err(io::Error::other)?;
    let extents = [RawExtent::default(); EXTENTS_MAX];
    let mut request = MapRequest { start, length, flags: 0, found: 0, capacity, reserved: 0, extents };
    // SAFETY: The request has the layout of `struct fiemap`, and room for as many extents as it states.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut request) }.into())?;
    Ok(request.extents[..request.found as usize].to_vec())
}

/// Whether [`write_back`] returns only when the disk has the pages.
#[derive(Clone, Copy)]
pub(super) enum Writeback {
    Begin,
    Finish,
}

/// Sends the dirty pages of a file to the disk. Unlike `fsync`, it waits for no journal.
pub(super) fn write_back(file: &File, step: Writeback) -> io::Result<()> {
    let flags = match step {
        Writeback::Begin => libc::SYNC_FILE_RANGE_WRITE,
        Writeback::Finish => {
            libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER
        }
    };
    // SAFETY: The call takes no pointer.
    checked(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) }.into()).map(drop)
}

pub(super) fn fanotify_init(flags: u32) -> io::Result<File> {
    // SAFETY: The call takes no pointer.
    owned(unsafe { libc::fanotify_init(flags | libc::FAN_CLOEXEC, 0) }.into())
}

/// Changes the mark of a group on an open file.
pub(super) fn fanotify_mark(group: &File, flags: u32, mask: u64, file: &File) -> io::Result<()> {
    // SAFETY: The path may be null, which means the file itself.
    let result = unsafe { libc::fanotify_mark(group.as_raw_fd(), flags, mask, file.as_raw_fd(), std::ptr::null()) };
    checked(result.into()).map(drop)
}

fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Takes the result of a call that returns a new descriptor.
fn owned(result: libc::c_long) -> io::Result<File> {
    let descriptor = checked(result)?.try_into().map_err(io::Error::other)?;
    // SAFETY: The kernel has just made this descriptor, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(descriptor) })
}
