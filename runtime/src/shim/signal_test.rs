//! The program of the container that [`crate::lifecycle::run_trial`] starts. It examines and signals its own child.

use std::io::{self, Read};
use std::process::{Command, ExitCode, Stdio};
use std::{env, fs};

/// The last argument of the shim's command that starts this program.
pub(crate) const WORD: &str = "signal-test";

/// The exit code if the program cannot start its child.
const NO_CHILD: u8 = 10;

/// The exit code if the kernel refuses the signal.
pub(crate) const NO_SIGNAL: u8 = 11;

/// The exit code if the kernel hides the child's entry in `/proc`.
pub(crate) const NO_PROC: u8 = 12;

/// Runs the first process of the container, or its child.
pub(super) fn main() -> ExitCode {
    if std::process::id() != 1 {
        // The child lives until the signal, or until its parent closes the pipe.
        let _ = io::stdin().read(&mut [0]);
        return ExitCode::SUCCESS;
    }
    let started = Command::new("/proc/self/exe").args(env::args_os().skip(1)).stdin(Stdio::piped()).spawn();
    let Ok(mut child) = started else { return ExitCode::from(NO_CHILD) };
    let is_visible = fs::read_link(format!("/proc/{}/exe", child.id())).is_ok();
    let is_signalled = child.kill().is_ok();
    let _ = child.wait();
    match (is_signalled, is_visible) {
        (false, _) => ExitCode::from(NO_SIGNAL),
        (true, false) => ExitCode::from(NO_PROC),
        (true, true) => ExitCode::SUCCESS,
    }
}
