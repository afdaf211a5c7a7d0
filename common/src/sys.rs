//! Registers descriptors with tokio.
#![expect(unsafe_code, reason = "tokio needs a promise about the descriptor")]

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with tokio, so that a task can wait until the descriptor is readable.
///
/// # Errors
/// If tokio cannot register the descriptor.
pub fn watch_readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` owns a valid descriptor. The result owns this `OwnedFd`, so nothing can
    // close the descriptor while it is registered.
    let registered = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
    Ok(registered?)
}
