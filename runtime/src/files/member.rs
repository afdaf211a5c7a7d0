//! Encodes the headers of a tar archive in the format POSIX ustar. Values that do not fit into a
//! ustar header are stored in an extended header (pax). *Source:* POSIX, "pax Interchange Format".
//!
//! The encoding is deterministic, because the digest of a layer depends on these bytes.

use std::io::Write;

use tar::{EntryType, Header};

const NAME_BYTES: usize = 100;
const PREFIX_BYTES: usize = 155;
/// Highest user or group id that fits into a ustar header. The header has seven octal digits for
/// each id.
const OWNER_MAX: u32 = 0o7_777_777;
/// Highest file size that fits into a ustar header. The header has eleven octal digits for the
/// size.
const SIZE_MAX: u64 = 0o77_777_777_777;

/// A member of a new archive.
#[derive(Clone, Debug, Default)]
pub struct NewMember {
    /// Name with `/` between its parts. The name of a directory ends with `/`.
    pub name: Vec<u8>,
    /// Type of the member.
    pub kind: NewMemberKind,
    /// Id of the owner.
    pub uid: u32,
    /// Id of the group.
    pub gid: u32,
    /// Permission bits, with the setuid, setgid and sticky bits.
    pub mode: u32,
    /// Modification time in Unix seconds.
    pub mtime_s: i64,
    /// Extended attributes, sorted by name.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The type of a new member.
#[derive(Clone, Debug, Default)]
pub enum NewMemberKind {
    /// A file with this size in bytes. Its content follows the header.
    File(u64),
    /// A directory.
    #[default]
    Directory,
    /// A symbolic link with its target.
    Symlink(Vec<u8>),
    /// A link to an earlier member with this name.
    HardLink(Vec<u8>),
    /// A named pipe.
    Fifo,
    /// A character device with its major and minor number.
    CharacterDevice(u32, u32),
    /// A block device with its major and minor number.
    BlockDevice(u32, u32),
}

impl NewMember {
    /// Returns all header blocks of the member.
    pub fn encode(&self) -> Vec<u8> {
        let (header, records) = self.header();
        let mut blocks = Vec::with_capacity(512);
        if !records.is_empty() {
            blocks.extend_from_slice(extension_header(records.len()).as_bytes());
            blocks.extend_from_slice(&records);
            blocks.resize(blocks.len().next_multiple_of(512), 0);
        }
        blocks.extend_from_slice(header.as_bytes());
        blocks
    }

    /// Returns the ustar header and the pax records. The pax records contain the values that do not
    /// fit into the header.
    fn header(&self) -> (Header, Vec<u8>) {
        let (mut header, mut records) = (Header::new_ustar(), Vec::new());
        let (kind, size, link, device) = self.kind.fields();
        if !set_name(&mut header, &self.name) {
            add_record(&mut records, b"path", &self.name);
        }
        if !fits(link, NAME_BYTES) {
            add_record(&mut records, b"linkpath", link);
        }
        let link = &link[..link.len().min(NAME_BYTES)];
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link);
        for (key, id) in [(&b"uid"[..], self.uid), (b"gid", self.gid)] {
            if id > OWNER_MAX {
                add_record(&mut records, key, id.to_string().as_bytes());
            }
        }
        if size > SIZE_MAX {
            add_record(&mut records, b"size", size.to_string().as_bytes());
        }
        let mtime_s = u64::try_from(self.mtime_s).ok().filter(|seconds| *seconds <= SIZE_MAX);
        if mtime_s.is_none() {
            add_record(&mut records, b"mtime", self.mtime_s.to_string().as_bytes());
        }
        for (name, value) in &self.xattrs {
            add_record(&mut records, &[b"SCHILY.xattr.", &name[..]].concat(), value);
        }
        header.set_entry_type(kind);
        header.set_mode(self.mode & 0o7777);
        header.set_uid(if self.uid > OWNER_MAX { 0 } else { self.uid.into() });
        header.set_gid(if self.gid > OWNER_MAX { 0 } else { self.gid.into() });
        header.set_size(if size > SIZE_MAX { 0 } else { size });
        header.set_mtime(mtime_s.unwrap_or(0));
        if let Some((major, minor)) = device {
            // These calls cannot fail, because every ustar header has fields for device numbers.
            let _ = header.set_device_major(major).and_then(|()| header.set_device_minor(minor));
        }
        header.set_cksum();
        (header, records)
    }
}

impl NewMemberKind {
    /// Returns the type, the size, the link target and the device numbers.
    fn fields(&self) -> (EntryType, u64, &[u8], Option<(u32, u32)>) {
        match self {
            Self::File(size) => (EntryType::Regular, *size, &[], None),
            Self::Directory => (EntryType::Directory, 0, &[], None),
            Self::Symlink(target) => (EntryType::Symlink, 0, target, None),
            Self::HardLink(target) => (EntryType::Link, 0, target, None),
            Self::Fifo => (EntryType::Fifo, 0, &[], None),
            Self::CharacterDevice(major, minor) => (EntryType::Char, 0, &[], Some((*major, *minor))),
            Self::BlockDevice(major, minor) => (EntryType::Block, 0, &[], Some((*major, *minor))),
        }
    }
}

/// Returns whether `text` fits into a ustar field.
fn fits(text: &[u8], length_max: usize) -> bool {
    text.len() <= length_max && text.is_ascii()
}

/// Writes the name to the tar header, in two parts if necessary. Returns false if the name is too
/// long. In that case, the header has a truncated name, and a pax record must store the full name.
fn set_name(header: &mut Header, name: &[u8]) -> bool {
    let Some(ustar) = header.as_ustar_mut() else { return false };
    let split = if fits(name, NAME_BYTES) { Some((&b""[..], name)) } else { split_name(name) };
    let (prefix, rest) = split.unwrap_or((b"", &name[..name.len().min(NAME_BYTES)]));
    ustar.prefix[..prefix.len()].copy_from_slice(prefix);
    ustar.name[..rest.len()].copy_from_slice(rest);
    split.is_some()
}

/// Splits a long name at a slash, so that both parts fit into their fields.
fn split_name(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let last = name.len().saturating_sub(1).min(PREFIX_BYTES + 1);
    let slash = name[..last].iter().rposition(|byte| *byte == b'/')?;
    let (prefix, rest) = (&name[..slash], &name[slash + 1..]);
    (!prefix.is_empty() && !rest.is_empty() && rest.len() <= NAME_BYTES && name.is_ascii()).then_some((prefix, rest))
}

/// Adds a pax record, `LENGTH KEY=VALUE\n`. LENGTH is the length of the whole record, including its
/// own digits.
fn add_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let mut length = rest + rest.to_string().len();
    if length.to_string().len() > rest.to_string().len() {
        length += 1;
    }
    // Writing to a vector cannot fail.
    let _ = write!(records, "{length} ");
    records.extend_from_slice(&[key, b"=", value, b"\n"].concat());
}

/// Returns the tar header that comes before the pax records.
fn extension_header(size: usize) -> Header {
    let mut header = Header::new_ustar();
    let name = b"PaxHeaders.0/x";
    header.as_old_mut().name[..name.len()].copy_from_slice(name);
    header.set_entry_type(EntryType::XHeader);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(size as u64);
    header.set_mtime(0);
    header.set_cksum();
    header
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads a member with the `tar` crate.
    fn decoded(member: &NewMember) -> (Vec<u8>, Option<Vec<u8>>, u64, u64) {
        let archive = [member.encode(), vec![0; 1024]].concat();
        let mut archive = tar::Archive::new(&archive[..]);
        let entry = archive.entries().unwrap().next().unwrap().unwrap();
        let link = entry.link_name_bytes().map(std::borrow::Cow::into_owned);
        (entry.path_bytes().into_owned(), link, entry.header().uid().unwrap(), entry.size())
    }

    #[test]
    fn tar_header_with_short_values_fits_in_one_block() {
        let member = NewMember { name: b"a/b/".to_vec(), uid: 7, mode: 0o40_755, ..NewMember::default() };
        assert_eq!(member.encode().len(), 512);
        assert_eq!(decoded(&member), (b"a/b/".to_vec(), None, 7, 0));
        let name = [vec![b'd'; 150], b"/".to_vec(), vec![b'f'; 99]].concat();
        let member = NewMember { name: name.clone(), kind: NewMemberKind::Fifo, ..NewMember::default() };
        assert_eq!((member.encode().len(), decoded(&member).0), (512, name));
    }

    #[test]
    fn large_values_are_stored_in_an_extended_header() {
        let member = NewMember {
            name: b"x".to_vec(),
            kind: NewMemberKind::File(SIZE_MAX + 1),
            uid: u32::MAX - 1,
            mtime_s: -5,
            xattrs: vec![(b"user.a".to_vec(), b"1".to_vec())],
            ..NewMember::default()
        };
        let bytes = member.encode();
        let text = String::from_utf8_lossy(&bytes);
        for record in ["18 uid=4294967294\n", "19 size=8589934592\n", "12 mtime=-5\n", "25 SCHILY.xattr.user.a=1\n"] {
            assert!(text.contains(record), "{record} is missing in {text:?}");
        }
    }

    proptest! {
        #[test]
        fn tar_header_can_store_file_names_of_any_length(name in "[a-zé]{1,90}(/[a-z]{1,120}){0,6}", link in "[a-zé/]{1,240}") {
            let (name, link) = (name.into_bytes(), link.into_bytes());
            let member = NewMember { name: name.clone(), kind: NewMemberKind::Symlink(link.clone()), ..NewMember::default() };
            let (read, target, ..) = decoded(&member);
            prop_assert_eq!(read, name);
            prop_assert_eq!(target, Some(link));
        }
    }
}
