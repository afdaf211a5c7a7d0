//! Serves one log reader. Subscribes to the requested logs, merges the lines of all nodes by
//! timestamp, and finally ends all subscriptions.

mod selection_watch;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, stream};
use skep_proto::merge::{Merge, Merged};
use skep_proto::model::{NodeId, ServiceId, TaskId};
use skep_proto::pb;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::selection_watch::SelectionWatch;
use super::broker::{LogBroker, LogEvent, NodeSubscription, SubscriptionId};
use super::error::LogError;
use super::progress::{PlannedSubscription, ReadProgress, is_up, missing_message, reconnected_message, unfinished};
use crate::sys;

/// Maximum number of queued events for each subscription. If the queue is full, the agent must
/// wait.
const EVENTS_MAX: usize = 4;
/// Maximum number of lines in one reply.
const LINES_MAX: usize = 256;
/// Maximum size in bytes of the lines in one reply. The last line may exceed this size.
const BYTES_MAX: usize = 256 << 10;
/// Maximum number of replies that wait to be sent to the reader.
const REPLIES_MAX: usize = 4;
/// Timeout for a node's log stream. If the node has not started to send by then, the reader gets a
/// warning. If the node stalls in mid-stream, the lines of other nodes are held back for at most
/// this long.
const OPEN_TIME_MAX: Duration = Duration::from_secs(5);
/// How often to check whether the nodes still answer.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// If a search for new tasks takes at least this long, the next search waits until the next
/// periodic check. This avoids scanning all tasks of a very large service after every change.
const SLOW_SEARCH: Duration = Duration::from_millis(1);

/// Sends replies to the reader.
type ReplySender = mpsc::Sender<Result<pb::ServiceLogsReply, Status>>;

/// Error: the reader has disconnected.
struct ReaderGone;

impl LogBroker {
    /// Returns a stream of log lines. The stream ends when all nodes have sent all lines. With the
    /// option `follow`, the stream ends when the reader disconnects or the services are removed.
    ///
    /// # Errors
    /// If there are too many readers.
    pub fn read(
        &self,
        services: Vec<ServiceId>,
        tasks: Vec<TaskId>,
        options: pb::LogOptions,
    ) -> Result<impl Stream<Item = Result<pb::ServiceLogsReply, Status>> + Send + use<>, LogError> {
        let full = LogError::Full { max: crate::limits::LOG_READERS_MAX };
        let permit = self.reader_permits.clone().try_acquire_owned().map_err(|_| full)?;
        let (sender, receiver) = mpsc::channel(REPLIES_MAX);
        let reader = Reader {
            broker: self.clone(),
            progress: ReadProgress::new(services, tasks, options),
            replies: sender,
            open: BTreeMap::new(),
            absent: BTreeMap::new(),
            next_events: FuturesUnordered::new(),
            merge: Merge::default(),
            is_live: false,
        };
        let stop = self.stop.clone();
        let run = async move {
            stop.run_until_cancelled(reader.run()).await;
            drop(permit);
        };
        let nothing = run.into_stream().filter_map(|()| std::future::ready(None));
        Ok(stream::select(ReceiverStream::new(receiver), nothing))
    }
}

struct Reader {
    broker: LogBroker,
    progress: ReadProgress,
    replies: ReplySender,
    open: BTreeMap<SubscriptionId, OpenSubscription>,
    /// Nodes that are not connected to the broker. The warning about them is delayed, because nodes
    /// need a moment to reconnect after a leader change.
    absent: BTreeMap<NodeId, AbsentNode>,
    /// Futures that wait for the next event of each subscription.
    next_events: FuturesUnordered<BoxFuture<'static, NextEvent>>,
    /// Lines that are not sent yet, because other nodes may still send older lines.
    merge: Merge<SubscriptionId, pb::LogLine>,
    /// Whether the reader has caught up with all lines that existed at the start. From then on,
    /// lines are sent as they arrive, without waiting for older lines from other nodes.
    is_live: bool,
}

/// The id, the receiver and the next event of a subscription.
type NextEvent = (SubscriptionId, mpsc::Receiver<LogEvent>, Option<LogEvent>);

/// A node whose subscription could not be sent, because the node was not connected to the broker.
struct AbsentNode {
    since: Instant,
    tasks: usize,
}

/// A subscription that has not ended.
struct OpenSubscription {
    node: NodeId,
    tasks: Vec<TaskId>,
    /// Time of the last event, or time when the subscription was sent if there was no event yet.
    last_event_at: Instant,
    started: bool,
    /// Holds the subscription's event channel while reading is paused. Reading pauses until the
    /// lines from the previous event are sent to the user.
    parked: Option<mpsc::Receiver<LogEvent>>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        for id in self.open.keys() {
            self.broker.close(*id);
        }
    }
}

impl Reader {
    async fn run(mut self) {
        let _ = self.read().await;
    }

    async fn read(&mut self) -> Result<(), ReaderGone> {
        let mut changes = SelectionWatch::new(&self.broker.store, &self.progress);
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        self.subscribe().await?;
        let follow = self.progress.follows();
        let mut is_paused = false;
        while !self.is_over() {
            tokio::select! {
                Some((id, receiver, event)) = self.next_events.next() => self.handle_event(id, receiver, event).await?,
                () = changes.next(), if follow && !is_paused => is_paused = self.subscribe().await? >= SLOW_SEARCH,
                _ = check.tick() => {
                    is_paused = false;
                    self.check().await?;
                }
            }
            self.send_ready_lines().await?;
        }
        Ok(())
    }

    /// Returns whether there will be no more lines. With the option `follow`, this is the case only
    /// when the services are removed and the tasks have ended.
    fn is_over(&self) -> bool {
        self.open.is_empty() && (!self.progress.follows() || self.progress.is_over(&self.broker.store.read()))
    }

    /// Subscribes to the logs of all tasks that have no subscription yet. Returns the CPU time
    /// spent on finding these tasks.
    async fn subscribe(&mut self) -> Result<Duration, ReaderGone> {
        let mut timer = sys::StepTimer::start();
        let next = self.progress.next(&self.broker.store.read(), &self.broker.store.leader_state());
        let cost = timer.lap();
        for warning in next.warnings {
            self.warn(warning).await?;
        }
        for planned in next.subscriptions {
            self.open_subscription(planned).await?;
        }
        Ok(cost)
    }

    async fn open_subscription(&mut self, planned: PlannedSubscription) -> Result<(), ReaderGone> {
        let PlannedSubscription { node, tasks, options } = planned;
        let id = sys::random_bits();
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let subscription = NodeSubscription { node, tasks: tasks.iter().copied().collect(), events };
        if self.broker.subscribe(id, subscription, options) {
            self.open.insert(
                id,
                OpenSubscription { node, tasks, last_event_at: Instant::now(), started: false, parked: None },
            );
            self.merge.open(id, !self.is_live);
            self.wait_for_event(id, receiver);
            return Ok(());
        }
        if !self.progress.follows() {
            return self.report_missing(node, &tasks, "is not connected").await;
        }
        self.retry_later(node, &tasks);
        Ok(())
    }

    fn wait_for_event(&self, id: SubscriptionId, mut receiver: mpsc::Receiver<LogEvent>) {
        let next = async move {
            let event = receiver.recv().await;
            (id, receiver, event)
        };
        self.next_events.push(next.boxed());
    }

    /// Schedules a retry: the next periodic check subscribes to these tasks again. Sends no
    /// warning.
    fn retry_later(&mut self, node: NodeId, tasks: &[TaskId]) {
        let new_tasks = self.progress.mark_missing(tasks);
        if new_tasks > 0 {
            self.absent.entry(node).or_insert(AbsentNode { since: Instant::now(), tasks: 0 }).tasks += new_tasks;
        }
    }

    /// Handles the end of a node's log stream. The stream can end while tasks are still running,
    /// for example when the daemon restarts. With the option `follow`, the next periodic check
    /// subscribes to these tasks again.
    fn finish(&mut self, id: SubscriptionId) {
        self.broker.close(id);
        self.merge.close(id);
        let Some(OpenSubscription { node, tasks, .. }) = self.open.remove(&id) else { return };
        if self.progress.follows() {
            let unfinished = unfinished(&self.broker.store.read(), tasks);
            self.retry_later(node, &unfinished);
        }
    }

    /// Sends one warning for each node that has still not connected to the broker.
    async fn warn_about_absent_nodes(&mut self) -> Result<(), ReaderGone> {
        let late = |absent: &AbsentNode| absent.since.elapsed() > OPEN_TIME_MAX;
        let late: Vec<NodeId> = self.absent.iter().filter(|(_, absent)| late(absent)).map(|(node, _)| *node).collect();
        for node in late {
            let Some(AbsentNode { tasks, .. }) = self.absent.remove(&node) else { continue };
            let warning = missing_message(&self.broker.store.read(), node, tasks, "is not connected");
            self.warn(warning).await?;
        }
        Ok(())
    }

    /// Handles one event of a subscription. If the event contains lines, the next event is read
    /// only after these lines were sent to the reader.
    async fn handle_event(
        &mut self,
        id: SubscriptionId,
        receiver: mpsc::Receiver<LogEvent>,
        event: Option<LogEvent>,
    ) -> Result<(), ReaderGone> {
        // Drop the event if the subscription was closed in the meantime.
        let Some(subscription) = self.open.get_mut(&id) else { return Ok(()) };
        subscription.last_event_at = Instant::now();
        match event {
            Some(LogEvent::Lines(lines)) => {
                subscription.parked = Some(receiver);
                self.merge.push(id, lines.into_iter().map(|line| (line.at, line)));
                return Ok(());
            }
            Some(LogEvent::Started) => self.handle_start(id).await?,
            Some(LogEvent::CaughtUp) => self.merge.caught_up(id),
            Some(LogEvent::Warning(error)) if self.progress.is_new_error(&error) => self.warn(error).await?,
            Some(LogEvent::Warning(_)) => {}
            Some(LogEvent::Ended(true)) => {
                self.finish(id);
                return Ok(());
            }
            Some(LogEvent::Ended(false)) | None => return self.abort(id, "disconnected").await,
        }
        self.wait_for_event(id, receiver);
        Ok(())
    }

    /// Sends each buffered line for which no node can still send an older line. After all lines
    /// that existed at the start are sent, also sends a single "caught up" marker.
    async fn send_ready_lines(&mut self) -> Result<(), ReaderGone> {
        // Wait for nodes that are not connected yet, because they may have older lines.
        if !self.is_live && !self.absent.is_empty() {
            return Ok(());
        }
        loop {
            let (mut lines, mut bytes) = (Vec::new(), 0);
            while lines.len() < LINES_MAX
                && bytes < BYTES_MAX
                && let Some(Merged { source, item, is_last }) = self.merge.take()
            {
                bytes += item.data.len();
                lines.push(item);
                let parked = if is_last {
                    self.open.get_mut(&source).and_then(|subscription| subscription.parked.take())
                } else {
                    None
                };
                if let Some(receiver) = parked {
                    self.wait_for_event(source, receiver);
                }
            }
            if lines.is_empty() {
                break;
            }
            self.send_lines(lines).await?;
        }
        if self.is_live || !self.progress.follows() || self.merge.is_behind() {
            return Ok(());
        }
        self.is_live = true;
        self.send_reply(pb::ServiceLogsReply { caught_up: true, ..Default::default() }).await
    }

    async fn send_lines(&mut self, lines: Vec<pb::LogLine>) -> Result<(), ReaderGone> {
        let lines = self.progress.without_duplicates(lines);
        if lines.is_empty() {
            return Ok(());
        }
        let sources = self.progress.sources(&lines, &self.broker.store.read());
        self.send_reply(pb::ServiceLogsReply { lines, sources, ..Default::default() }).await
    }

    /// Handles the start of a node's log stream. If the reader was warned about missing lines from
    /// this node, tells the reader that the node is back.
    async fn handle_start(&mut self, id: SubscriptionId) -> Result<(), ReaderGone> {
        let Some(subscription) = self.open.get_mut(&id) else { return Ok(()) };
        subscription.started = true;
        let node = subscription.node;
        let silently = self.absent.remove(&node).is_some();
        if self.progress.mark_available(&subscription.tasks) == 0 || silently {
            return Ok(());
        }
        let message = reconnected_message(&self.broker.store.read(), node);
        self.warn(message).await
    }

    /// Ends the subscriptions of nodes that are down or have not started to answer in time.
    /// Subscribes again to tasks whose lines are missing, and to tasks that have just started: their
    /// state is not replicated, so not every reader is woken for it.
    async fn check(&mut self) -> Result<(), ReaderGone> {
        let failing: Vec<(SubscriptionId, &'static str)> = {
            let state = self.broker.store.read();
            let failure = |subscription: &OpenSubscription| match subscription {
                OpenSubscription { node, .. } if !is_up(&state, *node) => Some("went down"),
                OpenSubscription { started: false, last_event_at, .. } if last_event_at.elapsed() > OPEN_TIME_MAX => {
                    Some("does not answer")
                }
                _ => None,
            };
            self.open.iter().filter_map(|(id, subscription)| Some((*id, failure(subscription)?))).collect()
        };
        for (id, why) in failing {
            self.abort(id, why).await?;
        }
        // Stop waiting for nodes that have stalled in mid-stream, so that they do not delay the
        // lines of other nodes.
        let silent = |(id, subscription): (&SubscriptionId, &OpenSubscription)| {
            (self.merge.waits_for(*id) && subscription.last_event_at.elapsed() > OPEN_TIME_MAX).then_some(*id)
        };
        let silent: Vec<SubscriptionId> = self.open.iter().filter_map(silent).collect();
        silent.into_iter().for_each(|id| self.merge.caught_up(id));
        if self.progress.follows() {
            self.subscribe().await?;
        }
        self.warn_about_absent_nodes().await
    }

    async fn abort(&mut self, id: SubscriptionId, why: &str) -> Result<(), ReaderGone> {
        self.broker.close(id);
        if self.progress.follows() {
            // Discard the buffered lines. The next subscription will fetch them again.
            self.merge.discard(id);
        } else {
            self.merge.close(id);
        }
        let Some(OpenSubscription { node, tasks, .. }) = self.open.remove(&id) else { return Ok(()) };
        self.report_missing(node, &tasks, why).await
    }

    /// Warns the reader about missing lines, once for each task.
    async fn report_missing(&mut self, node: NodeId, tasks: &[TaskId], why: &str) -> Result<(), ReaderGone> {
        let new_tasks = self.progress.mark_missing(tasks);
        if new_tasks == 0 {
            return Ok(());
        }
        let warning = missing_message(&self.broker.store.read(), node, new_tasks, why);
        self.warn(warning).await
    }

    async fn warn(&mut self, warning: String) -> Result<(), ReaderGone> {
        self.send_reply(pb::ServiceLogsReply { warning, ..Default::default() }).await
    }

    async fn send_reply(&mut self, reply: pb::ServiceLogsReply) -> Result<(), ReaderGone> {
        self.replies.send(Ok(reply)).await.map_err(|_| ReaderGone)
    }
}
