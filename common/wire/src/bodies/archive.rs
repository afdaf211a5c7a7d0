//! The JSON formats for files in containers.

use serde::{Deserialize, Serialize};

/// The description of a file in a container. Clients receive it in a response header.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathHeader {
    pub name: String,
    pub size: u64,
    pub mode: u32,
    pub mtime: String,
    pub link_target: String,
}

/// A difference between a container and its image.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FileChange {
    pub path: String,
    pub kind: u8,
}

/// How a path of a container differs from its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    /// The content or the attributes have changed, or something below this directory has changed.
    Modified,
    /// The path does not exist in the image.
    Added,
    /// The path exists in the image, but the container has removed it.
    Deleted,
}

impl From<(String, ChangeKind)> for FileChange {
    fn from((path, kind): (String, ChangeKind)) -> Self {
        let kind = match kind {
            ChangeKind::Modified => 0,
            ChangeKind::Added => 1,
            ChangeKind::Deleted => 2,
        };
        Self { path, kind }
    }
}

/// The response body of `/commit`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerCommitted {
    pub id: String,
}
