//! Connections, calls and streams: the I/O of the API.
//!
//! **The life of a request.** `connection.rs` reads the request with hyper. `dispatch.rs` looks up
//! the handler in the `endpoint` module. The handler gets a [`Call`] and returns a [`Reply`] or an
//! error. Each handler runs in its own tokio task, so it continues even if the client disconnects.
//!
//! **Streams.** A tokio task produces the data of each stream. The task ends when the client
//! disconnects or the API closes. There are two kinds of streams:
//! - [`Call::stream`] responds immediately, because clients of `wait`, `events` and `logs --follow`
//!   block until they receive the HTTP status.
//! - [`Call::progress`] and [`Call::archive`] respond when the first data is ready. So an error
//!   before that point gets its own HTTP status, for example 404 for a missing image. A later error
//!   ends the stream: a JSON stream reports it in the last line, and an archive stream aborts the
//!   connection.
//!
//! **Hijacked connections.** The input and output of a container are sent directly on the
//! connection, without HTTP. To switch to this mode, the handler returns [`Call::hijack`]. Then
//! `connection.rs` takes the socket back from hyper, together with any bytes that hyper has
//! buffered. The server does not use hyper's upgrade support, because hyper requires a header that
//! some clients omit.
//!
//! Output is sent only after the client has read the response head. Python's HTTP client would lose
//! data that arrives together with the head.
//!
//! **Disconnected clients.** To detect a disconnect, `connection.rs` and `attach.rs` ask the kernel
//! whether the client has closed the socket. Reading EOF is not enough, because a client that has
//! finished sending may still be reading.
//!
//! **Shutdown.** [`DockerApi::close`] ends all streams and hijacked connections, and waits for the
//! calls that are in progress.

mod api;
mod attach;
mod call;
mod client;
mod connection;
mod dispatch;
mod machine;
mod raw_quotes;
mod reply;
mod request_body;
mod restricted;
mod stream;
mod sys;
mod websocket;

pub use api::{ApiConfig, DockerApi};
pub use client::ClientStream;
pub use restricted::RestrictedClient;

pub(crate) use attach::{AttachEnd, AttachOptions, attach};
pub(crate) use call::Call;
pub(crate) use client::ClientConnection;
pub(crate) use machine::{now_ns, read_machine};
pub(crate) use reply::Reply;
pub(crate) use stream::StreamSender;
pub(crate) use websocket::{open_websocket, websocket_head};

#[cfg(test)]
pub(crate) mod tests;
