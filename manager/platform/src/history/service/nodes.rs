//! Sends a question to nodes, and reads their answers. Each failure becomes a warning that names its node.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt};
use prost::Message;
use skep_proto::model::text::shorten;
use skep_proto::model::{Node, NodeId, NodeState};
use skep_proto::pb;
use tokio_util::sync::CancellationToken;

use super::HistoryService;
use crate::history::HistoryError;
use crate::history::selection::HistoryPlan;
use skep_manager_state::net::NodeFailure;

/// A node that sends nothing for this time counts as lost.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// A node must begin its answer within this time, because the lines of the others wait for it.
const START_TIME_MAX: Duration = Duration::from_secs(5);

/// An answer that is read as a whole ends at this size.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Further warnings of a call are dropped, and longer ones are cut.
const WARNINGS_MAX: usize = 100;
const WARNING_BYTES_MAX: usize = 1_000;

/// Follows the name of a node whose answer has ended early.
const BROKEN: &str = "has stopped answering";

/// A message of a node, or the reason why it sends none.
pub(super) type NodeMessage = Result<pb::HistoryAnswer, String>;
pub(super) type NodeMessages = BoxStream<'static, NodeMessage>;

/// What the answers of all nodes have said beside their data.
#[derive(Debug, Default)]
pub(super) struct AnswerNotes {
    /// The warnings that the caller has not got yet.
    pub page: pb::HistoryPage,
    pub warnings: usize,
    /// Why nodes have not answered.
    pub absences: Vec<String>,
    /// The answers are logs of tasks, and no history.
    pub is_about_logs: bool,
    found: BTreeSet<u16>,
    refusal: String,
}

impl AnswerNotes {
    pub(super) fn warn(&mut self, text: String) {
        if self.warnings < WARNINGS_MAX && !self.page.warnings.contains(&text) {
            self.warnings += 1;
            self.page.warnings.push(text);
        }
    }

    /// Fails if a node has refused the pattern, or if a name is unknown although all nodes have answered.
    pub(super) fn check(&mut self, plan: &mut HistoryPlan) -> Result<(), HistoryError> {
        if !self.refusal.is_empty() {
            let pattern = plan.question.query.as_ref().map(|query| query.pattern.clone()).unwrap_or_default();
            return Err(HistoryError::Pattern { pattern, reason: self.refusal.clone() });
        }
        plan.mark_known(|place, _| u16::try_from(place).is_ok_and(|place| self.found.contains(&place)));
        if self.absences.is_empty() && plan.node.is_none() { plan.require_known() } else { Ok(()) }
    }
}

/// The answer of one node.
pub(super) struct NodeAnswer {
    pub id: NodeId,
    pub name: String,
    pub messages: NodeMessages,
    /// All that existed at the time of the question has arrived, or is missing.
    is_complete: bool,
}

impl NodeAnswer {
    pub(super) fn new(node: &Node, messages: NodeMessages) -> Self {
        Self { id: node.id, name: node.description.hostname.clone(), messages, is_complete: false }
    }

    /// Waits for the next message, without taking note of it. Returns `None` once the answer is complete.
    pub(super) async fn receive(&mut self) -> Option<NodeMessage> {
        if self.is_complete {
            return None;
        }
        let message = self.messages.next().await.unwrap_or(Err(BROKEN.to_owned()));
        self.is_complete = !message.as_ref().is_ok_and(|it| !it.is_last && it.caught_up_at == 0);
        Some(message)
    }

    /// Returns the data of a message, and notes the rest.
    pub(super) fn note(&self, message: NodeMessage, notes: &mut AnswerNotes) -> pb::HistoryAnswer {
        let name = &self.name;
        let mut absent = |reason: &str| {
            if notes.is_about_logs {
                return notes
                    .warn(format!("incomplete logs: node {name} {reason}, so the logs of its tasks are missing"));
            }
            notes.page.lacks_node = true;
            notes.absences.push(format!("node {name} {reason}"));
            notes.warn(format!("node {name} {reason}, so its history is missing"));
        };
        let mut answer = message.inspect_err(|reason| absent(reason)).unwrap_or_default();
        if !answer.failure.is_empty() {
            absent(&format!("cannot answer ({})", shorten(&answer.failure, WARNING_BYTES_MAX)));
        }
        for text in std::mem::take(&mut answer.page.get_or_insert_default().warnings) {
            let text = shorten(&text, WARNING_BYTES_MAX);
            // All nodes usually send this warning, and the user needs it once.
            let is_common = text.starts_with("the history has only the last ");
            notes.warn(if is_common { text.into_owned() } else { format!("node {name}: {text}") });
        }
        if !answer.refusal.is_empty() {
            notes.refusal = shorten(&answer.refusal, WARNING_BYTES_MAX).into_owned();
        }
        notes.found.extend(answer.found.iter().filter_map(|place| u16::try_from(*place).ok()));
        answer
    }
}

/// Returns the leader's side of a call, which stays open until `finish` is cancelled.
fn request(question: pb::HistoryQuestion, finish: CancellationToken) -> impl Stream<Item = pb::HistoryQuestion> + Send {
    stream::once(ready(question)).chain(finish.cancelled_owned().into_stream().filter_map(|()| ready(None)))
}

impl HistoryService {
    /// Sends a question to a node. The node follows logs until `finish` is cancelled.
    pub(super) fn call(&self, node: NodeId, question: pb::HistoryQuestion, finish: &CancellationToken) -> NodeMessages {
        let (links, finish) = (self.links.clone(), finish.child_token());
        let request = request(question, finish.clone());
        let finish = finish.drop_guard();
        let asking = async move {
            let asked = links.ask(node, START_TIME_MAX, |mut it| async move { it.read_history(request).await }).await;
            let messages = tokio_stream::StreamExt::timeout(asked.map_err(|failure| failure.to_string())?, SILENCE_MAX);
            Ok(messages.map(move |message| {
                let _held = &finish;
                message.ok().and_then(Result::ok).ok_or_else(|| BROKEN.to_owned())
            }))
        };
        asking.try_flatten_stream().boxed()
    }

    /// Sends a question to the nodes that meet a condition.
    pub(super) fn ask(&self, question: &pb::HistoryQuestion, is_asked: impl Fn(&Node) -> bool) -> Vec<NodeAnswer> {
        let messages = |node: &Node| match node.status.state {
            // The daemon may stay away for minutes.
            NodeState::Disconnected => stream::iter([Err(NodeFailure::Unconnected.to_string())]).boxed(),
            _ => self.call(node.id, question.clone(), &self.stop),
        };
        self.store
            .read()
            .nodes()
            .filter(|node| is_asked(node))
            .map(|node| NodeAnswer::new(node, messages(node)))
            .collect()
    }

    /// Asks nodes, and passes each message with the name of its node to `take`.
    pub(super) async fn collect(
        &self,
        question: &pb::HistoryQuestion,
        is_asked: impl Fn(&Node) -> bool,
        notes: &mut AnswerNotes,
        mut take: impl FnMut(&str, pb::HistoryAnswer),
    ) {
        let mut nodes = Vec::from_iter(self.ask(question, is_asked).into_iter().map(|node| (node, 0)));
        while !nodes.is_empty() {
            let mut messages = join_all(nodes.iter_mut().map(|(node, _)| node.receive())).await.into_iter();
            nodes.retain_mut(|(node, bytes)| {
                let Some(message) = messages.next().flatten() else { return false };
                *bytes += message.as_ref().map_or(0, Message::encoded_len);
                let fits = *bytes <= ANSWER_BYTES_MAX;
                take(&node.name, node.note(if fits { message } else { Err("sends too much".to_owned()) }, notes));
                fits
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answer_that_ends_early_names_its_node() {
        let message = |is_last| Ok(pb::HistoryAnswer { purged_bytes: 1, is_last, ..Default::default() });
        for (messages, count, warning) in [
            (vec![message(false), message(true)], 2, ""),
            (vec![message(false)], 1, "node n1 has stopped answering"),
            (Vec::new(), 0, "node n1 has stopped answering"),
        ] {
            let messages = stream::iter(messages).boxed();
            let mut node = NodeAnswer { id: NodeId::new(1), name: "n1".into(), messages, is_complete: false };
            let mut notes = AnswerNotes::default();
            let mut sum = 0;
            while let Some(message) = node.receive().await {
                sum += node.note(message, &mut notes).purged_bytes;
            }
            let warnings = notes.page.warnings.concat();
            assert!(
                sum == count && warnings.starts_with(warning) && warnings.is_empty() == warning.is_empty(),
                "{sum} {warnings}"
            );
        }
    }
}
