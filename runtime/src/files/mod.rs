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
//! Read next: `run.rs` for the public functions, and `disk/view.rs` for the views.

mod compare;
mod disk;
mod error;
mod hard_links;
mod member;
mod model;
mod run;

pub use disk::size::size_bytes;
pub use disk::transfer::{ReceivedTree, TransferMeter, measure_tree, receive_tree, send_tree};
pub use error::FilesError;
pub use model::{ChangeKind, ContainerFiles, PathChange, PathStat, WriteOptions};
pub use run::{copy_from_image, move_content};
