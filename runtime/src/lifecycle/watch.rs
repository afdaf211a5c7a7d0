//! Waits for the exit of each container and records the result.

use std::fs;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::process::{Signal, pidfd_send_signal};

use super::create::open_pidfd;
use super::endpoints;
use super::registry::Container;
use super::runtime::Runtime;
use crate::cgroup;
use crate::container::ContainerExit;
use crate::shim::protocol::{ProcessId, file};
use crate::shim::state::{killed_exit, recorded_exit};

/// Starts a task that waits for the exit of the shim. The task holds only weak references, so that
/// the runtime can be dropped while the task waits.
pub(crate) fn watch_shim(runtime: &Arc<Runtime>, container: &Arc<Container>) {
    let Some(shim) = container.shim.as_ref().and_then(|fd| fd.try_clone().ok()) else {
        record_exit(runtime, container);
        return;
    };
    let (runtime, held) = (Arc::downgrade(runtime), Arc::downgrade(container));
    let task = tokio::spawn(async move {
        wait_for(shim).await;
        let (Some(runtime), Some(container)) = (runtime.upgrade(), held.upgrade()) else { return };
        // No separate thread is needed, because this call is fast: it reads a small file and makes
        // a few changes to the firewall.
        record_exit(&runtime, &container);
    });
    *container.watcher.lock() = Some(task);
}

/// Waits until the shim has exited. Its pidfd then becomes readable.
async fn wait_for(shim: OwnedFd) {
    match skep_common::sys::watch_readable(shim) {
        Ok(watched) => drop(watched.readable().await),
        Err(e) => tracing::error!(error = %e, "the exit of a container cannot be detected"),
    }
}

/// Records the exit of a container after its shim has ended. Normally, the shim has written the
/// exit code to a file. If the file is missing, the shim was killed.
pub(crate) fn record_exit(runtime: &Runtime, container: &Container) {
    let exit = recorded_exit(&container.dirs.run).unwrap_or_else(|| exit_of_killed_shim(container));
    container.connection.lock().take();
    if let Err(e) = endpoints::end(runtime, container) {
        tracing::warn!(container.id = %container.id, error = %e, "the ports or addresses of an ended container are still in use");
    }
    tracing::info!(container.id = %container.id, exit.code = exit.code, "container has exited");
    container.exit.send_replace(Some(exit));
}

/// Kills the remaining processes of a container whose shim was killed. Stores and returns the exit
/// information.
fn exit_of_killed_shim(container: &Container) -> ContainerExit {
    if let Some(init) = container.live_state.lock().init {
        kill_process(init);
    }
    cgroup::kill_all(&container.groups);
    let exit = killed_exit(cgroup::oom_killed(&container.groups));
    let path = container.dirs.run.join(file::EXIT);
    let text = serde_json::to_vec(&exit).expect("an exit can be written as JSON");
    if let Err(e) = fs::write(&path, text) {
        tracing::warn!(container.id = %container.id, error = %e, "the exit record cannot be written");
    }
    exit
}

/// Kills a process, unless it has already ended. To guard against pid reuse, the process start time
/// is checked after the pidfd is opened.
pub(crate) fn kill_process(process: ProcessId) {
    if let Some(pidfd) = open_pidfd(process) {
        let _ = pidfd_send_signal(pidfd, Signal::KILL);
    }
}
