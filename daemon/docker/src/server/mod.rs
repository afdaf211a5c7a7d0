//! Serves the connections of clients, and passes each request to its handler.
//!
//! **The life of a request.** `connection.rs` reads the request with hyper. `dispatch.rs` looks up
//! the handler in the `endpoint` module. The handler gets a `Call` and returns a `Reply` or an
//! error. Each handler runs in its own tokio task, so it continues even if the client disconnects.
//!
//! **Hijacked connections.** The input and output of a container are sent directly on the
//! connection, without HTTP. To switch to this mode, the handler returns `Call::hijack`. Then
//! `connection.rs` takes the socket back from hyper, together with any bytes that hyper has
//! buffered. The server does not use hyper's upgrade support, because hyper requires a header that
//! some clients omit.
//!
//! Output is sent only after the client has read the response head. Python's HTTP client would lose
//! data that arrives together with the head.
//!
//! **Disconnected clients.** To detect a disconnect, `connection.rs` and `call/attach.rs` ask the
//! kernel whether the client has closed the socket. Reading EOF is not enough, because a client
//! that has finished sending may still be reading.
//!
//! **Shutdown.** [`DockerApi::close`] ends all streams and hijacked connections, and waits for the
//! calls that are in progress.

mod api;
mod audit;
mod connection;
mod dispatch;
mod raw_quotes;
mod remote;

pub use api::DockerApi;
