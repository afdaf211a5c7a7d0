//! Ties a child process to this process.
#![expect(unsafe_code, reason = "only `pre_exec` can change the signals of a child")]

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigHandler, Signal, signal};
use tokio::process::Command;

/// Makes the child ignore Ctrl-C, and end together with the calling thread. Commands such as `run`
/// handle Ctrl-C themselves, and need their connections for that. A process group of its own would
/// keep the child from asking for a password.
pub(crate) fn end_with_parent(command: &mut Command) {
    let prepare = || {
        // SAFETY: ignoring a signal installs no handler.
        unsafe { signal(Signal::SIGINT, SigHandler::SigIgn) }?;
        Ok(set_pdeathsig(Signal::SIGTERM)?)
    };
    // SAFETY: the closure only makes two system calls, which are safe after `fork`.
    unsafe { command.pre_exec(prepare) };
}
