//! Spells the headers of WebSocket as RFC 6455 does, because some programs compare them exactly.

use http::{Extensions, Request};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;

use super::upload::UploadReader;

const SAMPLE: &[u8] = b"HTTP/1.1 204 No Content\r\nSec-WebSocket-Key: a\r\nSec-WebSocket-Version: a\r\n\
                        Sec-WebSocket-Protocol: a\r\nSec-WebSocket-Extensions: a\r\nSec-WebSocket-Accept: a\r\n\r\n";

/// Returns the extensions with which hyper writes these headers in a message.
pub(crate) async fn websocket_spelling() -> Extensions {
    static SPELLING: OnceCell<Extensions> = OnceCell::const_new();
    SPELLING.get_or_init(|| async { Box::pin(read_sample()).await.unwrap_or_default() }).await.clone()
}

/// hyper's table of spellings is private, so only its parser can make one.
async fn read_sample() -> Option<Extensions> {
    let (near, mut far) = tokio::io::duplex(SAMPLE.len());
    let handshake = http1::Builder::new().preserve_header_case(true).handshake(TokioIo::new(near));
    let (mut sender, connection) = handshake.await.ok()?;
    tokio::spawn(connection);
    let response = sender.send_request(Request::new(UploadReader::default()));
    far.read_u8().await.ok()?;
    far.write_all(SAMPLE).await.ok()?;
    Some(response.await.ok()?.into_parts().0.extensions)
}
