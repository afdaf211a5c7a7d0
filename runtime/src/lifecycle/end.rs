//! Sends signals to containers, stops containers, and removes them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Signal, pidfd_send_signal};
use skep_common::disk::TempPath;
use skep_common::disk::if_exists;
use skep_common::task::blocking;
use tokio::sync::watch::error::RecvError;

use super::create::file_error;
use super::registry::{Container, ContainerDirs};
use super::runtime::Runtime;
use super::{RuntimeError, endpoints, hold, json_log_dir, limits, watch};
use crate::cgroup::{self, ControlGroup};
use crate::container::{ContainerExit, ContainerId, ContainerStatus};
use crate::shim::protocol::{ShimReply, ShimRequest};

/// Maximum time to wait for killed processes to exit, in seconds. Processes that still exist after
/// this time are stuck in the kernel, so waiting longer does not help.
pub(super) const KILL_SECONDS: u64 = 20;

/// Sends a signal to the container's init process through the shim. A paused container handles the
/// signal only after it is resumed. For SIGKILL, this function also resumes the container, because
/// suspended processes cannot exit.
pub(crate) fn signal(container: &Container, number: i32) -> Result<(), RuntimeError> {
    if container.status() == ContainerStatus::Exited {
        let (id, status) = (container.id.clone(), ContainerStatus::Exited);
        return Err(RuntimeError::WrongState { id, action: "signal", status });
    }
    let kills = number == libc::SIGKILL;
    if kills {
        container.live_state.lock().is_killed = true;
    }
    hold::interrupt(container);
    let sent = send_signal(container, number);
    if kills {
        match &sent {
            Ok(()) => limits::continue_if_paused(container),
            Err(_) => container.live_state.lock().is_killed = false,
        }
    }
    sent
}

fn send_signal(container: &Container, number: i32) -> Result<(), RuntimeError> {
    match container.request(ShimRequest::Signal(number))? {
        ShimReply::Failed(failure) => {
            Err(RuntimeError::Refused { id: container.id.clone(), action: "signal", reason: failure.text })
        }
        _ => Ok(()),
    }
}

/// Kills the container by asking the shim to send SIGKILL to the init process. If the shim does not
/// answer, kills the container's processes directly, and the shim too. The shim must exit, because
/// the container counts as running until then.
fn kill(container: &Container) {
    let Err(error) = signal(container, libc::SIGKILL) else { return };
    if let Some(init) = container.live_state.lock().init {
        watch::kill_process(init);
    }
    cgroup::kill_all(&container.groups);
    if let (RuntimeError::Shim { .. }, Some(shim)) = (error, &container.shim) {
        let _ = pidfd_send_signal(shim, Signal::KILL);
    }
}

/// Waits for the exit of the container.
pub(crate) async fn wait_for_exit(container: &Container) -> Result<ContainerExit, RecvError> {
    let mut exit = container.exit.subscribe();
    let exit = exit.wait_for(Option::is_some).await?;
    Ok(exit.clone().expect("the wait ends when there is a value"))
}

/// Kills the container if it still runs, and waits for its exit.
pub(crate) async fn kill_and_wait(container: &Arc<Container>) -> Result<ContainerExit, RuntimeError> {
    let unkillable = || RuntimeError::Unkillable { id: container.id.clone(), seconds: KILL_SECONDS };
    if container.status() != ContainerStatus::Exited {
        let target = Arc::clone(container);
        blocking(move || kill(&target)).await;
    }
    let exit = tokio::time::timeout(Duration::from_secs(KILL_SECONDS), wait_for_exit(container)).await;
    exit.map_err(|_| unkillable())?.map_err(|_| unkillable())
}

/// Stops the container. First unpublishes the ports, so that the program gets no new connections.
/// Then sends the stop signal, and sends SIGKILL if the container still runs after the grace
/// period.
pub(crate) async fn stop(
    runtime: &Arc<Runtime>,
    container: &Arc<Container>,
    grace: Duration,
) -> Result<ContainerExit, RuntimeError> {
    if container.status() == ContainerStatus::Running {
        let (runtime, asked) = (Arc::clone(runtime), Arc::clone(container));
        let sent = blocking(move || {
            runtime.backend.unpublish(&asked.id, &asked.record.spec.ports)?;
            signal(&asked, asked.record.stop_signal)?;
            limits::continue_if_paused(&asked);
            Ok::<_, RuntimeError>(())
        });
        // Ignore the error: the container may have ended just now.
        if let Err(e) = sent.await {
            tracing::debug!(container.id = %container.id, error = %e, "the stop signal was not sent");
        }
        if let Ok(Ok(exit)) = tokio::time::timeout(grace, wait_for_exit(container)).await {
            return Ok(exit);
        }
    }
    kill_and_wait(container).await
}

/// Removes all parts of an ended container. The call can be repeated after an error.
pub(crate) fn erase(
    runtime: &Runtime,
    id: &ContainerId,
    dirs: &ContainerDirs,
    groups: &[ControlGroup],
) -> Result<(), RuntimeError> {
    endpoints::stop_network_services(runtime, id);
    // Remove the cgroups first, because this kills processes that may use the other resources. If
    // one step fails, the remaining steps still run.
    let results = [
        cgroup::remove(groups).map_err(RuntimeError::Cgroup),
        runtime.backend.release(id),
        if json_log_dir::is_in_use(&dirs.data) { Ok(()) } else { discard_data(runtime, &dirs.data) },
        // Remove the run directory last. If the daemon crashes before that, the remaining directory
        // tells the restarted daemon to finish the cleanup.
        remove_dir(&dirs.run),
    ];
    runtime.backend.unpin(id);
    results.into_iter().collect()
}

/// Moves a data directory to the trash, where it is deleted in the background. The caller does not
/// have to wait, even if the writable layer has many files. After a crash, the restarted daemon
/// empties the trash.
pub(crate) fn discard_data(runtime: &Runtime, data: &Path) -> Result<(), RuntimeError> {
    let name = runtime.discarded.fetch_add(1, Ordering::Relaxed).to_string();
    let trash = trash_dir(&runtime.config.data_dir);
    let to = trash.join(format!("{}-{name}", std::process::id()));
    // Recreate the trash directory, because `purge` may have deleted it. Otherwise the rename would
    // fail with `NotFound`, and that error would be mistaken for a missing data directory.
    match fs::create_dir_all(&trash).and_then(|()| fs::rename(data, &to)) {
        Ok(()) => {
            runtime.remover.remove(vec![TempPath { path: to }]);
            Ok(())
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(_) => remove_dir(data),
    }
}

/// Returns the trash directory. It holds the data directories of removed containers until they are
/// deleted.
pub(crate) fn trash_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("trash")
}

pub(crate) fn remove_dir(path: &Path) -> Result<(), RuntimeError> {
    if_exists(fs::remove_dir_all(path)).map(drop).map_err(file_error("remove", path))
}
