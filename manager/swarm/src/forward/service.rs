//! Passes each call to this manager's own services, or forwards the call to the leader.

pub mod limiter;
mod new_fields;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::request::Parts;
use http::{Request, Response, Uri, Version};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use skep_proto::model::NodeRole;
use skep_proto::model::rights::TASK_HEADER;
use skep_proto::new_fields::NewFields;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use super::body::{AttemptBody, ReplayBody, ResponseRelay, WhileLeading};
use super::client::{LeaderConnections, SendOutcome};
use super::error::{ForwardError, stale_leader};
use super::headers::{CALLER, NOT_LEADING, RequestOrigin, refusal};
use super::policy::{
    CallRoute, LeaderTarget, allows_stale_read, check_caller, is_read_only, is_small, needs_leader,
    needs_linearizable_read, route,
};
use super::quorum::QuorumStatus;
use limiter::RequestLimiter;
use skep_manager_state::caller::{Caller, CertifiedNode, PeerAddress};
use skep_manager_state::group::Reachability;
use skep_manager_state::limits::{JOIN_BYTES_MAX, JOIN_TIME_MAX};
use skep_manager_state::net::{Dialer, RequestHandler};
use skep_manager_state::store::{ProposeError, Store};

/// Maximum time that a call waits for a leader. Two or three elections fit into this time.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);
/// Delay before another attempt if the leader did not answer, or if the state does not contain the
/// leader yet.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for late responses from the former leader after an election. A short time is
/// enough: if the former leader is alive, it learns of the election at about the same time and ends
/// its calls.
const LATE_ANSWER_TIME_MAX: Duration = Duration::from_millis(300);
/// Maximum number of attempts for a read-only call that loses its connection to the leader.
const LOSSES_MAX: u32 = 3;

/// The dependencies that this manager needs to find and reach the leader.
#[derive(Clone, Debug)]
pub struct ForwardContext {
    /// The store. The cluster state in it contains the managers and their addresses.
    pub store: Store,
    /// This manager's Raft id.
    pub own: u64,
    /// Raft id of the leader, if known. When this manager wins an election, its id appears here
    /// only after it has applied all log entries of earlier terms.
    pub leader: watch::Receiver<Option<u64>>,
    /// The managers that Raft can reach.
    pub reachable: Reachability,
    /// Connects to other managers with this node's certificate.
    pub dialer: Dialer,
}

/// Middleware that sees every call to a manager before the manager's services do.
#[derive(Clone, Debug)]
pub struct Forward<S> {
    forwarder: Arc<Forwarder>,
    services: S,
}

#[derive(Debug)]
struct Forwarder {
    context: ForwardContext,
    /// Limits how many small requests from nodes are read at the same time.
    limiter: RequestLimiter,
    connections: LeaderConnections,
    stop: CancellationToken,
}

/// Receives the calls on the daemon's socket. Only the administrator of this machine can use that
/// socket.
#[derive(Clone, Debug)]
pub struct LocalCalls<S>(Forward<S>);

impl<S> LocalCalls<S> {
    /// Returns the Raft id of the leader, while this manager is in contact with one.
    #[must_use]
    pub fn leader(&self) -> watch::Receiver<Option<u64>> {
        self.0.forwarder.context.leader.clone()
    }

    /// Returns the store of this manager.
    pub fn store(&self) -> &Store {
        &self.0.forwarder.context.store
    }
}

/// The future that returns the response of a call.
type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<S: RequestHandler> Forward<S> {
    /// Creates a forwarder in front of `services`. The connections run in `tasks` and end when
    /// `stop` is cancelled.
    #[must_use]
    pub fn new(services: S, context: ForwardContext, tasks: TaskTracker, stop: CancellationToken) -> Self {
        let connections = LeaderConnections::new(context.dialer.clone(), tasks, stop.clone());
        Self {
            forwarder: Arc::new(Forwarder { context, limiter: RequestLimiter::default(), connections, stop }),
            services,
        }
    }

    /// Opens new connections to the leader, because this node has a new certificate.
    pub fn reconnect(&self) {
        self.forwarder.connections.reconnect();
    }

    /// Returns a clone of this service that handles the calls on the daemon's local socket.
    #[must_use]
    pub fn local(&self) -> LocalCalls<S> {
        LocalCalls(self.clone())
    }
}

impl<S: RequestHandler> Service<Request<Body>> for Forward<S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let (forwarder, services) = (Arc::clone(&self.forwarder), self.services.clone());
        Box::pin(async move { Ok(forwarder.answer(services, request).await.unwrap_or_else(refusal)) })
    }
}

impl<S: RequestHandler> Service<Request<Body>> for LocalCalls<S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        request.extensions_mut().insert(Caller::Local);
        request.extensions_mut().remove::<PeerAddress>();
        self.0.call(request)
    }
}

async fn serve<S: RequestHandler>(services: S, request: Request<Body>) -> Response<Body> {
    services.oneshot(request).await.unwrap_or_else(|never| match never {})
}

async fn read_whole(body: Body, max: usize) -> Result<Bytes, ForwardError> {
    match Limited::new(body, max).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(ForwardError::TooLarge { max }),
        Err(_) => Err(ForwardError::Broken),
    }
}

impl Forwarder {
    async fn answer<S: RequestHandler>(
        &self,
        services: S,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, ForwardError> {
        let (caller, peer) = (Caller::of(request.extensions()), PeerAddress::of(request.extensions()));
        // The guard decides on the calls that a node makes for the API socket of a task.
        if !(matches!(caller, Caller::Node(_)) && request.headers().contains_key(TASK_HEADER)) {
            check_caller(caller, request.uri().path())?;
        }
        let origin = RequestOrigin::of(caller, peer, request.headers_mut())?;
        // Store the original caller of a forwarded request. A direct request already has the right
        // caller in its extensions.
        if origin.is_forwarded() {
            origin.write_to(request.extensions_mut());
        }
        if is_small(request.uri().path()) {
            let (head, body) = request.into_parts();
            request = Request::from_parts(head, self.collect(caller, body).await?);
        }
        if needs_leader(request.uri().path()) {
            let (head, body) = request.into_parts();
            let body = new_fields::check(&self.context.store, NewFields::of_call(head.uri.path()), body).await?;
            // Box the call. Otherwise, each nested future would contain a copy of it.
            let call = Box::new(LeaderCall { forwarder: self, origin, head, body: ReplayBody::new(body) });
            return call.run(services).await;
        }
        self.admit(&origin)?;
        Ok(serve(services, request).await)
    }

    /// Checks that the sender of a forwarded request is still a manager. Direct requests skip the
    /// check, so they do not lock the state.
    fn admit(&self, origin: &RequestOrigin) -> Result<(), ForwardError> {
        if origin.is_forwarded() { Ok(origin.admit(&self.context.store.read())?) } else { Ok(()) }
    }

    /// Reads the whole body of a small request. The request is passed on only after it is complete.
    async fn collect(&self, caller: Caller, body: Body) -> Result<Body, ForwardError> {
        // Managers are exempt from the per-node limit, because they forward requests for many
        // nodes. A manager with an expired certificate is not exempt, because it sends only its own
        // requests.
        let node = match caller {
            Caller::Node(CertifiedNode { node, role: NodeRole::Worker, .. })
            | Caller::Expired(CertifiedNode { node, .. }) => Some(node),
            _ => None,
        };
        let collecting = async {
            let _permit = if let Some(node) = node { self.limiter.admit(node).await } else { None };
            read_whole(body, JOIN_BYTES_MAX).await
        };
        let late = |_| ForwardError::Unfinished { limit: JOIN_TIME_MAX };
        Ok(Body::new(Full::new(timeout(JOIN_TIME_MAX, collecting).await.map_err(late)??)))
    }

    /// Waits until the manager with this Raft id is no longer the known leader.
    async fn until_not_leading(&self, raft_id: u64) {
        let mut leader = self.context.leader.clone();
        let _ = leader.wait_for(|seen| *seen != Some(raft_id)).await;
    }

    /// Waits until another manager has replaced the leader `raft_id`. Then waits
    /// [`LATE_ANSWER_TIME_MAX`] longer, for late responses.
    async fn until_replaced(&self, raft_id: u64) {
        let mut leader = self.context.leader.clone();
        if leader.wait_for(|seen| seen.is_some_and(|id| id != raft_id)).await.is_err() {
            // The channel is closed because this manager is stopping.
            self.stop.cancelled().await;
        }
        sleep(LATE_ANSWER_TIME_MAX).await;
    }
}

/// A call that only the leader can answer.
struct LeaderCall<'a> {
    forwarder: &'a Forwarder,
    origin: RequestOrigin,
    head: Parts,
    body: ReplayBody,
}

/// The result of forwarding a call.
enum ForwardOutcome {
    Answered(Response<Body>),
    /// The call was certainly not executed.
    NotRun(ForwardError),
    /// The connection to the leader was lost. The call may have been executed.
    Lost,
}

impl LeaderCall<'_> {
    async fn run<S: RequestHandler>(self: Box<Self>, services: S) -> Result<Response<Body>, ForwardError> {
        let mut losses = 0;
        let mut deadline = Instant::now() + LEADER_WAIT_MAX;
        loop {
            let route = match self.route(deadline).await {
                Err(ForwardError::NoLeader(_)) if allows_stale_read(self.head.uri.path()) => {
                    return self.serve_locally(services).await;
                }
                route => route?,
            };
            if self.forwarder.context.store.awaits_rise() {
                self.wait_for_retry(self.forwarder.context.own, deadline, ForwardError::OldLevel).await?;
                continue;
            }
            let target = match route {
                CallRoute::Forward(target) => target,
                CallRoute::Decline(leader) => return Err(ForwardError::NotLeading { leader }),
                CallRoute::Serve => match self.confirm_leadership().await {
                    Ok(()) => return self.serve_while_leading(services).await,
                    Err(error) => {
                        self.wait_for_retry(self.forwarder.context.own, deadline, error).await?;
                        continue;
                    }
                },
            };
            // Box this large future, so that local calls do not allocate memory for it.
            let error = match Box::pin(self.forward(&target)).await {
                ForwardOutcome::Answered(response) => return Ok(response),
                ForwardOutcome::NotRun(error) => error,
                ForwardOutcome::Lost if !is_read_only(self.head.uri.path()) => {
                    return Err(ForwardError::OutcomeUnknown { leader: target.name });
                }
                ForwardOutcome::Lost => {
                    losses += 1;
                    deadline = Instant::now() + if losses < LOSSES_MAX { LEADER_WAIT_MAX } else { Duration::ZERO };
                    ForwardError::LeaderLost { leader: target.name }
                }
            };
            tracing::debug!(%error, path = self.head.uri.path(), "the leader did not answer a call");
            self.wait_for_retry(target.raft_id, deadline, error).await?;
        }
    }

    /// Confirms that this manager is still the leader and has all acknowledged changes. If the
    /// confirmation fails, the call was certainly not executed.
    async fn confirm_leadership(&self) -> Result<(), ForwardError> {
        if !needs_linearizable_read(self.head.uri.path()) {
            return Ok(());
        }
        match self.forwarder.context.store.barrier().await {
            Err(ProposeError::NotLeader) => Err(self.no_leader()),
            sure => sure.map(drop).map_err(ForwardError::LeadershipUnconfirmed),
        }
    }

    /// Waits until the leader is known, and returns what to do with the call.
    async fn route(&self, deadline: Instant) -> Result<CallRoute, ForwardError> {
        let ForwardContext { store, own, leader, .. } = &self.forwarder.context;
        // If this manager is the leader, it needs no address lookup and can skip the state lock.
        if *leader.borrow() == Some(*own) {
            return Ok(CallRoute::Serve);
        }
        let mut leader = leader.clone();
        loop {
            let known = *leader.borrow_and_update();
            if let Some(route) = route(*own, known, self.origin.is_forwarded(), &store.read()) {
                return Ok(route);
            }
            tokio::select! {
                () = self.forwarder.stop.cancelled() => return Err(ForwardError::Stopping),
                () = sleep_until(deadline) => return Err(self.no_leader()),
                () = sleep(RECHECK_DELAY) => {}
                told = leader.changed() => if told.is_err() { return Err(ForwardError::Stopping) },
            }
        }
    }

    fn no_leader(&self) -> ForwardError {
        let ForwardContext { store, reachable, .. } = &self.forwarder.context;
        if self.origin.is_forwarded() {
            return ForwardError::NotLeading { leader: 0 };
        }
        let (trust_mismatch, behind) = (store.has_trust_mismatch(), store.managers_with_outdated_root());
        let status = QuorumStatus::new(&store.read(), &reachable.borrow());
        ForwardError::NoLeader(status.trust_mismatch(trust_mismatch, &behind).cut_off(store.is_cut_off()))
    }

    /// Waits a moment before the call is sent again. Returns the error if the deadline has passed.
    async fn wait_for_retry(&self, asked: u64, deadline: Instant, error: ForwardError) -> Result<(), ForwardError> {
        if Instant::now() >= deadline {
            return Err(error);
        }
        tokio::select! {
            () = self.forwarder.stop.cancelled() => Err(ForwardError::Stopping),
            () = self.forwarder.until_not_leading(asked) => Ok(()),
            () = sleep(RECHECK_DELAY) => Ok(()),
        }
    }

    /// Passes the call to this manager's own services, even if this manager is not the leader.
    async fn serve_locally<S: RequestHandler>(self: Box<Self>, services: S) -> Result<Response<Body>, ForwardError> {
        self.forwarder.admit(&self.origin)?;
        let body = self.body.into_body().ok_or_else(|| stale_leader("this manager"))?;
        Ok(serve(services, Request::from_parts(self.head, body)).await)
    }

    /// Passes the call to this manager's own services. The response ends if this manager loses
    /// leadership.
    async fn serve_while_leading<S: RequestHandler>(
        self: Box<Self>,
        services: S,
    ) -> Result<Response<Body>, ForwardError> {
        let (own, mut leader) = (self.forwarder.context.own, self.forwarder.context.leader.clone());
        let response = self.serve_locally(services).await?;
        let lost = async move {
            let _ = leader.wait_for(|seen| *seen != Some(own)).await;
        };
        Ok(response.map(|body| Body::new(WhileLeading::new(body, lost))))
    }

    async fn forward(&self, target: &LeaderTarget) -> ForwardOutcome {
        let Some(body) = self.body.attempt() else { return ForwardOutcome::NotRun(stale_leader(&target.name)) };
        let mut connection = tokio::select! {
            connection = self.forwarder.connections.connection(target) => match connection {
                Ok(connection) => connection,
                Err(error) => return ForwardOutcome::NotRun(error),
            },
            () = self.forwarder.until_not_leading(target.raft_id) => return ForwardOutcome::NotRun(stale_leader(&target.name)),
        };
        let sent = tokio::select! {
            sent = connection.send(self.request(body)) => sent,
            () = self.forwarder.until_replaced(target.raft_id) => SendOutcome::Lost,
        };
        match sent {
            SendOutcome::Answered(response) if response.headers().contains_key(NOT_LEADING) => {
                ForwardOutcome::NotRun(stale_leader(&target.name))
            }
            SendOutcome::Answered(response) => {
                self.body.stop_storing();
                ForwardOutcome::Answered(
                    response.map(|body| Body::new(ResponseRelay::new(target.name.clone(), body, connection))),
                )
            }
            SendOutcome::NotSent => ForwardOutcome::NotRun(stale_leader(&target.name)),
            SendOutcome::Lost => ForwardOutcome::Lost,
        }
    }

    /// Builds the request that is sent to the leader.
    fn request(&self, body: AttemptBody) -> Request<AttemptBody> {
        let mut request = Request::new(body);
        let path = self.head.uri.path_and_query().map_or("/", |path| path.as_str());
        let uri = Uri::builder()
            .scheme("http")
            .authority(skep_manager_state::caller::MANAGER_OU)
            .path_and_query(path)
            .build();
        *request.uri_mut() = uri.expect("the path was that of a request");
        *request.method_mut() = self.head.method.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.head.headers.clone();
        request.headers_mut().remove(HOST);
        request.headers_mut().insert(CALLER, self.origin.header());
        request
    }
}
