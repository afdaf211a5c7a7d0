//! Runs Linux containers: root filesystems, cgroups, logs, and one shim process for each container.
//!
//! The crate contains no code for clusters or RPCs. [`Runtime`] creates, starts, stops and removes
//! containers. [`image::ImageStore`] imports, loads, lists and removes images. The paths and names
//! of all files, cgroups and network objects come from [`RuntimeConfig`], so that a test can check
//! that the runtime has removed all of them.
//!
//! Life of a container:
//! - [`lifecycle`] finds the image ([`image`]), leases an address ([`network`]), and starts a
//!   shim ([`shim`]). The shim is a single-threaded process of the same binary.
//! - The shim creates the namespaces, the root filesystem ([`rootfs`]) and the cgroups
//!   ([`cgroup`]), and applies the security profile ([`security`]).
//! - The program of the container starts when the daemon sends a start request to the shim. The
//!   shim writes the output of the program to log files ([`logs`]), and its exit code to another
//!   file.
//!
//! The complete state of each container is in files. So a restarted daemon can find out which
//! containers ended while the daemon was down.

pub mod cgroup;
pub mod container;
pub mod disk;
pub mod features;
pub mod files;
pub mod keeper;
pub mod lifecycle;
pub mod logs;
pub mod rootfs;
pub mod security;
pub mod shim;
pub mod watchdog;

pub use container::{
    ContainerExit, ContainerId, ContainerInfo, ContainerSpec, ContainerStatus, Protocol, PublishedPort, Resources,
    RuntimeConfig,
};
pub use lifecycle::{Runtime, RuntimeError};
pub use rootfs::mounts::{MASKED_PATHS, READONLY_PATHS};
pub use security::sys::raise_open_files;
pub use shim::sys::set_terminal_size;
pub use skep_common::{bpf, kernel};
pub use skep_image as image;
pub use skep_network as network;
pub use skep_network::dns;
pub use watchdog::Watchdog;
