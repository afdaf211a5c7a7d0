//! Parses the metadata of one tar archive member: the 512-byte header (POSIX ustar and GNU), and
//! the extended headers before it.

use rustix::fs::FileType;
use tar::{EntryType, Header};

use super::archive::{ArchiveRefusal, MemberPath, check_symlink, keeps_xattr};
use super::layer::sparse::SparseMap;

/// The metadata of a tar archive member. All its paths are already validated.
#[derive(Clone, Debug, PartialEq)]
pub struct TarMember {
    /// Path below the root of the archive.
    pub path: MemberPath,
    /// Type of the file.
    pub kind: MemberKind,
    /// Size of the member's content in bytes, including holes. Only files have content.
    pub(crate) size: u64,
    /// Owner, mode, time and extended attributes.
    pub attributes: MemberAttributes,
}

/// Owner, mode, time and extended attributes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberAttributes {
    /// Id of the owner.
    pub uid: u32,
    /// Id of the group.
    pub gid: u32,
    /// Permission bits, with the setuid, setgid and sticky bits.
    pub mode: u32,
    /// Modification time as seconds since 1970, and nanoseconds. If this is `None`, the time of
    /// unpacking becomes the modification time.
    pub mtime: Option<(i64, u32)>,
    /// Names and values of the extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl MemberAttributes {
    /// Returns the size of all extended attributes in bytes.
    pub(crate) fn xattr_bytes(&self) -> usize {
        self.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// Maximum size of an extended attribute's value in bytes. *Source:* the kernel's `XATTR_SIZE_MAX`.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// Maximum length of an extended attribute's name in bytes. *Source:* the kernel's
/// `XATTR_NAME_MAX`.
const XATTR_NAME_MAX: usize = 255;

/// The type of a member.
#[derive(Clone, Debug, PartialEq)]
pub enum MemberKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link with its target.
    Symlink(Vec<u8>),
    /// Another name for an earlier member.
    HardLink(MemberPath),
    /// A named pipe.
    Fifo,
    /// A character device with number 0/0. Overlayfs uses it as a whiteout, which marks a removed
    /// file.
    OverlayWhiteout,
    /// A character or block device.
    Device(DeviceHeader),
}

/// Major and minor numbers of the character devices that every container may use: null, zero, full,
/// random, urandom, tty and ptmx.
const HARMLESS_DEVICES: [(u32, u32); 7] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2)];

/// A device node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceHeader {
    pub(crate) is_block: bool,
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
}

impl DeviceHeader {
    /// Returns whether every container may use this device.
    pub fn is_harmless(self) -> bool {
        !self.is_block && HARMLESS_DEVICES.contains(&(self.major, self.minor))
    }

    /// Returns the arguments of `mknod` for this device. The node alone gives a container no access,
    /// because its cgroup decides which devices it may open.
    ///
    /// # Errors
    /// If the numbers exceed the kernel's 12 and 20 bits.
    pub fn node(self) -> Result<(FileType, u64), ArchiveRefusal> {
        if self.major >= 1 << 12 || self.minor >= 1 << 20 {
            return Err(ArchiveRefusal::ForbiddenDevice);
        }
        let kind = if self.is_block { FileType::BlockDevice } else { FileType::CharacterDevice };
        Ok((kind, rustix::fs::makedev(self.major, self.minor)))
    }
}

/// Returns a header without a name and a checksum, for a member that belongs to root.
pub(crate) fn new_header(kind: EntryType, mode: u32, size: u64, mtime: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(size);
    header.set_mtime(mtime);
    header
}

/// Checks a header block, and returns its type and its content size. Extended headers can override
/// this size. Returns `None` for a block of zeros, which marks the end of the archive.
pub(crate) fn classify(block: &[u8; 512]) -> Result<Option<(u8, u64)>, ArchiveRefusal> {
    if block.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let header = Header::from_byte_slice(block);
    if !header.cksum().is_ok_and(|stated| checksums(block).contains(&i64::from(stated))) {
        return Err(ArchiveRefusal::BadHeader);
    }
    let kind = block[156];
    // Links and directories have no content, even if the header has a size.
    let size = if matches!(kind, b'1'..=b'6') { 0 } else { or_blank(&header.as_old().size, header.entry_size())? };
    Ok(Some((kind, size)))
}

/// Returns the checksum of a header block: the sum of all bytes. The bytes of the checksum field
/// itself are counted as spaces (POSIX pax, "ustar Interchange Format"). The second result is the
/// sum of signed bytes, which some programs write.
fn checksums(block: &[u8; 512]) -> [i64; 2] {
    let bytes = block.iter().enumerate().map(|(at, byte)| if (148..156).contains(&at) { b' ' } else { *byte });
    [bytes.clone().map(i64::from).sum(), bytes.map(|byte| i64::from(byte.cast_signed())).sum()]
}

/// Values from the extended headers that come before an archive member. These values override the
/// values in the member's own header.
#[derive(Debug, Default)]
pub(crate) struct Extensions {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    uid: Option<u32>,
    gid: Option<u32>,
    mtime: Option<(i64, u32)>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) sparse: Option<SparseMap>,
}

impl Extensions {
    /// Adds an extended header: a GNU header for a long path (`L`) or a long link target (`K`), or
    /// a pax header.
    pub(crate) fn add(&mut self, kind: u8, content: &[u8]) -> Result<(), ArchiveRefusal> {
        match kind {
            b'L' => self.path = Some(until_nul(content).to_vec()),
            b'K' => self.link = Some(until_nul(content).to_vec()),
            _ => self.add_pax(content)?,
        }
        Ok(())
    }

    /// Adds the records of a pax header. A record has the form `LENGTH KEY=VALUE\n`. LENGTH is the
    /// length of the whole record, including the number itself. A value can contain any bytes.
    fn add_pax(&mut self, mut content: &[u8]) -> Result<(), ArchiveRefusal> {
        while !content.is_empty() && content[0] != 0 {
            let (record, rest) = split_record(content).ok_or(ArchiveRefusal::BadExtension)?;
            let equals = record.iter().position(|byte| *byte == b'=').ok_or(ArchiveRefusal::BadExtension)?;
            self.set(&record[..equals], &record[equals + 1..])?;
            content = rest;
        }
        Ok(())
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> Result<(), ArchiveRefusal> {
        match key {
            // An empty value leaves the field of the header in force.
            _ if value.is_empty() => self.add_xattr(key, value)?,
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.link = Some(value.to_vec()),
            b"size" => self.size = Some(parse_number(value)?),
            b"uid" => self.uid = Some(owner_id(parse_number(value)?)?),
            b"gid" => self.gid = Some(owner_id(parse_number(value)?)?),
            b"mtime" => self.mtime = Some(parse_time(value)?),
            _ => match key.strip_prefix(b"GNU.sparse.") {
                Some(key) => self.sparse.get_or_insert_default().set(key, value)?,
                None => self.add_xattr(key, value)?,
            },
        }
        Ok(())
    }

    fn add_xattr(&mut self, key: &[u8], value: &[u8]) -> Result<(), ArchiveRefusal> {
        let Some(name) = key.strip_prefix(b"SCHILY.xattr.").filter(|name| keeps_xattr(name)) else { return Ok(()) };
        if name.len() > XATTR_NAME_MAX || name.contains(&0) || value.len() > XATTR_BYTES_MAX {
            return Err(ArchiveRefusal::BadXattr);
        }
        self.xattrs.push((name.to_vec(), value.to_vec()));
        Ok(())
    }

    /// Returns the member's path, which is not validated yet.
    pub(crate) fn name(&self, block: &[u8; 512]) -> Vec<u8> {
        let path = self.sparse.as_ref().and_then(|map| map.path.as_ref()).or(self.path.as_ref());
        path.cloned().unwrap_or_else(|| Header::from_byte_slice(block).path_bytes().into_owned())
    }

    /// Builds and validates a [`TarMember`] from its header and its extended headers.
    pub(crate) fn member(&mut self, block: &[u8; 512], size: u64) -> Result<TarMember, ArchiveRefusal> {
        let header = Header::from_byte_slice(block);
        let name = self.name(block);
        let path = MemberPath::parse(&name)?;
        let kind = kind(header, self.link.as_deref(), name.ends_with(b"/"))?;
        let size = if kind == MemberKind::File { self.size.unwrap_or(size) } else { 0 };
        Ok(TarMember { path, kind, size, attributes: self.attributes(header)? })
    }

    fn attributes(&mut self, header: &Header) -> Result<MemberAttributes, ArchiveRefusal> {
        let fields = header.as_old();
        let id = |own: Option<u32>, field: &[u8], raw: std::io::Result<u64>| match own {
            Some(id) => Ok(id),
            None => owner_id(or_blank(field, raw)?),
        };
        let mtime = match self.mtime {
            Some(mtime) => mtime,
            // Headers store times before 1970 in two's complement. The `tar` crate returns such
            // times as huge unsigned numbers, so convert them back.
            None => (or_blank(&fields.mtime, header.mtime())?.cast_signed(), 0),
        };
        let mode = or_blank(&fields.mode, header.mode())? & 0o7777;
        let (uid, gid) = (id(self.uid, &fields.uid, header.uid())?, id(self.gid, &fields.gid, header.gid())?);
        Ok(MemberAttributes { uid, gid, mode, mtime: Some(mtime), xattrs: std::mem::take(&mut self.xattrs) })
    }
}

/// Returns the number in a field of the header. Some tools leave fields blank, which means 0.
fn or_blank<T: Default>(field: &[u8], number: std::io::Result<T>) -> Result<T, ArchiveRefusal> {
    let is_blank = field.iter().all(|byte| matches!(byte, 0 | b' '));
    if is_blank { Ok(T::default()) } else { number.map_err(|_| ArchiveRefusal::BadHeader) }
}

/// Validates a user or group id. Rejects `u32::MAX`, which the kernel reads as "do not change the
/// owner". With that id, the file would belong to root.
fn owner_id(number: u64) -> Result<u32, ArchiveRefusal> {
    u32::try_from(number).ok().filter(|id| *id != u32::MAX).ok_or(ArchiveRefusal::OutOfRange)
}

fn kind(header: &Header, link: Option<&[u8]>, slash: bool) -> Result<MemberKind, ArchiveRefusal> {
    let target = || link.map(<[u8]>::to_vec).or_else(|| header.link_name_bytes().map(std::borrow::Cow::into_owned));
    match header.as_bytes()[156] {
        // In archives older than POSIX, a directory is a file whose name ends with a slash.
        b'0' | 0 if slash => Ok(MemberKind::Directory),
        b'0' | b'7' | b'S' | 0 => Ok(MemberKind::File),
        b'1' => MemberPath::parse(&target().ok_or(ArchiveRefusal::BadHeader)?)
            .map(MemberKind::HardLink)
            .map_err(link_refusal),
        b'2' => symlink(target().ok_or(ArchiveRefusal::BadHeader)?),
        b'3' | b'4' => device(header),
        b'5' => Ok(MemberKind::Directory),
        b'6' => Ok(MemberKind::Fifo),
        other => Err(ArchiveRefusal::UnsupportedKind(char::from(other))),
    }
}

fn symlink(target: Vec<u8>) -> Result<MemberKind, ArchiveRefusal> {
    check_symlink(&target)?;
    Ok(MemberKind::Symlink(target))
}

/// Converts `AboveRoot` to `LinkOutOfRoot`, so that the error message blames the hard link's target
/// and not the member's own path.
fn link_refusal(refusal: ArchiveRefusal) -> ArchiveRefusal {
    match refusal {
        ArchiveRefusal::AboveRoot => ArchiveRefusal::LinkOutOfRoot,
        other => other,
    }
}

fn device(header: &Header) -> Result<MemberKind, ArchiveRefusal> {
    let is_block = header.as_bytes()[156] == b'4';
    match (header.device_major(), header.device_minor()) {
        (Ok(Some(0)), Ok(Some(0))) if !is_block => Ok(MemberKind::OverlayWhiteout),
        (Ok(Some(major)), Ok(Some(minor))) => Ok(MemberKind::Device(DeviceHeader { is_block, major, minor })),
        _ => Err(ArchiveRefusal::BadHeader),
    }
}

fn split_record(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let space = content.iter().take(20).position(|byte| *byte == b' ')?;
    let length: usize = parse_number(&content[..space]).ok()?;
    let record = content.get(space + 1..length)?.strip_suffix(b"\n")?;
    Some((record, &content[length..]))
}

pub(crate) fn parse_number<T: std::str::FromStr>(text: &[u8]) -> Result<T, ArchiveRefusal> {
    let text = std::str::from_utf8(text).map_err(|_| ArchiveRefusal::OutOfRange)?;
    text.parse().map_err(|_| ArchiveRefusal::OutOfRange)
}

/// Parses `SECONDS[.FRACTION]`. The time can be negative, but the returned nanoseconds are never
/// negative. For example, `-1.25` returns -2 seconds and 750,000,000 nanoseconds.
fn parse_time(text: &[u8]) -> Result<(i64, u32), ArchiveRefusal> {
    let text = std::str::from_utf8(text).map_err(|_| ArchiveRefusal::OutOfRange)?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = parse_number(whole.as_bytes())?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanoseconds: u32 = parse_number(digits.as_bytes())?;
    match (whole.starts_with('-'), nanoseconds) {
        (true, 1..) => Ok((seconds.checked_sub(1).ok_or(ArchiveRefusal::OutOfRange)?, 1_000_000_000 - nanoseconds)),
        _ => Ok((seconds, nanoseconds)),
    }
}

fn until_nul(content: &[u8]) -> &[u8] {
    content.split(|byte| *byte == 0).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn block(kind: u8, name: &str) -> [u8; 512] {
        let mut header = Header::new_ustar();
        header.set_path(name).unwrap();
        header.set_size(0);
        header.set_mode(0o104_755);
        header.set_uid(7);
        header.set_gid(8);
        header.set_mtime(9);
        header.as_mut_bytes()[156] = kind;
        header.set_cksum();
        *header.as_bytes()
    }

    #[test]
    fn checksum_detects_a_damaged_header() {
        let mut bytes = block(b'0', "a");
        assert_eq!(classify(&bytes), Ok(Some((b'0', 0))));
        bytes[0] ^= 1;
        assert_eq!(classify(&bytes), Err(ArchiveRefusal::BadHeader));
        assert_eq!(classify(&[0; 512]), Ok(None));
    }

    #[test]
    fn header_with_a_signed_checksum_and_a_blank_size_is_accepted() {
        let mut bytes = block(b'0', "é");
        bytes[124..136].fill(0);
        bytes[148..156].fill(b' ');
        let sum: i32 = bytes.iter().map(|byte| i32::from(byte.cast_signed())).sum();
        bytes[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        assert_eq!(classify(&bytes), Ok(Some((b'0', 0))));
    }

    #[test]
    fn empty_pax_values_leave_the_tar_header_in_force() {
        let mut extensions = Extensions::default();
        extensions.add_pax(b"8 path=\n7 uid=\n").unwrap();
        let member = extensions.member(&block(b'0', "a"), 0).unwrap();
        assert_eq!((member.path.as_bytes(), member.attributes.uid), (&b"a"[..], 7));
    }

    #[test]
    fn blank_fields_in_a_tar_header_are_read_as_zero() {
        let mut bytes = block(b'0', "a");
        bytes[100..124].fill(0);
        bytes[136..148].fill(b' ');
        let attributes = Extensions::default().member(&bytes, 0).unwrap().attributes;
        assert_eq!((attributes.uid, attributes.gid, attributes.mode, attributes.mtime), (0, 0, 0, Some((0, 0))));
        bytes[110] = b'x';
        assert_eq!(Extensions::default().member(&bytes, 0).unwrap_err(), ArchiveRefusal::BadHeader);
    }

    #[test]
    fn pax_values_override_the_tar_header() {
        let mut extensions = Extensions::default();
        extensions.add_pax(b"12 path=b/c\n9 uid=70\n13 mtime=1.5\n26 SCHILY.xattr.user.a=\n\0\n").unwrap();
        let member = extensions.member(&block(b'0', "a"), 3).unwrap();
        assert_eq!((member.path.as_bytes(), member.size), (&b"b/c"[..], 3));
        assert_eq!((member.attributes.uid, member.attributes.gid, member.attributes.mode), (70, 8, 0o4755));
        assert_eq!(member.attributes.mtime, Some((1, 500_000_000)));
        assert_eq!(member.attributes.xattrs, [(b"user.a".to_vec(), b"\n\0".to_vec())]);
    }

    #[test]
    fn oversized_extended_attribute_is_refused() {
        let mut extensions = Extensions::default();
        let long = vec![b'v'; XATTR_BYTES_MAX + 1];
        assert_eq!(extensions.set(b"SCHILY.xattr.user.x", &long), Err(ArchiveRefusal::BadXattr));
        assert_eq!(
            extensions.set(&[&b"SCHILY.xattr.user."[..], &[b'n'; 251]].concat(), b""),
            Err(ArchiveRefusal::BadXattr)
        );
        extensions.set(b"SCHILY.xattr.trusted.overlay.opaque", &long).unwrap();
        extensions.set(b"SCHILY.xattr.user.x", b"1").unwrap();
        let member = extensions.member(&block(b'0', "a"), 0).unwrap();
        assert_eq!((member.attributes.xattrs.len(), member.attributes.xattr_bytes()), (1, 7));
    }

    #[test]
    fn out_of_range_owner_id_is_refused() {
        for key in [&b"uid"[..], b"gid"] {
            assert_eq!(Extensions::default().set(key, b"4294967295"), Err(ArchiveRefusal::OutOfRange));
        }
        assert_eq!(
            (owner_id(4_294_967_294), owner_id(4_294_967_295)),
            (Ok(4_294_967_294), Err(ArchiveRefusal::OutOfRange))
        );
    }

    #[test]
    fn fractional_timestamps_are_parsed_even_if_negative() {
        assert_eq!(parse_time(b"-1.25"), Ok((-2, 750_000_000)));
        assert_eq!(parse_time(b"1600000000.123456789123"), Ok((1_600_000_000, 123_456_789)));
        assert_eq!(parse_time(b"x"), Err(ArchiveRefusal::OutOfRange));
    }

    #[test]
    fn unsupported_member_types_are_refused() {
        let refusal = |kind| Extensions::default().member(&block(kind, "a"), 0).unwrap_err();
        assert_eq!(refusal(b'9'), ArchiveRefusal::UnsupportedKind('9'));
        assert_eq!(refusal(b'M'), ArchiveRefusal::UnsupportedKind('M'));
        assert_eq!(Extensions::default().add_pax(b"22 GNU.sparse.major=2\n"), Err(ArchiveRefusal::BadSparseMap));
    }

    #[test]
    fn hard_link_cannot_point_outside_the_archive() {
        let mut extensions = Extensions::default();
        extensions.add(b'K', b"../x\0").unwrap();
        assert_eq!(extensions.member(&block(b'1', "a"), 0).unwrap_err(), ArchiveRefusal::LinkOutOfRoot);
    }

    proptest! {
        #[test]
        fn pax_parser_does_not_panic_on_malformed_input(content in "([0-9]{1,3} [a-zA-Z.]{0,9}=?[a-z0-9.-]{0,9}\n?){0,4}|\\PC{0,30}") {
            let _ = Extensions::default().add_pax(content.as_bytes());
        }
    }
}
