//! Receives log subscriptions, and starts a reader for each subscription.
#![expect(clippy::disallowed_methods, reason = "driver: starts a reader for each subscription and ends it")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, ReadyChunks, StreamExt};
use skep_proto::merge::{Merge, Merged};
use skep_proto::model::{Moment, NodeId, TaskId};
use skep_proto::pb;
use skep_proto::pb::log_broker_client::LogBrokerClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use super::batch::{LineBatch, options};
use crate::sys::{ExecError, Executor, LogItem, LogLine, LogOptions, LogStream};

/// Maximum number of subscriptions of one node. Further readers get an error message. One token may
/// have only half of them.
const SUBSCRIPTIONS_MAX: usize = 128;

/// Maximum number of messages in the queue to the manager. When this queue is full, no more lines
/// are read.
const OUTBOUND_MAX: usize = 4;

/// Maximum number of lines to read from one log at once.
const CHUNK_MAX: usize = 64;

/// Delay before the agent asks for log subscriptions again after the manager has refused the
/// request.
const LISTEN_RETRY: Duration = Duration::from_secs(5);

type Readers = BTreeMap<Vec<u8>, AbortOnDropHandle<()>>;

/// Serves log subscriptions until the session ends. The session then drops this future.
pub(crate) async fn serve(channel: Channel, node: NodeId, executor: Arc<dyn Executor>) {
    loop {
        if let Err(status) = listen(&channel, node, &executor).await {
            tracing::debug!(%status, "the manager sends no log subscriptions; will try again");
        }
        tokio::time::sleep(LISTEN_RETRY).await;
    }
}

async fn listen(channel: &Channel, node: NodeId, executor: &Arc<dyn Executor>) -> Result<(), tonic::Status> {
    let mut readers = Readers::new();
    let mut stream = LogBrokerClient::new(channel.clone()).listen(pb::ListenRequest {}).await?.into_inner();
    while let Some(subscription) = stream.message().await? {
        readers.retain(|_, reader| !reader.is_finished());
        if subscription.close {
            readers.remove(&subscription.id);
        } else if !readers.contains_key(&subscription.id) {
            let id = subscription.id.clone();
            let is_full = readers.len() >= SUBSCRIPTIONS_MAX;
            let reader = TaskLogReader { channel: channel.clone(), node, executor: Arc::clone(executor), subscription };
            readers.insert(id, AbortOnDropHandle::new(tokio::spawn(reader.run(is_full))));
        }
    }
    Ok(())
}

struct TaskLogReader {
    channel: Channel,
    node: NodeId,
    executor: Arc<dyn Executor>,
    subscription: pb::LogSubscription,
}

impl TaskLogReader {
    /// Sends log lines to the manager until all logs have ended. One future reads the lines, and
    /// another future sends them. Both futures run in the same tokio task, so both end when the
    /// tokio task is dropped.
    async fn run(self, is_full: bool) {
        let (out, messages) = mpsc::channel(OUTBOUND_MAX);
        let mut client = LogBrokerClient::new(self.channel.clone());
        let publish = client.publish(ReceiverStream::new(messages));
        let read = async {
            // An error only means that the manager has closed the stream.
            let _ = if is_full { self.refuse(out).await } else { self.read(out).await };
        };
        let (published, ()) = tokio::join!(publish, read);
        if let Err(status) = published {
            tracing::debug!(%status, "the manager does not accept the log lines");
        }
    }

    async fn refuse(&self, out: mpsc::Sender<pb::PublishRequest>) -> Result<(), Closed> {
        let reason = format!("this node already serves {SUBSCRIPTIONS_MAX} readers of logs; try again later");
        out.send(self.problem(reason)).await.map_err(|_| Closed)
    }

    async fn read(&self, out: mpsc::Sender<pb::PublishRequest>) -> Result<(), Closed> {
        out.send(self.problem(String::new())).await.map_err(|_| Closed)?;
        let wanted = options(self.subscription.options);
        let (mut merge, mut pending) = (Merge::default(), FuturesUnordered::new());
        for id in &self.subscription.tasks {
            match self.open(id, wanted).await {
                Ok(log) => {
                    merge.open(log.task, true);
                    pending.push(log.next());
                }
                Err(reason) => out.send(self.problem(reason)).await.map_err(|_| Closed)?,
            }
        }
        let mut outgoing =
            OutgoingLines { reader: self, merge, sent_logs: BTreeMap::new(), batch: LineBatch::default(), out };
        let mut is_behind = wanted.follow;
        while let Some((log, items)) = pending.next().await {
            pending.extend(outgoing.take(log, items).await?.map(TaskLog::next));
            while let Some(drained) = outgoing.send().await? {
                pending.extend(drained.into_iter().map(TaskLog::next));
            }
            if is_behind && !outgoing.merge.is_behind() {
                is_behind = false;
                let caught_up = pb::PublishRequest { caught_up: true, ..self.problem(String::new()) };
                outgoing.out.send(caught_up).await.map_err(|_| Closed)?;
            }
        }
        Ok(())
    }

    async fn open(&self, id: &[u8], wanted: LogOptions) -> Result<TaskLog, String> {
        let task = TaskId::from_bytes(id).map_err(|error| error.to_string())?;
        let stream = self.executor.logs(task, wanted).await.map_err(|error| log_error(task, &error))?;
        Ok(TaskLog { task, stream: stream.ready_chunks(CHUNK_MAX), unfinished: [None; 2] })
    }

    /// Returns a message with an error for the reader, and no log lines. If `error` is empty, the
    /// message contains only the id of the subscription.
    fn problem(&self, error: String) -> pb::PublishRequest {
        pb::PublishRequest { subscription: self.subscription.id.clone(), error, ..pb::PublishRequest::default() }
    }
}

/// The log of one task.
struct TaskLog {
    task: TaskId,
    stream: ReadyChunks<LogStream>,
    /// Timestamp of the latest fragment of an incomplete line: one entry for stdout and one for
    /// stderr. An entry is `None` if that stream's last line is complete.
    unfinished: [Option<Moment>; 2],
}

/// The next lines of a log, or `None` at the end of the log.
type Items = Option<Vec<Result<LogItem, ExecError>>>;

impl TaskLog {
    async fn next(mut self) -> (Self, Items) {
        let items = self.stream.next().await;
        (self, items)
    }

    fn track_unfinished(&mut self, line: &LogLine) {
        self.unfinished[usize::from(line.stderr)] = line.partial.then_some(line.at);
    }

    /// Returns an empty fragment for each output stream that ended without a newline. This fragment
    /// marks the last line as complete.
    fn ends(&self) -> impl Iterator<Item = LogLine> {
        let end =
            |(at, stderr): (Option<Moment>, bool)| Some(LogLine { at: at?, stderr, data: Vec::new(), partial: false });
        self.unfinished.into_iter().zip([false, true]).filter_map(end)
    }
}

/// The unsent lines of all logs, merged by timestamp.
struct OutgoingLines<'a> {
    reader: &'a TaskLogReader,
    merge: Merge<TaskId, LogLine>,
    /// The logs that are paused because they have unsent lines in `merge`. Reading resumes when
    /// those lines have been sent.
    sent_logs: BTreeMap<TaskId, TaskLog>,
    batch: LineBatch,
    out: mpsc::Sender<pb::PublishRequest>,
}

impl OutgoingLines<'_> {
    /// Adds the lines in `items`, which were read from `log`. If `items` contains no lines, returns
    /// `log` so that the caller can read from it again immediately.
    async fn take(&mut self, mut log: TaskLog, items: Items) -> Result<Option<TaskLog>, Closed> {
        let task = log.task;
        let Some(items) = items else {
            self.merge.push(task, log.ends().map(|line| (line.at.0, line)));
            self.merge.close(task);
            return Ok(None);
        };
        let mut lines = Vec::new();
        for item in items {
            match item {
                Ok(LogItem::Line(line)) => {
                    log.track_unfinished(&line);
                    lines.push((line.at.0, line));
                }
                Ok(LogItem::CaughtUp) => self.merge.caught_up(task),
                Err(error) => {
                    self.out.send(self.reader.problem(log_error(task, &error))).await.map_err(|_| Closed)?;
                }
            }
        }
        if lines.is_empty() {
            return Ok(Some(log));
        }
        self.merge.push(task, lines);
        self.sent_logs.insert(task, log);
        Ok(None)
    }

    /// Sends one message with the oldest lines. Returns the logs that must be read next, or `None`
    /// if there was nothing to send.
    async fn send(&mut self) -> Result<Option<Vec<TaskLog>>, Closed> {
        let mut drained = Vec::new();
        while !self.batch.is_full()
            && let Some(Merged { source, item, is_last }) = self.merge.take()
        {
            self.batch.push(self.reader.node, source, item);
            if is_last {
                drained.extend(self.sent_logs.remove(&source));
            }
        }
        if self.batch.is_empty() {
            return Ok(None);
        }
        self.out.send(self.batch.take(&self.reader.subscription.id)).await.map_err(|_| Closed)?;
        Ok(Some(drained))
    }
}

/// The manager has closed the stream.
struct Closed;

fn log_error(task: TaskId, error: &ExecError) -> String {
    format!("read the log of task {task}: {}", error.fault().reason)
}
