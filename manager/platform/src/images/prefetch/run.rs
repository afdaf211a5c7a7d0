//! The leader's loop that orders the fetches, and publishes their state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use skep_manager_swarm::data::explain::name_of;
use skep_manager_swarm::successors::ImageNeeds;
use skep_proto::model::{NodeId, NodeState, Service, ServiceId, Slot, TaskId, TaskState};
use skep_proto::pb;
use skep_proto::pb::node_agent_client::NodeAgentClient;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::wants::{ImageWants, standby_services};
use skep_manager_state::net::{NodeFailure, NodeLinks};
use skep_manager_state::store::{Fetches, ImageSet, ImageSupply, OneOff, State, Store, Topics};
use skep_manager_state::sys;

/// Time after which a failed fetch is repeated, if it is still needed.
const RETRY_AFTER: Duration = Duration::from_secs(15);

/// Delay before a broken call is repeated.
const RECALL_AFTER: Duration = Duration::from_secs(1);

/// Time between two rounds without a change.
const ROUND_PERIOD: Duration = Duration::from_secs(5);

/// After each round, the loop pauses for its processor time multiplied by this factor.
const PAUSE_FACTOR: u32 = 10;

/// The node of a standby is asked again after this time, because a user may have removed the images.
const STANDBY_PERIOD: Duration = Duration::from_secs(5 * 60);

type FetchKey = (ImageSet, NodeId);

/// The last order to a node.
struct FetchOrder {
    /// The number of nodes that had the images at that time.
    supplied: usize,
    ended_at: Option<Instant>,
    _cancel: DropGuard,
}

struct Prefetcher {
    store: Store,
    links: NodeLinks,
    table: Fetches,
    orders: BTreeMap<FetchKey, FetchOrder>,
    /// The time of the last order to each node of a standby. Nothing waits for these, so the table lacks them.
    standby_orders: BTreeMap<FetchKey, Instant>,
    /// Each call ends with its result, or with `None` if it was cancelled or serves a standby.
    calls: FuturesUnordered<BoxFuture<'static, Option<(FetchKey, ImageSupply)>>>,
}

/// Runs the loop until `stop` is cancelled.
pub async fn run(store: Store, links: NodeLinks, stop: CancellationToken) {
    let mut subscription = store.subscribe_to(Topics { services: true, nodes: true, objects: true, ..Topics::NONE });
    let (table, orders, standby_orders, calls) = Default::default();
    let mut prefetcher = Prefetcher { store, links, table, orders, standby_orders, calls };
    let rounds = async {
        loop {
            let begun = sys::thread_time();
            prefetcher.run_round();
            let pause = sys::thread_time().saturating_sub(begun) * PAUSE_FACTOR;
            if pause >= Duration::from_millis(1) {
                sleep(pause).await;
            }
            tokio::select! {
                biased;
                Some(ended) = prefetcher.calls.next() => prefetcher.record(ended),
                _ = timeout(ROUND_PERIOD, subscription.changed()) => {}
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}

impl Prefetcher {
    fn record(&mut self, ended: Option<(FetchKey, ImageSupply)>) {
        if let Some((key, supply)) = ended
            && let Some(order) = self.orders.get_mut(&key)
        {
            order.ended_at = Some(Instant::now());
            self.table.by_node.insert(key, supply);
        }
    }

    fn run_round(&mut self) {
        let store = self.store.clone();
        let state = store.read();
        let wants = ImageWants::of(&state, &self.table, sys::now());
        self.forget(&state, &wants);
        for want in &wants.all {
            let images = want.needs.images;
            let supplied = self.table.of(images).filter(|(_, supply)| **supply == ImageSupply::Ready).count();
            for node in want.needs.nodes.keys() {
                if self.is_due((images, *node), supplied) {
                    self.order(&want.service, (images, *node), supplied);
                }
            }
        }
        self.supply_standbys(&state);
        self.table.by_stack = wants.stack_supplies(&self.table);
        let published = Arc::clone(&store.leader_state().fetches);
        let changed = changed_services(&state, &published, &self.table);
        drop(state);
        if *published != self.table {
            store.set_fetches(self.table.clone(), changed);
        }
    }

    /// Orders the images that a recovery would need. They follow the release, so that they do not slow it down.
    fn supply_standbys(&mut self, state: &State) {
        self.standby_orders.retain(|_, at| at.elapsed() < STANDBY_PERIOD);
        for ((_, node), service) in standby_services(state) {
            let needs = ImageNeeds::on_node(state, service, node);
            if needs.run_somewhere && !needs.nodes.is_empty() && is_ready(state, node) {
                self.standby_orders.entry((needs.images, node)).or_insert_with(|| {
                    let fetching = fetch(self.store.clone(), self.links.clone(), Arc::clone(service), node);
                    self.calls.push(Box::pin(fetching.map(|_| None)));
                    Instant::now()
                });
            }
        }
    }

    /// Ends the fetches that no service needs. A result stays until the scheduler has placed the successors.
    fn forget(&mut self, state: &State, wants: &ImageWants) {
        let wanted = BTreeSet::from_iter(wants.all.iter().map(|want| want.needs.images));
        let mut is_placing = BTreeMap::new();
        self.table.by_node.retain(|(images, _), supply| {
            let waits = || state.tasks_of(images.service).any(|task| task.status.state == TaskState::Pending);
            wanted.contains(images)
                || (*supply == ImageSupply::Ready && *is_placing.entry(images.service).or_insert_with(waits))
        });
        self.orders.retain(|key, _| self.table.by_node.contains_key(key));
    }

    fn is_due(&self, key: FetchKey, supplied: usize) -> bool {
        let Some(order) = self.orders.get(&key) else { return true };
        matches!(self.table.on(key.0, key.1), ImageSupply::Failed(..))
            && (supplied > order.supplied || order.ended_at.is_some_and(|at| at.elapsed() >= RETRY_AFTER))
    }

    fn order(&mut self, service: &Arc<Service>, key: FetchKey, supplied: usize) {
        let cancelled = CancellationToken::new();
        self.orders.insert(key, FetchOrder { supplied, ended_at: None, _cancel: cancelled.clone().drop_guard() });
        self.table.by_node.insert(key, ImageSupply::Fetching(key.1));
        let fetching = fetch(self.store.clone(), self.links.clone(), Arc::clone(service), key.1);
        self.calls.push(Box::pin(cancelled.run_until_cancelled_owned(async move { (key, fetching.await) })));
    }
}

/// Returns the services whose fetches differ between two tables.
fn changed_services(state: &State, old: &Fetches, new: &Fetches) -> BTreeSet<ServiceId> {
    let fetches = new.by_node.iter().filter(|(key, supply)| old.by_node.get(key) != Some(supply));
    let stacks = new.by_stack.iter().filter(|(name, supply)| old.by_stack.get(*name) != Some(supply));
    let of_stacks = stacks.flat_map(|(name, _)| state.services_of_stack(name)).map(|service| service.id);
    fetches.map(|((images, _), _)| images.service).chain(of_stacks).collect()
}

/// Waits until a node has the images of the newest spec, at most for the deadline of the update.
async fn fetch(store: Store, links: NodeLinks, service: Arc<Service>, node: NodeId) -> ImageSupply {
    let (id, deadline) = (TaskId::new(sys::random_id()), service.rollout().deadline);
    let images = service.current().task.container.needed_images().collect();
    let order = pb::ImageOrder { task: id.to_bytes(), images };
    let _permit = store.add_one_off(OneOff { id, service, slot: Slot::Replica(1), node, user: None });
    let asking = async {
        loop {
            let order = order.clone();
            match links.ask(node, Duration::MAX, |client| call(client, order)).await {
                Ok(_) => return Ok(()),
                Err(NodeFailure::Refused(why)) => return Err(why),
                // A node that works without a link cannot be asked. Its tasks then fetch for themselves.
                Err(NodeFailure::Unconnected) if is_ready(&store.read(), node) => return Ok(()),
                Err(_) => sleep(RECALL_AFTER).await,
            }
        }
    };
    let late = |_| Err(format!("failed to get the image within {}s", deadline.as_secs()));
    match timeout(deadline, asking).await.unwrap_or_else(late) {
        Ok(()) => ImageSupply::Ready,
        Err(why) => ImageSupply::Failed(node, format!("node {} has {why}", name_of(&store.read(), node))),
    }
}

/// A node that does not know the call has its tasks fetch for themselves.
async fn call(mut client: NodeAgentClient<Channel>, order: pb::ImageOrder) -> Result<Response<pb::Empty>, Status> {
    match client.fetch_images(order).await {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(pb::Empty {})),
        reply => reply,
    }
}

fn is_ready(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.status.state == NodeState::Ready)
}
