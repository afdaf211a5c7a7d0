//! The system calls that have no safe wrapper.
#![expect(unsafe_code, reason = "fork, seccomp and the allocator of libc have no safe interface")]

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rustix::process::Pid;

/// Closes all descriptors except the standard streams.
pub(super) fn close_inherited() {
    // SAFETY: nothing in this process owns any of these descriptors yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) };
}

/// Returns the child's id in the parent, and `None` in the child.
pub(super) fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: the watcher has one thread, so the child inherits no held lock.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        child => Ok(Pid::from_raw(child)),
    }
}

/// Runs the work of a forked child, which must never return to the code of its parent.
pub(super) fn exit_after(work: impl FnOnce() -> bool) -> ! {
    let has_failed = !catch_unwind(AssertUnwindSafe(work)).unwrap_or(false);
    // SAFETY: the call has no pointers and does not return.
    unsafe { libc::_exit(has_failed.into()) }
}

/// Adds a seccomp filter for this thread and its descendants.
pub(super) fn install_filter(program: &mut [libc::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(program.len()).map_err(io::Error::other)?;
    let header = libc::sock_fprog { len, filter: program.as_mut_ptr() };
    // SAFETY: the header describes a valid slice, which the kernel copies.
    match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const header) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the size of the machine's memory in bytes.
pub(super) fn machine_memory() -> u64 {
    // SAFETY: the call has no pointers.
    let factors = [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
    factors.into_iter().map(|factor| u64::try_from(factor).unwrap_or(u64::MAX)).fold(1, u64::saturating_mul)
}

/// Returns free memory to the kernel. Otherwise, the proxy would stay at its peak.
pub(super) fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: any thread may call this function at any time. It changes no block that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
