//! Serves Docker's API and gRPC to the programs of one task.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Request};
use http_body_util::Limited;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_docker::{CallMetadata, DockerApi, LimitedClient};
use skep_proto::model::TaskId;
use skep_proto::model::rights::TASK_HEADER;
use skep_proto::pb::{control_server, rights_server, volumes_server};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::deadline::with_deadline;
use crate::gate::{ResponseFuture, is_call_of, refuse};
use crate::grpc::authority::AnyAuthority;
use crate::grpc::public::{PublicApi, StandardServices};
use crate::socket::{serve_clients, speaks_http2};

/// Maximum number of connections of one task. Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 128;
/// Maximum size of a gRPC request in bytes. A larger request is refused.
const REQUEST_BYTES_MAX: usize = 8 << 10;

/// Time for which a new connection waits for a leader. Then its calls fail with an explanation.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);

/// The gRPC services for users. All others would give the task the rights of its node.
const SERVICES: [&str; 3] = [control_server::SERVICE_NAME, volumes_server::SERVICE_NAME, rights_server::SERVICE_NAME];

/// Answers the clients of one task's socket.
#[derive(Clone)]
pub(super) struct TaskClients {
    pub task: TaskId,
    pub api: watch::Receiver<Option<DockerApi>>,
    pub leader: watch::Receiver<Option<Channel>>,
}

impl TaskClients {
    /// Serves clients. Dropping the future ends their connections.
    pub(super) async fn accept(self, listener: UnixListener) {
        serve_clients(listener, CONNECTIONS_MAX, move |stream| self.clone().serve(stream)).await;
    }

    /// Serves one connection until the channel to the leader changes. So no call waits for a
    /// manager that hangs.
    async fn serve(self, stream: UnixStream) {
        let Self { task, mut api, mut leader } = self;
        let Some(api) = api.wait_for(Option::is_some).await.ok().and_then(|api| api.clone()) else { return };
        drop(timeout(LEADER_WAIT_MAX, leader.wait_for(Option::is_some)).await);
        let channel = leader.borrow_and_update().clone();
        let metadata = CallMetadata::default().with(TASK_HEADER, &task.to_string());
        let serving = async {
            if speaks_http2(&stream).await {
                let standard = StandardServices::new(watch::channel(channel.is_some()).1);
                let inner = move |request| pass_on(channel.clone(), metadata.clone(), request);
                serve_grpc(stream, PublicApi { inner: Arc::new(inner), standard }).await;
            } else {
                api.serve_limited(stream, LimitedClient::read_only(Arc::new(move || channel.clone()), metadata)).await;
            }
        };
        tokio::select! {
            () = serving => {}
            _ = leader.changed() => {}
        }
    }
}

async fn serve_grpc(stream: UnixStream, api: PublicApi) {
    let answer = move |request: Request<Incoming>| {
        with_deadline(request.map(|body| Body::new(Limited::new(body, REQUEST_BYTES_MAX))), |request| api.call(request))
    };
    let (reader, writer) = stream.into_split();
    let stream = TokioIo::new(tokio::io::join(AnyAuthority::new(reader), writer));
    // Ignore errors: they concern only this client.
    let _ = http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service_fn(answer)).await;
}

/// Sends a call to the leader in the name of the task, without any metadata of the client.
fn pass_on(channel: Option<Channel>, metadata: CallMetadata, mut request: Request<Body>) -> ResponseFuture {
    if !SERVICES.iter().any(|service| is_call_of(service, request.uri().path())) {
        return refuse(Status::permission_denied(
            "failed to accept the call: the API socket of a task can only read the swarm; use the node's own socket",
        ));
    }
    let headers = [(CONTENT_TYPE, "application/grpc"), (TE, "trailers")].into_iter();
    *request.headers_mut() = headers.map(|(name, value)| (name, HeaderValue::from_static(value))).collect();
    Box::pin(async move {
        let reply = async { metadata.on(channel?).oneshot(request).await.ok() }.await;
        let unconnected = "failed to ask the managers: this node has no connection to them; try again later";
        Ok(reply.map_or_else(|| Status::unavailable(unconnected).into_http(), |reply| reply.map(Body::new)))
    })
}
