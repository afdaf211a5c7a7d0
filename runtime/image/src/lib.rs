//! Stores the images that containers start from.
//!
//! The store owns the directory `DATA-DIR/images`, which contains:
//! - unpacked layers. The name of each layer is the digest of its tar archive.
//! - image configurations. The name of each configuration is its digest.
//! - manifests and compressed layers from registries. They are stored unchanged, so that a later
//!   push keeps their digests.
//! - an index of the image names.
//! - the blobs that this node keeps for its cluster ([`blobs`]).
//!
//! The store creates images from archives (`docker save`, OCI layouts, root filesystems), from the
//! files of containers ([`NewLayer`]) and from the parts that a registry sends ([`IncomingImage`]).
//! It writes images to archives, and prepares them for registries ([`OutgoingImage`]). For each
//! image, it returns an [`Image`] with the defaults for containers and the list of layer
//! directories for overlayfs.
//!
//! Invariants:
//! - Content that is stored under a digest was checked against this digest.
//! - Images share their layers. A layer is removed with the last image that uses it, unless the
//!   build cache keeps it (`store/build.rs`).
//! - All content in the index is complete and synced to disk. The exception is the image
//!   `skep/hello`, which is rebuilt after each boot. Files that are not in the index can be
//!   removed.
//! - The exact tar archive of each layer can be rebuilt: from the compressed layer, or from the
//!   unpacked files and the stored tar headers (the skeleton, see `layer/skeleton.rs`).
//! - The layers of an image are not removed while a container needs them, even if this container is
//!   stopped.
//! - A refused archive does not change the store.
//!
//! A crash cannot damage the store. The store writes new content to a temporary directory, syncs
//! it, and moves it to its final path. Then the store replaces the index with one rename. At the
//! next start, the store removes all content that is not in the index. The store does not save
//! which containers use an image. So after a restart, the caller must register its containers again
//! ([`ImageStore::pin`], [`ImageStore::keep_for_container`]) before it removes any image.
//!
//! Archives are untrusted. `archive.rs` has the rules and limits for archives, and
//! `layer/writer.rs` cannot write outside its directory. The store unpacks each layer as it
//! arrives, although the manifest usually comes only at the end of the archive. To wait for the
//! manifest, the store would have to write each layer twice: first packed, then unpacked. After
//! reading the manifest, the store removes the layers that no image uses. If a layer has a wrong
//! digest, the store refuses the whole archive.
//!
//! Why are layers stored as directories, and not as tar files or disk images? With directories, a
//! container starts with one mount, and containers share the page cache.
//!
//! Device nodes below `/dev` are skipped, because every container has its own `/dev`. A path of a
//! layer may start with a slash or lead through a symbolic link: it is resolved within the image.
//!
//! To learn more, read `store/mod.rs` for the public calls, `catalogue.rs` for names, `removal.rs`
//! for the rules of removal, and `layer/unpack.rs` for the unpacking of a layer.

pub mod archive;
pub mod blobs;
mod catalogue;
mod config;
pub(crate) mod digest;
mod document;
mod error;
pub mod header;
pub(crate) mod hello;
mod json;
pub mod layer;
mod libraries;
mod manifest;
pub mod oci;
mod origin;
pub mod registry;
mod removal;
mod saved;
mod store;

pub use archive::ArchiveRefusal;
pub use config::{Image, ImageConfig, unix_seconds};
pub use digest::{Digest, InvalidDigest};
pub use document::HistoryEntry;
pub use error::{ImageError, parse_reference, printable};
pub use removal::RemovedImage;
pub use skep_wire::bodies::ImageHealthCheck;
pub use store::{
    DiskWatermarks, DraftImage, HeldLayer, ImageDiskUsage, ImageStore, ImageUsage, IncomingImage, IncomingLayer,
    LayerFiles, LoadedImages, NewLayer, OutgoingImage, OutgoingLayer, OwnImage, PackedLayer, Reclaimable,
    RemovedImages, StoredImage,
};
