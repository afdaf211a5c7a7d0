//! Serves metrics for Prometheus at the address of `--metrics-addr`. All metrics are on one page.
//! The page is sent over HTTP without TLS, because it contains no secrets.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use http_body_util::Full;
use hyper::Response;
use hyper::body::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_proto::sys::essential;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{calls, node};
use crate::membership::Membership;
use crate::socket::delay_after_error;

/// Maximum number of connections that are served at the same time. Further connections wait in the
/// kernel's queue.
const CONNECTIONS_MAX: usize = 8;

/// Time after which a connection without a request is closed.
const IDLE: Duration = Duration::from_secs(10);

/// Serves the page until `stop` is cancelled. `api_certificate` is the file of `--api-cert`.
///
/// # Errors
/// If the daemon cannot listen on the address.
pub(crate) async fn serve(
    address: SocketAddr,
    membership: Arc<Membership>,
    api_certificate: Option<PathBuf>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("serve metrics at {address}"))?;
    calls::enable();
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let accepting = essential("the metrics page", async move {
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
            let Ok((stream, _)) = delay_after_error(listener.accept().await).await else { continue };
            let (membership, api_certificate) = (Arc::clone(&membership), api_certificate.clone());
            tokio::spawn(async move {
                answer(stream, membership, api_certificate).await;
                drop(permit);
            });
        }
    });
    tokio::spawn(stop.run_until_cancelled_owned(accepting));
    Ok(())
}

async fn answer(stream: TcpStream, membership: Arc<Membership>, api_certificate: Option<PathBuf>) {
    let service = service_fn(move |_| {
        let (membership, api_certificate) = (Arc::clone(&membership), api_certificate.clone());
        async move {
            let mut response = Response::new(Full::new(Bytes::from(node::page(&membership, api_certificate).await)));
            let kind = "text/plain; version=0.0.4".parse().expect("a constant header value");
            response.headers_mut().insert(CONTENT_TYPE, kind);
            Ok::<_, Infallible>(response)
        }
    });
    // Ignore errors: a scraper that disconnects will try again.
    let _ = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}
