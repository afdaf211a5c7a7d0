//! Test managers that only forward calls. A test service replaces the real gRPC services and
//! records the calls.
#![expect(clippy::disallowed_methods, reason = "callers and services of the test run beside it")]

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use super::super::client::{NodeCredentials, TIME_LIMIT, channel};
use super::super::group::free_address;
use super::group::{FakeRaft, TestCluster};
use skep_manager_state::caller::{Caller, ForwardedBy, PeerAddress};
use skep_manager_state::net::{Dialer, Listener, TlsSlot, client_config, server_config};
use skep_manager_swarm::ca::NodeIdentity;
use skep_manager_swarm::forward::{Forward, ForwardContext};

/// Counts the calls that a service gets.
#[derive(Debug, Default)]
pub(super) struct CallCounter {
    total: AtomicUsize,
    open: AtomicUsize,
    changed: Notify,
}

impl CallCounter {
    /// Returns the number of calls that have reached the service.
    pub(super) fn total(&self) -> usize {
        self.total.load(Ordering::SeqCst)
    }

    /// Waits until the service has this number of open calls.
    pub(super) async fn wait_for_open(&self, count: usize) {
        let wait = async {
            loop {
                let changed = self.changed.notified();
                if self.open.load(Ordering::SeqCst) == count {
                    return;
                }
                changed.await;
            }
        };
        tokio::time::timeout(TIME_LIMIT, wait).await.expect("calls begin and end in time");
    }
}

/// A call that the service has not finished yet.
struct OpenCall(Arc<CallCounter>);

impl OpenCall {
    fn new(counter: &Arc<CallCounter>) -> Self {
        counter.total.fetch_add(1, Ordering::SeqCst);
        counter.open.fetch_add(1, Ordering::SeqCst);
        counter.changed.notify_waiters();
        Self(Arc::clone(counter))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::SeqCst);
        self.0.changed.notify_waiters();
    }
}

/// A test service that chooses its response by the method name of the call.
#[derive(Clone, Debug, Default)]
pub(super) struct EchoService(Arc<CallCounter>);

impl Service<Request<Body>> for EchoService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let open_call = OpenCall::new(&self.0);
        Box::pin(async move { Ok(respond(request, open_call).await) })
    }
}

async fn respond(request: Request<Body>, open_call: OpenCall) -> Response<Body> {
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    match method.as_str() {
        "GetEcho" => echo(request, open_call),
        "GetWho" | "Join" => report_caller(&request),
        "GetMuch" => large_response(open_call),
        "CreateRefused" => {
            let mut status = Status::failed_precondition("failed to create: a – dash");
            status.metadata_mut().insert("x-detail", "kept".parse().unwrap());
            status.into_http()
        }
        // Read the whole request, and never answer.
        "CreateHang" | "GetHang" => {
            let _ = request.into_body().collect().await;
            std::future::pending::<()>().await;
            drop(open_call);
            Response::default()
        }
        "WatchHang" => {
            let body = futures_util::stream::once(async move {
                std::future::pending::<()>().await;
                drop(open_call);
                Ok::<_, Status>(Frame::data(Bytes::new()))
            });
            Response::new(Body::new(StreamBody::new(body)))
        }
        other => panic!("no test asks for {other}"),
    }
}

/// Sends each frame back as soon as it arrives. Sends trailers at the end.
fn echo(request: Request<Body>, open_call: OpenCall) -> Response<Body> {
    let (out, frames) = mpsc::channel(1);
    let mut body = request.into_body();
    tokio::spawn(async move {
        while let Some(Ok(frame)) = body.frame().await {
            if out.send(Ok::<_, Status>(frame)).await.is_err() {
                return;
            }
        }
        let trailers = [("grpc-status", "0"), ("x-trailer", "kept")].map(|(name, value)| {
            (name.parse::<http::HeaderName>().unwrap(), value.parse::<http::HeaderValue>().unwrap())
        });
        let _ = out.send(Ok(Frame::trailers(HeaderMap::from_iter(trailers)))).await;
        drop(open_call);
    });
    let mut response = Response::new(Body::new(StreamBody::new(ReceiverStream::new(frames))));
    response.headers_mut().insert("x-header", "kept".parse().unwrap());
    response
}

fn report_caller(request: &Request<Body>) -> Response<Body> {
    let extensions = request.extensions();
    let (caller, via) = (Caller::of(extensions), ForwardedBy::of(extensions));
    let peer = PeerAddress::of(extensions).map(|peer| peer.0.ip());
    let leaked = request.headers().contains_key("skep-caller");
    let mut response = Response::new(Body::empty());
    let text = format!("{caller:?} {via:?} {peer:?} {leaked}");
    response.headers_mut().insert("x-caller", text.parse().unwrap());
    response
}

/// Returns a response that is larger than all flow control windows.
fn large_response(open_call: OpenCall) -> Response<Body> {
    let chunk = Bytes::from(vec![7; 16 << 10]);
    let chunks = futures_util::stream::iter((0..1024).map(move |_| {
        let _ = &open_call;
        Ok::<_, Status>(Frame::data(chunk.clone()))
    }));
    Response::new(Body::new(StreamBody::new(chunks)))
}

/// A manager with real forwarding and a test service.
pub(super) struct ForwardingManager {
    pub(super) raft: FakeRaft,
    pub(super) identity: NodeIdentity,
    pub(super) address: SocketAddr,
    pub(super) calls: Forward<EchoService>,
    pub(super) counter: Arc<CallCounter>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

pub(super) struct ForwardingGroup {
    pub(super) cluster: TestCluster,
    pub(super) managers: Vec<ForwardingManager>,
}

impl ForwardingGroup {
    /// Starts this number of managers. Their Raft ids start at 1, and the first manager is the
    /// leader.
    pub(super) async fn new(count: u64) -> Self {
        let cluster = TestCluster::new().await;
        let mut managers = Vec::new();
        for id in 1..=count {
            let manager = ForwardingManager::start(&cluster, id, cluster.identity(id).await).await;
            cluster.set_address(manager.identity.node, id, manager.address).await;
            managers.push(manager);
        }
        Self { cluster, managers }
    }

    pub(super) fn manager(&self, id: u64) -> &ForwardingManager {
        self.managers.iter().find(|manager| manager.raft.id == id).unwrap()
    }

    pub(super) fn set_leader(&self, leader: Option<u64>) {
        for manager in &self.managers {
            manager.raft.set_leader(leader);
        }
    }

    /// Makes a call on the local socket of this manager.
    pub(super) async fn local(&self, id: u64, method: &str) -> Response<Body> {
        self.manager(id).calls.local().oneshot(call(method, Body::empty())).await.unwrap()
    }

    /// Makes a call over TCP.
    pub(super) async fn remote(
        &self,
        id: u64,
        credentials: Option<&NodeCredentials>,
        request: Request<Body>,
    ) -> Response<Body> {
        let channel = channel(self.manager(id).address, &self.cluster.root, credentials).await;
        channel.oneshot(request).await.unwrap()
    }
}

impl ForwardingManager {
    pub(super) async fn start(cluster: &TestCluster, id: u64, identity: NodeIdentity) -> Self {
        let NodeIdentity { certificate, key, root, .. } = &identity;
        let (stop, tasks, raft) = (CancellationToken::new(), TaskTracker::new(), FakeRaft::new(id, Some(1)));
        let context = ForwardContext {
            store: cluster.store.clone(),
            own: id,
            leader: raft.leader.subscribe(),
            reachable: raft.reachable.subscribe(),
            dialer: Dialer::new(client_config(certificate, key, root).unwrap()),
        };
        let echo = EchoService::default();
        let counter = Arc::clone(&echo.0);
        let calls = Forward::new(echo, context, tasks.clone(), stop.clone());
        let tls = TlsSlot::new(server_config(certificate, key, root).unwrap());
        // Use `free_address`, so that no other test gets this port after the manager is killed.
        let listener = Listener::bind(free_address(), tls, calls.clone()).await.unwrap();
        let address = listener.address();
        tasks.spawn(listener.run(stop.clone()));
        Self { raft, identity, address, calls, counter, stop, tasks }
    }

    /// Stops the manager as if its process had ended: the port closes and all connections break.
    pub(super) async fn kill(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Returns a call that only the leader can answer.
pub(super) fn call(method: &str, body: Body) -> Request<Body> {
    call_to("Control", method, body)
}

/// Returns a request that needs no authorization. The test service answers it with the caller's
/// identity, as it does for `GetWho`.
pub(super) fn public_call() -> Request<Body> {
    call_to("Ca", "Join", Body::empty())
}

fn call_to(service: &str, method: &str, body: Body) -> Request<Body> {
    let uri = format!("http://manager/skep.v1.{service}/{method}");
    let request = Request::builder().method("POST").uri(uri).header("te", "trailers");
    request.header("content-type", "application/grpc").body(body).unwrap()
}

/// Returns the gRPC status of a response that has no body.
pub(super) fn status(response: &Response<Body>) -> Status {
    Status::from_header_map(response.headers()).expect("an answer that is a status")
}

/// Returns the status at the end of a response.
pub(super) async fn final_status(response: Response<Body>) -> Status {
    let body = tokio::time::timeout(TIME_LIMIT, response.into_body().collect()).await.expect("an end in time").unwrap();
    Status::from_header_map(body.trailers().expect("trailers")).expect("a status in the trailers")
}

/// Returns the caller that the service reported in its answer to `GetWho`.
pub(super) fn reported_caller(response: &Response<Body>) -> String {
    response.headers().get("x-caller").map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default()
}
