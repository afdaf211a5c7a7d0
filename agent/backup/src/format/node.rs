//! One entry of a directory, with all its metadata.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::text::{Base64, quote, unquote};
use super::{ContentId, JsonTime};

/// The bits for setuid, setgid and sticky: in Linux, and in Go's `fs.FileMode`.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TreeNodeKind {
    #[default]
    File,
    Dir,
    Symlink,
    #[serde(rename = "dev")]
    BlockDevice,
    #[serde(rename = "chardev")]
    CharDevice,
    Fifo,
    /// A socket is useless without its process, so snapshots and restores skip it.
    Socket,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TreeNode {
    #[serde(serialize_with = "write_name", deserialize_with = "read_name")]
    pub(crate) name: Vec<u8>,
    #[serde(rename = "type")]
    pub(crate) kind: TreeNodeKind,
    mode: u32,
    pub(crate) mtime: JsonTime,
    /// Equals `mtime`, so that reading a file does not change its tree.
    atime: JsonTime,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Only files with several names have `inode`, `device_id` and `links`.
    #[serde(skip_serializing_if = "is_absent")]
    pub(crate) inode: u64,
    #[serde(skip_serializing_if = "is_absent")]
    pub(crate) device_id: u64,
    #[serde(skip_serializing_if = "is_absent")]
    pub(crate) links: u64,
    #[serde(skip_serializing_if = "is_absent")]
    pub(crate) size: u64,
    /// The number of the device that a device file stands for.
    #[serde(skip_serializing_if = "is_absent")]
    pub(crate) device: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    linktarget: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    linktarget_raw: Option<Base64>,
    #[serde(rename = "extended_attributes", skip_serializing_if = "Vec::is_empty")]
    pub(crate) xattrs: Vec<Xattr>,
    pub(crate) content: Option<Vec<ContentId>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) subtree: Option<ContentId>,
}

impl TreeNode {
    pub(crate) fn new(kind: TreeNodeKind, permissions: u32, mtime: JsonTime) -> Self {
        let mut mode = match kind {
            TreeNodeKind::File => 0,
            TreeNodeKind::Dir => 1 << 31,
            TreeNodeKind::Symlink => 1 << 27,
            TreeNodeKind::BlockDevice => 1 << 26,
            TreeNodeKind::CharDevice => 1 << 26 | 1 << 21,
            TreeNodeKind::Fifo => 1 << 25,
            TreeNodeKind::Socket => 1 << 24,
        };
        mode |= SPECIAL_BITS.iter().filter(|(linux, _)| permissions & linux != 0).map(|(_, go)| go).sum::<u32>();
        Self { kind, mode: mode | permissions & 0o777, mtime, atime: mtime, ..Self::default() }
    }

    /// Returns the mode for `chmod`.
    pub(crate) fn permissions(&self) -> u32 {
        let special: u32 = SPECIAL_BITS.iter().filter(|(_, go)| self.mode & go != 0).map(|(linux, _)| linux).sum();
        special | self.mode & 0o777
    }

    pub(crate) fn link_target(&self) -> &[u8] {
        self.linktarget_raw.as_ref().map_or(self.linktarget.as_bytes(), |raw| &raw.0)
    }

    pub(crate) fn set_link_target(&mut self, target: &[u8]) {
        (self.linktarget, self.linktarget_raw) = text_and_raw(target);
    }

    pub(crate) fn pieces(&self) -> &[ContentId] {
        self.content.as_deref().unwrap_or_default()
    }

    /// Returns whether the name stays inside its directory.
    pub(crate) fn has_safe_name(&self) -> bool {
        is_safe_name(&self.name)
    }
}

/// Returns whether a name stays inside its directory.
pub(crate) fn is_safe_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.iter().any(|byte| matches!(byte, b'/' | 0))
}

/// The kernel's limit for the value of an extended attribute, and for the list of their names.
pub(crate) const XATTR_BYTES_MAX: usize = 64 << 10;

/// An extended attribute. Access control lists and capabilities are such attributes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Xattr {
    name: String,
    /// An addition to the format, which restic ignores.
    #[serde(skip_serializing_if = "Option::is_none")]
    name_raw: Option<Base64>,
    value: Base64,
}

impl Xattr {
    pub(crate) fn new(name: &[u8], value: Vec<u8>) -> Self {
        let (name, name_raw) = text_and_raw(name);
        Self { name, name_raw, value: Base64(value) }
    }

    /// Returns whether an attribute belongs to the data, and not to one machine or filesystem.
    pub(crate) fn is_portable(name: &[u8]) -> bool {
        let starts_with = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
        starts_with(&["user.", "trusted.", "security.", "system.posix_acl_"])
            && !starts_with(&["trusted.SGI_", "security.selinux", "security.SMACK64", "security.ima", "security.evm"])
    }

    pub(crate) fn name(&self) -> &[u8] {
        self.name_raw.as_ref().map_or(self.name.as_bytes(), |raw| &raw.0)
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.value.0
    }
}

/// Returns bytes as text. Also returns the bytes themselves if they are not UTF-8.
fn text_and_raw(bytes: &[u8]) -> (String, Option<Base64>) {
    (String::from_utf8_lossy(bytes).into_owned(), str::from_utf8(bytes).is_err().then(|| Base64(bytes.into())))
}

fn is_absent(number: &u64) -> bool {
    *number == 0
}

fn write_name<S: Serializer>(name: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&quote(name))
}

fn read_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    unquote(&String::deserialize(deserializer)?).ok_or_else(|| de::Error::custom("invalid escape in a name"))
}
