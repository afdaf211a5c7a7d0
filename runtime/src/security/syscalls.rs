//! Lists the system calls that a container may use. The list comes from Docker's default profile.
//!
//! A call that is not in the list fails with `EPERM`. If the call is newer than the list, it fails
//! with `ENOSYS` instead, so that programs fall back to older calls. io_uring is not allowed, as in
//! Docker since version 25.

use libc::c_long;

use super::CapabilitySet;

/// The action for a system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterAction {
    /// Allow the call.
    Allow,
    /// Refuse the call with this error number.
    Errno(u16),
    /// Allow the call if none of these bits is set in the lower 32 bits of the call's first
    /// argument.
    NoneOf(u32),
    /// Allow the call if its first argument is one of these values.
    OneOf(&'static [u32]),
    /// Allow the call unless its first argument is one of these values.
    Except(&'static [u32]),
}

/// All flags of `clone` that create namespaces, except the flag for time namespaces. *Source:*
/// clone(2).
const NAMESPACE_FLAGS: u32 = 0x7E02_0000;

/// Allowed arguments of the system call `personality`. The first four select Linux or 32-bit Linux,
/// with or without the flag `UNAME26`. The last one only queries the current setting.
const PERSONALITIES: &[u32] = &[0x0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// Address family for connections to the hypervisor. It is refused because no namespace isolates
/// these connections.
const AF_VSOCK: u32 = 40;
/// Address family for the kernel's cryptography. This family is refused, because programs do not
/// need it and it has had security holes. *Source:* Docker.
const AF_ALG: u32 = 38;

const EPERM: u16 = 1;
const ENOSYS: u16 = 38;

/// Action for calls that are not in the lists.
pub const REFUSED: FilterAction = FilterAction::Errno(EPERM);
/// Action for calls that are newer than the lists.
pub const UNKNOWN: FilterAction = FilterAction::Errno(ENOSYS);

/// A system call: its name in the libc crate, and its number.
pub type SystemCall = (&'static str, c_long);

macro_rules! calls {
    ($($name:ident)*) => { &[$((stringify!($name), libc::$name)),*] };
}

/// Calls that every container may use, on every architecture.
const COMMON: &[SystemCall] = calls!(
    SYS_accept SYS_accept4 SYS_adjtimex SYS_bind SYS_brk SYS_capget SYS_capset SYS_chdir SYS_clock_adjtime
    SYS_clock_getres SYS_clock_gettime SYS_clock_nanosleep SYS_close SYS_close_range SYS_connect SYS_copy_file_range
    SYS_dup SYS_dup3 SYS_epoll_create1 SYS_epoll_ctl SYS_epoll_pwait SYS_epoll_pwait2 SYS_eventfd2 SYS_execve
    SYS_execveat SYS_exit SYS_exit_group SYS_faccessat SYS_faccessat2 SYS_fadvise64 SYS_fallocate SYS_fanotify_mark
    SYS_fchdir SYS_fchmod SYS_fchmodat SYS_fchown SYS_fchownat SYS_fcntl SYS_fdatasync SYS_fgetxattr
    SYS_flistxattr SYS_flock SYS_fremovexattr SYS_fsetxattr SYS_fstat SYS_fstatfs SYS_fsync SYS_ftruncate SYS_futex
    SYS_futex_waitv SYS_getcpu SYS_getcwd SYS_getdents64 SYS_getegid SYS_geteuid SYS_getgid SYS_getgroups
    SYS_getitimer SYS_getpeername SYS_getpgid SYS_getpid SYS_getppid SYS_getpriority SYS_getrandom SYS_getresgid
    SYS_getresuid SYS_get_robust_list SYS_getrusage SYS_getsid SYS_getsockname SYS_getsockopt SYS_gettid
    SYS_gettimeofday SYS_getuid SYS_getxattr SYS_inotify_add_watch SYS_inotify_init1 SYS_inotify_rm_watch
    SYS_io_cancel SYS_ioctl SYS_io_destroy SYS_io_getevents SYS_ioprio_get SYS_ioprio_set SYS_io_setup SYS_io_submit
    SYS_kill SYS_landlock_add_rule SYS_landlock_create_ruleset SYS_landlock_restrict_self SYS_lgetxattr SYS_linkat
    SYS_listen SYS_listxattr SYS_llistxattr SYS_lremovexattr SYS_lseek SYS_lsetxattr SYS_madvise SYS_membarrier
    SYS_memfd_create SYS_memfd_secret SYS_mincore SYS_mkdirat SYS_mknodat SYS_mlock SYS_mlock2 SYS_mlockall SYS_mmap
    SYS_mprotect SYS_mq_getsetattr SYS_mq_notify SYS_mq_open SYS_mq_timedreceive SYS_mq_timedsend SYS_mq_unlink
    SYS_mremap SYS_mseal SYS_msgctl SYS_msgget SYS_msgrcv SYS_msgsnd SYS_msync SYS_munlock SYS_munlockall SYS_munmap
    SYS_name_to_handle_at SYS_nanosleep SYS_newfstatat SYS_openat SYS_openat2 SYS_pidfd_open
    SYS_pidfd_send_signal SYS_pipe2 SYS_pkey_alloc SYS_pkey_free SYS_pkey_mprotect SYS_ppoll SYS_prctl SYS_pread64
    SYS_preadv SYS_preadv2 SYS_prlimit64 SYS_process_mrelease SYS_process_vm_readv
    SYS_process_vm_writev SYS_pselect6 SYS_ptrace SYS_pwrite64 SYS_pwritev SYS_pwritev2 SYS_read SYS_readahead
    SYS_readlinkat SYS_readv SYS_recvfrom SYS_recvmmsg SYS_recvmsg SYS_remap_file_pages SYS_removexattr SYS_renameat2
    SYS_restart_syscall SYS_rseq SYS_rt_sigaction SYS_rt_sigpending SYS_rt_sigprocmask SYS_rt_sigqueueinfo
    SYS_rt_sigreturn SYS_rt_sigsuspend SYS_rt_sigtimedwait SYS_rt_tgsigqueueinfo SYS_sched_getaffinity
    SYS_sched_getattr SYS_sched_getparam SYS_sched_get_priority_max SYS_sched_get_priority_min
    SYS_sched_getscheduler SYS_sched_rr_get_interval SYS_sched_setaffinity SYS_sched_setattr SYS_sched_setparam
    SYS_sched_setscheduler SYS_sched_yield SYS_seccomp SYS_semctl SYS_semget SYS_semop SYS_semtimedop SYS_sendfile
    SYS_sendmmsg SYS_sendmsg SYS_sendto SYS_setfsgid SYS_setfsuid SYS_setgid SYS_setgroups SYS_setitimer SYS_setpgid
    SYS_setpriority SYS_setregid SYS_setresgid SYS_setresuid SYS_setreuid SYS_set_robust_list SYS_setsid
    SYS_setsockopt SYS_set_tid_address SYS_setuid SYS_setxattr SYS_shmat SYS_shmctl SYS_shmdt SYS_shmget SYS_shutdown
    SYS_sigaltstack SYS_signalfd4 SYS_socketpair SYS_splice SYS_statfs SYS_statx SYS_symlinkat SYS_sync
    SYS_sync_file_range SYS_syncfs SYS_sysinfo SYS_tee SYS_tgkill SYS_timer_create SYS_timer_delete
    SYS_timer_getoverrun SYS_timer_gettime SYS_timer_settime SYS_timerfd_create SYS_timerfd_gettime
    SYS_timerfd_settime SYS_times SYS_tkill SYS_truncate SYS_umask SYS_uname SYS_unlinkat SYS_utimensat SYS_vmsplice
    SYS_wait4 SYS_waitid SYS_write SYS_writev
);

/// Older calls that exist only on x86_64. Every container may use them.
#[cfg(target_arch = "x86_64")]
const NATIVE: &[SystemCall] = calls!(
    SYS_access SYS_alarm SYS_arch_prctl SYS_chmod SYS_chown SYS_creat SYS_dup2 SYS_epoll_create SYS_epoll_ctl_old
    SYS_epoll_wait SYS_epoll_wait_old SYS_eventfd SYS_fork SYS_futimesat SYS_getdents SYS_getpgrp SYS_getrlimit
    SYS_get_thread_area SYS_inotify_init SYS_lchown SYS_link SYS_lstat SYS_mkdir SYS_mknod SYS_modify_ldt SYS_open
    SYS_pause SYS_pipe SYS_poll SYS_readlink SYS_rename SYS_renameat SYS_rmdir SYS_select SYS_setrlimit
    SYS_set_thread_area SYS_signalfd SYS_stat SYS_symlink SYS_time SYS_unlink SYS_utime SYS_utimes SYS_vfork
);
/// Calls that exist only on this architecture. Every container may use them.
#[cfg(not(target_arch = "x86_64"))]
const NATIVE: &[SystemCall] = calls!(SYS_getrlimit SYS_renameat SYS_setrlimit);

/// Number of the call `io_pgetevents`. The libc crate does not have this number for every
/// architecture. *Source:* the kernel's tables of system calls.
#[cfg(target_arch = "x86_64")]
pub(crate) const IO_PGETEVENTS: c_long = 333;
/// Number of the call `io_pgetevents`. The libc crate does not have this number for every
/// architecture. *Source:* the kernel's tables of system calls.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) const IO_PGETEVENTS: c_long = 292;

/// System calls for which the libc crate lacks a constant on some architectures. The numbers from
/// 451 upwards are the same on all architectures.
const NEWER: &[SystemCall] = &[
    ("SYS_io_pgetevents", IO_PGETEVENTS),
    ("SYS_cachestat", 451),
    ("SYS_fchmodat2", 452),
    ("SYS_map_shadow_stack", 453),
    ("SYS_futex_wake", 454),
    ("SYS_futex_wait", 455),
    ("SYS_futex_requeue", 456),
    ("SYS_statmount", 457),
    ("SYS_listmount", 458),
];

/// Number of the newest call in these lists (`mseal`).
pub const NEWEST: c_long = libc::SYS_mseal;

/// Pairs of a capability and the additional system calls that this capability allows.
const BY_CAPABILITY: &[(&str, &[SystemCall])] = &[
    ("DAC_READ_SEARCH", calls!(SYS_open_by_handle_at)),
    (
        "SYS_ADMIN",
        calls!(
            SYS_bpf SYS_clone SYS_clone3 SYS_fanotify_init SYS_fsconfig SYS_fsmount SYS_fsopen SYS_fspick SYS_lookup_dcookie
            SYS_mount SYS_mount_setattr SYS_move_mount SYS_open_tree SYS_perf_event_open SYS_quotactl SYS_quotactl_fd
            SYS_setdomainname SYS_sethostname SYS_setns SYS_syslog SYS_umount2 SYS_unshare
        ),
    ),
    ("SYS_BOOT", calls!(SYS_reboot)),
    ("SYS_CHROOT", calls!(SYS_chroot)),
    ("SYS_MODULE", calls!(SYS_delete_module SYS_finit_module SYS_init_module)),
    ("SYS_PACCT", calls!(SYS_acct)),
    ("SYS_PTRACE", calls!(SYS_kcmp SYS_pidfd_getfd SYS_process_madvise SYS_process_vm_readv SYS_process_vm_writev)),
    ("SYS_TIME", calls!(SYS_settimeofday SYS_clock_settime)),
    ("SYS_TTY_CONFIG", calls!(SYS_vhangup)),
    ("SYS_NICE", calls!(SYS_get_mempolicy SYS_mbind SYS_set_mempolicy SYS_set_mempolicy_home_node)),
    ("SYSLOG", calls!(SYS_syslog)),
    ("BPF", calls!(SYS_bpf)),
    ("PERFMON", calls!(SYS_perf_event_open)),
    #[cfg(target_arch = "x86_64")]
    ("SYS_RAWIO", calls!(SYS_iopl SYS_ioperm)),
];

/// Calls that are allowed only with certain arguments, or refused with an unusual error.
const SPECIAL: [(SystemCall, FilterAction); 4] = [
    (("SYS_clone", libc::SYS_clone), FilterAction::NoneOf(NAMESPACE_FLAGS)),
    // `clone3` fails with `ENOSYS`, because it passes its flags through a pointer, which a filter
    // cannot follow. This error makes libc fall back to `clone`.
    (("SYS_clone3", libc::SYS_clone3), UNKNOWN),
    (("SYS_personality", libc::SYS_personality), FilterAction::OneOf(PERSONALITIES)),
    (("SYS_socket", libc::SYS_socket), FilterAction::Except(&[AF_ALG, AF_VSOCK])),
];

/// Returns the rules for a container with these capabilities. Calls that are not in the result are
/// refused.
#[must_use]
pub fn call_rules(capabilities: CapabilitySet) -> Vec<(SystemCall, FilterAction)> {
    let granted = BY_CAPABILITY.iter().filter(|(name, _)| capabilities.has(name)).flat_map(|(_, calls)| *calls);
    let allowed: Vec<SystemCall> = COMMON.iter().chain(NATIVE).chain(NEWER).chain(granted).copied().collect();
    let special = SPECIAL.into_iter().filter(|(call, _)| !allowed.contains(call));
    special.chain(allowed.iter().map(|call| (*call, FilterAction::Allow))).collect()
}

/// Returns the actions by call number, in ascending order.
#[must_use]
pub fn actions_by_number(rules: &[(SystemCall, FilterAction)]) -> Vec<(u32, FilterAction)> {
    let numbered = rules.iter().filter_map(|((_, number), action)| Some((u32::try_from(*number).ok()?, *action)));
    let mut numbered: Vec<(u32, FilterAction)> = numbered.collect();
    numbered.sort_unstable_by_key(|(number, _)| *number);
    numbered.dedup_by_key(|(number, _)| *number);
    numbered
}
