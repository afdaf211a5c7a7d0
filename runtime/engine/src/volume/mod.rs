//! Volumes: directories that outlive containers.
//!
//! **Owns** `DATA/volumes/NAME`, with the files of the volume in `_data` and its record in
//! `volume.json`. **Input**: requests of users, and containers that use a volume. **Output**: the
//! path that a container mounts.
//!
//! **Drivers.** The only driver is `local`. Without options, a volume is a directory. With the
//! options `type`, `device` and `o`, a volume is a mount (nfs, tmpfs, bind and others). The mount
//! exists while a running container uses the volume. The engine creates the mount with system calls
//! and does not need the program `mount`. *Source:* Docker's local driver.
//!
//! **Invariants**
//! - A volume cannot be removed while any container refers to it, even a stopped one.
//! - A named volume is removed only when a user removes it explicitly. For an anonymous volume, the
//!   user can also choose to remove it together with its container. A task's data in a `VOLUME` of its
//!   image outlives the container (`volumes/kept.rs`).
//! - A prune keeps the data of services, and only a forced removal deletes the data of an existing
//!   service (`volumes/bindings.rs`).
//! - A removal never deletes the files of another mount, such as a file server or a second disk.
//! - An acknowledged volume creation survives a power loss.
//! - A new volume is filled with the files that the image has at the volume's mount point. The copy
//!   is atomic: the volume gets all files or none.
//!
//! **Hung mounts.** [`Volumes::mount`], [`Volumes::fill`], [`Volumes::size_bytes`] and a removal first
//! check that the filesystem of a volume responds.
//!
//! **Identity.** The id of a volume's data is derived from its directory (`fingerprint.rs`), unless a
//! move has carried it here in the record (`volumes/identity.rs`).
//!
//! **Moves.** A volume that is leaving for another machine, or has left, has a mark and cannot be
//! mounted. `volumes/moves.rs` has the steps of both machines.
//!
//! **Events**: `create`, `update` (of the mark) and `destroy`. The component `container`
//! publishes `mount` and `unmount`, because it knows the mount point.
//!
//! **Removal.** The volume is first moved to `DATA/volumes/.trash`, and deleted there in the
//! background.
//!
//! **Crash**: a crash during the creation of a volume can leave a directory without a complete
//! record. The next daemon removes this directory if it is empty, and otherwise keeps it and logs a
//! warning. `volumes/fill.rs` explains what happens to an interrupted copy of an image's files.
//!
//! Volume mounts stay in place after a daemon crash, because containers may still use them. The
//! next daemon calls [`Volumes::adopt`] for each running container. Then
//! [`Volumes::unmount_unused`] removes the mounts that no running container uses.
//!
//! Read next: `options.rs` for the options, and `volumes.rs` for the calls.

mod directories;
mod error;
mod fingerprint;
mod model;
mod mount_table;
mod options;
mod record;
mod volumes;

pub use error::VolumeError;
pub use fingerprint::{Fingerprints, data_id};
pub use model::{MoveMark, NewVolume, Volume};
pub use mount_table::filesystems;
pub use mount_table::{MountEntry, mount_entries};
pub use record::{ANONYMOUS, PLACEHOLDER};
pub use volumes::Volumes;
pub use volumes::{
    BoundCopy, CoveredDirectory, CoveredMount, DataBindings, ImageDirectory, ImageFiles, OnChange, VolumeIdentity,
    is_fill_rest,
};
