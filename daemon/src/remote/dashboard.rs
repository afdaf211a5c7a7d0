//! Serves the dashboard on the address of the API. It is a client of the daemon's own socket.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use futures_util::{FutureExt, TryFutureExt};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use skep_dashboard::{Dashboard, TokenCheck};
use skep_proto::model::BearerToken;
use tokio::net::UnixStream;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::service_fn;

use super::admission::RemotePeer;

/// The HTTP/2 windows in bytes. All users share one connection, so slow browsers must not fill its window.
const CALL_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 1 << 30;

/// A dashboard that needs no memory before its first request.
pub(crate) type LazyDashboard = LazyLock<Dashboard, Box<dyn FnOnce() -> Dashboard + Send>>;

pub(crate) fn create(run_dir: &Path) -> LazyDashboard {
    let socket = run_dir.join("skep.sock");
    LazyLock::new(Box::new(|| connect(socket)))
}

fn connect(socket: PathBuf) -> Dashboard {
    let connector = service_fn(move |_| UnixStream::connect(socket.clone()).map_ok(TokioIo::new));
    let endpoint = Endpoint::from_static("http://skep").initial_stream_window_size(CALL_WINDOW);
    let channel = endpoint.initial_connection_window_size(CONNECTION_WINDOW).connect_with_connector_lazy(connector);
    Dashboard::with_tokens(channel)
}

/// Answers a request. The token of its login passes the same checks and limits as other tokens.
pub(super) async fn answer(dashboard: &Dashboard, peer: Arc<RemotePeer>, request: Request<Incoming>) -> Response<Body> {
    let stranger = Arc::clone(&peer);
    let check: TokenCheck = Arc::new(move |header: &[u8]| {
        let token =
            BearerToken::from_header(header).map_err(|error| Status::unauthenticated(format!("failed to {error}")));
        let peer = Arc::clone(&peer);
        async move { peer.admit(token, "dashboard").await.map(|pass| Box::new(pass) as Box<dyn Send>) }.boxed()
    });
    if request.uri().path() == Dashboard::CODE_PATH {
        let answer = stranger.log_in(async { Some(request) }, |request| dashboard.answer(request, check)).await;
        return answer.unwrap_or_else(|refusal| Dashboard::refusal(&refusal)).map(Body::new);
    }
    dashboard.answer(request, check).await.map(Body::new)
}
