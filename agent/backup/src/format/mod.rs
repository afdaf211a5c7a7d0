//! The bytes of restic's repository format, version 2. This component does no I/O.
//!
//! A *blob* is a piece of a file, or a *tree*, which lists one directory. Its id is the SHA-256 of its
//! content. A *pack* holds many blobs, each compressed and encrypted alone. *Index* files say where the
//! blobs are. A *snapshot* names the top tree. Each of these files is named after its own SHA-256.
//!
//! Pieces have a fixed size, unlike restic's own. So a changed page of a database costs one small
//! piece, and the pause can compare a file with its earlier copy piece by piece.

mod id;
mod key;
mod node;
mod pack;
mod text;
mod tree;

pub use self::id::ContentId;
pub(crate) use self::id::random;
pub use self::key::RepositoryKey;
pub(crate) use self::node::{TreeNode, TreeNodeKind, XATTR_BYTES_MAX, Xattr, is_safe_name};
pub(crate) use self::pack::{
    Blob, BlobKey, BlobKind, IndexFile, IndexedBlob, IndexedPack, PIECE_BYTES_MAX, PackBuilder, decompress, is_zero,
};
pub(crate) use self::text::JsonTime;
pub(crate) use self::tree::{DEPTH_MAX, ROOT_NAME, TreeBuilder, each_node};
