//! Stores the blobs that this node keeps for its cluster, and passes them to other nodes.
//!
//! - **Owns** `DATA-DIR/images/cluster`. It has one file for each blob, named after its digest, and
//!   the unfinished uploads. A layer that the image store has too is a hard link.
//! - **Invariants.** A blob gets its name only after it was verified and synced. Only a sweep removes
//!   intact blobs, and it needs the leader's list of those that must stay. So no prune loses a copy.
//! - **Crash.** There is no index. The sweep removes unfinished files.
//! - **Why not the image store?** It unpacks each layer, and holds only images. A registry must also
//!   keep indexes, signatures and images for other platforms, and gets the layers before the manifest.
//!
//! Read next: `files.rs`, `parts.rs` for the blobs of a manifest, `space.rs`, and `transfer.rs`.
//! `store/share.rs` converts between blobs and images.

mod files;
mod parts;
mod space;
mod transfer;

pub use files::{BlobStore, BlobUpload};
pub use parts::{DOCUMENT_BYTES_MAX, ImageParts, PartsError};
pub use skep_wire::bodies::BlobUsage;
pub use space::{KeptBlobs, KeptBlobsQuestion, SweptBlobs};
pub use transfer::{BlobPeer, BlobSource};
