//! Reads and writes the files of containers from outside: for `docker cp`, `diff`, `export` and
//! `commit`, and for the content of new and moved volumes.
//!
//! **Input**: [`ContainerFiles`], which says where the files of a container are. **Output**:
//! archives, changes and sizes. The component has no state of its own, and leaves no mounts or
//! temporary files on the machine.
//!
//! **Views.** A running container is read through the root directory of its init process, so
//! callers see its volumes and its tmpfs mounts. For a stopped container, the layers and the
//! volumes are mounted in a private mount namespace of this process. `export`, `diff` and `commit`
//! do not include volumes, as in Docker.
//!
//! **Containers are untrusted.** A program can replace any file with a link while this component is
//! using the file. Therefore:
//! - The kernel resolves paths within the root of the container (`RESOLVE_IN_ROOT`).
//! - After a file is found, it is used through its descriptor, and never opened again by name.
//! - Existing files are never opened for writing. New files replace them.
//! - No program of the container is executed, not even to decompress an archive.
//! - The directory depth and the memory for file names are limited.
//!
//! **The base layer** contains `/.dockerenv` and the usual mount points, and is not part of any
//! image. So exported archives and new image layers do not contain the files of the base layer.
//! They also do not contain the mount points that the engine has created.
//!
//! **Crash**: if the process ends, the kernel removes all its mounts. Partly written files stay in
//! the container, as in Docker.
//!
//! Read next: `operations.rs` for the public functions, and `view.rs` for the views.
//!
//! [`view`] opens the root filesystem of a container, and [`resolve`] finds paths in it. [`walk`]
//! visits directory trees, and [`file`] reads single files through their descriptors. [`tree`] and
//! [`tar_writer`] write archives, [`extract`] unpacks them, and [`upper`] reads the writable layer.
//! [`copy`] copies directories, [`move_content`] moves their content, and [`size`] measures them.
//! [`transfer`] copies a tree through a stream. [`secrets`] reads the mounted secrets.

mod attributes;
mod compare;
pub(crate) mod copy;
mod error;
pub(crate) mod extract;
pub(crate) mod file;
mod hard_links;
mod member;
mod model;
pub(crate) mod move_content;
mod operations;
pub(crate) mod resolve;
mod secrets;
pub(crate) mod size;
pub(crate) mod tar_writer;
pub(crate) mod transfer;
pub(crate) mod tree;
pub(crate) mod upper;
pub(crate) mod view;
pub(crate) mod walk;

pub use error::FilesError;
pub use member::{NewMember, NewMemberKind};
pub use model::{ContainerFiles, PathChange, PathStat, WriteOptions};
pub use operations::{copy_from_image, look_into_image, move_content, prepare_directory};
pub use size::size_bytes;
pub use skep_wire::bodies::ChangeKind;
pub use transfer::{OwnerRanges, ReceivedTree, TransferMeter, measure_tree, receive_tree, send_tree, send_tree_of};
