//! Answers `ServiceLogs` with the own logs of tasks.
//!
//! The existing lines of all nodes are merged by time. With `follow`, a marker comes next, and then each new line as it
//! arrives. A node finds its new tasks itself. If its answer breaks, it is asked again from the last line of each task.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{FutureExt, StreamExt};
use skep_proto::model::history::MS_NS;
use skep_proto::model::{NodeId, ServiceId, Task, TaskId, TaskState};
use skep_proto::pb;
use tokio::sync::mpsc::{self, Sender, error::SendError};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::HistoryService;
use super::lines::{LineMerge, SOURCES_MAX};
use super::nodes::{NodeAnswer, NodeMessage};
use crate::history::HistoryError;
use crate::history::selection::HistoryPlan;
use skep_manager_state::store::{State, StoreView};

/// The time between two looks for further nodes, and between two questions to a lost one.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Maximum number of lines in one reply.
const LINES_MAX: usize = 256;

/// The only error is that the reader has gone.
type Sent = Result<(), SendError<pb::ServiceLogsReply>>;

/// The services and the further tasks whose logs a user wants.
#[derive(Clone, Debug)]
pub struct LogSelection {
    /// The services whose tasks are read.
    pub services: Vec<ServiceId>,
    /// Further tasks.
    pub tasks: Vec<TaskId>,
    /// Which of their lines are read.
    pub options: pb::LogOptions,
}

impl LogSelection {
    fn question(&self) -> pb::HistoryQuestion {
        let services =
            self.services.iter().map(|id| pb::HistorySelector { service_id: id.to_string(), ..Default::default() });
        let tasks =
            self.tasks.iter().map(|id| pb::HistorySelector { task_prefix: id.to_string(), ..Default::default() });
        let (topic, options) = (pb::HistoryTopic::OwnLogs.into(), Some(self.options));
        pb::HistoryQuestion { topic, options, selectors: services.chain(tasks).collect(), ..Default::default() }
    }

    /// Returns the nodes of the tasks that can have a log.
    fn nodes(&self, state: &State) -> BTreeSet<NodeId> {
        let of_services = self.services.iter().flat_map(|id| state.tasks_of(*id));
        let tasks = of_services.chain(self.tasks.iter().filter_map(|id| state.task(*id)));
        let has_log = |task: &&Task| !matches!(task.status.state, TaskState::Rejected | TaskState::Orphaned);
        tasks.filter(has_log).filter_map(|task| task.node).collect()
    }

    /// Returns whether the services are removed, and the further tasks have ended.
    fn is_over(&self, state: &State) -> bool {
        self.services.iter().all(|id| state.service(*id).is_none())
            && self.tasks.iter().all(|id| state.task(*id).is_none_or(|task| task.status.state.is_terminal()))
    }
}

/// Returns the items that a future sends. The future runs only while the stream is read.
fn produced<T: Send + 'static, F: Future + Send + 'static>(
    produce: impl FnOnce(Sender<T>) -> F,
) -> BoxStream<'static, T> {
    let (out, items) = mpsc::channel(1);
    stream::select(ReceiverStream::new(items), produce(out).into_stream().filter_map(|_| ready(None))).boxed()
}

/// Turns pages of the history into replies.
struct LogReplies {
    store: StoreView,
    /// `None` for a task of another node than the one that has sent it.
    sources: Vec<Option<pb::LogSource>>,
    out: Sender<pb::ServiceLogsReply>,
}

impl LogReplies {
    async fn send(&mut self, page: pb::HistoryPage) -> Sent {
        for warning in page.warnings {
            self.out.send(pb::ServiceLogsReply { warning, ..Default::default() }).await?;
        }
        let own = |source| {
            let source = pb::LogSource::from(source);
            let task = TaskId::from_bytes(&source.task).ok().and_then(|id| self.store.read().task(id)?.node);
            task.is_none_or(|node| node.to_bytes() == source.node).then_some(source)
        };
        let known = self.sources.len();
        self.sources.extend(page.sources.into_iter().map(own));
        let mut sources = Vec::from_iter(self.sources[known..].iter().flatten().cloned());
        let lines = page.lines.into_iter().filter_map(|line| {
            let pb::LogSource { task, node, .. } = self.sources[line.source as usize].clone()?;
            let (at, data) = (line.time_ns / MS_NS, line.data.into());
            Some(pb::LogLine { task, node, at, stderr: line.stderr, data, partial: line.is_partial })
        });
        let mut lines = Vec::from_iter(lines).into_iter();
        while lines.len() > 0 {
            let (lines, sources) = (lines.by_ref().take(LINES_MAX).collect(), std::mem::take(&mut sources));
            self.out.send(pb::ServiceLogsReply { lines, sources, ..Default::default() }).await?;
        }
        Ok(())
    }
}

impl HistoryService {
    /// Returns the replies of `ServiceLogs`.
    ///
    /// # Errors
    /// If too many logs are being read.
    pub fn read_logs(
        &self,
        selection: LogSelection,
    ) -> Result<BoxStream<'static, Result<pb::ServiceLogsReply, Status>>, HistoryError> {
        let permit = Arc::clone(&self.log_permits).try_acquire_owned().map_err(|_| HistoryError::Busy)?;
        let service = self.clone();
        let replies = produced(|out| async move {
            let _held = permit;
            service
                .stop
                .run_until_cancelled(
                    service.send_logs(selection, LogReplies { store: service.store.clone(), sources: Vec::new(), out }),
                )
                .await
        });
        Ok(replies.map(Ok).boxed())
    }

    async fn send_logs(&self, selection: LogSelection, mut replies: LogReplies) -> Sent {
        let (mut question, finish) = (selection.question(), CancellationToken::new());
        let mut asked = selection.nodes(&self.store.read());
        let answers = match selection.options.follow {
            true => self.follow(&asked, &question, &finish),
            false => self.ask(&question, |node| asked.contains(&node.id)),
        };
        let mut unread = 0..answers.len();
        let mut merge = LineMerge::open(HistoryPlan::of(question.clone()), answers).await;
        while let Ok(Some(page)) = merge.next_page().await {
            replies.send(page).await?;
        }
        if !selection.options.follow {
            return Ok(());
        }
        replies.out.send(pb::ServiceLogsReply { caught_up: true, ..Default::default() }).await?;
        // All tasks of a further node are new.
        question.options = Some(pb::LogOptions { tail: -1, ..selection.options });
        let (mut messages, mut looks) = (SelectAll::new(), interval(LOOK_EVERY));
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            messages.extend(unread.by_ref().map(|place| merge.further(place).map(move |message| (place, message))));
            tokio::select! {
                Some((place, message)) = messages.next() => replies.send(merge.pass(place, message)).await?,
                _ = looks.tick(), if !finish.is_cancelled() => {
                    let mut nodes = selection.nodes(&self.store.read());
                    nodes.retain(|node| asked.insert(*node));
                    self.follow(&nodes, &question, &finish).into_iter().for_each(|it| unread.end = merge.add(it) + 1);
                    if selection.is_over(&self.store.read()) {
                        finish.cancel();
                    }
                }
                else => return Ok(()),
            }
        }
    }

    fn follow(
        &self,
        nodes: &BTreeSet<NodeId>,
        question: &pb::HistoryQuestion,
        finish: &CancellationToken,
    ) -> Vec<NodeAnswer> {
        let messages = |id| produced(|out| self.clone().follow_node(id, question.clone(), finish.clone(), out));
        let state = self.store.read();
        nodes.iter().filter_map(|id| Some(NodeAnswer::new(state.node(*id)?, messages(*id)))).collect()
    }

    /// Passes the messages of a node on as one answer, however often it breaks. A short restart causes no warning.
    async fn follow_node(
        self,
        node: NodeId,
        mut question: pb::HistoryQuestion,
        finish: CancellationToken,
        out: Sender<NodeMessage>,
    ) -> Option<()> {
        let (mut tasks, mut is_reported) = (Vec::new(), false);
        loop {
            let (earlier, is_last_try) = (u32::try_from(tasks.len()).unwrap_or(u32::MAX), finish.is_cancelled());
            let mut messages = self.call(node, question.clone(), &finish);
            let mut message = messages.next().await;
            if let Some(Err(reason)) = &message
                && !std::mem::replace(&mut is_reported, true)
            {
                out.send(Err(reason.clone())).await.ok()?;
            }
            while let Some(Ok(mut answer)) = message {
                let page = answer.page.get_or_insert_default();
                if std::mem::take(&mut is_reported) {
                    page.warnings.push("it answers again; its logs continue".to_owned());
                }
                page.sources.truncate(SOURCES_MAX.saturating_sub(tasks.len()));
                tasks.extend(page.sources.iter().map(|source| source.task.parse::<TaskId>().ok()));
                page.lines.iter_mut().for_each(|line| line.source = line.source.saturating_add(earlier));
                for line in page.lines.chunk_by(|a, b| a.source == b.source).filter_map(<[_]>::last) {
                    let task = tasks.get(line.source as usize).copied().flatten();
                    question.read_until_ns.extend(task.map(|task| (task.to_string(), line.time_ns)));
                }
                if let Some(options) = question.options.as_mut().filter(|it| it.tail >= 0 && answer.caught_up_at != 0) {
                    *options = pb::LogOptions { tail: -1, since: options.since.max(answer.caught_up_at), ..*options };
                }
                let is_last = answer.is_last;
                out.send(Ok(answer)).await.ok()?;
                if is_last {
                    return Some(());
                }
                message = messages.next().await;
            }
            if is_last_try {
                return Some(());
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
