//! Attaches clients over WebSockets. *Source:* RFC 6455.
//!
//! This file unwraps the messages and passes their data through a socket pair. So the rest of the
//! server sees a normal connection.

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::HeaderMap;
use http::header::{HOST, ORIGIN, SEC_WEBSOCKET_KEY};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Mutex;

use super::client::ClientConnection;
use crate::error::HttpError;

/// The GUID that the server appends to the client's key to compute `Sec-WebSocket-Accept`.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Maximum number of bytes in one message to the client.
const MESSAGE_BYTES_MAX: usize = 32 << 10;

/// Maximum number of bytes in a control message.
const CONTROL_BYTES_MAX: u64 = 125;

/// WebSocket opcodes.
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// The bit `LAST` marks the last part of a message. The bit `MASKED` says that the payload is
/// masked. Clients must mask all their messages.
const LAST: u8 = 0x80;
const MASKED: u8 = 0x80;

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
    let accepted = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{KEY_SUFFIX}").as_bytes()));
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
        let (reader, writer) = tokio::io::split(client);
        let (output, input) = outer.into_split();
        let writer = Mutex::new(writer);
        // When one direction ends, the whole WebSocket is closed.
        let _ = tokio::select! {
            ended = forward_input(reader, input, &writer) => ended,
            ended = forward_output(output, &writer) => ended,
        };
        let mut writer = writer.into_inner();
        let _ = writer.write_all(&[LAST | CLOSE, 0]).await;
        let _ = writer.shutdown().await;
    };
    Ok((ClientConnection::new(inner, Bytes::new()), forward))
}

async fn forward_output(mut output: OwnedReadHalf, writer: &Mutex<WriteHalf<ClientConnection>>) -> io::Result<()> {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX];
    loop {
        match output.read(&mut buffer).await? {
            0 => return Ok(()),
            count => send(writer, BINARY, &buffer[..count]).await?,
        }
    }
}

/// Sends one message of at most [`MESSAGE_BYTES_MAX`] bytes.
async fn send(writer: &Mutex<WriteHalf<ClientConnection>>, kind: u8, data: &[u8]) -> io::Result<()> {
    let length = u16::try_from(data.len()).map_err(io::Error::other)?;
    let mut message = vec![LAST | kind];
    match u8::try_from(length) {
        Ok(short) if u64::from(short) <= CONTROL_BYTES_MAX => message.push(short),
        _ => message.extend([&[126], &length.to_be_bytes()[..]].concat()),
    }
    message.extend_from_slice(data);
    writer.lock().await.write_all(&message).await
}

async fn forward_input(
    mut reader: ReadHalf<ClientConnection>,
    mut input: OwnedWriteHalf,
    writer: &Mutex<WriteHalf<ClientConnection>>,
) -> io::Result<()> {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX];
    loop {
        let (first, second) = (reader.read_u8().await?, reader.read_u8().await?);
        let mut rest = match second & !MASKED {
            126 => u64::from(reader.read_u16().await?),
            127 => reader.read_u64().await?,
            short => u64::from(short),
        };
        let kind = first & 0x0f;
        if second & MASKED == 0 || (kind >= CLOSE && rest > CONTROL_BYTES_MAX) {
            return Err(io::Error::other("the client does not follow the protocol"));
        }
        let mut mask = [0; 4];
        reader.read_exact(&mut mask).await?;
        loop {
            let count = usize::try_from(rest).unwrap_or(usize::MAX).min(MESSAGE_BYTES_MAX);
            let data = &mut buffer[..count];
            reader.read_exact(data).await?;
            // Each chunk starts at the first byte of the mask. This is correct because the size of
            // a full chunk is a multiple of the mask length.
            data.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
            match kind {
                CLOSE => return Ok(()),
                PING => send(writer, PONG, data).await?,
                PONG => {}
                _ => input.write_all(data).await?,
            }
            rest -= count as u64;
            if rest == 0 {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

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
