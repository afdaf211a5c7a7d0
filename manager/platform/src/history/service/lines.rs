//! Merges the lines of the nodes by their times. It holds one page of each node.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use prost::Message;
use skep_proto::model::history::{NewestLines, PAGE_BYTES};
use skep_proto::pb;

use super::nodes::{AnswerNotes, NodeAnswer, NodeMessage, NodeMessages};
use crate::history::HistoryError;
use crate::history::selection::HistoryPlan;

/// The lines of further containers of one node are dropped.
pub(super) const SOURCES_MAX: usize = 1 << 20;
const SOURCES_BYTES_MAX: usize = 128 << 20;

/// A source of a node, and its number in the reply.
enum SourceState {
    Refused,
    Unsent(Box<pb::LineSource>),
    Sent(u32),
}

struct NodeLines {
    answer: NodeAnswer,
    sources: Vec<SourceState>,
    sources_bytes: usize,
    lines: VecDeque<pb::PastLine>,
}

/// The state of one call of `ListPastLines` or `ServiceLogs`.
pub(super) struct LineMerge {
    plan: HistoryPlan,
    notes: AnswerNotes,
    nodes: Vec<NodeLines>,
    /// The time of the next line of each node that has one.
    heads: BinaryHeap<Reverse<(u64, usize)>>,
    sources_sent: u32,
    /// The lines of a tail, once all nodes have ended.
    tail: Option<VecDeque<pb::PastLine>>,
}

impl LineMerge {
    /// Reads the first message of each node, which tells whether it can answer.
    pub(super) async fn open(plan: HistoryPlan, mut answers: Vec<NodeAnswer>) -> Self {
        let first = join_all(answers.iter_mut().map(NodeAnswer::receive)).await;
        let mut notes = AnswerNotes::default();
        notes.is_about_logs = plan.question.topic() == pb::HistoryTopic::OwnLogs;
        let mut merge = Self { plan, notes, nodes: Vec::new(), heads: BinaryHeap::new(), sources_sent: 0, tail: None };
        for (answer, message) in answers.into_iter().zip(first) {
            let place = merge.add(answer);
            message.into_iter().for_each(|message| merge.take(place, message));
        }
        for place in 0..merge.nodes.len() {
            merge.refill(place).await;
        }
        merge
    }

    /// Adds a node, and returns its position.
    pub(super) fn add(&mut self, answer: NodeAnswer) -> usize {
        self.nodes.push(NodeLines { answer, sources: Vec::new(), sources_bytes: 0, lines: VecDeque::new() });
        self.nodes.len() - 1
    }

    /// Returns the further messages of a followed node, for [`Self::pass`].
    pub(super) fn further(&mut self, place: usize) -> NodeMessages {
        std::mem::replace(&mut self.nodes[place].answer.messages, stream::empty().boxed())
    }

    /// Returns the lines of a message at once, without a wait for other nodes.
    pub(super) fn pass(&mut self, place: usize, message: NodeMessage) -> pb::HistoryPage {
        self.notes.warnings = 0;
        self.take(place, message);
        while let Some(line) = self.pop(place) {
            self.notes.page.lines.push(line);
        }
        std::mem::take(&mut self.notes.page)
    }

    /// Keeps the lines of a message.
    fn take(&mut self, place: usize, message: NodeMessage) {
        let node = &mut self.nodes[place];
        let page = node.answer.note(message, &mut self.notes).page.unwrap_or_default();
        for source in page.sources.into_iter().take(SOURCES_MAX - node.sources.len()) {
            node.sources_bytes += source.encoded_len();
            let is_selected = self.plan.question.selects(&source.stack, |it| it.has_source(&source));
            node.sources.push(match is_selected && node.sources_bytes <= SOURCES_BYTES_MAX {
                true => SourceState::Unsent(Box::new(pb::LineSource {
                    node: node.answer.name.clone(),
                    node_id: node.answer.id.to_string(),
                    ..source
                })),
                false => SourceState::Refused,
            });
        }
        let is_shown = |line: &pb::PastLine| {
            node.sources.get(line.source as usize).is_some_and(|it| !matches!(it, SourceState::Refused))
        };
        node.lines.extend(page.lines.into_iter().filter(is_shown));
    }

    /// Waits until a node has a line or has ended.
    async fn refill(&mut self, place: usize) {
        while self.nodes[place].lines.is_empty()
            && let Some(message) = self.nodes[place].answer.receive().await
        {
            self.take(place, message);
        }
        self.heads.extend(self.nodes[place].lines.front().map(|line| Reverse((line.time_ns, place))));
    }

    async fn next_line(&mut self) -> Option<pb::PastLine> {
        let Reverse((_, place)) = self.heads.pop()?;
        let line = self.pop(place);
        self.refill(place).await;
        line
    }

    fn pop(&mut self, place: usize) -> Option<pb::PastLine> {
        let node = &mut self.nodes[place];
        let mut line = node.lines.pop_front()?;
        let state = &mut node.sources[line.source as usize];
        if let SourceState::Unsent(source) = state {
            self.notes.page.sources.push(std::mem::take(source));
            *state = SourceState::Sent(self.sources_sent);
            self.sources_sent += 1;
        }
        if let SourceState::Sent(number) = state {
            line.source = *number;
        }
        Some(line)
    }

    /// Returns the next page, or `None` after the last one.
    pub(super) async fn next_page(&mut self) -> Result<Option<pb::HistoryPage>, HistoryError> {
        let count = self.plan.question.query.as_ref().map_or(0, |query| query.tail as usize);
        if count > 0 && self.tail.is_none() {
            let mut kept = NewestLines::default();
            while let Some(line) = self.next_line().await {
                kept.push(line, count);
            }
            if kept.is_cut {
                self.notes.warn(NewestLines::CUT.to_owned());
            }
            self.tail = Some(kept.lines);
        }
        let mut bytes = 0;
        while bytes < PAGE_BYTES {
            let line = match &mut self.tail {
                Some(tail) => tail.pop_front(),
                None => self.next_line().await,
            };
            let Some(line) = line else { break };
            bytes += line.data.len() + 20;
            self.notes.page.lines.push(line);
        }
        let page = std::mem::take(&mut self.notes.page);
        if page == pb::HistoryPage::default() {
            self.notes.check(&mut self.plan).map(|()| None)
        } else {
            Ok(Some(page))
        }
    }
}
