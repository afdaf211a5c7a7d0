//! Keeps Ctrl-C from a child process.
#![expect(unsafe_code, reason = "only `pre_exec` can change the signals of a child")]

use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use tokio::process::Command;

/// Makes the child ignore Ctrl-C. Commands such as `run` handle Ctrl-C themselves, and need their
/// connections for that. A process group of its own would keep the child from asking for a password.
pub(crate) fn ignore_interrupt(command: &mut Command) {
    let prepare = || {
        // SAFETY: ignoring a signal installs no handler.
        unsafe { signal(Signal::SIGINT, SigHandler::SigIgn) }?;
        // On a shared login, `ssh` installs a handler also for an ignored signal.
        Ok(SigSet::from(Signal::SIGINT).thread_block()?)
    };
    // SAFETY: the closure only makes two system calls, which are safe after `fork`.
    unsafe { command.pre_exec(prepare) };
}
