//! Attaches clients over WebSockets. *Source:* RFC 6455.
//!
//! This file unwraps the messages and passes their data through a socket pair. So the rest of the
//! server sees a normal connection.

use std::io;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use http::HeaderMap;
use http::header::{HOST, ORIGIN, SEC_WEBSOCKET_KEY};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

use super::client::ClientConnection;
use crate::error::HttpError;

/// Maximum number of bytes in one message to the client.
const MESSAGE_BYTES_MAX: usize = 32 << 10;

/// Maximum number of bytes in one message from the client. A larger message closes the WebSocket.
const INPUT_BYTES_MAX: usize = 64 << 20;

type WebSocket = WebSocketStream<ClientConnection>;

/// Returns the HTTP response head that completes the WebSocket handshake.
///
/// # Errors
/// If the request does not ask for a WebSocket, or if it is a cross-origin request. Cross-origin
/// requests are dangerous: any web page can make the browser open a WebSocket to any server, using
/// the user's client certificate.
pub(crate) fn websocket_head(headers: &HeaderMap) -> Result<String, HttpError> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let (key, origin, host) = (text(SEC_WEBSOCKET_KEY), text(ORIGIN), text(HOST));
    if key.is_empty() {
        return Err(HttpError::invalid("this call needs a WebSocket"));
    }
    if !origin.is_empty() && origin.split_once("://").map(|(_, host)| host) != Some(host) {
        return Err(HttpError::forbidden(format!("web pages of {origin} may not open a WebSocket")));
    }
    let accepted = derive_accept_key(key.as_bytes());
    Ok(format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: {accepted}\r\n\r\n"
    ))
}

/// Returns a connection that carries only the payload of the messages, and a future that copies
/// data between this connection and the WebSocket.
///
/// # Errors
/// If this process has no free file descriptor.
pub(crate) fn open_websocket(
    client: ClientConnection,
) -> io::Result<(ClientConnection, impl Future<Output = ()> + Send)> {
    let (inner, outer) = UnixStream::pair()?;
    let forward = async move {
        let limit = Some(INPUT_BYTES_MAX);
        let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
        let (mut writer, mut reader) = WebSocket::from_raw_socket(client, Role::Server, Some(config)).await.split();
        let (output, input) = outer.into_split();
        // When one direction ends, the whole WebSocket is closed.
        let _ = tokio::select! {
            ended = forward_input(&mut reader, input) => ended,
            ended = forward_output(output, &mut writer) => ended,
        };
        let _ = writer.close().await;
        if let Ok(mut socket) = writer.reunite(reader) {
            let _ = socket.get_mut().shutdown().await;
        }
    };
    Ok((ClientConnection::new(inner, Bytes::new()), forward))
}

async fn forward_output(
    mut output: OwnedReadHalf,
    writer: &mut SplitSink<WebSocket, Message>,
) -> tungstenite::Result<()> {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX];
    loop {
        match output.read(&mut buffer).await? {
            0 => return Ok(()),
            count => writer.send(Message::binary(buffer[..count].to_vec())).await?,
        }
    }
}

async fn forward_input(reader: &mut SplitStream<WebSocket>, mut input: OwnedWriteHalf) -> tungstenite::Result<()> {
    while let Some(message) = reader.next().await.transpose()? {
        if message.is_binary() || message.is_text() {
            input.write_all(&message.into_data()).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    /// The opcodes and flags of a frame.
    const BINARY: u8 = 2;
    const CLOSE: u8 = 8;
    const PING: u8 = 9;
    const LAST: u8 = 0x80;
    const MASKED: u8 = 0x80;

    #[test]
    fn cross_origin_websocket_is_refused() {
        let mut headers = HeaderMap::new();
        assert!(websocket_head(&headers).is_err());
        headers.insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ=="));
        // These values come from the example in the RFC.
        assert!(websocket_head(&headers).unwrap().contains("Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"));
        headers.insert(HOST, HeaderValue::from_static("node:2376"));
        headers.insert(ORIGIN, HeaderValue::from_static("https://node:2376"));
        websocket_head(&headers).unwrap();
        headers.insert(ORIGIN, HeaderValue::from_static("https://other"));
        assert_eq!(websocket_head(&headers).unwrap_err().status, 403);
    }

    #[tokio::test]
    async fn messages_are_forwarded_in_both_directions() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let (mut connection, forward) = open_websocket(ClientConnection::new(server, Bytes::new())).unwrap();
        let exchange = async move {
            let mask = [1, 2, 3, 4];
            let data: Vec<u8> = b"hi!!!".iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect();
            for kind in [PING, BINARY] {
                client.write_all(&[&[LAST | kind, MASKED | 5], &mask[..], &data].concat()).await.unwrap();
            }
            let mut pong = [0; 7];
            client.read_exact(&mut pong).await.unwrap();
            assert_eq!(&pong, b"\x8a\x05hi!!!");
            let mut input = [0; 5];
            connection.read_exact(&mut input).await.unwrap();
            assert_eq!(&input, b"hi!!!");
            connection.write_all(&[b'x'; 300]).await.unwrap();
            let mut output = vec![0; 304];
            client.read_exact(&mut output).await.unwrap();
            assert_eq!(output[..5], [LAST | BINARY, 126, 1, 44, b'x']);
            drop(connection);
            let mut end = Vec::new();
            client.read_to_end(&mut end).await.unwrap();
            assert_eq!(end, [LAST | CLOSE, 0]);
        };
        tokio::join!(forward, exchange);
    }
}
