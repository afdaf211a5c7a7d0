//! Tries system calls with arguments that make them do nothing.
#![expect(unsafe_code, reason = "the safe wrappers do not accept invalid arguments")]

use std::io;

use libc::c_long;

/// Returns the names of the system calls that the runtime needs and the kernel lacks.
pub(super) fn missing_calls() -> Vec<&'static str> {
    // No descriptor has the highest number, so this range is empty.
    let last = c_long::from(libc::c_uint::MAX);
    let calls = [
        ("open_tree", libc::SYS_open_tree, [0; 3]),
        ("fsopen", libc::SYS_fsopen, [0; 3]),
        ("clone3", libc::SYS_clone3, [0; 3]),
        ("pidfd_open", libc::SYS_pidfd_open, [0; 3]),
        ("openat2", libc::SYS_openat2, [0; 3]),
        ("close_range", libc::SYS_close_range, [last, last, libc::CLOSE_RANGE_CLOEXEC.into()]),
        ("mount_setattr", libc::SYS_mount_setattr, [0; 3]),
    ];
    let is_missing = |number, arguments| match error_of(number, arguments) {
        // This call is older than the flag that the runtime needs.
        Some(libc::EINVAL) => number == libc::SYS_close_range,
        error => error == Some(libc::ENOSYS),
    };
    calls.into_iter().filter(|(_, number, arguments)| is_missing(*number, *arguments)).map(|call| call.0).collect()
}

/// Returns whether the kernel has seccomp filters. Such a kernel tries to read the missing program.
#[must_use]
pub fn has_seccomp() -> bool {
    error_of(libc::SYS_seccomp, [libc::SECCOMP_SET_MODE_FILTER.into(), 0, 0]) == Some(libc::EFAULT)
}

fn error_of(number: c_long, [first, second, third]: [c_long; 3]) -> Option<i32> {
    // SAFETY: all pointers and sizes that this file passes are zero, so the kernel touches no memory
    // and creates nothing.
    let code = unsafe { libc::syscall(number, first, second, third, 0 as c_long, 0 as c_long) };
    io::Error::last_os_error().raw_os_error().filter(|_| code < 0)
}
