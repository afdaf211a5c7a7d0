//! The stream between the leader and the agent of one node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use prost::Message;
use skep_proto::model::NodeId;
use skep_proto::model::text::shorten;
use skep_proto::pb;
use skep_proto::pb::edge_agent_server::EdgeAgent;
use skep_proto::pb::edge_item::Item;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Request, Response, Status, Streaming};

use super::RouteService;
use crate::caller::Caller;
use crate::limits::{EDGE_FAULT_BYTES_MAX, EDGE_FAULTS_MAX};
use crate::requests::ApiError;
use crate::store::{OpenQuestion, ProposeError, RouteTable, UpdateTurn};

/// Once a page has this size, further items go into the next one.
const PAGE_BYTES: usize = 256 << 10;

/// Maximum number of questions that wait for one stream. Further ones get no answer.
const QUESTIONS_MAX: usize = 64;

/// Returns an item with its generation, if the table has it and the node may see it.
fn visible<'a>(table: &'a RouteTable, node: NodeId, key: &str) -> Option<&'a (u64, Item)> {
    let entry = table.items.get(key)?;
    (matches!(entry.1, Item::Target(_) | Item::Identity(_)) || table.public.contains(&node)).then_some(entry)
}

/// Returns the keys that may differ for a node. Usually it needs no lookup, because each node calls it.
fn candidates<'a>(old: &'a RouteTable, new: &'a RouteTable, node: NodeId) -> impl Iterator<Item = &'a String> {
    let has_same_keys = old.items.keys().eq(new.items.keys());
    let removed = old.items.keys().filter(move |key| !has_same_keys && !new.items.contains_key(*key));
    let is_same_view = has_same_keys && old.public.contains(&node) == new.public.contains(&node);
    let recent = new.items.iter().filter(move |(_, (since, _))| !is_same_view || *since >= old.generation);
    removed.chain(recent.map(|(key, _)| key))
}

/// Returns the pages that lead a node from one table to the next.
fn pages(old: &RouteTable, new: &RouteTable, node: NodeId) -> VecDeque<pb::EdgeOrder> {
    let mut pages = VecDeque::new();
    let mut open = pb::EdgeOrder::default();
    let mut bytes = 0;
    for key in candidates(old, new, node) {
        let entry = visible(new, node, key);
        if entry.map(|it| it.0) == visible(old, node, key).map(|it| it.0) {
            continue;
        }
        if bytes >= PAGE_BYTES {
            pages.push_back(std::mem::take(&mut open));
            bytes = 0;
        }
        let item = pb::EdgeItem { item: entry.map(|(_, item)| item.clone()) };
        bytes += key.len() + item.encoded_len();
        open.items.insert(key.clone(), item);
    }
    pages.push_back(pb::EdgeOrder { generation: new.generation, ..open });
    pages
}

struct EdgeFeed {
    service: RouteService,
    node: NodeId,
    replies: Streaming<pb::EdgeReply>,
    tables: watch::Receiver<Option<Arc<RouteTable>>>,
    turn: UpdateTurn,
    sent: Arc<RouteTable>,
    pages: VecDeque<pb::EdgeOrder>,
    questions: mpsc::Receiver<OpenQuestion>,
    asked: BTreeMap<u64, oneshot::Sender<pb::EdgeReply>>,
    last_question: u64,
}

impl EdgeFeed {
    /// Waits for the next message. Returns `None` if this manager no longer leads, or if the node has a
    /// newer stream or was removed.
    async fn next(&mut self) -> Option<pb::EdgeOrder> {
        while self.pages.is_empty() {
            tokio::select! {
                changed = self.tables.changed(), if !self.turn.is_requested() => {
                    changed.ok()?;
                    self.turn.request();
                }
                () = self.turn.take() => self.take_table()?,
                question = self.questions.recv() => self.ask(question?),
                reply = self.replies.message() => self.receive(reply.ok()??),
            }
        }
        self.pages.pop_front()
    }

    fn take_table(&mut self) -> Option<()> {
        let table = self.tables.borrow_and_update().clone()?;
        self.service.store.read().node(self.node)?;
        self.pages = pages(&self.sent, &table, self.node);
        self.sent = table;
        Some(())
    }

    fn ask(&mut self, (question, answer): OpenQuestion) {
        self.last_question += 1;
        self.asked.retain(|_, answer| !answer.is_closed());
        self.asked.insert(self.last_question, answer);
        let question = Some(pb::EdgeQuestion { id: self.last_question, ..question });
        self.pages.push_back(pb::EdgeOrder { question, ..Default::default() });
    }

    fn receive(&mut self, mut reply: pb::EdgeReply) {
        if let Some(mut report) = reply.report.take() {
            report.faults.truncate(EDGE_FAULTS_MAX);
            report.faults.shrink_to_fit();
            for text in report.faults.iter_mut().flat_map(|fault| [&mut fault.subject, &mut fault.message]) {
                *text = shorten(text, EDGE_FAULT_BYTES_MAX).replace(char::is_control, " ");
            }
            self.service.store.edges().reports.send_modify(|reports| drop(reports.insert(self.node, report)));
        }
        if let Some(service) = self.sent.service_of(&reply.visited) {
            drop(self.service.store.use_stack_of(service));
        }
        if let Some(answer) = self.asked.remove(&reply.question) {
            drop(answer.send(reply));
        }
    }
}

impl Drop for EdgeFeed {
    fn drop(&mut self) {
        let mut streams = self.service.store.edges().streams.lock();
        // A newer stream of the node closes the channel of this one.
        if !self.questions.is_closed() {
            streams.remove(&self.node);
            self.service.store.edges().reports.send_modify(|reports| drop(reports.remove(&self.node)));
        }
    }
}

#[tonic::async_trait]
impl EdgeAgent for RouteService {
    type FollowRoutesStream = BoxStream<'static, Result<pb::EdgeOrder, Status>>;

    async fn follow_routes(
        &self,
        request: Request<Streaming<pb::EdgeReply>>,
    ) -> Result<Response<Self::FollowRoutesStream>, Status> {
        let node = Caller::of(request.extensions()).require_node(&self.store.read())?.node;
        // A former leader could bring back a route, or drop a rule for access.
        self.store.barrier().await.map_err(ApiError::Write)?;
        let mut tables = self.store.edges().table.subscribe();
        if tables.borrow().is_none() {
            return Err(ApiError::Write(ProposeError::NotLeader).into());
        }
        tables.mark_changed();
        let (sender, questions) = mpsc::channel(QUESTIONS_MAX);
        self.store.edges().streams.lock().insert(node, sender);
        let feed = EdgeFeed {
            service: self.clone(),
            node,
            replies: request.into_inner(),
            tables,
            turn: self.store.update_turn(),
            sent: Arc::default(),
            pages: VecDeque::new(),
            questions,
            asked: BTreeMap::new(),
            last_question: 0,
        };
        Ok(Response::new(stream::unfold(feed, |mut feed| async move { Some((Ok(feed.next().await?), feed)) }).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_the_keys_of_sites_only_while_it_accepts_clients() {
        let node = NodeId::new(1);
        let table = |public: &[NodeId]| {
            let items = [("key", Item::Certificate(Default::default())), ("target", Item::Target(Default::default()))];
            let items = items.map(|(key, item)| (key.to_owned(), (1, item))).into();
            RouteTable { generation: 1, items, public: public.iter().copied().collect() }
        };
        let sent = |old: &RouteTable, new: &RouteTable| -> Vec<(String, bool)> {
            let items = pages(old, new, node).into_iter().flat_map(|page| page.items);
            items.map(|(key, item)| (key, item.item.is_some())).collect()
        };
        assert_eq!(sent(&RouteTable::default(), &table(&[])), [("target".to_owned(), true)]);
        assert_eq!(sent(&table(&[]), &table(&[node])), [("key".to_owned(), true)]);
        assert_eq!(sent(&table(&[node]), &table(&[])), [("key".to_owned(), false)]);
    }
}
