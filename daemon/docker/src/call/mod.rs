//! The input and the output of a handler: the [`Call`], the [`Reply`], and their streams.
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
//! Read next: `server/mod.rs` for the life of a request and for hijacked connections.

mod attach;
mod client;
mod deploy;
mod input;
mod limited;
mod machine;
mod reply;
mod request_body;
mod restricted;
mod state;
mod stream;
mod sys;
mod websocket;

pub(crate) use attach::{AttachEnd, AttachOptions, attach};
pub use client::ClientStream;
pub(crate) use client::{ClientConnection, hang_up};
pub use deploy::DockerSession;
pub(crate) use input::Call;
pub(crate) use limited::ClientIdentity;
pub use limited::{ChannelSource, LimitedClient};
pub(crate) use machine::read_machine;
pub(crate) use reply::{Hijack, JSON, Reply, ReplyBody};
pub(crate) use request_body::RequestBody;
pub use restricted::RestrictedClient;
pub(crate) use skep_engine::now_ns;
pub use state::ApiConfig;
pub(crate) use state::ApiState;
pub(crate) use stream::StreamSender;
pub(crate) use websocket::{open_websocket, websocket_head};
