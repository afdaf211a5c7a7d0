//! Takes all privileges from the edge. It can use the network, but cannot open a file, start a
//! program, or connect to a unix socket.

use std::io;

use libc::{c_long, sock_filter};
use rustix::process::{DumpableBehavior, Gid, Uid, geteuid, set_dumpable_behavior};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use super::sys;

/// The user and group `nobody`.
const NOBODY: u32 = 65534;

/// The value of `AUDIT_ARCH_*`, and the calls that only this architecture has.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: (u32, &[c_long]) = (0xc000_003e, &[libc::SYS_epoll_wait, libc::SYS_poll]);
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: (u32, &[c_long]) = (0xc000_00b7, &[]);

#[rustfmt::skip]
const PROXY_CALLS: &[c_long] = &[
    // Descriptors that the process already has, and memory files.
    libc::SYS_recvfrom, libc::SYS_sendto, libc::SYS_writev, libc::SYS_read, libc::SYS_write, libc::SYS_pread64,
    libc::SYS_recvmsg, libc::SYS_sendmsg, libc::SYS_close, libc::SYS_fcntl, libc::SYS_fstat, libc::SYS_memfd_create,
    libc::SYS_accept4, libc::SYS_connect, libc::SYS_shutdown, libc::SYS_getsockopt, libc::SYS_setsockopt,
    // Waiting and time.
    libc::SYS_epoll_pwait, libc::SYS_epoll_ctl, libc::SYS_epoll_create1, libc::SYS_eventfd2, libc::SYS_ppoll,
    libc::SYS_futex, libc::SYS_sched_yield, libc::SYS_clock_gettime, libc::SYS_clock_nanosleep, libc::SYS_nanosleep,
    libc::SYS_restart_syscall,
    // Memory and random numbers.
    libc::SYS_brk, libc::SYS_munmap, libc::SYS_mremap, libc::SYS_madvise, libc::SYS_getrandom,
    // Threads.
    libc::SYS_rseq, libc::SYS_set_robust_list, libc::SYS_sched_getaffinity, libc::SYS_gettid, libc::SYS_getpid,
    libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn, libc::SYS_sigaltstack,
    libc::SYS_exit, libc::SYS_exit_group,
];

const WATCHER_CALLS: &[c_long] = &[libc::SYS_clone, libc::SYS_kill, libc::SYS_wait4, libc::SYS_seccomp];

/// Calls that are allowed if an argument has certain bits: call, index of the argument, mask, value.
const LIMITED_CALLS: [(c_long, u32, i32, i32); 7] = [
    (libc::SYS_socket, 0, !0, libc::AF_INET),
    (libc::SYS_socket, 0, !0, libc::AF_INET6),
    (libc::SYS_socketpair, 1, 0xf, libc::SOCK_STREAM),
    (libc::SYS_clone, 0, libc::CLONE_THREAD, libc::CLONE_THREAD),
    (libc::SYS_mmap, 2, libc::PROT_EXEC, 0),
    (libc::SYS_mprotect, 2, libc::PROT_EXEC, 0),
    (libc::SYS_prctl, 0, !0, libc::PR_SET_NAME),
];

// Instructions of classic BPF, and the offsets in `seccomp_data`.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
const CALL_OFFSET: u32 = 0;
const ARCHITECTURE_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;

pub(super) fn confine_watcher() -> io::Result<()> {
    if geteuid().is_root() {
        thread::set_thread_groups(&[])?;
        thread::set_thread_gid(Gid::from_raw(NOBODY))?;
        thread::set_thread_uid(Uid::from_raw(NOBODY))?;
    }
    let none = CapabilitySet::empty();
    thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    // Other processes of the same user must not read the keys.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    thread::set_no_new_privs(true)?;
    allow_only(WATCHER_CALLS)
}

pub(super) fn confine_proxy() -> io::Result<()> {
    allow_only(&[])
}

/// Other calls fail as unknown, so libraries fall back to older ones, such as `clone` for `clone3`.
fn allow_only(further_calls: &[c_long]) -> io::Result<()> {
    let step = |code, k| sock_filter { code, jt: 0, jf: 0, k };
    let skip_unless = |k, jf| sock_filter { code: JUMP_IF_EQUAL, jt: 0, jf, k };
    let number = |call: c_long| u32::try_from(call).map_err(io::Error::other);
    let allow = step(RETURN, libc::SECCOMP_RET_ALLOW);
    let mut program = vec![
        step(LOAD, ARCHITECTURE_OFFSET),
        sock_filter { code: JUMP_IF_EQUAL, jt: 1, jf: 0, k: ARCHITECTURE.0 },
        step(RETURN, libc::SECCOMP_RET_KILL_PROCESS),
        step(LOAD, CALL_OFFSET),
    ];
    for call in [ARCHITECTURE.1, PROXY_CALLS, further_calls].concat() {
        program.extend([skip_unless(number(call)?, 1), allow]);
    }
    for (call, argument, mask, value) in LIMITED_CALLS {
        program.extend([step(LOAD, CALL_OFFSET), skip_unless(number(call)?, 4)]);
        program.extend([step(LOAD, ARGUMENTS_OFFSET + 8 * argument), step(AND, mask.cast_unsigned())]);
        program.extend([skip_unless(value.cast_unsigned(), 1), allow]);
    }
    program.push(step(RETURN, libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned()));
    sys::install_filter(&mut program)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn proxy_can_use_tcp_but_no_files_or_unix_sockets() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let confined = std::thread::spawn(move || {
            thread::set_no_new_privs(true).unwrap();
            confine_proxy().unwrap();
            [TcpStream::connect(address).is_ok(), std::fs::File::open(path).is_ok(), UnixDatagram::unbound().is_ok()]
        });
        assert_eq!(confined.join().unwrap(), [true, false, false]);
    }
}
