//! The interface of requests to other servers: S3, certificate authorities and webhooks. The daemon
//! supplies the implementation, which is `skep_image::registry::PooledWebClient`.

use std::fmt::Debug;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};

/// The result of a call of [`WebClient`]. The text of an error is a whole reason for the user. It
/// never contains the path or the query of a URL, which may be credentials.
pub type WebFuture<T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send>>;

/// Sends HTTP requests, and looks up names.
pub trait WebClient: Debug + Send + Sync {
    /// Sends a request with an absolute URL once, and returns the answer with any status. Follows no
    /// redirect. An error of the kind `NotConnected` means that the server has received nothing.
    fn send(&self, request: Request<Bytes>, options: &WebOptions) -> WebFuture<Response<Bytes>>;

    /// Returns the current addresses of a host, sorted.
    fn look_up(&self, host: &str) -> WebFuture<Vec<IpAddr>>;
}

/// The settings of one request.
#[derive(Clone, Debug)]
pub struct WebOptions {
    /// PEM of root certificates that count beside those of the machine. May be empty.
    pub extra_roots: String,
    /// Whether the request ignores the proxies of the environment.
    pub is_direct: bool,
    /// A longer answer is an error of the kind `FileTooLarge`.
    pub answer_bytes_max: usize,
    /// This time without progress in either direction is an error of the kind `TimedOut`.
    pub silence_max: Duration,
}

impl Default for WebOptions {
    fn default() -> Self {
        Self {
            extra_roots: String::new(),
            is_direct: false,
            answer_bytes_max: 1 << 20,
            silence_max: Duration::from_secs(30),
        }
    }
}
