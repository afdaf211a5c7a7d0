//! Reads the extended attributes that belong in an image.

use std::io;
use std::path::Path;

use rustix::fs::{lgetxattr, llistxattr};
use rustix::io::Errno;

/// Returns whether this extended attribute is kept during unpacking. For example, `trusted.*` is
/// dropped, because overlayfs would interpret it. `security.selinux` and `security.ima` are
/// dropped, because they belong to the host.
pub fn keeps_xattr(name: &[u8]) -> bool {
    let user = name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
    user || matches!(name, b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default")
}

/// Returns the extended attributes that belong in an image, sorted by name.
///
/// # Errors
/// If the file cannot be read.
pub fn read_xattrs(path: &Path) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let read = |call: &dyn Fn(&mut [u8]) -> rustix::io::Result<usize>| {
        let with_size = |size| {
            let mut bytes = vec![0; size];
            call(&mut bytes).map(|length| bytes[..length].to_vec())
        };
        // The kernel limits a value and the list of names to 64 KiB.
        with_size(256).or_else(|_| with_size(64 << 10))
    };
    let names = match read(&|buffer| llistxattr(path, buffer)) {
        // The two numbers are the same only on Linux.
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP].contains(&error) => Vec::new(),
        names => names?,
    };
    let mut xattrs = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| keeps_xattr(name)) {
        xattrs.push((name.to_vec(), read(&|buffer| lgetxattr(path, name, buffer))?));
    }
    xattrs.sort_unstable();
    Ok(xattrs)
}
