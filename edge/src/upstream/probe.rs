//! Asks one task for a path, as a visitor's request would.
//!
//! The caller's process makes the connection. So a probe does not depend on the edge's configuration, and
//! passes no rule for access. It reveals only the status.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http::header::{ACCEPT, CONNECTION, CONTENT_TYPE, HOST, TE, UPGRADE, USER_AGENT};
use http::request::Builder;

use super::link::AttemptFailure;
use super::message::RequestHead;
use super::task::ServedTask;
use super::upload::UploadReader;
use crate::UpstreamTask;

/// The longest wait for a WebSocket handshake after a broken response.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(2);

/// A GET for one task.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct TaskProbe {
    /// The `Host` header.
    pub host: String,
    /// The path, as the task gets it.
    pub path: String,
    /// Whether visitors use HTTPS.
    pub is_https: bool,
    /// Whether the task is called with TLS.
    pub task_has_tls: bool,
    /// The longest wait for the head of the response.
    pub limit: Duration,
}

/// The ways in which a probe gets no status.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeFailure {
    /// The task accepts no connection.
    Unreachable,
    /// The connection ended without a valid response.
    Broken,
    /// The limit has passed.
    Silent,
}

impl TaskProbe {
    /// Sends the request, and returns the status of the response.
    ///
    /// # Errors
    /// If there is no response.
    pub async fn send(&self, task: &UpstreamTask) -> Result<u16, ProbeFailure> {
        let result = self.ask(task, Request::get(&self.path)).await;
        if result == Ok(400) && !self.task_has_tls {
            // Many servers answer plain HTTP on a port for TLS in this way.
            let with_tls = Self { task_has_tls: true, ..self.clone() }.ask(task, Request::get(&self.path)).await;
            return if with_tls.is_ok_and(|status| status != 400) { Err(ProbeFailure::Broken) } else { result };
        }
        if result != Err(ProbeFailure::Broken) {
            return result;
        }
        if !task.h2c {
            // Some servers for WebSocket close the connection of any other request.
            let handshake = Request::get(&self.path)
                .header(CONNECTION, "upgrade")
                .header(UPGRADE, "websocket")
                .header("sec-websocket-version", "13")
                .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
            let short = Self { limit: self.limit.min(HANDSHAKE_TIME_MAX), ..self.clone() };
            return short.ask(task, handshake).await.map_err(|_| ProbeFailure::Broken);
        }
        // Some gRPC servers reset the stream of a GET.
        let call = Request::post("/grpc.health.v1.Health/Check").header(CONTENT_TYPE, "application/grpc");
        self.ask(task, call.header(TE, "trailers")).await
    }

    async fn ask(&self, task: &UpstreamTask, request: Builder) -> Result<u16, ProbeFailure> {
        let head = self.head(request).ok_or(ProbeFailure::Broken)?;
        let task = Arc::new(ServedTask::new(task, self.task_has_tls));
        let exchange = async { task.lease(false).await?.send(&head, UploadReader::default()).await };
        match tokio::time::timeout(self.limit, exchange).await {
            Ok(Ok(reply)) => Ok(reply.response.status().as_u16()),
            Ok(Err(AttemptFailure::Unreachable | AttemptFailure::NoTask(_))) => Err(ProbeFailure::Unreachable),
            Ok(Err(AttemptFailure::Broken | AttemptFailure::Closed)) => Err(ProbeFailure::Broken),
            Err(_) => Err(ProbeFailure::Silent),
        }
    }

    fn head(&self, request: Builder) -> Option<RequestHead> {
        let (scheme, port) = if self.is_https { ("https", "443") } else { ("http", "80") };
        let request = request
            .header(HOST, &self.host)
            .header(USER_AGENT, "skep-probe")
            .header(ACCEPT, "*/*")
            .header("x-forwarded-host", &self.host)
            .header("x-forwarded-proto", scheme)
            .header("x-forwarded-port", port)
            // A program may trust a loopback address, so the client has one for documentation (RFC 5737).
            .header("x-forwarded-for", "192.0.2.1")
            .header("x-real-ip", "192.0.2.1");
        RequestHead::new(request.body(()).ok()?.into_parts().0).ok()
    }
}
