//! Keeps the results of steps, the files of contexts, and the folders of cache mounts.
//!
//! **Owns** `DATA-DIR/builder`: `index.json`, and a folder in `files/` for each entry or temporary
//! use. The layers of steps are in the image store, so an image and the cache share them.
//!
//! **Crash.** An entry is usable at once, and enters the index after its files are synced. The
//! next start removes all folders and layers that the index lacks.
//!
//! **Keys.** Each step depends on its base image and the earlier steps of its stage. `RUN` adds its
//! command, variables, user, folder, network and mounted files. `COPY` and `ADD` add their flags
//! and the names, content, modes and owners of their sources, but not the steps that made a
//! `--from` stage. `COPY --link` depends only on its resulting layer and the destination's folders.
//!
//! `store.rs` has the entries, `key.rs` the keys of steps, and `prune.rs` the removal.

mod folder;
mod key;
mod prune;
mod store;

pub(crate) use folder::Folder;
pub(crate) use key::{Fingerprints, Recipe, digest_of};
pub use prune::{CacheKind, CacheRecord};
pub(crate) use store::{BuildCache, CacheEntry, EntryHeader, now_ns};
