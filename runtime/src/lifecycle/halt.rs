//! Stops all containers while no daemon runs, as a shutdown of the machine needs it.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::RuntimeError;
use super::adopt::names;
use super::create::{open_pidfd, read_state};
use super::end::KILL_SECONDS;
use super::reaction::handles;
use super::registry::ContainerRecord;
use crate::cgroup::{self, Hierarchy};
use crate::container::{ContainerId, STOP_GRACE_MAX};
use crate::shim::protocol::file;
use crate::shim::state::containers_dir;
use crate::shim::sys::send_signal;

/// A container that has got its stop signal.
struct HaltingContainer {
    id: ContainerId,
    init: OwnedFd,
    /// The shim exits after it has stored the output and the exit code.
    shim: OwnedFd,
    pid: u32,
    signal: i32,
    kill_at: Instant,
    /// The time of the kill if the program handles its signal.
    last_kill_at: Instant,
}

/// The times after which [`halt`] kills a container.
#[derive(Clone, Copy, Debug)]
pub struct HaltTimes {
    /// For each program.
    pub grace: Duration,
    /// For a program that handles its stop signal.
    pub longest: Duration,
}

/// Sends all containers of a run directory their stop signals, and waits until they have ended.
/// `grace` gets the id of a container, and returns the times after which it is killed. Returns the
/// number of containers. Their exits have the error [`HALTED`](super::HALTED).
///
/// # Errors
/// [`RuntimeError::Unkillable`], after all other containers have ended.
pub fn halt(run_dir: &Path, grace: impl Fn(&str) -> HaltTimes) -> Result<usize, RuntimeError> {
    let (dir, hierarchies) = (containers_dir(run_dir), cgroup::mounted().unwrap_or_default());
    let ask = |name: String| ask_to_stop(&dir.join(&name), ContainerId::new(&*name).ok()?, grace(&name), &hierarchies);
    let mut containers: Vec<HaltingContainer> = names(&dir).into_iter().filter_map(ask).collect();
    containers.sort_by_key(|container| container.kill_at);
    let kill = |container: &HaltingContainer| _ = send_signal(container.init.as_fd(), libc::SIGKILL);
    let mut working = Vec::new();
    for container in containers.iter().filter(|it| !ends_before(&it.init, it.kill_at)) {
        if container.last_kill_at > container.kill_at && handles(container.pid, container.signal) {
            working.push(container);
        } else {
            kill(container);
        }
    }
    working.into_iter().filter(|it| !ends_before(&it.init, it.last_kill_at)).for_each(kill);
    let deadline = Instant::now() + Duration::from_secs(KILL_SECONDS);
    match containers.iter().find(|container| !ends_before(&container.shim, deadline)) {
        Some(container) => Err(RuntimeError::Unkillable { id: container.id.clone(), seconds: KILL_SECONDS }),
        None => Ok(containers.len()),
    }
}

/// Sends the stop signal. Returns `None` if the container has already ended.
fn ask_to_stop(dir: &Path, id: ContainerId, times: HaltTimes, hierarchies: &[Hierarchy]) -> Option<HaltingContainer> {
    let state = read_state(dir).ok()?;
    let (init, shim) = (open_pidfd(state.init)?, open_pidfd(state.shim)?);
    let record = fs::read(dir.join(file::RECORD)).ok();
    let record: Option<ContainerRecord> = record.and_then(|text| serde_json::from_slice(&text).ok());
    // Ignore all errors, because the container must end in any case.
    let _ = fs::write(dir.join(file::HALTED), "");
    let signal = record.as_ref().map_or(libc::SIGTERM, |record| record.stop_signal);
    let _ = send_signal(init.as_fd(), signal);
    let parent = record.and_then(|record| record.cgroup_parent);
    let _ =
        cgroup::thaw(&cgroup::groups(hierarchies, parent.as_deref().unwrap_or(cgroup::DEFAULT_PARENT), id.as_str()));
    let most = if state.started_ms.is_some() { STOP_GRACE_MAX } else { Duration::ZERO };
    let [kill_at, last_kill_at] = [times.grace, times.longest].map(|time| Instant::now() + time.min(most));
    Some(HaltingContainer { id, init, shim, pid: state.init.pid, signal, kill_at, last_kill_at })
}

fn ends_before(process: &OwnedFd, deadline: Instant) -> bool {
    loop {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
        match poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&left)) {
            Err(Errno::INTR) => {}
            ready => return ready == Ok(1),
        }
    }
}
