//! The RPCs for the data of tasks, and the two ends of a tunnel.

mod copies;
mod one_offs;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use skep_proto::model::ServiceId;
use skep_proto::model::text::{NAME_BYTES_MAX, shorten};
use skep_proto::model::{NodeId, ObjectId, TaskId};
use skep_proto::pb;
use skep_proto::pb::secret_import_server::SecretImport;
use skep_proto::pb::task_access_server::TaskAccess;
use skep_proto::pb::tunnels_server::Tunnels;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::AccessError;
use super::images::CopyLimits;
use super::rules::{denies_privileges, file_changes, file_followers, target};
use skep_manager_state::caller::{ApiUser, Caller, ForwardedBy};
use skep_manager_state::limits::{ATTACHMENT_PRICE, NETWORK_REPORT_TIME_MAX, TUNNEL_ACCEPT_TIME_MAX, TUNNELS_MAX};
use skep_manager_state::net::{NodeFailure, NodeLinks};
use skep_manager_state::rate_limit::RateLimit;
use skep_manager_state::store::{Change, Store, StoreView, Topics, Transaction};
use skep_manager_state::sys;

type Replies<T> = BoxStream<'static, Result<T, Status>>;
type Parts = Streaming<pb::TunnelPart>;

/// The gRPC services `SecretImport` and `Tunnels`.
#[derive(Clone, Debug)]
pub struct AccessService {
    store: StoreView,
    links: NodeLinks,
    /// The node id of this manager.
    own: NodeId,
    waker: Arc<dyn ServiceWaker>,
    stop: CancellationToken,
    permits: Arc<Semaphore>,
    copies: Arc<Mutex<CopyLimits>>,
}

/// The gRPC service `TaskAccess`, which answers nodes.
#[derive(Debug)]
pub struct TaskAccessService {
    store: Store,
    access: AccessService,
    attachments: Mutex<RateLimit<NodeId>>,
}

impl TaskAccessService {
    /// Creates the service of a manager.
    pub fn new(store: Store, access: AccessService) -> Self {
        Self { store, access, attachments: Mutex::default() }
    }
}

/// Keeps a service from sleeping until it is dropped.
pub type StaysAwake = Box<dyn std::fmt::Debug + Send + Sync>;

/// Wakes a service before a user connects to one of its tasks.
#[async_trait::async_trait]
pub trait ServiceWaker: std::fmt::Debug + Send + Sync {
    /// Keeps a service awake that has a running task.
    fn keep_awake(&self, service: ServiceId) -> Option<StaysAwake>;

    /// Wakes a service if it sleeps, and waits until it runs.
    async fn wake(&self, service: Option<ServiceId>) -> Option<StaysAwake>;
}

impl AccessService {
    /// Creates the services. Their streams end when `stop` is cancelled.
    #[must_use]
    pub fn new(
        store: StoreView,
        links: NodeLinks,
        own: NodeId,
        waker: Arc<dyn ServiceWaker>,
        stop: CancellationToken,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(TUNNELS_MAX));
        Self { store, links, own, waker, stop, permits, copies: Arc::default() }
    }

    fn take_permit(&self) -> Result<OwnedSemaphorePermit, AccessError> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_| AccessError::Full { max: TUNNELS_MAX })
    }

    fn hostname(&self, node: NodeId) -> String {
        self.store.read().node(node).map_or_else(|| node.to_string(), |node| node.description.hostname.clone())
    }

    /// Checks and logs a tunnel request. Returns the node that runs the target task, and what that
    /// node must know of the user.
    fn admit(&self, start: &pb::TunnelStart, manager: NodeId) -> Result<(NodeId, pb::TunnelGuest), AccessError> {
        let task = TaskId::from_bytes(&start.task)?;
        let found = {
            let state = self.store.read();
            state.task(task).and_then(|task| Some((task.node?, state.service(task.service)?.spec.name.to_string())))
        };
        let one_off = self.store.one_off(task).filter(|one_off| one_off.user.as_ref() == Some(&start.user));
        let found = found.or(one_off.map(|one_off| (one_off.node, one_off.service.spec.name.to_string())));
        let (node, service) = found.ok_or_else(|| AccessError::NoTask { word: task.to_string() })?;
        // Unlike a token, a user belongs to one machine.
        let place =
            if start.user.starts_with("token:") { String::new() } else { format!("@{}", self.hostname(manager)) };
        let user = format!("{}{place}", shorten(&start.user, NAME_BYTES_MAX));
        let purpose = shorten(&start.purpose, NAME_BYTES_MAX);
        tracing::info!(?user, ?purpose, manager.id = %manager, service, task.id = %task, node.id = %node, "a user connects to a task");
        let denies_privileges = denies_privileges(&self.store.read());
        Ok((node, pb::TunnelGuest { task: task.to_bytes(), user, denies_privileges, peer: String::new() }))
    }

    fn unreached(&self, node: NodeId, failure: NodeFailure) -> AccessError {
        AccessError::Node { node: self.hostname(node), failure }
    }

    /// Tells the nodes whose tasks follow their secrets and configs of each change, until the manager stops.
    pub async fn announce_files(self) {
        let mut subscription = self.store.subscribe_to(Topics { objects: true, ..Topics::NONE });
        let mut calls = FuturesUnordered::new();
        loop {
            let changed = tokio::select! {
                () = self.stop.cancelled() => return,
                Some(_) = calls.next() => continue,
                changed = subscription.changed() => changed,
            };
            let Some(notice) = file_changes(&changed) else { continue };
            let linked = self.links.linked();
            for node in file_followers(&self.store.read()).into_iter().filter(|node| linked.contains_key(node)) {
                let notice = notice.clone();
                // The call fails only with its link, and the node then asks for all files again.
                calls.push(self.links.ask(
                    node,
                    Duration::MAX,
                    |mut it| async move { it.note_file_changes(notice).await },
                ));
            }
        }
    }
}

/// Returns the parts for the node's end of a tunnel. The node notices if they end early.
fn to_node(first: pb::TunnelPart, rest: Parts) -> impl Stream<Item = pb::TunnelPart> + Send {
    stream::once(ready(first)).chain(tokio_stream::StreamExt::map_while(rest, Result::ok))
}

/// Relays the data from one end of a tunnel. If the input ends before the data is complete, the
/// returned stream ends with an error.
fn relayed<S>(parts: S, stop: &CancellationToken) -> Replies<pb::TunnelPart>
where
    S: Stream<Item = Result<pb::TunnelPart, Status>> + Send + 'static,
{
    let parts = parts.take_until(stop.clone().cancelled_owned()).boxed();
    let relaying = stream::unfold(Some((parts, false)), |state| async move {
        let (mut parts, is_complete) = state?;
        match parts.next().await {
            Some(Ok(part)) => {
                let is_complete = is_complete || part.end;
                Some((Ok(part), Some((parts, is_complete))))
            }
            _ if is_complete => None,
            _ => Some((Err(Status::from(AccessError::Broken)), None)),
        }
    });
    relaying.boxed()
}

#[tonic::async_trait]
impl TaskAccess for TaskAccessService {
    type GetTaskFilesStream = Replies<pb::TaskFile>;
    type CopyImageStream = Replies<pb::TunnelPart>;

    async fn get_task_files(
        &self,
        request: Request<pb::TaskFilesRequest>,
    ) -> Result<Response<Self::GetTaskFilesStream>, Status> {
        let (node, request) = (self.store.calling_node(&request)?, request.into_inner());
        let task = TaskId::from_bytes(&request.task).map_err(AccessError::Id)?;
        if self.store.one_off(task).is_some_and(|it| it.user.is_none()) {
            return Err(AccessError::NotOnNode { task }.into());
        }
        let files = self.access.own_task(node, task)?.files(&self.store.read(), request.only_followed)?;
        Ok(Response::new(stream::iter(files).map(|file| file.map_err(Status::from)).boxed()))
    }

    async fn get_registry_login(
        &self,
        request: Request<pb::TaskLoginRequest>,
    ) -> Result<Response<pb::TaskLoginReply>, Status> {
        let (node, request) = (self.store.calling_node(&request)?, request.into_inner());
        let task = TaskId::from_bytes(&request.task).map_err(AccessError::Id)?;
        let login = self.access.own_task(node, task)?.login(&request.registry);
        Ok(Response::new(pb::TaskLoginReply { login }))
    }

    async fn list_image_sources(&self, request: Request<pb::TaskImage>) -> Result<Response<pb::ImageSources>, Status> {
        Ok(Response::new(self.access.image_sources(self.store.calling_node(&request)?, request.get_ref())?))
    }

    async fn copy_image(&self, request: Request<Parts>) -> Result<Response<Self::CopyImageStream>, Status> {
        let node = self.store.calling_node(&request)?;
        self.access.open_copy(node, request.into_inner()).await
    }

    async fn set_attachment(
        &self,
        request: Request<pb::AttachmentRequest>,
    ) -> Result<Response<pb::AttachmentReply>, Status> {
        let node = self.store.calling_node(&request)?;
        self.attachments
            .lock()
            .admit(node, sys::now(), ATTACHMENT_PRICE)
            .then_some(())
            .ok_or(AccessError::TooFrequent)?;
        let wanted = super::attachment::attachment(&self.store.read(), request.into_inner())?;
        self.access.admit_attachment(node, &wanted)?;
        let changes = vec![Change::SetAttachment(node, Box::new(wanted.clone()))];
        self.store.propose(Transaction { changes, at: sys::now() }).await.map_err(AccessError::Write)?;
        let state = self.store.read();
        let mut stored = state.node(node).into_iter().flat_map(|node| &node.status.containers);
        let endpoint =
            stored.find(|it| (&it.id, it.network) == (&wanted.id, wanted.network)).map(|it| pb::NetworkEndpoint {
                network_id: it.network.to_bytes(),
                task_id: it.key(node).to_be_bytes().to_vec(),
                addresses: it.addresses.iter().map(|given| given.address.addr().to_string()).collect(),
                ..Default::default()
            });
        Ok(Response::new(pb::AttachmentReply { endpoint }))
    }

    async fn report_load(&self, request: Request<pb::LoadReport>) -> Result<Response<pb::Empty>, Status> {
        self.store.record_load(self.store.calling_node(&request)?, request.get_ref(), sys::now());
        Ok(Response::new(pb::Empty {}))
    }

    async fn report_slow_start(&self, request: Request<pb::SlowStart>) -> Result<Response<pb::Empty>, Status> {
        self.store.record_slow_start(self.store.calling_node(&request)?, request.get_ref());
        Ok(Response::new(pb::Empty {}))
    }
}

#[tonic::async_trait]
impl SecretImport for AccessService {
    async fn import_secret(
        &self,
        request: Request<pb::ImportSecretRequest>,
    ) -> Result<Response<pb::ImportSecretReply>, Status> {
        let (node, id) = (self.store.calling_node(&request)?, ObjectId::new(sys::random_id()));
        let store = self.store.for_call(&request)?;
        let secret = shorten(&request.get_ref().name, NAME_BYTES_MAX).to_string();
        let changes = super::secret_import::changes(&self.store.read(), node, request.into_inner(), id)?;
        let is_created = !changes.is_empty();
        if is_created {
            store.propose(Transaction { changes, at: sys::now() }).await.map_err(AccessError::Write)?;
            tracing::info!(secret, node.id = %node, "a node has imported a secret");
        }
        Ok(Response::new(pb::ImportSecretReply { is_created }))
    }
}

#[tonic::async_trait]
impl Tunnels for AccessService {
    type OpenTunnelStream = Replies<pb::TunnelPart>;
    type CreateOneOffStream = Replies<pb::TunnelTarget>;

    async fn create_one_off(
        &self,
        request: Request<pb::OneOffRequest>,
    ) -> Result<Response<Self::CreateOneOffStream>, Status> {
        self.store.require_manager(&request)?;
        let user = request.extensions().get::<ApiUser>().map(|user| user.name.clone()).unwrap_or_default();
        self.open_one_off(request.into_inner(), user).await.map(Response::new)
    }

    async fn get_tunnel_target(&self, request: Request<pb::RefRequest>) -> Result<Response<pb::TunnelTarget>, Status> {
        self.store.require_manager(&request)?;
        let word = &request.get_ref().r#ref;
        let service = self.store.read().service_by_name(word.split('.').next().unwrap_or_default()).map(|it| it.id);
        let _awake = self.waker.wake(service).await;
        let task = target(&self.store.read(), word)?;
        Ok(Response::new(pb::TunnelTarget { task: task.to_bytes() }))
    }

    async fn get_network_report(
        &self,
        request: Request<pb::NetworkReportRequest>,
    ) -> Result<Response<pb::NetworkReport>, Status> {
        self.store.require_manager(&request)?;
        let node = NodeId::from_bytes(&request.get_ref().node).map_err(AccessError::Id)?;
        let asking = self
            .links
            .ask(node, NETWORK_REPORT_TIME_MAX, |mut it| async move { it.examine_network(pb::Empty {}).await });
        Ok(Response::new(asking.await.map_err(|failure| self.unreached(node, failure))?))
    }

    async fn test_ports(&self, request: Request<pb::PortTest>) -> Result<Response<pb::PortTestReply>, Status> {
        self.store.require_manager(&request)?;
        let (node, test) =
            (NodeId::from_bytes(&request.get_ref().node).map_err(AccessError::Id)?, request.into_inner());
        let asking = self.links.ask(node, NETWORK_REPORT_TIME_MAX, |mut it| async move { it.test_ports(test).await });
        Ok(Response::new(asking.await.map_err(|failure| self.unreached(node, failure))?))
    }

    async fn open_tunnel(&self, request: Request<Parts>) -> Result<Response<Self::OpenTunnelStream>, Status> {
        self.store.require_manager(&request)?;
        let manager = match (Caller::of(request.extensions()), ForwardedBy::of(request.extensions())) {
            (Caller::Node(caller), _) => caller.node,
            (_, via) => via.map_or(self.own, |via| via.0),
        };
        let permit = self.take_permit()?;
        let user = request.extensions().get::<ApiUser>().cloned();
        let mut from_user = request.into_inner();
        let mut start = from_user.message().await?.and_then(|part| part.start).ok_or(AccessError::NoStart)?;
        if let Some(user) = &user {
            start.user.clone_from(&user.name);
        }
        let (node, mut guest) = self.admit(&start, manager)?;
        if let Some(user) = user {
            guest.denies_privileges |= !user.is_admin;
            guest.peer = user.peer;
        }
        let service = TaskId::from_bytes(&guest.task).ok().and_then(|id| Some(self.store.read().task(id)?.service));
        let awake = service.and_then(|service| self.waker.keep_awake(service));
        let parts = to_node(pb::TunnelPart { guest: Some(Box::new(guest)), ..Default::default() }, from_user);
        let asking = self.links.ask(node, TUNNEL_ACCEPT_TIME_MAX, |mut it| async move { it.serve_guest(parts).await });
        let from_node = asking.await.map_err(|failure| self.unreached(node, failure))?;
        // Move the permit into the stream, so that it is held until the user's call ends.
        let parts = relayed(from_node, &self.stop).inspect(move |_| {
            let _held = (&permit, &awake);
        });
        Ok(Response::new(parts.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(data: &[u8], end: bool) -> pb::TunnelPart {
        pb::TunnelPart { data: data.to_vec(), end, ..pb::TunnelPart::default() }
    }

    #[tokio::test]
    async fn truncated_tunnel_stream_ends_with_an_error() {
        let stop = CancellationToken::new();
        let successes = |parts: Vec<Result<pb::TunnelPart, Status>>| {
            relayed(stream::iter(parts), &stop).map(|part| part.is_ok()).collect::<Vec<_>>()
        };
        let (data, end, lost) = (|| Ok(part(b"a", false)), || Ok(part(b"", true)), || Err(Status::unknown("lost")));
        assert_eq!(successes(vec![data(), end()]).await, [true, true]);
        assert_eq!(successes(vec![end(), lost()]).await, [true]);
        assert_eq!(successes(vec![data()]).await, [true, false]);
        assert_eq!(successes(vec![data(), lost(), end()]).await, [true, false]);
        stop.cancel();
        assert_eq!(successes(vec![data(), end()]).await, [false]);
    }
}
