//! Validates untrusted archives. The path rules keep all unpacked files inside the target
//! directory. The limits ensure that an archive cannot fill the disk or the memory.

use std::fmt;
use std::ops::Range;

pub use skep_wire::build::keeps_xattr;

/// The reason why an archive or an archive member is refused. Error messages show this reason after
/// "unpack archive member NAME: " or "read the archive: ".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveRefusal {
    /// The path leads outside the root, because it contains too many `..` components.
    #[error("its path leads outside the root")]
    AboveRoot,
    /// The path is empty, too long or too deep, or has a zero byte.
    #[error("its path is empty, too long or too deep, or has a zero byte")]
    BadPath,
    /// The target of a hard link is outside the root.
    #[error("its link target is outside the root")]
    LinkOutOfRoot,
    /// The target of a hard link is missing or is a directory.
    #[error("it is a hard link to a directory or to a file that is not earlier in the archive")]
    BadLinkTarget,
    /// The path leads through too many symbolic links.
    #[error("its path leads through more than {0} symbolic links")]
    TooManyLinks(usize),
    /// A parent component of the path is a file instead of a directory.
    #[error("its path leads through a file")]
    ParentNotDirectory,
    /// The member is a device whose number is invalid or reserved.
    #[error("it is a device with a number that the filesystem cannot store; remove it from the archive")]
    ForbiddenDevice,
    /// The type of the member is not supported.
    #[error("its type ({0:?}) is not supported; create the archive with `tar --format=posix`, in one volume")]
    UnsupportedKind(char),
    /// The header is damaged.
    #[error("its header is damaged")]
    BadHeader,
    /// An owner, a size or a time is too large for the kernel.
    #[error("its owner, size or time is out of range")]
    OutOfRange,
    /// An extended attribute is malformed or too large.
    #[error("it has an extended attribute that is malformed or too large for the filesystem")]
    BadXattr,
    /// An extended header is damaged or too large.
    #[error("its extended header is damaged or larger than 1 MiB")]
    BadExtension,
    /// The map of a sparse file is damaged or too large.
    #[error("its map of holes is damaged or too large; create the archive without --sparse")]
    BadSparseMap,
    /// The decoder would need too much memory.
    #[error("it needs more than {0} MiB of memory to decompress; compress it with a smaller window or dictionary")]
    WindowTooLarge(u32),
    /// The file is only a reference to a file of a lower layer.
    #[error(
        "overlayfs stores only a reference to it; turn off redirect_dir and metacopy of overlayfs, and use a new container"
    )]
    OverlayReference,
    /// The archive ends too early.
    #[error("it is truncated or is not an archive")]
    Truncated,
    /// The unpacked content of the archive is too large.
    #[error("it unpacks to more than {0} bytes")]
    TooManyBytes(u64),
    /// The archive has too many members.
    #[error("it has more than {0} members or directories")]
    TooManyMembers(u64),
    /// The image has too many layers.
    #[error("it has more than {0} layers")]
    TooManyLayers(usize),
    /// The names and other metadata are too large.
    #[error("its metadata is larger than {0} bytes")]
    TooMuchMetadata(u64),
}

/// Limits for one import or load of an image. If an archive exceeds one of these limits, the whole
/// operation fails.
#[derive(Clone, Debug)]
pub struct ArchiveLimits {
    /// Maximum number of unpacked bytes of one layer.
    pub layer_bytes: u64,
    /// Maximum number of unpacked bytes of all layers of one archive.
    pub image_bytes: u64,
    /// Maximum total number of archive members in all layers. This includes implied directories,
    /// which appear only in the paths of other members.
    pub members: u64,
    /// Maximum size of the metadata in memory, in bytes. For a layer, this counts directory paths
    /// and attributes. For a saved image, it counts the paths and links in the archive.
    pub metadata_bytes: u64,
    /// Maximum size of one JSON document in bytes.
    pub json_bytes: u64,
    /// Maximum size of all JSON documents of one archive together, in bytes. The limit is needed
    /// because all documents are held in memory.
    pub json_total_bytes: u64,
    /// Maximum number of layers of one image.
    pub layers: usize,
}

impl ArchiveLimits {
    /// The default limits.
    ///
    /// The byte and member limits are high enough for the largest public images (for machine
    /// learning). These images have layers of 5 to 15 GB and about 300,000 files. The compression
    /// ratio has no limit, because real images contain gigabytes of zeros, and the byte limits
    /// protect the disk. The JSON limit is the 4 MiB that registries accept; most documents have a
    /// few KiB. The limit of 127 layers comes from Docker's builder; overlayfs accepts 500.
    pub const DEFAULT: Self = Self {
        layer_bytes: 20 << 30,
        image_bytes: 40 << 30,
        members: 1_000_000,
        metadata_bytes: 64 << 20,
        json_bytes: 4 << 20,
        json_total_bytes: 64 << 20,
        layers: 127,
    };
}

/// Counts the bytes and the archive members that were unpacked for an image so far. The
/// [`ArchiveLimits`] apply to the total of all layers, even if the layers are unpacked at the same
/// time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BudgetUsage {
    image_bytes: u64,
    members: u64,
    metadata_bytes: u64,
}

impl BudgetUsage {
    /// Adds the usage of one layer to this total. The layer's usage is `after` minus `before`.
    pub(crate) fn add(&mut self, before: Self, after: Self) {
        self.image_bytes += after.image_bytes.saturating_sub(before.image_bytes);
        self.members += after.members.saturating_sub(before.members);
        self.metadata_bytes += after.metadata_bytes.saturating_sub(before.metadata_bytes);
    }

    /// Checks the total of all layers. The total can exceed the limits even if each single layer is
    /// within the limits.
    pub(crate) fn check(&self, limits: &ArchiveLimits) -> Result<(), ArchiveRefusal> {
        match () {
            () if self.image_bytes > limits.image_bytes => Err(ArchiveRefusal::TooManyBytes(limits.image_bytes)),
            () if self.members > limits.members => Err(ArchiveRefusal::TooManyMembers(limits.members)),
            () if self.metadata_bytes > limits.metadata_bytes => {
                Err(ArchiveRefusal::TooMuchMetadata(limits.metadata_bytes))
            }
            () => Ok(()),
        }
    }
}

/// Tracks how much more an import, load or pull may unpack before it exceeds the [`ArchiveLimits`].
#[derive(Debug)]
pub struct Budget<'a> {
    pub(crate) limits: &'a ArchiveLimits,
    /// How much of the budget has been used.
    pub(crate) spent: BudgetUsage,
}

impl<'a> Budget<'a> {
    /// Creates the budget of an archive that has not been read yet.
    pub fn new(limits: &'a ArchiveLimits) -> Self {
        Self { limits, spent: BudgetUsage::default() }
    }

    /// Returns the maximum number of unpacked bytes of the next layer.
    pub(crate) fn layer_bytes(&self) -> u64 {
        self.limits.layer_bytes.min(self.limits.image_bytes.saturating_sub(self.spent.image_bytes))
    }

    /// Subtracts the size of an unpacked layer from the remaining bytes.
    pub(crate) fn spend_bytes(&mut self, bytes: u64) {
        self.spent.image_bytes = self.spent.image_bytes.saturating_add(bytes).min(self.limits.image_bytes);
    }

    /// Subtracts one from the remaining number of members.
    pub(crate) fn spend_member(&mut self) -> Result<(), ArchiveRefusal> {
        if self.spent.members >= self.limits.members {
            return Err(ArchiveRefusal::TooManyMembers(self.limits.members));
        }
        self.spent.members += 1;
        Ok(())
    }

    /// Subtracts the size of one member's metadata from the remaining metadata bytes.
    ///
    /// # Errors
    /// If the archive exceeds a limit.
    pub fn spend_metadata(&mut self, metadata_bytes: usize) -> Result<(), ArchiveRefusal> {
        if metadata_bytes as u64 > self.limits.metadata_bytes.saturating_sub(self.spent.metadata_bytes) {
            return Err(ArchiveRefusal::TooMuchMetadata(self.limits.metadata_bytes));
        }
        self.spent.metadata_bytes += metadata_bytes as u64;
        Ok(())
    }
}

/// Maximum length of a path in bytes. *Source:* the kernel's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;
/// Maximum length of a file name in bytes. *Source:* `NAME_MAX` of the common filesystems.
const NAME_BYTES_MAX: usize = 255;
/// Maximum number of directories in a path. The limit exists because unpacking keeps one file
/// descriptor open for each of these directories, and a process can usually have only 1,024 open
/// descriptors. Paths in real images have up to about 30 directories.
pub(crate) const DEPTH_MAX: usize = 128;

/// A relative path without `..`, so it cannot lead outside its base directory. The empty path means
/// the base directory itself. The path is stored as one byte string instead of a list of names.
/// This saves memory, because an archive can have a million paths.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MemberPath {
    joined: Vec<u8>,
}

/// Returns the components of a checked path, outermost first.
pub fn components(joined: &[u8]) -> impl Iterator<Item = &[u8]> {
    joined.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

impl MemberPath {
    /// Checks the path of a member and normalises it as `tar` and Docker do: `/a//b/./c/..` becomes
    /// `a/b`. In an absolute path, `..` at the root has no effect. A relative path that leads above
    /// the root is refused.
    pub(crate) fn parse(path: &[u8]) -> Result<Self, ArchiveRefusal> {
        if path.is_empty() || path.len() > PATH_BYTES_MAX || path.contains(&0) {
            return Err(ArchiveRefusal::BadPath);
        }
        let is_absolute = path[0] == b'/';
        let mut parts: Vec<&[u8]> = Vec::new();
        for name in components(path) {
            match name {
                b"." => {}
                b".." if parts.pop().is_none() && !is_absolute => return Err(ArchiveRefusal::AboveRoot),
                b".." => {}
                name => parts.push(name),
            }
        }
        if parts.len() > DEPTH_MAX || parts.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(ArchiveRefusal::BadPath);
        }
        Ok(Self::from_components(&parts))
    }

    /// Joins components that were already checked.
    pub(crate) fn from_components(names: &[&[u8]]) -> Self {
        Self { joined: names.join(&b'/') }
    }

    /// Splits the path into the parent directory and the last name. Returns `None` for the root.
    pub fn parent_and_name(&self) -> Option<(&[u8], &[u8])> {
        if self.joined.is_empty() {
            return None;
        }
        let slash = self.joined.iter().rposition(|byte| *byte == b'/');
        Some(slash.map_or((&b""[..], &self.joined[..]), |at| (&self.joined[..at], &self.joined[at + 1..])))
    }

    /// Returns the range of sorted paths that contains all paths below this path. For the path `a`,
    /// the range is from `a/` to `a0`, because `0` is the character after `/` in ASCII. Must not be
    /// called on the root path.
    pub(crate) fn descendants(&self) -> Range<Self> {
        let end = |byte| Self { joined: [&self.joined[..], &[byte]].concat() };
        end(b'/')..end(b'/' + 1)
    }

    /// Returns the components of the path, outermost first.
    pub(crate) fn components(&self) -> impl Iterator<Item = &[u8]> {
        components(&self.joined)
    }

    /// Returns the path as bytes, with `/` between the components.
    pub fn as_bytes(&self) -> &[u8] {
        &self.joined
    }
}

impl fmt::Debug for MemberPath {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}", String::from_utf8_lossy(&self.joined))
    }
}

/// Rejects a symbolic link target that is empty, is too long, or contains a zero byte. Any other
/// target is safe: inside a container, a link cannot escape from the container's root, and programs
/// outside of containers do not follow the links of an image.
pub(crate) fn check_symlink(target: &[u8]) -> Result<(), ArchiveRefusal> {
    let is_target = !target.is_empty() && target.len() < PATH_BYTES_MAX && !target.contains(&0);
    if is_target { Ok(()) } else { Err(ArchiveRefusal::BadPath) }
}

/// The meaning of a file name in a layer (OCI image specification, "Layer Filesystem Changeset").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameKind<'a> {
    /// An ordinary name.
    Plain,
    /// Hides the file with this name in the same directory of the lower layers.
    Whiteout(&'a [u8]),
    /// Hides the whole content of this directory in the lower layers.
    Opaque,
    /// Metadata of an old storage driver. Such a file is ignored.
    Ignored,
}

/// Classifies a file name in a layer. Names with the prefix `.wh.` have a special meaning. For a
/// whiteout (deletion marker), this function also validates the name of the file that it hides.
pub(crate) fn name_kind(name: &[u8]) -> Result<NameKind<'_>, ArchiveRefusal> {
    match name.strip_prefix(b".wh.") {
        None => Ok(NameKind::Plain),
        Some(b".wh..opq") => Ok(NameKind::Opaque),
        Some(rest) if rest.starts_with(b".wh.") => Ok(NameKind::Ignored),
        Some(b"" | b"." | b"..") => Err(ArchiveRefusal::BadPath),
        Some(hidden) => Ok(NameKind::Whiteout(hidden)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn archive_path_outside_the_root_directory_is_refused() {
        let table: [(&[u8], ArchiveRefusal); 5] = [
            (b"../x", ArchiveRefusal::AboveRoot),
            (b"a/../../x", ArchiveRefusal::AboveRoot),
            (b"", ArchiveRefusal::BadPath),
            (b"a\0b", ArchiveRefusal::BadPath),
            (&[b'x'; 256], ArchiveRefusal::BadPath),
        ];
        for (path, refusal) in table {
            assert_eq!(MemberPath::parse(path), Err(refusal), "{path:?}");
        }
        assert_eq!(MemberPath::parse(&b"a/".repeat(DEPTH_MAX + 1)), Err(ArchiveRefusal::BadPath));
    }

    #[test]
    fn archive_paths_are_normalised() {
        for (written, path) in [
            (&b"./a//b/./"[..], &b"a/b"[..]),
            (b"/etc/passwd", b"etc/passwd"),
            (b"///hello", b"hello"),
            (b"a/../b", b"b"),
            (b"/../../x", b"x"),
            (b"./", b""),
            (b"/", b""),
            (b"a/..", b""),
        ] {
            assert_eq!(MemberPath::parse(written).unwrap().as_bytes(), path, "{written:?}");
        }
    }

    #[test]
    fn descendants_of_a_path_exclude_siblings_with_the_same_prefix() {
        let path = |text: &str| MemberPath::parse(text.as_bytes()).unwrap();
        let content = path("a").descendants();
        assert!(["a/b", "a/0", "a/\u{ff}/c"].iter().all(|below| content.contains(&path(below))));
        assert!(["a", "a-b", "ab", "a0", "b/a"].iter().all(|other| !content.contains(&path(other))));
    }

    #[test]
    fn path_with_invalid_utf8_is_accepted() {
        assert_eq!(MemberPath::parse(b"a/\xff\xfe").unwrap().as_bytes(), b"a/\xff\xfe");
    }

    #[test]
    fn symlink_with_an_invalid_target_is_refused() {
        for target in ["/etc/passwd", "../../../../etc/passwd", "x"] {
            assert_eq!(check_symlink(target.as_bytes()), Ok(()), "{target}");
        }
        for target in [&b""[..], b"a\0b", &[b'x'; PATH_BYTES_MAX]] {
            assert_eq!(check_symlink(target), Err(ArchiveRefusal::BadPath));
        }
    }

    #[test]
    fn whiteouts_are_recognised_by_their_prefix() {
        assert_eq!(name_kind(b"a.wh.b"), Ok(NameKind::Plain));
        assert_eq!(name_kind(b".wh.b"), Ok(NameKind::Whiteout(b"b")));
        assert_eq!(name_kind(b".wh..wh..opq"), Ok(NameKind::Opaque));
        assert_eq!(name_kind(b".wh..wh.plnk"), Ok(NameKind::Ignored));
        for bad in [&b".wh."[..], b".wh..", b".wh..."] {
            assert_eq!(name_kind(bad), Err(ArchiveRefusal::BadPath));
        }
    }

    #[test]
    fn overlayfs_attributes_in_an_archive_are_ignored() {
        for kept in ["security.capability", "user.mime", "system.posix_acl_access"] {
            assert!(keeps_xattr(kept.as_bytes()), "{kept}");
        }
        for dropped in ["trusted.overlay.redirect", "user.overlay.opaque", "security.selinux", ""] {
            assert!(!keeps_xattr(dropped.as_bytes()), "{dropped}");
        }
    }

    proptest! {
        #[test]
        fn accepted_paths_never_lead_outside_the_root(path in proptest::collection::vec(proptest::sample::select(b"a./\0\xff".to_vec()), 0..40)) {
            if let Ok(path) = MemberPath::parse(&path) {
                prop_assert!(path.components().all(|name| !name.is_empty() && name != b"." && name != b".." && !name.contains(&b'/')));
            }
        }
    }
}
