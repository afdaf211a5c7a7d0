//! A client that writes HTTP/2 frames directly, because libraries refuse to send invalid frames.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

// Frame types and flags. *Source*: RFC 9113, section 6.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const CONTINUATION: u8 = 9;
pub(super) const END_STREAM: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;

/// An HTTP/2 connection that does not use an HTTP/2 library.
pub(super) struct RawClient {
    stream: TlsStream<TcpStream>,
    /// Stream number of the next call.
    next: u32,
}

/// Connects and completes the TLS handshake without a certificate.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TlsStream<TcpStream>> {
    connect_as(address, skep_agent::identity::tls::unverified_config().map_err(io::Error::other)?).await
}

/// Connects and completes the TLS handshake with this configuration.
pub(super) async fn connect_as(address: SocketAddr, config: Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from("swarm-manager").unwrap();
    TlsConnector::from(config).connect(name, TcpStream::connect(address).await?).await
}

impl RawClient {
    /// Opens an HTTP/2 connection without a certificate.
    pub(super) async fn open(address: SocketAddr) -> io::Result<Self> {
        Self::begin(connect(address).await?).await
    }

    /// Begins an HTTP/2 connection on this TLS stream.
    pub(super) async fn begin(stream: TlsStream<TcpStream>) -> io::Result<Self> {
        let mut wire = Self { stream, next: 1 };
        wire.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
        wire.send(&frame(SETTINGS, 0, 0, &[])).await?;
        Ok(wire)
    }

    /// Sends these bytes unchanged.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Returns the number of the next stream.
    pub(super) fn stream(&mut self) -> u32 {
        self.next += 2;
        self.next - 2
    }

    /// Makes a call and waits for the complete response.
    pub(super) async fn call(&mut self, path: &str, message: &[u8]) -> io::Result<()> {
        let stream = self.stream();
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let body = [&[0], &length[..], message].concat();
        let frames = [frame(HEADERS, END_HEADERS, stream, &request(path)), frame(DATA, END_STREAM, stream, &body)];
        self.send(&frames.concat()).await?;
        self.finish(stream).await
    }

    /// Waits for the complete response on this stream.
    pub(super) async fn finish(&mut self, stream: u32) -> io::Result<()> {
        loop {
            let (kind, flags, of) = self.receive().await?;
            let ends = kind == RST_STREAM || (matches!(kind, HEADERS | DATA) && flags & END_STREAM != 0);
            if ends && of == stream {
                return Ok(());
            }
        }
    }

    /// Reads one frame. Returns its type, flags and stream.
    async fn receive(&mut self) -> io::Result<(u8, u8, u32)> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.stream.read_exact(&mut payload).await?;
        Ok((kind, flags, u32::from_be_bytes(stream)))
    }
}

/// Returns a frame.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length, &[kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// Returns the headers of a gRPC request without compression. *Source*: RFC 7541, section 6.2.2.
pub(super) fn request(path: &str) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "swarm-manager"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    headers.iter().flat_map(|(name, value)| header(name, value)).collect()
}

/// Returns one header. Its name and value must be shorter than 127 bytes.
pub(super) fn header(name: &str, value: &str) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    [vec![0], text(name), text(value)].concat()
}
