//! The Control service: its data and the list of its RPCs.

use skep_manager_platform::history::HistoryService;
use skep_manager_platform::sleep::StackWaking;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use skep_proto::model::NodeId;
use skep_proto::pb;
use skep_proto::pb::control_server::Control;
use tokio::sync::{Semaphore, watch};
use tonic::{Request, Response, Status};

use super::heartbeat::with_heartbeat;
use super::{changes, cluster, node, notify, object, scale, service, specs, stack, task};
use crate::api::{ApiError, defaults, lookup};
use skep_manager_platform::sleep::StackUse;
use skep_manager_state::caller::{Caller, ForwardedBy};
use skep_manager_state::group::{Group, Reachability};
use skep_manager_state::limits::BACKUPS_MAX;
use skep_manager_state::store::{CallStore, Change, LeaderState, ProposeError, Refusal, State, StoreView, Transaction};
use skep_manager_state::sys;

/// Maximum number of attempts to write a change. A write is retried only after a version conflict
/// with another client. If the last attempt fails, the call fails, and the client should read the
/// object again.
const TRIES_MAX: u32 = 8;

/// Maximum number of list entries that are built under one read lock on the state. Building this
/// many takes less than a millisecond.
pub(super) const PAGE_MAX: usize = 256;

/// The Control service.
#[derive(Clone, Debug)]
pub struct ControlService {
    store: StoreView,
    history: HistoryService,
    /// The node id of this manager.
    own: NodeId,
    peers: PeerStatus,
    backups: Arc<Semaphore>,
    /// Has one permit. See [`service::turn_of_writer`].
    writers: Arc<Semaphore>,
}

/// The state of the Raft group, as this manager knows it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Raft id of the leader, or `None` if no leader is known.
    pub leader: watch::Receiver<Option<u64>>,
    /// Raft ids of the reachable managers.
    pub reachable: Reachability,
    /// The members of the Raft group.
    pub group: watch::Receiver<Group>,
}

/// A stream of replies. Each reply is created when the client reads it.
pub type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The result of an RPC.
type RpcResult<T> = Result<Response<T>, Status>;

impl ControlService {
    /// Creates the service. The service relies on the listener to identify the caller of each
    /// request.
    #[must_use]
    pub(crate) fn new(store: StoreView, history: HistoryService, own: NodeId, peers: PeerStatus) -> Self {
        Self {
            store,
            history,
            own,
            peers,
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
            writers: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the request message if the caller may manage the cluster. Before this runs, the
    /// `forward` module has routed the call to the leader and ensured that the leader's state is up
    /// to date.
    fn authorize<T>(&self, request: Request<T>) -> Result<T, ApiError> {
        let caller = Caller::of(request.extensions());
        // A local caller has all permissions, so skip the check and avoid the state lock.
        if caller != Caller::Local {
            caller.require_manager(&self.store.read())?;
        }
        Ok(request.into_inner())
    }

    /// Like [`Self::authorize`], for a call that needs the rights of its user. Also returns the store
    /// of the call.
    fn admit<T>(&self, request: Request<T>) -> Result<(CallStore, T), ApiError> {
        Ok((self.store.for_call(&request)?, self.authorize(request)?))
    }

    /// Wakes the stack of the service that a request names.
    async fn wake(&self, word: &str) -> Option<StackUse> {
        let service = lookup::service(&self.store.read(), word).ok().map(|service| service.id);
        self.store.wake_stack_of(service).await
    }

    /// Returns the node id of the manager to which the client is connected.
    fn connected_manager<T>(&self, request: &Request<T>) -> NodeId {
        ForwardedBy::of(request.extensions()).map_or(self.own, |via| via.0)
    }
}

/// Proposes a transaction with one change. Returns the new version of the object.
pub(super) async fn propose(store: &CallStore, change: Change) -> Result<u64, ApiError> {
    Ok(store.propose(Transaction { changes: vec![change], at: sys::now() }).await?)
}

/// Computes a change from the newest state and proposes it. Repeats both steps if another
/// client changed the object in the meantime. Use this function if the request does not contain
/// the version of the object.
pub(super) async fn propose_newest(
    store: &CallStore,
    mut change: impl FnMut(&State) -> Result<Change, ApiError>,
) -> Result<u64, ApiError> {
    propose_all_newest(store, move |state| Ok(vec![change(state)?])).await
}

/// Like [`propose_newest`], for the changes of one transaction.
pub(super) async fn propose_all_newest(
    store: &CallStore,
    mut changes: impl FnMut(&State) -> Result<Vec<Change>, ApiError>,
) -> Result<u64, ApiError> {
    let mut tries = 0;
    loop {
        tries += 1;
        let changes = changes(&store.read())?;
        match store.propose(Transaction { changes, at: sys::now() }).await.map_err(ApiError::from) {
            Err(ApiError::Write(ProposeError::Refused(Refusal::Stale { .. }))) if tries < TRIES_MAX => {}
            done => return done,
        }
    }
}

/// Returns a stream with one entry for each id. The stream builds the entries in batches of size
/// `page`, and locks the state once per batch. It skips objects that were removed since the call
/// began.
pub(super) fn stream_entries<I, T>(
    store: StoreView,
    ids: &[I],
    page: usize,
    entry: impl Fn(&State, &LeaderState, I) -> Option<T> + Send + 'static,
) -> ReplyStream<T>
where
    I: Copy + Send + 'static,
    T: Send + 'static,
{
    let pages: Vec<Vec<I>> = ids.chunks(page).map(<[I]>::to_vec).collect();
    let entries = stream::iter(pages).flat_map(move |ids| {
        let (state, leader_state) = (store.read(), store.leader_state());
        let page: Vec<_> = ids.into_iter().filter_map(|id| entry(&state, &leader_state, id)).map(Ok).collect();
        stream::iter(page)
    });
    Box::pin(entries)
}

#[tonic::async_trait]
impl Control for ControlService {
    type ListServicesStream = ReplyStream<pb::ServiceEntry>;
    type WatchServiceStream = ReplyStream<pb::ServiceProgress>;
    type ServiceLogsStream = ReplyStream<pb::ServiceLogsReply>;
    type WatchChangesStream = ReplyStream<pb::ChangeBatch>;
    type ListTasksStream = ReplyStream<pb::TaskEntry>;
    type ListNodesStream = ReplyStream<pb::NodeEntry>;
    type WatchNodeStream = ReplyStream<pb::NodeProgress>;
    type ListObjectsStream = ReplyStream<pb::ObjectReply>;
    type WatchObjectsStream = ReplyStream<pb::ObjectChange>;
    type WatchStackStream = ReplyStream<pb::StackProgress>;
    type GetBackupStream = ReplyStream<pb::BackupPart>;

    async fn create_service(&self, request: Request<pb::CreateServiceRequest>) -> RpcResult<pb::CreateServiceReply> {
        let (store, request) = self.admit(request)?;
        let deployed = request.deployed_with.as_ref().and(request.spec.as_deref());
        let _turn = service::turn_of_writer(&self.writers, deployed).await;
        Ok(Response::new(service::create(&store, request).await?))
    }

    async fn update_service(&self, request: Request<pb::UpdateServiceRequest>) -> RpcResult<pb::ServiceReply> {
        let (store, request) = self.admit(request)?;
        let _awake = self.wake(&request.r#ref).await;
        Ok(Response::new(service::update(&store, &self.writers, request).await?))
    }

    async fn scale_service(&self, request: Request<pb::ScaleServiceRequest>) -> RpcResult<pb::ServiceReply> {
        let (store, request) = self.admit(request)?;
        let _awake = self.wake(&request.r#ref).await;
        Ok(Response::new(scale::scale(&store, &request).await?))
    }

    async fn restart_service(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::ServiceReply> {
        let (store, request) = self.admit(request)?;
        let _awake = self.wake(&request.r#ref).await;
        Ok(Response::new(scale::restart(&store, &request.r#ref).await?))
    }

    async fn watch_changes(&self, request: Request<pb::WatchChangesRequest>) -> RpcResult<Self::WatchChangesStream> {
        let replies = changes::watch(&self.store, self.authorize(request)?);
        Ok(Response::new(with_heartbeat(replies, |last| pb::ChangeBatch {
            cursor: last.cursor.clone(),
            ..Default::default()
        })))
    }

    async fn rollback_service(&self, request: Request<pb::RollbackServiceRequest>) -> RpcResult<pb::ServiceReply> {
        let (store, request) = self.admit(request)?;
        let _awake = self.wake(&request.r#ref).await;
        Ok(Response::new(service::rollback(&store, request).await?))
    }

    async fn control_update(&self, request: Request<pb::ControlUpdateRequest>) -> RpcResult<pb::ServiceReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(service::steer_update(&store, request).await?))
    }

    async fn get_service_history(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::ServiceHistoryReply> {
        Ok(Response::new(service::history(&self.store, &self.authorize(request)?.r#ref)?))
    }

    async fn get_service_usage(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::ServiceUsageReply> {
        Ok(Response::new(service::usage(&self.store, &self.authorize(request)?.r#ref)?))
    }

    async fn remove_service(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::Empty> {
        let (store, request) = self.admit(request)?;
        service::remove(&store, &request.r#ref).await?;
        Ok(Response::new(pb::Empty {}))
    }

    async fn get_service(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::ServiceReply> {
        Ok(Response::new(service::get(&self.store, &self.authorize(request)?.r#ref)?))
    }

    async fn list_services(&self, request: Request<pb::ListServicesRequest>) -> RpcResult<Self::ListServicesStream> {
        Ok(Response::new(service::list(&self.store, &self.authorize(request)?)?))
    }

    async fn watch_service(&self, request: Request<pb::WatchServiceRequest>) -> RpcResult<Self::WatchServiceStream> {
        let replies = service::watch(&self.store, &self.authorize(request)?)?;
        Ok(Response::new(with_heartbeat(replies, Clone::clone)))
    }

    async fn service_logs(&self, request: Request<pb::ServiceLogsRequest>) -> RpcResult<Self::ServiceLogsStream> {
        let warning = request.get_ref().options.and_then(defaults::log_warning);
        let first = stream::iter(warning.map(|warning| Ok(pb::ServiceLogsReply { warning, ..Default::default() })));
        let lines = self.history.read_logs(task::select_logs(&self.store, self.authorize(request)?)?)?;
        Ok(Response::new(with_heartbeat(Box::pin(first.chain(lines)), |_| pb::ServiceLogsReply::default())))
    }

    async fn run_job(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::RunJobReply> {
        let (store, request) = self.admit(request)?;
        let _awake = self.wake(&request.r#ref).await;
        Ok(Response::new(service::begin_run(&store, &request.r#ref).await?))
    }

    async fn rebalance_service(&self, request: Request<pb::RebalanceRequest>) -> RpcResult<pb::RebalanceReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(service::rebalance(&store, &request).await?))
    }

    async fn rebind_data(&self, request: Request<pb::RebindDataRequest>) -> RpcResult<pb::RebindDataReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(service::rebind_data(&store, &request).await?))
    }

    async fn list_tasks(&self, request: Request<pb::ListTasksRequest>) -> RpcResult<Self::ListTasksStream> {
        Ok(Response::new(task::list(&self.store, &self.authorize(request)?)?))
    }

    async fn get_task(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::TaskEntry> {
        Ok(Response::new(task::get(&self.store, &self.authorize(request)?.r#ref)?))
    }

    async fn list_nodes(&self, request: Request<pb::ListNodesRequest>) -> RpcResult<Self::ListNodesStream> {
        let connected = self.connected_manager(&request);
        Ok(Response::new(node::list(&self.store, &self.peers, &self.authorize(request)?.refs, connected)?))
    }

    async fn get_node(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::NodeEntry> {
        let connected = self.connected_manager(&request);
        Ok(Response::new(node::get(&self.store, &self.peers, &self.authorize(request)?.r#ref, connected)?))
    }

    async fn watch_node(&self, request: Request<pb::RefRequest>) -> RpcResult<Self::WatchNodeStream> {
        let replies = node::watch(&self.store, &self.authorize(request)?.r#ref)?;
        Ok(Response::new(with_heartbeat(replies, Clone::clone)))
    }

    async fn update_node(&self, request: Request<pb::UpdateNodeRequest>) -> RpcResult<pb::NodeEntry> {
        let connected = self.connected_manager(&request);
        let (store, request) = self.admit(request)?;
        Ok(Response::new(node::update(&store, &self.peers, request, connected).await?))
    }

    async fn remove_node(&self, request: Request<pb::RemoveNodeRequest>) -> RpcResult<pb::Empty> {
        let (store, request) = self.admit(request)?;
        node::remove(&store, &self.peers, request).await?;
        Ok(Response::new(pb::Empty {}))
    }

    async fn get_cluster(&self, request: Request<pb::Empty>) -> RpcResult<pb::ClusterReply> {
        self.authorize(request)?;
        Ok(Response::new(cluster::get(&self.store)?))
    }

    async fn update_cluster(&self, request: Request<pb::UpdateClusterRequest>) -> RpcResult<pb::ClusterReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(cluster::update(&store, request).await?))
    }

    async fn set_notify_url(&self, request: Request<pb::SetNotifyUrlRequest>) -> RpcResult<pb::Empty> {
        let (store, request) = self.admit(request)?;
        notify::set_url(&store, &request.url).await?;
        Ok(Response::new(pb::Empty {}))
    }

    async fn rotate_token(&self, request: Request<pb::TokenRequest>) -> RpcResult<pb::TokenReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(cluster::rotate_token(&store, &request).await?))
    }

    async fn create_token(&self, request: Request<pb::TokenRequest>) -> RpcResult<pb::TokenReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(cluster::create_token(&store, &request).await?))
    }

    async fn get_unlock_key(&self, request: Request<pb::UnlockKeyRequest>) -> RpcResult<pb::UnlockKeyReply> {
        Ok(Response::new(cluster::unlock_key(&self.store, &self.authorize(request)?)?))
    }

    async fn rotate_unlock_key(&self, request: Request<pb::Empty>) -> RpcResult<pb::UnlockKeyReply> {
        let (store, _) = self.admit(request)?;
        Ok(Response::new(cluster::rotate_unlock_key(&store).await?))
    }

    async fn create_object(&self, request: Request<pb::CreateObjectRequest>) -> RpcResult<pb::ObjectReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(object::create(&store, request).await?))
    }

    async fn get_object(&self, request: Request<pb::ObjectRequest>) -> RpcResult<pb::ObjectReply> {
        Ok(Response::new(object::get(&self.store, &self.authorize(request)?)?))
    }

    async fn list_objects(&self, request: Request<pb::ListObjectsRequest>) -> RpcResult<Self::ListObjectsStream> {
        Ok(Response::new(object::list(&self.store, &self.authorize(request)?)?))
    }

    async fn watch_objects(&self, request: Request<pb::ListObjectsRequest>) -> RpcResult<Self::WatchObjectsStream> {
        let replies = object::watch(&self.store, &self.authorize(request)?)?;
        Ok(Response::new(with_heartbeat(replies, |_| pb::ObjectChange { caught_up: true, ..Default::default() })))
    }

    async fn update_object(&self, request: Request<pb::UpdateObjectRequest>) -> RpcResult<pb::ObjectReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(object::update(&store, request).await?))
    }

    async fn add_object_version(
        &self,
        request: Request<pb::AddObjectVersionRequest>,
    ) -> RpcResult<pb::AddObjectVersionReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(object::add_version(&store, request).await?))
    }

    async fn remove_object(&self, request: Request<pb::ObjectRequest>) -> RpcResult<pb::Empty> {
        let (store, request) = self.admit(request)?;
        object::remove(&store, &request).await?;
        Ok(Response::new(pb::Empty {}))
    }

    async fn get_stack_plan(&self, request: Request<pb::DeployStackRequest>) -> RpcResult<pb::StackPlan> {
        let (store, mut request) = self.admit(request)?;
        let warnings = specs::complete_stack(&store, &mut request)?;
        stack::await_copied_files(&store, &request).await;
        Ok(Response::new(warnings.add_to(stack::plan(&store, &request)?)))
    }

    async fn deploy_stack(&self, request: Request<pb::DeployStackRequest>) -> RpcResult<pb::StackPlan> {
        let (store, mut request) = self.admit(request)?;
        let name = request.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
        let deploying = async {
            let warnings = specs::complete_stack(&store, &mut request)?;
            stack::await_copied_files(&store, &request).await;
            Ok(Response::new(warnings.add_to(stack::apply(&store, &request).await?)))
        };
        let result = deploying.await;
        stack::note_deploy(&store, &name, result.is_err()).await;
        result
    }

    async fn note_failed_deploy(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::Empty> {
        let (store, request) = self.admit(request)?;
        stack::note_deploy(&store, &request.r#ref, true).await;
        Ok(Response::new(pb::Empty {}))
    }

    async fn get_rollback_plan(&self, request: Request<pb::RollbackStackRequest>) -> RpcResult<pb::StackPlan> {
        let request = self.authorize(request)?;
        Ok(Response::new(stack::plan_restore(&self.store.read(), &request)?.plan))
    }

    async fn rollback_stack(&self, request: Request<pb::RollbackStackRequest>) -> RpcResult<pb::StackPlan> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(stack::restore(&store, &request).await?))
    }

    async fn remove_stack(&self, request: Request<pb::RefRequest>) -> RpcResult<pb::Empty> {
        let (store, request) = self.admit(request)?;
        stack::remove(&store, &request.r#ref).await?;
        Ok(Response::new(pb::Empty {}))
    }

    async fn watch_stack(&self, request: Request<pb::RefRequest>) -> RpcResult<Self::WatchStackStream> {
        let replies = stack::watch(&self.store, self.authorize(request)?.r#ref);
        Ok(Response::new(with_heartbeat(replies, Clone::clone)))
    }

    async fn get_backup(&self, request: Request<pb::Empty>) -> RpcResult<Self::GetBackupStream> {
        self.authorize(request)?;
        Ok(Response::new(cluster::back_up(&self.store, &self.backups)?))
    }
}
