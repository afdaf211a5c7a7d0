//! Writes everything that the agent must remember after a restart. The task list is written outside
//! the loop, because a disk can be slow.
#![expect(clippy::disallowed_methods, reason = "driver: frees disk space outside the loop")]

use std::sync::Arc;
use std::time::Duration;

use skep_proto::chain::chain;
use skep_proto::model::ClusterEpoch;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use tokio::task::JoinHandle;

use crate::disk::Files;
use crate::error::AgentError;
use crate::record::EncodedList;
use crate::sys::Executor;

/// The result of writing the task list, and whether the disk has enough space for new tasks.
pub(crate) struct Written {
    pub(crate) result: Result<(), AgentError>,
    pub(crate) room: Result<(), AgentError>,
    is_almost_full: bool,
}

impl Written {
    /// Returns the problem that prevents new tasks, or an empty string if there is none.
    pub(crate) fn trouble(&self) -> String {
        let error = self.result.as_ref().and(self.room.as_ref()).err();
        let trouble = error.map(|error| format!("failed to {}", chain(error))).unwrap_or_default();
        shorten(&trouble, REASON_BYTES_MAX).into_owned()
    }
}

/// The files of the agent, and the write of the task list that is in progress.
pub(crate) struct AgentStorage {
    files: Files,
    executor: Arc<dyn Executor>,
    write: Option<JoinHandle<Written>>,
    /// Handle of the last background call to [`Executor::free_disk_space`].
    freeing: Option<JoinHandle<()>>,
}

impl AgentStorage {
    pub(crate) fn new(files: Files, executor: Arc<dyn Executor>) -> Self {
        Self { files, executor, write: None, freeing: None }
    }

    /// Begins to write the task list. [`AgentStorage::next`] returns the result.
    pub(crate) fn begin_write(&mut self, list: EncodedList) {
        let files = self.files.clone();
        let write = move || Written {
            result: files.write_list(&list),
            room: files.check_room(),
            is_almost_full: files.is_almost_full(),
        };
        self.write = Some(tokio::task::spawn_blocking(write));
    }

    /// Waits for the end of the current write, or forever if there is none. This method is
    /// cancel-safe.
    pub(crate) async fn next(&mut self) -> Written {
        let written = ended(&mut self.write).await;
        // The agent writes the task list whenever a task ends. So this is a good time to free the
        // disk space of ended tasks.
        if written.is_almost_full && self.freeing.as_ref().is_none_or(JoinHandle::is_finished) {
            let executor = Arc::clone(&self.executor);
            self.freeing = Some(tokio::spawn(async move { executor.free_disk_space().await }));
        }
        written
    }

    /// Waits for the current write, and then writes the final task list, which has `count` tasks.
    /// If the node has left the cluster, deletes the agent's files instead.
    pub(crate) async fn finish(&mut self, list: EncodedList, count: usize, has_left: bool) -> Result<(), AgentError> {
        if let Some(write) = self.write.take() {
            // Ignore the result, because the code below writes or removes the same file.
            let _ = write.await;
        }
        if !has_left {
            return self.files.write_list(&list);
        }
        if count > 0 {
            // Some containers are left. Keep the task list, so that the next daemon removes them.
            return self.files.write_list(&list).and(Err(AgentError::LeaveIncomplete { count }));
        }
        self.files.remove()
    }

    /// Stores the time of the last leader contact. If the write fails, the container watchdogs see
    /// an old time and eventually stop their containers. That is the safe outcome, because a task
    /// must never run at the same time as its replacement.
    pub(crate) fn store_contact(&self, contact: Duration) {
        if let Err(error) = self.executor.keep_contact(contact) {
            tracing::error!(error = %chain(&error), "failed to store the last contact with the leader; tasks that stop on a disconnected node will be stopped");
        }
    }

    /// Stores the addresses of the managers. A failure is not fatal: the next daemon only needs
    /// more time to find a manager.
    pub(crate) fn store_managers(&self, managers: &[String]) {
        if let Err(error) = self.files.write_managers(managers) {
            tracing::warn!(error = %chain(&error), "failed to store the addresses of the managers");
        }
    }

    pub(crate) fn store_epoch(&self, epoch: ClusterEpoch) {
        tracing::info!(
            epoch = epoch.0,
            "the cluster was recreated; this node ignores managers of earlier epochs from now on"
        );
        if let Err(error) = self.files.write_epoch(epoch) {
            tracing::warn!(error = %chain(&error), "failed to store the epoch of the cluster");
        }
    }
}

/// Waits for the end of a tokio task and clears the handle. Waits forever if there is no task.
pub(super) async fn ended<T>(handle: &mut Option<JoinHandle<T>>) -> T {
    let Some(running) = handle else { return std::future::pending().await };
    let result = running.await;
    *handle = None;
    skep_common::task::value_of(result).await
}
