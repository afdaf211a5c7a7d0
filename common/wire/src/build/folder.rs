//! Describes the files of a folder on the user's machine, for a transfer to the builder.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// One transfer of a folder: first the list, then the files that the builder lacks.
#[async_trait]
pub trait ClientFolder: Send {
    /// Returns the entries, each directory before its content.
    async fn list(&mut self) -> io::Result<Vec<FolderEntry>>;

    /// Sends the content of the files at the positions `wanted` of the list, and ends the transfer.
    /// A few files may interleave. `wanted` can be empty, and has no empty files.
    async fn fetch(&mut self, wanted: Vec<u32>, chunks: mpsc::Sender<FileChunk>) -> io::Result<()>;
}

/// Selects a part of a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderQuery {
    /// The name of the folder.
    pub name: String,
    /// The cleaned patterns of `.dockerignore`.
    pub excludes: Vec<String>,
    /// The needed paths, which may have wildcards. The list must have them with their content,
    /// their parents and the targets of their symbolic links, and may have more. Empty, or `.`, means all.
    pub paths: Vec<String>,
}

/// A file, directory or link in a folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderEntry {
    /// The relative path.
    pub path: Vec<u8>,
    /// The type.
    pub kind: FolderEntryKind,
    /// The permissions with the setuid, setgid and sticky bits, as in chmod(2).
    pub mode: u32,
    /// The size of a regular file.
    pub size_bytes: u64,
    /// The time of the last modification since 1970.
    pub modified_ns: i64,
    /// The extended attributes.
    pub xattrs: Vec<(String, Vec<u8>)>,
    /// The proof that the file is unchanged.
    pub stamp: ChangeStamp,
}

/// The type of a [`FolderEntry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FolderEntryKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link with its target.
    Symlink(Vec<u8>),
    /// A hard link to the earlier entry with this path.
    HardLink(Vec<u8>),
    /// A named pipe.
    Fifo,
    /// A socket or a device. The builder leaves it out.
    Other,
}

/// Tells the builder whether its copy of a file is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeStamp {
    /// The protocol has only the size and the time of modification.
    Unknown,
    /// The file changed so recently that another change could get the same time.
    Recent,
    /// Every change of the file changes one of these numbers.
    Inode {
        /// The number of the inode.
        number: u64,
        /// The `ctime` since 1970.
        changed_ns: i64,
    },
}

/// The next bytes of a file. The builder knows the end of the file from its size.
#[derive(Clone, Debug)]
pub struct FileChunk {
    /// The position of the file in the list.
    pub index: u32,
    /// The bytes.
    pub data: Bytes,
}
