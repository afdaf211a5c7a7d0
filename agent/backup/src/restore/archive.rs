//! Writes the files of a snapshot as a tar archive in the pax format.

use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{major, minor};
use tar::{EntryType, Header};

use super::stream::{RestoreSink, RestoredEntry};
use crate::format::TreeNodeKind;

const BLOCK: usize = 512;

pub(super) struct ArchiveSink(BufWriter<Box<dyn Write + Send>>);

impl ArchiveSink {
    pub(super) fn new(output: Box<dyn Write + Send>) -> Self {
        Self(BufWriter::with_capacity(256 << 10, output))
    }

    fn write_header(&mut self, mut header: Header, kind: EntryType, size: u64) -> io::Result<()> {
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_cksum();
        self.0.write_all(header.as_bytes())
    }

    fn pad(&mut self, size: u64) -> io::Result<()> {
        let missing = usize::try_from(size.wrapping_neg() % BLOCK as u64).map_err(io::Error::other)?;
        self.0.write_all(&[0; BLOCK][..missing])
    }
}

impl RestoreSink for ArchiveSink {
    fn begin(&mut self, entry: &RestoredEntry) -> io::Result<()> {
        let node = &entry.node;
        let mut header = Header::new_ustar();
        let mut records = Vec::new();
        let path = if node.kind == TreeNodeKind::Dir { entry.path.join("") } else { entry.path.clone() };
        let target = entry.original.as_ref().map_or(node.link_target(), |original| original.as_os_str().as_bytes());
        set_text(&mut header.as_old_mut().name, b"path", path.as_os_str().as_bytes(), &mut records);
        set_text(&mut header.as_old_mut().linkname, b"linkpath", target, &mut records);
        header.set_mode(node.permissions());
        header.set_uid(node.uid.into());
        header.set_gid(node.gid.into());
        header.set_mtime(node.mtime.0.as_second().try_into().unwrap_or(0));
        header.set_device_major(major(node.device))?;
        header.set_device_minor(minor(node.device))?;
        for xattr in &node.xattrs {
            add_record(&mut records, &[b"SCHILY.xattr.", xattr.name()].concat(), xattr.value());
        }
        if !records.is_empty() {
            self.write_header(header.clone(), EntryType::XHeader, records.len() as u64)?;
            self.0.write_all(&records)?;
            self.pad(records.len() as u64)?;
        }
        let kind = match node.kind {
            _ if entry.original.is_some() => EntryType::Link,
            TreeNodeKind::File => EntryType::Regular,
            TreeNodeKind::Dir => EntryType::Directory,
            TreeNodeKind::Symlink => EntryType::Symlink,
            TreeNodeKind::BlockDevice => EntryType::Block,
            TreeNodeKind::CharDevice => EntryType::Char,
            TreeNodeKind::Fifo | TreeNodeKind::Socket => EntryType::Fifo,
        };
        self.write_header(header, kind, node.size)
    }

    fn write(&mut self, piece: &[u8], _: u64) -> io::Result<()> {
        self.0.write_all(piece)
    }

    fn end(&mut self, entry: &RestoredEntry) -> io::Result<()> {
        if !entry.is_root() {
            return self.pad(entry.node.size);
        }
        self.0.write_all(&[0; 2 * BLOCK])?;
        self.0.flush()
    }
}

/// Fills a field of a header. A text that does not fit also gets a record.
fn set_text(field: &mut [u8], key: &[u8], text: &[u8], records: &mut Vec<u8>) {
    let length = text.len().min(field.len());
    field[..length].copy_from_slice(&text[..length]);
    if length < text.len() {
        add_record(records, key, text);
    }
}

/// Appends `LENGTH KEY=VALUE` and a line feed. The length includes its own digits.
fn add_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = [b" ", key, b"=", value, b"\n"].concat();
    let with_digits = |length: usize| rest.len() + length.to_string().len();
    records.extend(with_digits(with_digits(rest.len())).to_string().bytes());
    records.extend(rest);
}
