//! Finds out from the files of the shims which containers run.

use std::fs;
use std::path::Path;

use crate::container::{ContainerExit, ContainerId};
use crate::lifecycle::create::{is_alive, read_state};
use crate::lifecycle::registry::containers_dir;
use crate::lifecycle::watch::{KILLED, SHIM_KILLED, now_ms};
use crate::shim::protocol::file;

/// Returns whether any container of this run directory has not ended.
pub(super) fn any_runs(run_dir: &Path) -> bool {
    let dirs = fs::read_dir(containers_dir(run_dir)).into_iter().flatten().flatten().map(|entry| entry.path());
    dirs.into_iter().any(|dir| read_state(&dir).is_ok() && exit_in(&dir).is_none())
}

/// Returns how a container has ended. Returns `None` if it runs or is unknown. Only the keeper can
/// call this function, because its working directory is the run directory.
#[must_use]
pub fn container_exit(id: &ContainerId) -> Option<ContainerExit> {
    exit_in(&containers_dir(Path::new(".")).join(id.as_str()))
}

fn exit_in(dir: &Path) -> Option<ContainerExit> {
    // Look at the processes first, because a shim writes the file just before it exits.
    let is_gone = read_state(dir).is_ok_and(|state| !is_alive(state.shim) && !is_alive(state.init));
    let recorded = fs::read(dir.join(file::EXIT)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let killed = || ContainerExit { code: KILLED, oom_killed: false, at_ms: now_ms(), error: Some(SHIM_KILLED.into()) };
    recorded.or_else(|| is_gone.then(killed))
}
