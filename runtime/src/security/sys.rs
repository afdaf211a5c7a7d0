//! Applies capabilities, user ids, limits and the system call filter to the calling thread. The
//! process must have no other threads.
#![expect(unsafe_code, reason = "seccomp(2) has no safe wrapper")]

use std::io;

use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{self, CapabilitySet as KernelSet, CapabilitySets};

use super::seccomp::FilterInstruction;
use super::{CapabilitySet, UserIds, limits};

/// Highest possible capability number. The kernel returns an error for numbers that it does not
/// know.
const CAPABILITIES_MAX: u32 = 63;

/// Removes capabilities from the bounding set, so that no program can gain these capabilities. Only
/// the capabilities in `keep` stay.
///
/// # Errors
/// If a system call fails.
pub(crate) fn limit_bounding_set(keep: CapabilitySet) -> io::Result<()> {
    for number in (0..=CAPABILITIES_MAX).filter(|n| keep.bits() & (1 << n) == 0) {
        let single = KernelSet::from_bits_retain(1 << number);
        match thread::remove_capability_from_bounding_set(single) {
            Ok(()) => {}
            Err(rustix::io::Errno::INVAL) => break,
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

/// Changes the user. The supplementary groups and the main group are changed first, because only
/// root can change groups.
///
/// # Errors
/// If a system call fails.
pub(crate) fn become_user(user_ids: &UserIds) -> io::Result<()> {
    let groups: Vec<Gid> = user_ids.groups.iter().map(|g| Gid::from_raw(*g)).collect();
    thread::set_thread_groups(&groups)?;
    let gid = Gid::from_raw(user_ids.gid);
    thread::set_thread_res_gid(gid, gid, gid)?;
    let uid = Uid::from_raw(user_ids.uid);
    thread::set_thread_res_uid(uid, uid, uid)?;
    Ok(())
}

/// Limits the effective and permitted sets to `keep`, and clears the inheritable and ambient sets.
/// Capabilities that the process has already lost are not restored.
///
/// # Errors
/// If a system call fails.
pub(crate) fn limit_capabilities(keep: CapabilitySet) -> io::Result<()> {
    let now = thread::capabilities(None)?;
    let kept = now.permitted & KernelSet::from_bits_retain(keep.bits());
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: KernelSet::empty() };
    thread::set_capabilities(None, sets)?;
    thread::clear_ambient_capability_set()?;
    Ok(())
}

/// Replaces the effective and permitted sets with `set`, and clears the inheritable set. Uses only
/// one system call, because a custom filter may already be active and may forbid other calls.
///
/// # Errors
/// If the system call fails.
pub(crate) fn replace_capabilities(set: CapabilitySet) -> io::Result<()> {
    let set = KernelSet::from_bits_retain(set.bits());
    Ok(thread::set_capabilities(
        None,
        CapabilitySets { effective: set, permitted: set, inheritable: KernelSet::empty() },
    )?)
}

/// Sets resource limits for this process. Child processes inherit the limits.
///
/// # Errors
/// If the kernel refuses a limit.
pub(crate) fn set_limits(limits: impl Iterator<Item = (Resource, Rlimit)>) -> io::Result<()> {
    for (resource, limit) in limits {
        setrlimit(resource, limit)?;
    }
    Ok(())
}

/// Sets the default limits of containers. If this process may not raise a limit to the default
/// value, the limit is set to the highest allowed value.
pub(crate) fn set_default_limits() {
    for (resource, limit) in limits::defaults() {
        if setrlimit(resource, limit).is_err() {
            let maximum = getrlimit(resource).maximum;
            let _ = setrlimit(resource, Rlimit { current: lower(limit.current, maximum), maximum });
        }
    }
}

/// Returns the lower of two limits. `None` means unlimited.
fn lower(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

/// Loads the filter. Needs `CAP_SYS_ADMIN`, or the option `no_new_privs`.
///
/// # Errors
/// If a system call fails.
pub fn load_filter(program: &[FilterInstruction]) -> io::Result<()> {
    let length = u16::try_from(program.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let header = libc::sock_fprog { len: length, filter: program.as_ptr().cast_mut().cast() };
    // SAFETY: `header` points at `length` instructions with the layout of the kernel's
    // `sock_filter`. The kernel copies these instructions.
    let code = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::c_long::from(libc::SECCOMP_SET_MODE_FILTER),
            0 as libc::c_long,
            &raw const header,
        )
    };
    if code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Initial size of the process's descriptor table, which is enough for some hundred containers. The
/// kernel doubles a full table.
const DESCRIPTOR_TABLE_SIZE: i32 = 4096;

/// Raises this process's limit for open files to the maximum. Containers do not inherit this limit,
/// because they have fixed limits.
///
/// Also enlarges the descriptor table, so call this before the first thread starts. In a process
/// with threads, each growth of the table blocks all new descriptors for an RCU grace period.
pub fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // Ignore errors, because the daemon also works with the original limit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    drop(rustix::io::fcntl_dupfd_cloexec(io::stdin(), DESCRIPTOR_TABLE_SIZE - 1));
}
