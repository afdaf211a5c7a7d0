//! Contains the public calls of the image store, and the code that changes the store.
//!
//! `image_store.rs` contains the store and its basic calls, and `commit.rs` applies a change.
//! Images are added by `load.rs` (saved images, read by `archive_contents.rs`), `receive.rs`
//! (registries), `commit_layer.rs` (containers) and `builtin.rs` (`skep/hello`). They are exported
//! by `archive.rs` (saved images) and `send.rs` (registries). `describe.rs` returns details, and
//! `remove.rs` removes images. `copy.rs` copies an image between the stores of two machines.

mod archive;
mod archive_contents;
mod build;
mod builtin;
mod commit;
mod commit_layer;
pub(crate) mod copy;
mod describe;
pub(crate) mod directory;
mod image_store;
mod load;
mod needs;
mod receive;
mod remove;
mod send;
mod share;

pub use build::{DraftImage, HeldLayer, Reclaimable};
pub use commit_layer::{LayerFiles, NewLayer};
pub use describe::{ImageDiskUsage, ImageUsage, StoredImage};
pub use image_store::ImageStore;
pub use load::LoadedImages;
pub use receive::{IncomingImage, IncomingLayer};
pub use remove::{DiskWatermarks, RemovedImages};
pub(crate) use send::GrowingFile;
pub use send::{OutgoingImage, OutgoingLayer, PackedLayer};
pub use share::OwnImage;
