//! Mounts a read-only API socket into each task that asks for one with [`API_SOCKET_LABEL`]. The
//! daemon serves the sockets.

use std::path::Path;
use std::{fmt, io};

use skep_common::path::clean_path;
use skep_proto::model::{API_SOCKET_LABEL, TaskId};
use skep_runtime::ContainerSpec;
use skep_runtime::container::{Mount, MountAccess, MountSource, Propagation};
use skep_runtime::security::selinux::Relabel;

use super::task_dir::TaskDir;

/// Serves the API sockets of tasks, also across restarts of the daemon.
pub trait ApiSocketServer: Send + Sync + fmt::Debug {
    /// Listens on `path` for a task, instead of the task's earlier socket. Every user may connect.
    ///
    /// # Errors
    /// If the socket cannot be created.
    fn open(&self, task: TaskId, path: &Path) -> io::Result<()>;

    /// Returns whether the task has a socket that is served.
    fn is_open(&self, task: TaskId) -> bool;

    /// Closes the socket of a task and its connections, if it has one.
    fn close(&self, task: TaskId);
}

/// Opens a socket and adds its mount, if the container has the label.
pub(super) fn add(
    server: &dyn ApiSocketServer,
    task: TaskId,
    dir: &TaskDir,
    spec: &mut ContainerSpec,
) -> io::Result<()> {
    let Some(target) = spec.labels.get(API_SOCKET_LABEL).cloned() else { return Ok(()) };
    dir.create()?;
    server.open(task, &dir.api_socket())?;
    spec.relabel.extend([(clean_path(&target), Relabel::Private)]);
    let source = MountSource::Path { path: dir.api_socket(), subpath: String::new(), recursive: false };
    spec.mounts.push(Mount { target, source, access: MountAccess::ReadOnly, propagation: Propagation::default() });
    Ok(())
}
