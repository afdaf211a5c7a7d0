//! The link between a node and the leader: an HTTP/2 connection inside one gRPC call of the node.
//!
//! The node is the server, and needs no open port. Each call has its own window, so a slow reader blocks no other
//! call. The link uses the connection of the session, so a new leader needs only one TLS handshake for each node.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use skep_proto::pb;
use skep_proto::pb::node_links_client::NodeLinksClient;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWrite, DuplexStream};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Channel;

/// The unread bytes of one call.
pub const CALL_WINDOW: u32 = 512 << 10;

/// The unread bytes of a link. All readers, tunnels and copies of images that a leader admits cannot fill it.
pub const LINK_WINDOW: u32 = 1_024 * CALL_WINDOW;

/// The unsent bytes that the kernel takes for a session's connection. The rest waits in HTTP/2, where heartbeats
/// pass the bulk data of a link.
pub const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// The size of one part.
const PART_BYTES_MAX: usize = 16 << 10;

/// Delay before a link is opened again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the writing half of a link, and the parts of all that is written to it.
pub fn outgoing() -> (DuplexStream, impl Stream<Item = pb::LinkPart> + Send) {
    let (writer, reader) = tokio::io::duplex(4 * PART_BYTES_MAX);
    let parts = ReaderStream::with_capacity(reader, PART_BYTES_MAX);
    (writer, tokio_stream::StreamExt::map_while(parts, Result::ok).map(|data| pb::LinkPart { data }))
}

/// Joins both halves of a link.
pub fn socket(
    inbound: impl Stream<Item = Result<pb::LinkPart, Status>> + Send + Unpin,
    writer: DuplexStream,
) -> impl AsyncBufRead + AsyncWrite + Send + Unpin {
    tokio::io::join(StreamReader::new(inbound.map_ok(|part| part.data).map_err(io::Error::other)), writer)
}

/// Serves the leader on the connection of a session, until the caller drops the future. Calls `opened` whenever the
/// leader has accepted a link.
pub async fn serve(channel: Channel, services: Routes, opened: impl Fn()) -> Infallible {
    loop {
        let (writer, parts) = outgoing();
        if let Ok(inbound) = NodeLinksClient::new(channel.clone()).open_link(parts).await {
            opened();
            let mut socket = socket(inbound.into_inner(), writer);
            // The leader never asks most nodes of a large swarm. An error appears again in the next read.
            let _ = socket.fill_buf().await;
            let mut server = http2::Builder::new(TokioExecutor::new());
            server.initial_stream_window_size(CALL_WINDOW).initial_connection_window_size(LINK_WINDOW);
            server.max_concurrent_streams(None);
            // The leader reports the calls that a broken link has ended.
            let _ = server.serve_connection(TokioIo::new(socket), TowerToHyperService::new(services.clone())).await;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
