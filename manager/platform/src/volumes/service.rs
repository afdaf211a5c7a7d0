//! The RPCs with which users manage volumes, and with which nodes report on moves.

mod requests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use skep_proto::model::{MovePhase, NodeId, VolumeMove};
use skep_proto::pb;
use skep_proto::pb::volume_agent_server::VolumeAgent;
use skep_proto::pb::volumes_server::Volumes;
use tonic::{Request, Response, Status};

use super::advance::after_report;
use super::listing::{VolumeUsages, cluster_volumes, move_entry};
use super::removal::{VolumeAction, VolumeChange};
use super::start::{AbleNodes, MoveSizes, start, start_with_sizes};
use super::{HandoverJudge, MoveError};
use crate::guard::UserCall;
use skep_manager_state::limits::VOLUME_REPORT_PRICE;
use skep_manager_state::net::NodeLinks;
use skep_manager_state::rate_limit::RateLimit;
use skep_manager_state::store::{Change, State, Store, StoreView};
use skep_manager_state::sys;
use skep_manager_swarm::requests::FreeDisks;

/// A listing shows no sizes for the nodes that have not answered after this time.
const USAGE_TIME_MAX: Duration = Duration::from_secs(10);

type RpcResult<T> = Result<Response<T>, Status>;

/// The gRPC service `Volumes`.
#[derive(Clone, Debug)]
pub struct VolumeService {
    store: StoreView,
    links: NodeLinks,
    /// Held during a question, because it makes each node read all its directories.
    asking: Arc<tokio::sync::Mutex<()>>,
}

/// The gRPC service `VolumeAgent`.
#[derive(Debug)]
pub struct VolumeAgentService {
    store: Store,
    reports: Mutex<RateLimit<NodeId>>,
}

impl VolumeAgentService {
    /// Creates the service of a manager.
    pub fn new(store: Store) -> Self {
        Self { store, reports: Mutex::default() }
    }
}

/// Stores the moves that `plan` returns in one transaction. Plans again if one of them has changed
/// meanwhile.
async fn write(store: &Store, plan: impl Fn(&State) -> Vec<VolumeMove>) -> Result<Vec<VolumeMove>, MoveError> {
    store
        .write(|state| {
            let moves = plan(state);
            Ok((moves.iter().map(|it| Change::SetVolumeMove(Box::new(it.clone()))).collect(), moves))
        })
        .await
}

impl VolumeService {
    /// Creates the service of a manager, which asks nodes through `links`.
    pub fn new(store: StoreView, links: NodeLinks) -> Self {
        Self { store, links, asking: Arc::default() }
    }

    fn able_nodes(&self) -> AbleNodes {
        self.links.linked().into_keys().collect()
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
        let usage = |node| async move {
            let asking =
                self.links.ask(node, USAGE_TIME_MAX, |mut it| async move { it.measure_volumes(pb::Empty {}).await });
            Some((node, asking.await.ok()?.volumes))
        };
        join_all(asked.into_iter().map(usage)).await.into_iter().flatten().collect()
    }
}

#[tonic::async_trait]
impl Volumes for VolumeService {
    async fn list_cluster_volumes(
        &self,
        request: Request<pb::ListClusterVolumesRequest>,
    ) -> RpcResult<pb::ClusterVolumes> {
        self.store.require_manager(&request)?;
        let usages = if request.get_ref().with_usage {
            self.ask_for_usage(self.able_nodes()).await
        } else {
            VolumeUsages::new()
        };
        Ok(Response::new(pb::ClusterVolumes { volumes: cluster_volumes(&self.store.read(), &usages), snapshot: None }))
    }

    async fn move_volumes(&self, request: Request<pb::MoveVolumesRequest>) -> RpcResult<pb::VolumeMoves> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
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
        let new = write(&store, |_| moves.iter().filter(|it| it.version == 0).cloned().collect()).await?;
        new.iter().for_each(|it| tracing::info!(volumes = ?it.volumes, source = %it.source, target = %it.target, "a move of volumes begins"));
        Ok(self.reply(&moves, staying))
    }

    async fn list_volume_moves(&self, request: Request<pb::ListVolumeMovesRequest>) -> RpcResult<pb::VolumeMoves> {
        self.store.require_manager(&request)?;
        let moves: Vec<_> = self.store.read().nodes().flat_map(|node| node.status.volume_moves.clone()).collect();
        Ok(self.reply(&moves, Vec::new()))
    }

    async fn cancel_volume_moves(&self, request: Request<pb::CancelVolumeMovesRequest>) -> RpcResult<pb::VolumeMoves> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
        let volume = request.into_inner().volume;
        let cancel = |state: &State| {
            let open = state.volume_moves().filter(|it| !it.has_ended() && it.volumes.contains(&volume));
            open.map(|it| it.failed("a user has cancelled the move".to_owned())).collect()
        };
        match write(&store, cancel).await? {
            moves if moves.is_empty() => Err(MoveError::NotMoving { volume }.into()),
            moves => Ok(self.reply(&moves, Vec::new())),
        }
    }

    async fn remove_cluster_volume(
        &self,
        request: Request<pb::RemoveClusterVolumeRequest>,
    ) -> RpcResult<pb::ClusterVolumes> {
        self.store.require_manager(&request)?;
        let call = UserCall::of(&request);
        let change = VolumeChange { action: VolumeAction::Remove, request: request.into_inner() };
        self.change(&call, &change).await.map(Response::new)
    }

    async fn restore_cluster_volume(
        &self,
        request: Request<pb::RestoreClusterVolumeRequest>,
    ) -> RpcResult<pb::ClusterVolumes> {
        self.store.require_manager(&request)?;
        let (call, pb::RestoreClusterVolumeRequest { volume, node }) = (UserCall::of(&request), request.into_inner());
        let request = pb::RemoveClusterVolumeRequest { volume, node, ..Default::default() };
        self.change(&call, &VolumeChange { action: VolumeAction::Restore, request }).await.map(Response::new)
    }

    async fn list_stack_volumes(&self, request: Request<pb::ListStackVolumesRequest>) -> RpcResult<pb::StackVolumes> {
        self.store.require_manager(&request)?;
        Ok(Response::new(self.stack_volumes(&request.get_ref().stack).await))
    }
}

#[tonic::async_trait]
impl VolumeAgent for VolumeAgentService {
    async fn report_volume_move(&self, request: Request<pb::VolumeMoveReport>) -> RpcResult<pb::VolumeReportReply> {
        let (node, report) = (self.store.calling_node(&request)?, request.into_inner());
        if !self.reports.lock().admit(node, sys::now(), VOLUME_REPORT_PRICE) {
            return Err(MoveError::TooFrequent.into());
        }
        for it in write(&self.store, |state| after_report(state, node, &report).into_iter().collect()).await? {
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
}
