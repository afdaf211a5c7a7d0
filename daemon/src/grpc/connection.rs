//! Serves the connections to the local socket.

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_docker::DockerApi;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::authority::AnyAuthority;
use super::router::Router;
use crate::origin::Origin;
use crate::socket::{delay_after_error, speaks_http2};

/// Serves the local socket until the token `stop` is cancelled. Does not use tonic's server,
/// because its router and middleware are slow: they take longer than validating a typical call.
///
/// Clients that speak HTTP/1 get the Docker API, so that `skep` also works without a Docker socket.
pub(crate) async fn serve(socket: UnixListener, router: Router, api: DockerApi, stop: CancellationToken) {
    while let Some(accepted) = stop.run_until_cancelled(socket.accept()).await {
        if let Ok((stream, _)) = delay_after_error(accepted).await {
            let (router, api, stop) = (router.clone(), api.clone(), stop.clone());
            tokio::spawn(async move {
                let origin = Origin::of_socket(&stream);
                if speaks_http2(&stream).await {
                    serve_connection(stream, origin, router, stop).await;
                } else {
                    api.serve_user(stream, origin.metadata()).await;
                }
            });
        }
    }
}

/// Serves one client connection. After `stop` is cancelled, only in-flight calls continue.
async fn serve_connection(stream: UnixStream, origin: Origin, router: Router, stop: CancellationToken) {
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        origin.label(request.headers_mut());
        router.call(request.map(Body::new))
    });
    let (reader, writer) = stream.into_split();
    let stream = tokio::io::join(AnyAuthority::new(reader), writer);
    let mut builder = http2::Builder::new(TokioExecutor::new());
    // Do not limit the number of HTTP/2 streams. Only administrators can connect, and the Docker API shares
    // one connection among all its clients.
    builder.max_concurrent_streams(None).max_local_error_reset_streams(None).auto_date_header(false);
    // A tunnel to a program that does not read must not block the other calls.
    builder.initial_connection_window_size(skep_manager::limits::CONNECTION_WINDOW);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection to the local socket has failed");
    }
}
