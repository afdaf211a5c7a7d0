//! The guard of a hold: a process that suspends containers, and resumes them in time.
//!
//! The guard does both steps, so a daemon that hangs cannot suspend a container after the deadline.
//! It is not the shim of a container, because that shim may be from an older version.
//!
//! The guard answers `Done` when all processes are suspended. It resumes them at the deadline, or when
//! the daemon closes its side of the connection. Only in the second case, it answers `Done` again.

use std::os::fd::OwnedFd;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, io, slice};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use super::process::{failed, receive_config, send};
use super::protocol::ShimReply;
use crate::cgroup::{self, ControlGroup, controllers};

/// A request to the fork server has this word in place of a run directory if it asks for a guard.
pub(crate) const GUARD_WORD: &str = "hold";

/// Interval between the checks whether all processes are suspended.
const CHECK_EVERY: Duration = Duration::from_millis(1);

/// The first message from the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GuardConfig {
    pub(crate) freezers: Vec<ControlGroup>,
    pub(crate) limit: Duration,
}

/// Runs the guard.
pub(super) fn run(daemon: &OwnedFd, buffer: &mut [u8]) -> ExitCode {
    let _ = rustix::process::setsid();
    let _ = rustix::thread::set_name(c"skep:hold");
    let Ok(GuardConfig { freezers, limit }) = receive_config(daemon, buffer) else { return ExitCode::FAILURE };
    let begun = Instant::now();
    let rest = || limit.saturating_sub(begun.elapsed());
    let released = suspend(&freezers, daemon, rest).map(|()| {
        send(daemon, &ShimReply::Done);
        closes_within(daemon, rest)
    });
    for freezer in &freezers {
        // The container may have been removed.
        let _ = cgroup::thaw(slice::from_ref(freezer));
    }
    match released {
        Ok(true) => send(daemon, &ShimReply::Done),
        Ok(false) => {}
        Err(error) => send(daemon, &ShimReply::Failed(failed("suspend its processes")(error))),
    }
    ExitCode::SUCCESS
}

fn suspend(freezers: &[ControlGroup], daemon: &OwnedFd, rest: impl Fn() -> Duration) -> io::Result<()> {
    loop {
        let mut are_frozen = true;
        for ControlGroup { version, dir, .. } in freezers {
            // On cgroup v1, a single request can miss a process that is being forked.
            let request = controllers::freeze(*version, true);
            fs::write(dir.join(request.file), request.value)?;
            are_frozen &= controllers::is_frozen(&fs::read_to_string(dir.join(controllers::frozen_file(*version)))?);
        }
        if are_frozen {
            return Ok(());
        }
        if rest().is_zero() || closes_within(daemon, || CHECK_EVERY) {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

fn closes_within(daemon: &OwnedFd, time: impl Fn() -> Duration) -> bool {
    let wait =
        || poll(&mut [PollFd::new(daemon, PollFlags::IN)], Some(&Timespec::try_from(time()).unwrap_or_default()));
    rustix::io::retry_on_intr(wait) == Ok(1)
}
