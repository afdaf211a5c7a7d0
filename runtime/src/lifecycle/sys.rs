//! Prevents containers from overwriting the shim's executable.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::rootfs::sys::make_tree_readonly;

/// Converts the path `program`, which comes from another mount namespace, to a path in the current
/// namespace. Fails if the result refers to a different file.
fn local_path(program: &Path) -> io::Result<PathBuf> {
    let path = program.canonicalize()?;
    let (here, there) = (path.metadata()?, program.metadata()?);
    let same = (here.dev(), here.ino()) == (there.dev(), there.ino());
    if same { Ok(path) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Opens an executable through a read-only mount that is not visible in any namespace. The runtime
/// later executes the file through the path of the returned descriptor.
///
/// A program in a container can open the executable that started the container, for example through
/// `/proc/self/exe`. Without the read-only mount, the container could overwrite this file, which is
/// also the daemon's executable. *Source:* CVE-2019-5736.
///
/// # Errors
/// If the kernel cannot create such a mount, for example because it is older than 5.12.
pub(crate) fn open_readonly(program: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = match open_tree(CWD, program, flags) {
        Err(Errno::INVAL) => open_tree(CWD, local_path(program)?, flags)?,
        tree => tree?,
    };
    make_tree_readonly(tree.as_fd(), false)?;
    Ok(tree)
}
