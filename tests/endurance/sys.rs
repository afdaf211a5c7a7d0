//! The two system calls that the standard library lacks.
#![expect(unsafe_code, reason = "`tests/endurance/run` builds this test without other crates")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

unsafe extern "C" {
    safe fn kill(pid: i32, signal: i32) -> i32;
    safe fn setns(descriptor: i32, kind: i32) -> i32;
}

const CLONE_NEWNET: i32 = 0x4000_0000;

/// The signals that the test sends, with their numbers on x86 and ARM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    Kill = 9,
    Term = 15,
    Continue = 18,
    Stop = 19,
}

/// Sends a signal to one process. Does nothing if the process has ended.
pub(crate) fn signal(pid: u32, signal: Signal) {
    if let Ok(pid @ 1..) = i32::try_from(pid) {
        kill(pid, signal as i32);
    }
}

/// Moves the calling thread into the network namespace of a process.
pub(crate) fn enter_network_of(pid: u32) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    if setns(namespace.as_raw_fd(), CLONE_NEWNET) == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
