//! Finds out from the files of the shims which containers run.

use std::fs;
use std::path::Path;

use crate::container::{ContainerExit, ContainerId};
use crate::shim::state::{self, containers_dir, is_alive};

/// Returns whether any container of this run directory has not ended.
pub(super) fn any_runs(run_dir: &Path) -> bool {
    let dirs = fs::read_dir(containers_dir(run_dir)).into_iter().flatten().flatten().map(|entry| entry.path());
    dirs.into_iter().any(|dir| state::read(&dir).is_ok() && exit_in(&dir).is_none())
}

/// Returns how a container has ended. Returns `None` if it runs or is unknown. Only the keeper can
/// call this function, because its working directory is the run directory.
#[must_use]
pub fn container_exit(id: &ContainerId) -> Option<ContainerExit> {
    exit_in(&containers_dir(Path::new(".")).join(id.as_str()))
}

fn exit_in(dir: &Path) -> Option<ContainerExit> {
    // Look at the processes first, because a shim writes the file just before it exits.
    let is_gone = state::read(dir).is_ok_and(|state| !is_alive(state.shim) && !is_alive(state.init));
    state::recorded_exit(dir).or_else(|| is_gone.then(|| state::killed_exit(false)))
}
