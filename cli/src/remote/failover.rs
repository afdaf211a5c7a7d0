//! Chooses one of several managers.
//!
//! The choice is made for a new connection, before it carries a request. So this file never repeats a
//! change. A call whose connection breaks fails, and the next call chooses again.

use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use skep_api::channel::CallMetadata;
use skep_proto::pb;
use skep_proto::pb::rights_client::RightsClient;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tower::service_fn;

use super::tcp;
use crate::context::token;
use crate::error;
use crate::host::TcpHost;

/// Time after which the next manager is tried beside one that has not answered yet.
const HEAD_START: Duration = Duration::from_secs(1);

/// A manager counts as failed if it has not reached the leader within this time.
const PROBE_TIME_MAX: Duration = Duration::from_secs(15);

/// The position of the manager that has answered last.
static LAST: AtomicUsize = AtomicUsize::new(0);

/// Returns a connection to the first manager that reaches the leader.
///
/// # Errors
/// If there is none. The error has one line for each address.
pub(crate) async fn connect(hosts: &[TcpHost]) -> anyhow::Result<UnixStream> {
    let Some(token) = token().filter(|_| hosts.len() > 1) else { return tcp::connect(&hosts[0]).await };
    let first = LAST.load(Ordering::Relaxed);
    let mut attempts = FuturesUnordered::new();
    let mut errors = Vec::new();
    while errors.len() < hosts.len() {
        let begun = attempts.len() + errors.len();
        if begun < hosts.len() {
            let position = (first + begun) % hosts.len();
            attempts.push(async move {
                probe(&hosts[position], CallMetadata::default().with_token(token)).await?;
                tcp::connect(&hosts[position]).await.inspect(|_| LAST.store(position, Ordering::Relaxed))
            });
        }
        tokio::select! {
            Some(result) = attempts.next() => match result {
                Ok(stream) => return Ok(stream),
                Err(error) => errors.push(error),
            },
            () = sleep(HEAD_START) => {}
        }
    }
    Err(error::all(errors).expect_err("each address has an error"))
}

/// Checks that a manager reaches the leader. A manager without a quorum still accepts connections.
async fn probe(host: &TcpHost, metadata: CallMetadata) -> anyhow::Result<()> {
    let mut stream = Some(TokioIo::new(tcp::connect(host).await?));
    let connector = service_fn(move |_| ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));
    let channel = Endpoint::from_static("http://skep").connect_with_connector_lazy(connector);
    let mut rights = RightsClient::new(metadata.on(channel));
    let answer = timeout(PROBE_TIME_MAX, rights.get_caller(pb::GetCallerRequest {})).await;
    let answer = answer.ok().with_context(|| format!("use the manager at {host}: it does not answer"))?;
    answer.map(drop).map_err(|status| anyhow!("use the manager at {host}: {}", status.message()))
}
