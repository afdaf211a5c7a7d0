//! The stream between the leader and the agent of one node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use prost::Message;
use skep_proto::model::NodeId;
use skep_proto::model::digest::KNOWN_ROUTES_HEADER;
use skep_proto::model::text::shorten;
use skep_proto::pb;
use skep_proto::pb::edge_agent_server::EdgeAgent;
use skep_proto::pb::edge_item::Item;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Request, Response, Status, Streaming};

use super::RouteService;
use crate::routes::EdgeAccess;
use crate::routes::{OpenQuestion, RouteTable};
use crate::sleep::StackWaking;
use skep_manager_state::limits::{EDGE_FAULT_BYTES_MAX, EDGE_FAULTS_MAX};
use skep_manager_state::store::{ProposeError, UpdateTurn};
use skep_manager_swarm::requests::ApiError;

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

/// Returns the keys of the items that differ for a node between two tables.
fn changed_keys<'a>(old: &'a RouteTable, new: &'a RouteTable, node: NodeId) -> Vec<&'a String> {
    let generation = |table, key| visible(table, node, key).map(|it| it.0);
    candidates(old, new, node).filter(|key| generation(new, key) != generation(old, key)).collect()
}

/// Returns the keys of the items in which a node's table from an earlier stream differs from `new`.
fn unknown_keys<'a>(known: &'a pb::KnownRoutes, new: &'a RouteTable, node: NodeId) -> Vec<&'a String> {
    let digest = |key| visible(new, node, key).and_then(|_| new.digest(key));
    let removed = known.digests.keys().filter(|key| !new.items.contains_key(*key));
    let changed = new.items.keys().filter(|key| digest(key) != known.digests.get(*key).copied());
    removed.chain(changed).collect()
}

/// Returns the pages that bring the items with these keys up to date.
fn pages(keys: Vec<&String>, new: &RouteTable, node: NodeId) -> VecDeque<pb::EdgeOrder> {
    let mut pages = VecDeque::new();
    let mut open = pb::EdgeOrder::default();
    let mut bytes = 0;
    for key in keys {
        if bytes >= PAGE_BYTES {
            pages.push_back(std::mem::take(&mut open));
            bytes = 0;
        }
        let item = pb::EdgeItem { item: visible(new, node, key).map(|(_, item)| item.clone()) };
        bytes += key.len() + item.encoded_len();
        open.items.insert(key.clone(), item);
    }
    pages.push_back(pb::EdgeOrder { generation: new.generation, ..open });
    pages
}

/// The table that a node has from an earlier stream.
enum EarlierTable {
    /// The node has none, or this stream has already replaced it.
    None,
    /// The next message of the node describes it.
    Announced,
    Known(pb::KnownRoutes),
}

struct EdgeFeed {
    service: RouteService,
    node: NodeId,
    replies: Streaming<pb::EdgeReply>,
    tables: watch::Receiver<Option<Arc<RouteTable>>>,
    turn: UpdateTurn,
    earlier: EarlierTable,
    sent: Arc<RouteTable>,
    /// The last generation that the node was told. The later ones up to `sent` have changed nothing for it.
    told: u64,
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
            let can_update = !self.turn.is_requested() && !matches!(self.earlier, EarlierTable::Announced);
            tokio::select! {
                changed = self.tables.changed(), if can_update => {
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
        let old = std::mem::replace(&mut self.sent, Arc::clone(&table));
        if let EarlierTable::Known(known) = std::mem::replace(&mut self.earlier, EarlierTable::None) {
            self.pages = pages(unknown_keys(&known, &table, self.node), &table, self.node);
            self.pages[0].continues = true;
        } else {
            let keys = changed_keys(&old, &table, self.node);
            if keys.is_empty() && self.told != 0 {
                self.advance_report(old.generation);
                return Some(());
            }
            self.pages = pages(keys, &table, self.node);
        }
        self.told = table.generation;
        Some(())
    }

    /// Lets a report on the previous generation count for the newest one. So a join costs the other nodes
    /// no message.
    fn advance_report(&self, previous: u64) {
        self.service.store.edges().reports.send_if_modified(|reports| {
            let report = reports.get_mut(&self.node).filter(|report| report.generation == previous);
            report.map(|report| report.generation = self.sent.generation).is_some()
        });
    }

    fn ask(&mut self, (question, answer): OpenQuestion) {
        self.last_question += 1;
        self.asked.retain(|_, answer| !answer.is_closed());
        self.asked.insert(self.last_question, answer);
        let question = Some(pb::EdgeQuestion { id: self.last_question, ..question });
        self.pages.push_back(pb::EdgeOrder { question, ..Default::default() });
    }

    fn receive(&mut self, mut reply: pb::EdgeReply) {
        if matches!(self.earlier, EarlierTable::Announced) {
            self.earlier = reply.known.take().map_or(EarlierTable::None, EarlierTable::Known);
        }
        if let Some(mut report) = reply.report.take() {
            if report.generation == self.told {
                report.generation = self.sent.generation;
            }
            report.faults.truncate(EDGE_FAULTS_MAX);
            report.faults.shrink_to_fit();
            let texts = report.faults.iter_mut().flat_map(|fault| [&mut fault.subject, &mut fault.message]);
            for text in texts.chain(&mut report.dns_fault) {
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
        let node = self.store.calling_node(&request)?;
        // A former leader could bring back a route, or drop a rule for access.
        self.store.barrier().await.map_err(ApiError::Write)?;
        let mut tables = self.store.edges().table.subscribe();
        if tables.borrow().is_none() {
            return Err(ApiError::Write(ProposeError::NotLeader).into());
        }
        tables.mark_changed();
        let (sender, questions) = mpsc::channel(QUESTIONS_MAX);
        self.store.edges().streams.lock().insert(node, sender);
        let is_announced = request.metadata().contains_key(KNOWN_ROUTES_HEADER);
        let feed = EdgeFeed {
            service: self.clone(),
            node,
            replies: request.into_inner(),
            tables,
            turn: self.store.update_turn(),
            earlier: if is_announced { EarlierTable::Announced } else { EarlierTable::None },
            sent: Arc::default(),
            told: 0,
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
    use skep_proto::model::digest::item_digest;

    use super::*;

    #[test]
    fn node_has_the_keys_of_sites_only_while_it_accepts_clients() {
        let node = NodeId::new(1);
        let table = |public: &[NodeId]| {
            let items = [("key", Item::Certificate(Default::default())), ("target", Item::Target(Default::default()))];
            let items = items.map(|(key, item)| (key.to_owned(), (1, item))).into();
            RouteTable { generation: 1, items, public: public.iter().copied().collect(), ..RouteTable::default() }
        };
        let sent = |old: &RouteTable, new: &RouteTable| -> Vec<(String, bool)> {
            let items = pages(changed_keys(old, new, node), new, node).into_iter().flat_map(|page| page.items);
            items.map(|(key, item)| (key, item.item.is_some())).collect()
        };
        assert_eq!(sent(&RouteTable::default(), &table(&[])), [("target".to_owned(), true)]);
        assert_eq!(sent(&table(&[]), &table(&[node])), [("key".to_owned(), true)]);
        assert_eq!(sent(&table(&[node]), &table(&[])), [("key".to_owned(), false)]);
    }

    #[test]
    fn new_stream_has_only_the_items_that_the_node_lacks_or_must_drop() {
        let target = |key: &str| Item::Target(pb::RouteTarget { key: key.to_owned(), ..Default::default() });
        let secret = Item::Certificate(Default::default());
        let items = [("same", target("a")), ("changed", target("b")), ("new", target("c")), ("secret", secret.clone())];
        let items = items.map(|(key, item)| (key.to_owned(), (1, item))).into();
        let table = RouteTable { generation: 1, items, ..RouteTable::default() };
        let known = [("same", target("a")), ("changed", target("x")), ("gone", target("d")), ("secret", secret)];
        let digests = known.map(|(key, item)| (key.to_owned(), item_digest(&item))).into();
        assert_eq!(
            unknown_keys(&pb::KnownRoutes { digests }, &table, NodeId::new(1)),
            ["gone", "changed", "new", "secret"]
        );
    }
}
