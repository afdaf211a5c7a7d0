//! Copies bytes between a socket and a tunnel. Both ends of a tunnel do the same.

use std::io;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use skep_proto::pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Maximum number of bytes in one tunnel message. This is half of the managers' limit.
const PART_BYTES_MAX: usize = 32 << 10;

/// Maximum number of tunnel messages in the send queue. If the queue is full, the socket is not
/// read.
const WAITING_PARTS_MAX: usize = 4;

/// Creates the queue of outgoing tunnel messages, and puts `first` into it. Returns the sender for
/// [`relay`] and the stream for the gRPC call.
///
/// # Panics
/// Never: a new queue has space for one message.
#[must_use]
pub fn outgoing(first: pb::TunnelPart) -> (mpsc::Sender<pb::TunnelPart>, ReceiverStream<pb::TunnelPart>) {
    let (out, parts) = mpsc::channel(WAITING_PARTS_MAX);
    out.try_send(first).expect("a new queue has room");
    (out, ReceiverStream::new(parts))
}

/// The replies of a call that is a tunnel.
pub type TunnelParts = BoxStream<'static, Result<pb::TunnelPart, Status>>;

/// Answers a call that opens a tunnel to `socket`. The caller reports a tunnel that breaks.
pub fn answer(mut socket: UnixStream, inbound: Streaming<pb::TunnelPart>) -> TunnelParts {
    let (out, parts) = mpsc::channel(WAITING_PARTS_MAX);
    tokio::spawn(async move { relay(&mut socket, out, inbound).await });
    ReceiverStream::new(parts).map(Ok).boxed()
}

/// Copies bytes between a socket and a tunnel in both directions. Each direction can be closed
/// separately, as in TCP. So a program can still send output after EOF on its input.
///
/// # Errors
/// If the tunnel ends before the other side has sent all its data, or if the socket cannot be read.
pub async fn relay(
    socket: &mut UnixStream,
    out: mpsc::Sender<pb::TunnelPart>,
    mut inbound: Streaming<pb::TunnelPart>,
) -> Result<(), Status> {
    let (mut reader, mut writer) = socket.split();
    let (tell_end, has_end) = oneshot::channel();
    let sending = async move {
        let mut buffer = vec![0; PART_BYTES_MAX];
        loop {
            let length = match reader.read(&mut buffer).await {
                Ok(length) => length,
                // `ConnectionReset` means that the peer closed the socket with unread data. Treat
                // it as EOF: the kernel reports it only after we have read everything that the peer
                // sent.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => 0,
                Err(error) => return Status::from(error),
            };
            let part = pb::TunnelPart { data: buffer[..length].to_vec(), end: length == 0, ..Default::default() };
            if out.send(part).await.is_err() || length == 0 {
                break;
            }
        }
        // Ending this stream closes the whole tunnel, so first wait for EOF in the other direction.
        let _ = has_end.await;
        drop(out);
        std::future::pending::<Status>().await
    };
    let receiving = async move {
        loop {
            let part = inbound.message().await?.ok_or_else(|| Status::unavailable("the connection ended early"))?;
            // A write fails when the peer has closed the socket. The remaining data is then
            // dropped.
            let _ = writer.write_all(&part.data).await;
            if part.end {
                break;
            }
        }
        let _ = (writer.shutdown().await, tell_end.send(()));
        // The gRPC call must stay open until the other side has received everything and has closed
        // the call.
        while let Ok(Some(_)) = inbound.message().await {}
        Ok::<(), Status>(())
    };
    tokio::select! {
        result = receiving => result,
        failure = sending => Err(failure),
    }
}
