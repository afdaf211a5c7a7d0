//! The RPCs with which users manage volumes, and those with which nodes get their orders.

mod requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use skep_proto::model::{MovePhase, NodeId, VolumeMove};
use skep_proto::pb;
use skep_proto::pb::volume_agent_server::VolumeAgent;
use skep_proto::pb::volumes_server::Volumes;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use self::requests::NodeRequests;
use super::advance::{after_report, orders};
use super::listing::{VolumeUsages, cluster_volumes, move_entry};
use super::removal::VolumeChange;
use super::start::{AbleNodes, MoveSizes, start, start_with_sizes};
use super::{HandoverJudge, MoveError};
use crate::caller::Caller;
use crate::guard::UserCall;
use crate::limits::VOLUME_REPORT_PRICE;
use crate::rate_limit::RateLimit;
use crate::requests::FreeDisks;
use crate::store::{Change, ProposeError, Refusal, State, Store, Transaction, Watch};
use crate::sys;

/// A listing shows no sizes for the nodes that have not answered after this time.
const USAGE_TIME_MAX: Duration = Duration::from_secs(10);

/// A call fails after this many proposals that were computed from an outdated move.
const TRIES_MAX: usize = 10;

type UsageAnswer = (NodeId, BTreeMap<String, pb::NodeVolumeUsage>);

/// The number of a question about sizes, and the channel for its answers.
type UsageQuestion = (u64, mpsc::Sender<UsageAnswer>);

/// The gRPC services `Volumes` and `VolumeAgent`.
#[derive(Clone, Debug)]
pub struct VolumeService {
    store: Store,
    stop: CancellationToken,
    /// Passes the number of a question about sizes to the stream of each node.
    listeners: Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<u64>>>>,
    question: Arc<Mutex<Option<UsageQuestion>>>,
    /// Held during a question, because it makes each node read all its directories.
    asking: Arc<tokio::sync::Mutex<()>>,
    reports: Arc<Mutex<RateLimit<NodeId>>>,
    requests: Arc<NodeRequests>,
}

/// The stream of orders of one node.
struct OrderStream {
    store: Store,
    node: NodeId,
    changes: Watch,
    questions: mpsc::Receiver<u64>,
    requests: mpsc::Receiver<pb::VolumeRequest>,
    sent: Option<pb::VolumeOrders>,
}

impl OrderStream {
    /// Waits for the next message. Returns `None` if the node has a newer stream or was removed.
    async fn next(&mut self) -> Option<pb::VolumeOrders> {
        loop {
            let (usage_question, request) = tokio::select! {
                () = self.changes.changed() => (0, None),
                question = self.questions.recv() => (question?, None),
                Some(request) = self.requests.recv() => (0, Some(request)),
            };
            let state = self.store.read();
            let current = orders(&state, state.node(self.node)?.id);
            if usage_question != 0 || request.is_some() || self.sent.as_ref() != Some(&current) {
                self.sent = Some(current.clone());
                return Some(pb::VolumeOrders { usage_question, request, ..current });
            }
        }
    }
}

impl VolumeService {
    /// Creates the services. Their streams end when `stop` is cancelled.
    #[must_use]
    pub fn new(store: Store, stop: CancellationToken) -> Self {
        let (listeners, question, asking, reports, requests) = Default::default();
        Self { store, stop, listeners, question, asking, reports, requests }
    }

    fn calling_node<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        Ok(Caller::of(request.extensions()).require_node(&self.store.read())?.node)
    }

    fn require_manager<T>(&self, request: &Request<T>) -> Result<(), Status> {
        Ok(Caller::of(request.extensions()).require_manager(&self.store.read())?)
    }

    fn able_nodes(&self) -> AbleNodes {
        let mut listeners = self.listeners.lock();
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.keys().copied().collect()
    }

    /// Stores the moves that `plan` returns in one transaction. Plans again if one of them has changed
    /// meanwhile.
    async fn write(&self, plan: impl Fn(&State) -> Vec<VolumeMove>) -> Result<Vec<VolumeMove>, MoveError> {
        let mut tries = 1;
        loop {
            let moves = plan(&self.store.read());
            match self.propose(moves.iter()).await {
                Err(ProposeError::Refused(Refusal::Stale { .. })) if tries < TRIES_MAX => tries += 1,
                proposed => return Ok(proposed.map(|()| moves)?),
            }
        }
    }

    async fn propose(&self, moves: impl Iterator<Item = &VolumeMove>) -> Result<(), ProposeError> {
        let changes: Vec<Change> = moves.map(|it| Change::SetVolumeMove(Box::new(it.clone()))).collect();
        if changes.is_empty() {
            Ok(())
        } else {
            self.store.propose(Transaction { changes, at: sys::now() }).await.map(drop)
        }
    }

    fn reply(&self, moves: &[VolumeMove], staying: Vec<String>) -> Response<pb::VolumeMoves> {
        let state = self.store.read();
        let leader_state = self.store.leader_state();
        let judge = HandoverJudge { state: &state, leader_state: &leader_state, now: sys::now() };
        Response::new(pb::VolumeMoves { moves: moves.iter().map(|it| move_entry(judge, it)).collect(), staying })
    }

    /// Asks these nodes for the sizes of their volumes.
    async fn ask_for_usage(&self, mut asked: AbleNodes) -> VolumeUsages {
        let _turn = self.asking.lock().await;
        {
            let state = self.store.read();
            asked.retain(|id| {
                state.node(*id).is_some_and(|it| it.has_contact() && !it.description.data.volumes.is_empty())
            });
        }
        let (number, (sender, mut answers)) =
            (u64::try_from(sys::random_bits() >> 64).unwrap_or(0) | 1, mpsc::channel(asked.len().max(1)));
        *self.question.lock() = Some((number, sender));
        asked.retain(|id| self.listeners.lock().get(id).is_some_and(|listener| listener.try_send(number).is_ok()));
        let mut usages = VolumeUsages::new();
        let collecting = async {
            while !asked.is_empty()
                && let Some((node, usage)) = answers.recv().await
            {
                asked.remove(&node);
                usages.insert(node, usage);
            }
        };
        drop(timeout(USAGE_TIME_MAX, collecting).await);
        usages
    }
}

#[tonic::async_trait]
impl Volumes for VolumeService {
    async fn list_cluster_volumes(
        &self,
        request: Request<pb::ListClusterVolumesRequest>,
    ) -> Result<Response<pb::ClusterVolumes>, Status> {
        self.require_manager(&request)?;
        let usages = if request.get_ref().with_usage {
            self.ask_for_usage(self.able_nodes()).await
        } else {
            VolumeUsages::new()
        };
        Ok(Response::new(pb::ClusterVolumes { volumes: cluster_volumes(&self.store.read(), &usages), snapshot: None }))
    }

    async fn move_volumes(
        &self,
        request: Request<pb::MoveVolumesRequest>,
    ) -> Result<Response<pb::VolumeMoves>, Status> {
        self.require_manager(&request)?;
        let able = self.able_nodes();
        let (mut moves, mut staying) = start(&self.store.read(), request.get_ref(), &able, sys::seed())?;
        // The sizes matter only if the managers have a choice.
        if let Some(source) =
            moves.first().map(|it| it.source).filter(|_| request.get_ref().target.is_empty() && able.len() > 2)
        {
            let volumes = self.ask_for_usage([source].into()).await.remove(&source).unwrap_or_default();
            let state = self.store.read();
            let sizes = MoveSizes { volumes, free: FreeDisks::of(&state, &self.store.leader_state()) };
            (moves, staying) = start_with_sizes(&state, request.get_ref(), &able, sizes, sys::seed())?;
        }
        let new = || moves.iter().filter(|it| it.version == 0);
        self.propose(new()).await.map_err(MoveError::Write)?;
        new().for_each(|it| tracing::info!(volumes = ?it.volumes, source = %it.source, target = %it.target, "a move of volumes begins"));
        Ok(self.reply(&moves, staying))
    }

    async fn list_volume_moves(
        &self,
        request: Request<pb::ListVolumeMovesRequest>,
    ) -> Result<Response<pb::VolumeMoves>, Status> {
        self.require_manager(&request)?;
        let moves: Vec<_> = self.store.read().nodes().flat_map(|node| node.status.volume_moves.clone()).collect();
        Ok(self.reply(&moves, Vec::new()))
    }

    async fn cancel_volume_moves(
        &self,
        request: Request<pb::CancelVolumeMovesRequest>,
    ) -> Result<Response<pb::VolumeMoves>, Status> {
        self.require_manager(&request)?;
        let volume = request.into_inner().volume;
        let cancel = |state: &State| {
            let open = state.volume_moves().filter(|it| !it.has_ended() && it.volumes.contains(&volume));
            open.map(|it| it.failed("a user has cancelled the move".to_owned())).collect()
        };
        match self.write(cancel).await? {
            moves if moves.is_empty() => Err(MoveError::NotMoving { volume }.into()),
            moves => Ok(self.reply(&moves, Vec::new())),
        }
    }

    async fn remove_cluster_volume(
        &self,
        request: Request<pb::RemoveClusterVolumeRequest>,
    ) -> Result<Response<pb::ClusterVolumes>, Status> {
        self.require_manager(&request)?;
        let call = UserCall::of(&request);
        let change = VolumeChange { action: pb::VolumeAction::Remove, request: request.into_inner() };
        self.change(&call, &change).await.map(Response::new)
    }

    async fn restore_cluster_volume(
        &self,
        request: Request<pb::RestoreClusterVolumeRequest>,
    ) -> Result<Response<pb::ClusterVolumes>, Status> {
        self.require_manager(&request)?;
        let (call, pb::RestoreClusterVolumeRequest { volume, node }) = (UserCall::of(&request), request.into_inner());
        let request = pb::RemoveClusterVolumeRequest { volume, node, ..Default::default() };
        self.change(&call, &VolumeChange { action: pb::VolumeAction::Restore, request }).await.map(Response::new)
    }

    async fn list_stack_volumes(
        &self,
        request: Request<pb::ListStackVolumesRequest>,
    ) -> Result<Response<pb::StackVolumes>, Status> {
        self.require_manager(&request)?;
        Ok(Response::new(self.stack_volumes(&request.get_ref().stack).await))
    }
}

#[tonic::async_trait]
impl VolumeAgent for VolumeService {
    type WatchVolumeOrdersStream = BoxStream<'static, Result<pb::VolumeOrders, Status>>;

    async fn watch_volume_orders(
        &self,
        request: Request<pb::WatchVolumeOrdersRequest>,
    ) -> Result<Response<Self::WatchVolumeOrdersStream>, Status> {
        let node = self.calling_node(&request)?;
        // A former leader may not know a move, and the node would then discard its copy.
        self.store.barrier().await.map_err(MoveError::Write)?;
        let (listener, questions) = mpsc::channel(1);
        self.listeners.lock().insert(node, listener);
        let orders = OrderStream {
            store: self.store.clone(),
            node,
            changes: self.store.watch_node(node),
            questions,
            requests: self.requests.listen(node),
            sent: None,
        };
        let messages = stream::unfold(orders, |mut orders| async { Some((Ok(orders.next().await?), orders)) });
        Ok(Response::new(messages.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn report_volume_move(
        &self,
        request: Request<pb::VolumeMoveReport>,
    ) -> Result<Response<pb::VolumeReportReply>, Status> {
        let (node, report) = (self.calling_node(&request)?, request.into_inner());
        if !self.reports.lock().admit(node, sys::now(), VOLUME_REPORT_PRICE) {
            return Err(MoveError::TooFrequent.into());
        }
        for it in self.write(|state| after_report(state, node, &report).into_iter().collect()).await? {
            match it.phase {
                _ if !report.error.is_empty() => {
                    tracing::warn!(volumes = ?it.volumes, error = ?it.error, "a move of volumes has an error")
                }
                MovePhase::Committed if node == it.target => {
                    tracing::info!(volumes = ?it.volumes, node.id = %node, "volumes have moved")
                }
                _ => {}
            }
        }
        Ok(Response::new(pb::VolumeReportReply {}))
    }

    async fn answer_volume_request(
        &self,
        request: Request<pb::VolumeAnswer>,
    ) -> Result<Response<pb::VolumeReportReply>, Status> {
        self.requests.answer(self.calling_node(&request)?, request.into_inner());
        Ok(Response::new(pb::VolumeReportReply {}))
    }

    async fn report_volume_usage(
        &self,
        request: Request<pb::VolumeUsageReport>,
    ) -> Result<Response<pb::VolumeReportReply>, Status> {
        let (node, report) = (self.calling_node(&request)?, request.into_inner());
        if let Some((_, answers)) = self.question.lock().as_ref().filter(|(number, _)| *number == report.question) {
            // This fails if the listing has stopped waiting.
            drop(answers.try_send((node, report.volumes)));
        }
        Ok(Response::new(pb::VolumeReportReply {}))
    }
}
