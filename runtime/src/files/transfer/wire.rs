//! The format of the stream. All numbers have 64 bits, the lowest byte first.
//!
//! A tree is the entry of its root, followed by the checksum. An entry is a name and a
//! [`FileHeader`]. The entries of a directory follow the entry of the directory, and end with an
//! empty name. The content of a regular file follows its entry, as pairs of offset and bytes, and
//! ends with a pair without bytes.

use std::io::{self, Read, Write};

use rustix::fs::{FileType, Timespec};

/// Maximum number of bytes in one part of a file, and in any other value.
pub(super) const PART_BYTES_MAX: usize = 256 << 10;

/// Maximum total size of the extended attributes of one file. A file with more is refused.
const XATTRS_BYTES_MAX: usize = 16 << 20;

/// Describes one file.
#[derive(Debug, Default)]
pub(super) struct FileHeader {
    /// Type and permissions, as in `st_mode`.
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) accessed: Timespec,
    pub(super) modified: Timespec,
    /// The length of a regular file, or the number of a device.
    pub(super) size: u64,
    /// Device and inode on the sender's machine, if the file has several hard links.
    pub(super) inode: Option<(u64, u64)>,
    /// The target of a symbolic link.
    pub(super) target: Vec<u8>,
    /// Names and values of the extended attributes, sorted by name.
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl FileHeader {
    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// Returns the extended attributes that belong to the data, and not to its filesystem. XFS lists
    /// each ACL a second time, as `trusted.SGI_*`. Others, such as btrfs, have a namespace of their own.
    pub(super) fn data_xattrs(&self) -> impl Iterator<Item = &(Vec<u8>, Vec<u8>)> {
        let common: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system."];
        self.xattrs.iter().filter(move |(name, _)| {
            common.iter().any(|namespace| name.starts_with(namespace)) && !name.starts_with(b"trusted.SGI_")
        })
    }

    pub(super) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let times = [self.accessed.tv_sec, self.accessed.tv_nsec, self.modified.tv_sec, self.modified.tv_nsec];
        let (device, inode) = self.inode.unwrap_or_default();
        for number in times.map(i64::cast_unsigned).into_iter().chain([device, inode]) {
            write_number(out, number)?;
        }
        self.write_portable(out)
    }

    /// Writes the fields that are equal on every filesystem.
    pub(super) fn write_portable(&self, out: &mut dyn Write) -> io::Result<()> {
        let numbers = [self.mode, self.uid, self.gid, self.inode.is_some().into()].map(u64::from);
        for number in numbers.into_iter().chain([self.size, self.xattrs.len() as u64]) {
            write_number(out, number)?;
        }
        for (name, value) in &self.xattrs {
            write_bytes(out, name)?;
            write_bytes(out, value)?;
        }
        write_bytes(out, &self.target)
    }

    pub(super) fn read(input: &mut dyn Read) -> io::Result<Self> {
        let (accessed, modified) = (read_time(input)?, read_time(input)?);
        let inode = (read_number(input)?, read_number(input)?);
        let (mode, uid, gid) = (read_small(input)?, read_small(input)?, read_small(input)?);
        let inode = (read_number(input)? != 0).then_some(inode);
        let mut header =
            Self { mode, uid, gid, accessed, modified, inode, size: read_number(input)?, ..Self::default() };
        let mut total = 0;
        for _ in 0..read_number(input)? {
            let (mut name, mut value) = (Vec::new(), Vec::new());
            read_bytes(input, &mut name)?;
            read_bytes(input, &mut value)?;
            total += name.len() + value.len() + size_of::<(Vec<u8>, Vec<u8>)>();
            if total > XATTRS_BYTES_MAX {
                return Err(invalid("too many extended attributes"));
            }
            header.xattrs.push((name, value));
        }
        read_bytes(input, &mut header.target)?;
        Ok(header)
    }
}

pub(super) fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the stream contains {what}"))
}

pub(super) fn write_number(out: &mut dyn Write, number: u64) -> io::Result<()> {
    out.write_all(&number.to_le_bytes())
}

pub(super) fn write_bytes(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    write_number(out, bytes.len() as u64)?;
    out.write_all(bytes)
}

pub(super) fn read_number(input: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Replaces the content of `bytes` with the next value.
pub(super) fn read_bytes(input: &mut dyn Read, bytes: &mut Vec<u8>) -> io::Result<()> {
    let length = read_length(input)?;
    bytes.resize(length, 0);
    input.read_exact(bytes)
}

pub(super) fn read_length(input: &mut dyn Read) -> io::Result<usize> {
    let length = usize::try_from(read_number(input)?).ok().filter(|length| *length <= PART_BYTES_MAX);
    length.ok_or_else(|| invalid("a value that is too long"))
}

/// Reads a mode or an owner. The largest number means "no change" to the kernel.
fn read_small(input: &mut dyn Read) -> io::Result<u32> {
    let number = u32::try_from(read_number(input)?).ok().filter(|number| *number != u32::MAX);
    number.ok_or_else(|| invalid("a number that is too large"))
}

fn read_time(input: &mut dyn Read) -> io::Result<Timespec> {
    Ok(Timespec { tv_sec: read_number(input)?.cast_signed(), tv_nsec: read_number(input)?.cast_signed() })
}
