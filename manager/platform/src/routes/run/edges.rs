//! The leader's route table, and the reports of the edges that serve it.
#![expect(async_fn_in_trait, reason = "each trait has one implementation, so callers see that its futures are Send")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::answers::judged_rules;
use easy_ext::ext;
use futures_util::future::join_all;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use skep_manager_swarm::platform::RulesChange;
use skep_proto::model::digest::item_digest;
use skep_proto::model::{NodeId, NodeState, ServiceId};
use skep_proto::pb;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::client::PlatformMemory;
use crate::releases::{Findings, TrafficHistory};
use skep_manager_state::store::Release;
use skep_manager_state::store::StoreView;

/// A node that has not answered a question after this time is left out. A probe gets its own limit too.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// A question to a node, and the channel for its answer.
pub type OpenQuestion = (pb::EdgeQuestion, oneshot::Sender<pb::EdgeReply>);

/// The newest report of each node that follows the table.
pub type EdgeReports = BTreeMap<NodeId, pb::EdgeReport>;

/// Everything that the edges must know.
#[derive(Default)]
pub struct RouteTable {
    /// The Raft index at which the table has last changed.
    pub(crate) generation: u64,
    /// The items by their keys, each with the generation of its last change.
    pub items: BTreeMap<String, (u64, pb::edge_item::Item)>,
    /// The nodes that accept clients.
    pub(crate) public: BTreeSet<NodeId>,
    /// The result of [`Self::digest`] for each item. Only a node with an earlier table needs them.
    pub(crate) digests: OnceLock<BTreeMap<String, u64>>,
}

impl RouteTable {
    /// Returns the digest of the item with this key.
    pub(crate) fn digest(&self, key: &str) -> Option<u64> {
        let all = || self.items.iter().map(|(key, (_, item))| (key.clone(), item_digest(item))).collect();
        self.digests.get_or_init(all).get(key).copied()
    }

    /// Returns the service behind the target with this key.
    pub(crate) fn service_of(&self, key: &str) -> Option<ServiceId> {
        let (_, pb::edge_item::Item::Target(target)) = self.items.get(&format!("target {key}"))? else { return None };
        ServiceId::from_bytes(&target.service_id).ok()
    }
}

impl fmt::Debug for RouteTable {
    /// Omits the items, because they contain keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RouteTable").field("generation", &self.generation).finish_non_exhaustive()
    }
}

/// Connects the loop that computes the table with the streams of the nodes.
#[derive(Debug, Default)]
pub struct EdgeBoard {
    /// `None` unless this manager leads.
    pub table: watch::Sender<Option<Arc<RouteTable>>>,
    /// The Raft index of the state with which the table was last compared.
    pub(crate) checked: watch::Sender<u64>,
    /// Passes questions to the newest stream of each node.
    pub(crate) streams: Mutex<BTreeMap<NodeId, mpsc::Sender<OpenQuestion>>>,
    /// Lock the state first.
    pub traffic: Mutex<TrafficHistory>,
    /// Asks for another comparison.
    pub(crate) recheck: Notify,
    /// The last report of each edge.
    pub reports: watch::Sender<EdgeReports>,
    /// What requests have shown about the unfinished releases. Updates and deploys wait for it.
    pub(crate) findings: watch::Sender<Findings>,
    /// The same for waiting commands. A report stays for a while after its release.
    pub releases: watch::Sender<BTreeMap<Release, pb::ReleaseReport>>,
}

/// Returns the rules for the orchestrator at once, and again after each new finding.
pub fn rule_changes(store: StoreView) -> impl Stream<Item = RulesChange> + Send {
    let findings = store.edges().findings.subscribe();
    let start = (store, findings, None::<Findings>);
    stream::unfold(start, |(store, mut findings, known)| async move {
        if known.is_some() {
            findings.changed().await.ok()?;
        }
        let newest = findings.borrow_and_update().clone();
        let change = judged_rules(&store.read(), &known.unwrap_or_default(), newest.clone());
        Some((change, (store, findings, Some(newest))))
    })
}

/// The way from a store to the edges.
#[ext(EdgeAccess)]
pub impl StoreView {
    /// Returns the route table and the reports of the edges.
    fn edges(&self) -> &EdgeBoard {
        &PlatformMemory::of(self).edges
    }

    /// Returns whether a node that is not down has no stream to this leader.
    fn is_unconnected(&self, node: NodeId) -> bool {
        let has_stream = self.edges().streams.lock().get(&node).is_some_and(|stream| !stream.is_closed());
        !has_stream && self.read().node(node).is_some_and(|it| it.status.state != NodeState::Down)
    }

    /// Asks the agent of a node about its edge. Returns `None` if it does not answer.
    async fn ask_edge(&self, node: NodeId, question: pb::EdgeQuestion) -> Option<pb::EdgeReply> {
        let limit = ANSWER_TIME_MAX + Duration::from_millis(question.probe.as_ref().map_or(0, |probe| probe.limit_ms));
        let (sender, answer) = oneshot::channel();
        self.edges().streams.lock().get(&node)?.try_send((question, sender)).ok()?;
        timeout(limit, answer).await.ok()?.ok()
    }

    /// Asks all nodes that accept clients, and returns their answers.
    async fn ask_edges(&self, question: impl Fn(NodeId) -> pb::EdgeQuestion) -> Vec<(NodeId, Option<pb::EdgeReply>)> {
        let table = self.edges().table.borrow().clone().unwrap_or_default();
        let mut answers = Vec::new();
        for &node in &table.public {
            let answer = self.ask_edge(node, question(node));
            answers.push(async move { (node, answer.await) });
        }
        join_all(answers).await
    }

    /// Waits until each connected node that accepts clients serves what the state had at this Raft
    /// index. The caller must limit the time.
    async fn until_edges_have(&self, index: u64) {
        let board = self.edges();
        board.recheck.notify_one();
        drop(board.checked.subscribe().wait_for(|checked| *checked >= index).await);
        let Some(table) = board.table.borrow().clone() else { return };
        let is_connected = |id: &NodeId| self.read().node(*id).is_some_and(|it| it.status.state == NodeState::Ready);
        let mut late: Vec<NodeId> = table.public.iter().copied().filter(is_connected).collect();
        let have_all = |reports: &EdgeReports| {
            late.retain(|node| reports.get(node).is_none_or(|report| report.generation < table.generation));
            late.is_empty()
        };
        drop(board.reports.subscribe().wait_for(have_all).await);
    }

    /// Like [`Self::until_edges_have`], and also waits for the edges that get requests only from other edges.
    async fn until_all_edges_have(&self, index: u64) {
        self.until_edges_have(index).await;
        let generation = self.edges().table.borrow().as_ref().map_or(0, |table| table.generation);
        let have_all = |reports: &EdgeReports| reports.values().all(|report| report.generation >= generation);
        drop(self.edges().reports.subscribe().wait_for(have_all).await);
    }
}
