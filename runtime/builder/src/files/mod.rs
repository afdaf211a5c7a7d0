//! Reads contexts and layers as trees of files, and computes the layers of `COPY` and `WORKDIR`.
//!
//! Nothing here mounts a filesystem or writes to a path from a Dockerfile. The code resolves links
//! itself, within a tree that cannot change. A copy is a list of [`Changes`] in memory, which the
//! image store receives as a tar archive. So no path can reach a file of the machine.
//!
//! All paths are relative to the root of their tree. Read `tree.rs` first, then `copy.rs`.

mod archive;
mod changes;
mod copy;
mod node;
#[cfg(test)]
mod tests;
mod times;
mod tree;

pub(crate) use archive::{pipe_archive, read_archive, sniff, write_archive};
pub(crate) use changes::Changes;
pub(crate) use copy::{CopyOptions, Selection, find_owner, select};
pub(crate) use node::{FileContent, FileHash, FileKind, FileList, FileNode, HashWriter, path_of};
pub(crate) use times::{copy_times, restore_times};
pub(crate) use tree::{FileTree, resolve};
