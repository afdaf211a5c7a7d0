//! A task on this node, and its open requests.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use hyper::body::Body;

use super::link::{AttemptFailure, LinkSender, UpstreamLink};
use super::message::{RequestHead, TaskReply, pass_on};
use super::upload::UploadReader;
use crate::{OpenRequests, UpstreamTask};

pub(super) struct ServedTask {
    pub(super) id: Arc<str>,
    pub(super) link: UpstreamLink,
    open_requests: AtomicUsize,
    /// The open requests whose response has begun, and those of them with a known length.
    open_responses: AtomicUsize,
    open_downloads: AtomicUsize,
    is_stopped: AtomicBool,
}

/// One open request, with its connection.
pub(crate) struct TaskLease {
    task: Arc<ServedTask>,
    sender: Option<LinkSender>,
    /// Whether the response has a known length. `None` until it begins.
    has_length: Option<bool>,
}

impl ServedTask {
    pub(super) fn new(task: &UpstreamTask, is_https: bool) -> Self {
        Self {
            id: task.id.as_str().into(),
            link: UpstreamLink::to_task(task, is_https),
            open_requests: AtomicUsize::new(0),
            open_responses: AtomicUsize::new(0),
            open_downloads: AtomicUsize::new(0),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Refuses all further leases. Returns the number of open requests.
    pub(super) fn stop(&self) -> usize {
        self.is_stopped.store(true, SeqCst);
        let open = self.open_requests.load(SeqCst);
        self.link.close_all();
        open
    }

    pub(super) fn open_requests(&self) -> OpenRequests {
        let unanswered = self.open_requests.load(SeqCst).saturating_sub(self.open_responses.load(SeqCst));
        OpenRequests { unanswered, downloads: self.open_downloads.load(SeqCst) }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(SeqCst)
    }

    pub(super) async fn lease(self: &Arc<Self>, is_upgrade: bool) -> Result<TaskLease, AttemptFailure> {
        // Count first, so that `stop` either sees this request or prevents it.
        self.open_requests.fetch_add(1, SeqCst);
        let mut lease = TaskLease { task: Arc::clone(self), sender: None, has_length: None };
        if self.is_stopped() {
            return Err(AttemptFailure::NoTask(Vec::new()));
        }
        lease.sender = Some(self.link.sender(is_upgrade).await?);
        Ok(lease)
    }
}

impl TaskLease {
    /// Sends the request. The lease then lasts until the end of the response.
    pub(super) async fn send(mut self, head: &RequestHead, body: UploadReader) -> Result<TaskReply, AttemptFailure> {
        let mut sender = self.sender.take().ok_or(AttemptFailure::Closed)?;
        // If the program has closed one connection, it has probably closed the others too.
        let response = sender.send(head, body, None).await.inspect_err(|_| self.task.link.close_all())?;
        self.sender = Some(sender);
        let has_length = response.body().size_hint().exact().is_some();
        self.has_length = Some(has_length);
        self.task.open_downloads.fetch_add(has_length.into(), SeqCst);
        self.task.open_responses.fetch_add(1, SeqCst);
        let task = Arc::clone(&self.task.id);
        Ok(TaskReply { response: pass_on(response, Some(self), None), task, node: None })
    }
}

impl Drop for TaskLease {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            self.task.link.put_back(sender);
        }
        if let Some(has_length) = self.has_length {
            self.task.open_responses.fetch_sub(1, SeqCst);
            self.task.open_downloads.fetch_sub(has_length.into(), SeqCst);
        }
        self.task.open_requests.fetch_sub(1, SeqCst);
    }
}
