//! Opens and closes the sockets.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use parking_lot::Mutex;
use skep_agent::AgentView;
use skep_agent::executor::ApiSocketServer;
use skep_docker::DockerApi;
use skep_proto::model::TaskId;
use skep_runtime::keeper::Keeper;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use super::clients::TaskClients;
use super::leader;
use crate::socket::listen;

/// The API sockets of all tasks of this node.
#[derive(Debug)]
pub(crate) struct TaskSockets {
    keeper: Keeper,
    api: watch::Receiver<Option<DockerApi>>,
    leader: watch::Sender<Option<Channel>>,
    listeners: watch::Sender<BTreeMap<TaskId, AbortOnDropHandle<()>>>,
    connector: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl TaskSockets {
    /// Serves the sockets that the keeper has held. Clients wait until `api` has a value.
    pub(crate) fn take_over(keeper: &Keeper, api: watch::Receiver<Option<DockerApi>>) -> Self {
        let (leader, listeners, connector) = Default::default();
        let sockets = Self { keeper: keeper.clone(), api, leader, listeners, connector };
        for (task, listener) in keeper.held_task_sockets() {
            if let (Ok(task), Ok(listener)) = (task.parse(), UnixListener::from_std(listener)) {
                sockets.serve(task, listener);
            }
        }
        sockets
    }

    /// Sends all further calls to the manager with which this agent has its session.
    pub(crate) fn follow(&self, agent: watch::Receiver<AgentView>) {
        let (mut listeners, leader) = (self.listeners.subscribe(), self.leader.clone());
        *self.connector.lock() = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            while listeners.wait_for(|all| !all.is_empty()).await.is_ok() {
                tokio::select! {
                    () = leader::stay_connected(agent.clone(), &leader) => return,
                    _ = listeners.wait_for(BTreeMap::is_empty) => drop(leader.send_replace(None)),
                }
            }
        })));
    }

    pub(crate) fn close_all(&self) {
        let tasks: Vec<TaskId> = self.listeners.borrow().keys().copied().collect();
        tasks.into_iter().for_each(|task| self.close(task));
    }

    fn serve(&self, task: TaskId, listener: UnixListener) {
        let (api, leader) = (self.api.clone(), self.leader.subscribe());
        let serving = AbortOnDropHandle::new(tokio::spawn(TaskClients { task, api, leader }.accept(listener)));
        self.listeners.send_modify(|all| drop(all.insert(task, serving)));
    }
}

impl ApiSocketServer for TaskSockets {
    fn open(&self, task: TaskId, path: &Path) -> io::Result<()> {
        // Name the directory by a descriptor, because the whole path can be too long for a socket.
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let dir = File::open(dir)?;
        let short = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
        let listener = listen(&short).map_err(|error| io::Error::other(error.root_cause().to_string()))?;
        // On the node, only root can enter the directory.
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
        self.keeper.hold_task_socket(task.to_string(), Some(listener.as_fd().try_clone_to_owned()?));
        self.serve(task, listener);
        Ok(())
    }

    fn is_open(&self, task: TaskId) -> bool {
        self.listeners.borrow().contains_key(&task)
    }

    fn close(&self, task: TaskId) {
        if self.listeners.send_if_modified(|all| all.remove(&task).is_some()) {
            self.keeper.hold_task_socket(task.to_string(), None);
        }
    }
}
