//! Wraps the system calls that the shim needs. Most have no safe wrapper in a library.
#![expect(unsafe_code, reason = "clone3, signal dispositions and pidfd signals have no safe wrapper")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use libc::c_long;
use rustix::termios::{Winsize, tcsetwinsize};
use rustix::thread::UnshareFlags;

use crate::container::TerminalSize;

pub mod reaper;

/// Value of `CLONE_INTO_CGROUP`. The constant in the libc crate cannot be used, because its type is
/// too small.
const INTO_CGROUP: u64 = 0x2_0000_0000;

/// The result of a `clone` call.
#[derive(Debug)]
pub enum Cloned {
    /// This process is the new child process.
    Child,
    /// This process is the parent. The fields are the child's process id (in the machine's pid
    /// namespace) and the child's pidfd.
    Parent(u32, OwnedFd),
}

/// Clones the calling process. The child starts in new namespaces, which `namespaces` selects with
/// clone(2) flags. If `group` is set, the child starts in that v2 cgroup.
///
/// # Errors
/// If a system call fails.
pub(crate) fn clone_init(namespaces: i32, group: Option<BorrowedFd<'_>>) -> io::Result<Cloned> {
    let mut pidfd: RawFd = -1;
    // SAFETY: all-zero is a valid `clone_args` that requests nothing.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = u64::from((namespaces | libc::CLONE_PIDFD).cast_unsigned());
    args.pidfd = (&raw mut pidfd).addr() as u64;
    args.exit_signal = u64::from(libc::SIGCHLD.cast_unsigned());
    if let Some(group) = group {
        args.flags |= INTO_CGROUP;
        args.cgroup = u64::from(group.as_raw_fd().cast_unsigned());
    }
    // SAFETY: without CLONE_VM, the child gets a copy of this single-threaded process and continues
    // as after `fork`, so all of its memory is consistent. The child of a process with threads only
    // makes system calls. `args` and `pidfd` stay valid until the call returns.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw mut args, size_of::<libc::clone_args>()) };
    match u32::try_from(pid) {
        Err(_) => Err(io::Error::last_os_error()),
        Ok(0) => Ok(Cloned::Child),
        // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
        Ok(pid) => Ok(Cloned::Parent(pid, unsafe { OwnedFd::from_raw_fd(pidfd) })),
    }
}

/// Clones the calling process. The child gets no new namespaces, and starts in the v2 cgroup
/// `group` if this is given.
///
/// # Errors
/// If a system call fails.
pub(crate) fn clone_process(group: Option<BorrowedFd<'_>>) -> io::Result<Cloned> {
    clone_init(0, group)
}

/// Clones the calling process as a sibling: both processes have the same parent. The new process
/// starts in the pid namespace that the caller has selected with setns(2). Returns `None` in the
/// new process, and the new process's id in the calling process.
///
/// Uses the older system call `clone`, because the system call filter of containers does not allow
/// `clone3`.
///
/// # Errors
/// If the system call fails.
pub(crate) fn clone_sibling() -> io::Result<Option<u32>> {
    let (flags, none) = (c_long::from(libc::CLONE_PARENT | libc::SIGCHLD), 0 as c_long);
    // SAFETY: without CLONE_VM, the child gets a copy of this single-threaded process and continues
    // as after `fork`, on a copy of the same stack. The call writes to no memory, because all of
    // its pointers are null.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, none, none, none, none) };
    match u32::try_from(pid) {
        Err(_) => Err(io::Error::last_os_error()),
        Ok(pid) => Ok((pid > 0).then_some(pid)),
    }
}

/// Reaps one child process that has exited, and returns its pid and exit code. If a signal killed
/// the child, the code is 128 plus the signal number. Returns `None` if no child has exited. If the
/// exited child has the pid `kept`, returns `None` and does not reap the child.
///
/// This function uses libc, because the safe wrappers cannot return the id of a child that was
/// killed by a real-time signal.
#[must_use]
pub(crate) fn take_ended_child(kept: u32) -> Option<(u32, i32)> {
    let flags = libc::WEXITED | libc::WNOHANG;
    let (pid, code) = wait_for_child(libc::P_ALL, 0, flags | libc::WNOWAIT)?;
    if pid == kept {
        return None;
    }
    wait_for_child(libc::P_PID, pid, flags).map(|_| (pid, code))
}

fn wait_for_child(kind: libc::idtype_t, id: u32, flags: i32) -> Option<(u32, i32)> {
    // SAFETY: all-zero is a valid `siginfo_t`.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: `info` stays valid until the call returns.
    if unsafe { libc::waitid(kind, id, &raw mut info, flags) } != 0 {
        return None;
    }
    // SAFETY: after a successful `waitid`, the kernel has written this field, or it is still 0.
    let pid = u32::try_from(unsafe { info.si_pid() }).ok().filter(|pid| *pid > 0)?;
    // SAFETY: the kernel has written this field together with the process id.
    let status = unsafe { info.si_status() };
    Some((pid, if info.si_code == libc::CLD_EXITED { status } else { 128 + status }))
}

/// Sends a signal to a process. Takes the signal as a number, because real-time signals have no
/// name.
///
/// # Errors
/// If the kernel refuses the signal. The error is `ESRCH` if the process has ended.
pub(crate) fn send_signal(pidfd: BorrowedFd<'_>, number: i32) -> io::Result<()> {
    let (fd, number) = (c_long::from(pidfd.as_raw_fd()), c_long::from(number));
    // SAFETY: the only pointer is null, which requests the default siginfo.
    let code = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, fd, number, 0 as c_long, 0 as c_long) };
    if code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Signals that the shim ignores.
const IGNORED_SIGNALS: [i32; 5] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT, libc::SIGPIPE];

/// Ignores the signals that are often sent to a whole session or system service. The shim must keep
/// running until its container ends. SIGKILL still stops it.
pub(crate) fn ignore_signals() {
    for number in IGNORED_SIGNALS {
        set_disposition(number, libc::SIG_IGN);
    }
}

/// Reverts [`ignore_signals`] for the container's program.
pub(crate) fn restore_signals() {
    for number in IGNORED_SIGNALS {
        set_disposition(number, libc::SIG_DFL);
    }
}

/// Makes the kernel reap ended child processes automatically, so that no `wait` call is needed.
pub(crate) fn ignore_child_exits() {
    set_disposition(libc::SIGCHLD, libc::SIG_IGN);
}

/// Reverts [`ignore_child_exits`].
pub(crate) fn restore_child_exits() {
    set_disposition(libc::SIGCHLD, libc::SIG_DFL);
}

/// Resets all signals to their defaults and unblocks them, because the process may have inherited
/// other settings.
pub(crate) fn reset_signals() {
    for number in 1..=libc::SIGRTMAX() {
        set_disposition(number, libc::SIG_DFL);
    }
    // SAFETY: all-zero is the empty set on Linux.
    let none: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: `none` stays valid until the call returns, and the null pointer means that the old
    // mask is not needed.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut()) };
}

/// Sets how a signal is handled. Uses the raw system call, because libc reserves two signals and
/// refuses to change them. These two signals must be reset too: the daemon might ignore them, and a
/// container must not inherit that setting.
fn set_disposition(number: i32, disposition: libc::sighandler_t) {
    // The kernel's `sigaction`: handler, flags, restorer and mask. Only the handler is set.
    let action: [libc::sighandler_t; 4] = [disposition, 0, 0, 0];
    let (number, mask_size) = (c_long::from(number), size_of::<u64>());
    // SAFETY: `SIG_DFL` and `SIG_IGN` call no function of this process, and `action` stays valid
    // until the call returns. For SIGKILL and SIGSTOP, the call fails harmlessly.
    unsafe { libc::syscall(libc::SYS_rt_sigaction, number, action.as_ptr(), 0 as c_long, mask_size) };
}

/// Makes `execve` close all descriptors except the standard streams.
pub fn close_on_exec() {
    let flags = libc::CLOSE_RANGE_CLOEXEC.cast_signed();
    // SAFETY: this only sets a flag and closes no descriptor.
    unsafe { libc::close_range(3, libc::c_uint::MAX, flags) };
}

/// Closes all descriptors except the standard streams and `kept`. The caller must not own any other
/// `File` or `OwnedFd`, because such an object would close its descriptor again when it is dropped.
/// By then, the descriptor number could belong to an unrelated file.
pub(crate) fn close_all_except(kept: &OwnedFd) {
    let kept = kept.as_fd().as_raw_fd().cast_unsigned();
    for (first, last) in [(3, kept.saturating_sub(1)), (kept + 1, libc::c_uint::MAX)] {
        if first <= last {
            // SAFETY: the caller guarantees that no `File` or `OwnedFd` owns any of these
            // descriptors.
            unsafe { libc::close_range(first, last, 0) };
        }
    }
}

/// Closes all descriptors numbered `first` and above, so that descriptors inherited from the parent
/// cannot leak into a container. A process must call this function before it opens anything.
/// *Source:* CVE-2024-21626.
pub fn close_inherited(first: u32) {
    // SAFETY: nothing in this process owns any of these descriptors yet. A kernel without this
    // system call leaves them open.
    unsafe { libc::close_range(first, libc::c_uint::MAX, 0) };
}

/// Ends the process with the exit code 0, without running the exit handlers of libraries. A shim
/// does not need these handlers, and loading their code would take time.
pub(crate) fn exit_at_once() -> ! {
    // SAFETY: the call has no pointers and does not return.
    unsafe { libc::_exit(0) }
}

/// Moves the calling process into new namespaces.
///
/// # Errors
/// If a system call fails.
pub fn unshare(flags: UnshareFlags) -> rustix::io::Result<()> {
    // SAFETY: the process has one thread, so no other thread is affected. Descriptors are not
    // unshared.
    unsafe { rustix::thread::unshare_unsafe(flags) }
}

/// Sets the size of a terminal.
///
/// # Errors
/// If the descriptor is not a terminal.
pub fn set_terminal_size(terminal: BorrowedFd<'_>, size: TerminalSize) -> io::Result<()> {
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(tcsetwinsize(terminal, size)?)
}
