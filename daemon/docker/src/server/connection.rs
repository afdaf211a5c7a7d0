//! Serves the connection of one client.

use std::convert::Infallible;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_proto::model::ApiRole;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::dispatch::dispatch;
use super::raw_quotes::QuoteEncoder;
use crate::call::{
    ApiState, ClientConnection, ClientIdentity, ClientStream, Hijack, Reply, ReplyBody, RestrictedClient, hang_up,
};

/// Maximum size of a request on a read-only socket in bytes. A larger request is refused.
const VIEWER_BYTES_MAX: usize = 64 << 10;

/// Maximum time to wait for the head of the next request. As in Docker, an idle connection is
/// closed after this time. Clients then reconnect automatically.
const HEAD_TIME_MAX: Duration = Duration::from_secs(300);

/// Maximum time that a connection stays open after API shutdown begins. The limit is needed because
/// a client may stop reading its response. After the timeout, the server drops the rest of the
/// response.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);

/// Serves requests until the client disconnects, the API closes, or a call hijacks the connection.
pub(super) async fn serve(
    api: Arc<ApiState>,
    stream: impl ClientStream,
    guest: Option<RestrictedClient>,
    client: ClientIdentity,
) {
    let (takeovers, mut taken) = mpsc::channel(1);
    let state = Arc::clone(&api);
    let gone = hang_up(stream.socket());
    let service = service_fn(move |request| {
        answer(Arc::clone(&state), request, takeovers.clone(), guest.clone(), client.clone())
    });
    let mut connection = http1::Builder::new()
        .half_close(true)
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIME_MAX)
        .serve_connection(TokioIo::new(QuoteEncoder::new(stream)), service);
    let takeover = tokio::select! {
        result = &mut connection => return log_end(result),
        Some(takeover) = taken.recv() => takeover,
        () = gone => return,
        () = api.stop.cancelled() => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            // Streams stop now, but calls that are in progress can still finish.
            tokio::select! {
                result = connection => log_end(result),
                _ = taken.recv() => {}
                () = tokio::time::sleep(STOP_TIME_MAX) => {}
            }
            return;
        }
    };
    let parts = connection.into_parts();
    hand_over(ClientConnection::new(parts.io.into_inner(), parts.read_buf), takeover).await;
}

/// Answers one request. If the call hijacks the connection, this future never completes. Instead,
/// hyper drops it when [`serve`] takes over the connection.
async fn answer(
    api: Arc<ApiState>,
    request: Request<Incoming>,
    takeovers: mpsc::Sender<Hijack>,
    guest: Option<RestrictedClient>,
    client: ClientIdentity,
) -> Result<Response<ReplyBody>, Infallible> {
    let admitted =
        guest.as_ref().map(|guest| guest.admit(&api.config.containers, request.method(), request.uri().path()));
    let reply = match admitted {
        Some(Err(error)) => Reply::error(&error),
        Some(Ok(())) | None => {
            let bytes_max = if client.has_role(ApiRole::Operator) { usize::MAX } else { VIEWER_BYTES_MAX };
            dispatch(&api, request.map(|body| limited(body, bytes_max)), guest, client).await
        }
    };
    match reply.into_response() {
        Ok(response) => Ok(response),
        Err(takeover) => {
            // This fails only if the connection has ended.
            let _ = takeovers.send(takeover).await;
            std::future::pending().await
        }
    }
}

fn limited(body: Incoming, bytes_max: usize) -> BoxBody<bytes::Bytes, std::io::Error> {
    BoxBody::new(Limited::new(body, bytes_max).map_err(std::io::Error::other))
}

async fn hand_over(mut connection: ClientConnection, takeover: Hijack) {
    match connection.write_all(takeover.head.as_bytes()).await {
        Ok(()) => (takeover.run)(connection).await,
        Err(error) => tracing::debug!(%error, "a client disconnected before the answer"),
    }
}

fn log_end(result: hyper::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "the connection of a client ended");
    }
}

impl<S: ClientStream> ClientStream for QuoteEncoder<S> {
    fn socket(&self) -> BorrowedFd<'_> {
        self.stream.socket()
    }
}
