//! Implements the first process of a container that has the option `init`. This process forwards
//! signals to the program, and reaps orphaned processes. When the program ends, this process exits
//! with the program's exit code.
//!
//! This process is forked from the runtime's setup process (the container's init process), so the
//! image needs no additional executable. This process has the same user, capabilities and system
//! call filter as the program. The filter may forbid unusual system calls, so this module uses only
//! common ones.
//!
//! The process executes Skep's binary anew, which drops the memory of the shim. So the container may open
//! `/proc/1/fd/1` and `/proc/1/environ`, as cron jobs do. If that fails, the process works on and stays closed.

use std::ffi::CString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;

use libc::{c_int, pid_t};
use nix::unistd::{Pid, execve, getpid, setpgid, tcsetpgrp};
use rustix::fs::{StatVfsMountFlags, statvfs};

const OWN_PROGRAM: &std::ffi::CStr = c"/proc/self/exe";

/// This process closes the descriptors below this number, except the standard streams. It never has
/// more than this many open descriptors.
const DESCRIPTORS_MAX: c_int = 256;

/// Forks the calling process. The child returns from this function and then runs the program. The
/// parent stays in this function until the program has ended, and then exits. `env` has the
/// variables of the container.
///
/// # Errors
/// If the process cannot be cloned, for example because of the process limit.
pub(crate) fn fork_program(env: &[CString]) -> io::Result<()> {
    let (mut reader, writer) = io::pipe()?;
    let former = block_signals();
    // SAFETY: the process has one thread, so the child gets a consistent copy of its memory.
    match unsafe { libc::fork() } {
        -1 => {
            let error = io::Error::last_os_error();
            set_mask(&former);
            Err(error)
        }
        0 => {
            // The pipe ends when the first process is ready, so the program can open its streams at once.
            drop(writer);
            let _ = reader.read_to_end(&mut Vec::new());
            enter_foreground();
            set_mask(&former);
            Ok(())
        }
        program => {
            // The kernel would close the pipe before it has set up the new program. So `run` closes it.
            let _ = rustix::io::fcntl_setfd(&writer, rustix::io::FdFlags::empty());
            execute_again(program, env);
            run(program)
        }
    }
}

/// Executes the fork server's command with the process id of the program, which leads to [`run`]. Returns if that fails,
/// or if the container could then write to the binary. *Source:* CVE-2019-5736.
fn execute_again(program: pid_t, env: &[CString]) {
    if statvfs(OWN_PROGRAM).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        let words = std::env::args_os().chain([program.to_string().into()]);
        let _ = execve(OWN_PROGRAM, &Vec::from_iter(words.flat_map(|word| CString::new(word.into_vec()))), env);
    }
}

/// Moves the calling process into its own process group. If there is a terminal, this group becomes
/// the foreground group. Without its own group, the program would get each terminal signal twice:
/// once directly, and once forwarded by the container's first process.
fn enter_foreground() {
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    // This call fails harmlessly if there is no terminal. SIGTTOU must be blocked here, or the
    // kernel would stop this process.
    let _ = tcsetpgrp(io::stdin(), getpid());
}

/// Forwards signals and reaps ended processes until the program has ended.
pub(crate) fn run(program: pid_t) -> ! {
    let _ = rustix::thread::set_name(c"skep:init");
    for descriptor in 3..DESCRIPTORS_MAX {
        // SAFETY: this process never returns to code that uses any of its descriptors.
        unsafe { libc::close(descriptor) };
    }
    let signals = all_signals();
    loop {
        // SAFETY: `signals` is a valid set, and the null pointer means that no details are needed.
        match unsafe { libc::sigwaitinfo(&raw const signals, std::ptr::null_mut()) } {
            libc::SIGCHLD => {
                if let Some(code) = reap(program) {
                    // SAFETY: this ends the process immediately. The process has no buffered data
                    // to write.
                    unsafe { libc::_exit(code) };
                }
            }
            // The wait was interrupted, for example because the process was stopped and continued.
            -1 => {}
            // SAFETY: the program is a child that was not reaped yet, so its process id is valid.
            signal => drop(unsafe { libc::kill(program, signal) }),
        }
    }
}

/// Reaps ended child processes. If the program has ended, returns its exit code. If a signal ended
/// the program, the code is 128 plus the signal number.
fn reap(program: pid_t) -> Option<c_int> {
    loop {
        let mut status = 0;
        // SAFETY: `status` stays valid until the call returns.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            ended if ended == program => return Some(exit_code(status)),
            0 | -1 => return None,
            _ => {}
        }
    }
}

fn exit_code(status: c_int) -> c_int {
    if libc::WIFEXITED(status) { libc::WEXITSTATUS(status) } else { 128 + libc::WTERMSIG(status) }
}

fn all_signals() -> libc::sigset_t {
    // SAFETY: all-zero is a valid set.
    let mut signals: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: `signals` stays valid until the call returns.
    unsafe { libc::sigfillset(&raw mut signals) };
    signals
}

/// Blocks all signals and returns the previous signal mask.
fn block_signals() -> libc::sigset_t {
    let (signals, mut former) = (all_signals(), all_signals());
    // SAFETY: both sets stay valid until the call returns.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const signals, &raw mut former) };
    former
}

fn set_mask(signals: &libc::sigset_t) {
    // SAFETY: the set stays valid until the call returns, and the former mask is not needed.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, signals, std::ptr::null_mut()) };
}
