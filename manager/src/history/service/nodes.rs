//! Sends a question to nodes, and reads their answers. Each failure becomes a warning that names its node.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::BoxStream;
use prost::Message;
use skep_proto::model::text::shorten;
use skep_proto::model::{Node, NodeId, NodeState};
use skep_proto::pb;
use tokio::time::timeout;
use tonic::Status;

use super::HistoryService;
use crate::history::HistoryError;
use crate::history::selection::HistoryPlan;

/// A node that sends nothing for this time counts as lost. One that works sends several messages a second.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// A larger message ends the answer of its node.
const MESSAGE_BYTES_MAX: usize = 3 << 20;

/// An answer that is read as a whole ends at this size.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Further warnings of a call are dropped, and longer ones are cut.
const WARNINGS_MAX: usize = 100;
const WARNING_BYTES_MAX: usize = 1_000;

/// The bytes that a node sends through a tunnel.
pub(crate) type TunnelBytes = BoxStream<'static, Result<pb::TunnelPart, Status>>;

/// Offers a node a tunnel with a question. The result is `None` if the node does not accept it.
pub(crate) type AskNode =
    Arc<dyn Fn(NodeId, pb::HistoryQuestion) -> BoxFuture<'static, Option<TunnelBytes>> + Send + Sync>;

/// What the answers of all nodes have said beside their data.
#[derive(Debug, Default)]
pub(super) struct AnswerNotes {
    /// The warnings that the caller has not got yet.
    pub page: pb::HistoryPage,
    warnings: usize,
    /// Why nodes have not answered.
    pub absences: Vec<String>,
    found: Vec<u32>,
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
        plan.mark_known(|place, _| self.found.iter().any(|found| *found as usize == place));
        if self.absences.is_empty() && plan.node.is_none() { plan.require_known() } else { Ok(()) }
    }
}

/// The answer of one node.
pub(super) struct NodeAnswer {
    pub id: NodeId,
    pub name: String,
    /// `Err` has the reason why the node sends nothing. It is empty once the answer has ended.
    tunnel: Result<TunnelBytes, String>,
    buffer: BytesMut,
    received: usize,
}

impl NodeAnswer {
    /// `Err` says why the answer has ended early.
    async fn read(&mut self) -> Result<Option<pb::HistoryAnswer>, String> {
        let broken = || "has stopped answering".to_owned();
        let tunnel = match &mut self.tunnel {
            Ok(tunnel) => tunnel,
            Err(reason) if reason.is_empty() => return Ok(None),
            Err(reason) => return Err(reason.clone()),
        };
        loop {
            if let Ok(length) = prost::decode_length_delimiter(&self.buffer[..]) {
                let start = prost::length_delimiter_len(length);
                if length > MESSAGE_BYTES_MAX {
                    return Err(broken());
                }
                if self.buffer.len() >= start + length {
                    self.buffer.advance(start);
                    return pb::HistoryAnswer::decode(self.buffer.split_to(length)).map(Some).map_err(|_| broken());
                }
            }
            let part =
                timeout(SILENCE_MAX, tunnel.next()).await.ok().flatten().and_then(Result::ok).ok_or_else(broken)?;
            self.received += part.data.len();
            self.buffer.extend_from_slice(&part.data);
            if (part.end && part.data.is_empty()) || self.buffer.len() > 2 * MESSAGE_BYTES_MAX {
                return Err(broken());
            }
        }
    }

    /// Waits for the next message, without taking note of it.
    pub(super) async fn receive(&mut self) -> ReceivedMessage {
        let result = self.read().await;
        if !result.as_ref().is_ok_and(|message| message.as_ref().is_some_and(|it| !it.is_last)) {
            self.tunnel = Err(String::new());
        }
        ReceivedMessage(result)
    }

    /// Returns the data of a message, and notes the rest. Returns `None` after the last one.
    pub(super) fn note(&self, message: ReceivedMessage, notes: &mut AnswerNotes) -> Option<pb::HistoryAnswer> {
        let name = &self.name;
        let mut absent = |reason: &str| {
            notes.absences.push(format!("node {name} {reason}"));
            notes.warn(format!("node {name} {reason}, so its history is missing"));
        };
        let mut answer = match message.0 {
            Ok(answer) => answer?,
            Err(reason) => {
                absent(&reason);
                return None;
            }
        };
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
        notes.found.append(&mut answer.found);
        notes.found.sort_unstable();
        notes.found.dedup();
        Some(answer)
    }
}

/// A message of a node, or the end of its answer.
pub(super) struct ReceivedMessage(Result<Option<pb::HistoryAnswer>, String>);

impl HistoryService {
    /// Sends a question to the nodes that meet a condition.
    pub(super) async fn ask(
        &self,
        question: &pb::HistoryQuestion,
        is_asked: impl Fn(&Node) -> bool,
    ) -> Vec<NodeAnswer> {
        let nodes: Vec<_> = self.store.read().nodes().filter(|node| is_asked(node)).cloned().collect();
        let asking = nodes.into_iter().map(|node| async move {
            let tunnel = match node.status.state {
                NodeState::Down => Err("is down"),
                NodeState::Disconnected => Err("is not connected"),
                NodeState::Ready | NodeState::Unknown => {
                    (self.ask_node)(node.id, question.clone()).await.ok_or("does not answer")
                }
            };
            let name = node.description.hostname.clone();
            NodeAnswer {
                id: node.id,
                name,
                tunnel: tunnel.map_err(str::to_owned),
                buffer: BytesMut::new(),
                received: 0,
            }
        });
        join_all(asking).await
    }

    /// Asks nodes, and passes each message with the name of its node to `take`.
    pub(super) async fn collect(
        &self,
        question: &pb::HistoryQuestion,
        is_asked: impl Fn(&Node) -> bool,
        notes: &mut AnswerNotes,
        mut take: impl FnMut(&str, pb::HistoryAnswer),
    ) {
        let mut nodes = self.ask(question, is_asked).await;
        while !nodes.is_empty() {
            let messages = join_all(nodes.iter_mut().map(NodeAnswer::receive)).await;
            let mut messages = messages.into_iter();
            nodes.retain_mut(|node| {
                let Some(answer) = messages.next().and_then(|message| node.note(message, notes)) else { return false };
                take(&node.name, answer);
                if node.received > ANSWER_BYTES_MAX {
                    node.tunnel = Err("sends too much".to_owned());
                }
                true
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answer_that_ends_early_names_its_node() {
        let message = |is_last| {
            pb::HistoryAnswer { purged_bytes: 1, is_last, ..Default::default() }.encode_length_delimited_to_vec()
        };
        for (bytes, count, warning) in [
            ([message(false), message(true)].concat(), 2, ""),
            (message(false), 1, "node n1 has stopped answering"),
            (Vec::new(), 0, "node n1 has stopped answering"),
        ] {
            let parts = bytes.into_iter().map(|byte| pb::TunnelPart { data: vec![byte], ..Default::default() });
            let parts = parts.chain([pb::TunnelPart { end: true, ..Default::default() }]).map(Ok);
            let tunnel = Ok(futures_util::stream::iter(parts).boxed());
            let mut node =
                NodeAnswer { id: NodeId::new(1), name: "n1".into(), tunnel, buffer: BytesMut::new(), received: 0 };
            let mut notes = AnswerNotes::default();
            let mut sum = 0;
            loop {
                let message = node.receive().await;
                let Some(answer) = node.note(message, &mut notes) else { break };
                sum += answer.purged_bytes;
            }
            let warnings = notes.page.warnings.concat();
            assert!(
                sum == count && warnings.starts_with(warning) && warnings.is_empty() == warning.is_empty(),
                "{sum} {warnings}"
            );
        }
    }
}
