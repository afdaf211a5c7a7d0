//! Asks one task for a path, as a visitor's request would.
//!
//! The caller's process makes the connection. So a probe does not depend on the edge's configuration, and
//! passes no rule for access. It reveals only the status, and the path to which redirects have led.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::{ACCEPT, CONNECTION, CONTENT_TYPE, COOKIE, HOST, LOCATION, SET_COOKIE, TE, UPGRADE, USER_AGENT};
use http::request::Builder;
use http::response::Parts;
use http::{Request, StatusCode, Uri};

use super::link::AttemptFailure;
use super::message::RequestHead;
use super::task::ServedTask;
use super::upload::UploadReader;
use crate::UpstreamTask;

/// The longest wait for a WebSocket handshake after a broken response.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(2);

/// So many redirects are a loop.
const REDIRECTS_MAX: usize = 10;

/// A GET for one task.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeFailure {
    /// The task accepts no connection.
    Unreachable,
    /// The connection ended without a valid response.
    Broken,
    /// The limit has passed.
    Silent,
}

fn status_of(response: &Result<Parts, ProbeFailure>) -> Result<u16, ProbeFailure> {
    response.as_ref().map(|head| head.status.as_u16()).map_err(|failure| *failure)
}

impl TaskProbe {
    /// Sends the request, and returns the status of the response.
    ///
    /// # Errors
    /// If there is no response.
    pub async fn send(&self, task: &UpstreamTask) -> Result<u16, ProbeFailure> {
        self.check_protocol(task, self.ask(task, Request::get(&self.path)).await).await
    }

    /// Like [`Self::send`], but follows the redirects within the route, which has the paths below `prefix` but not
    /// below `others`. If they end in a failure, returns it with its path. A loop is the status 508.
    pub async fn follow(
        &self,
        task: &UpstreamTask,
        prefix: &str,
        others: &[String],
    ) -> (Result<u16, ProbeFailure>, String) {
        let first = self.exchange(task, Request::get(&self.path)).await;
        let result = self.check_protocol(task, status_of(&first)).await;
        let mut cookies = BTreeMap::new();
        let mut path = if prefix.is_empty() { "/" } else { prefix }.to_owned();
        let mut response = first;
        for _ in 0..REDIRECTS_MAX {
            let Some((head, next)) =
                response.ok().and_then(|it| self.redirect(&it, &path, prefix, others).map(|to| (it, to)))
            else {
                return (result, String::new());
            };
            // Some sites redirect until their cookie returns.
            let pairs = head.headers.get_all(SET_COOKIE).iter().filter_map(|it| it.to_str().ok()?.split(';').next());
            cookies.extend(pairs.filter_map(|pair| Some((pair.split_once('=')?.0.to_owned(), pair.to_owned()))));
            path = next;
            let stripped = if self.path == prefix { &path } else { &path[prefix.len()..] };
            let request = Request::get(format!("/{}", stripped.strip_prefix('/').unwrap_or(stripped)));
            let cookie = Vec::from_iter(cookies.values().cloned()).join("; ");
            let request = if cookie.is_empty() { request } else { request.header(COOKIE, cookie) };
            response = self.exchange(task, request).await;
            if !status_of(&response).is_ok_and(|status| status < 500) {
                return (status_of(&response), path.split('?').next().unwrap_or_default().to_owned());
            }
        }
        (Ok(StatusCode::LOOP_DETECTED.as_u16()), String::new())
    }

    /// Returns the path and the query to which a response for `path` sends a visitor, if they are within the route.
    fn redirect(&self, response: &Parts, path: &str, prefix: &str, others: &[String]) -> Option<String> {
        let location = response.headers.get(LOCATION).filter(|_| response.status.is_redirection())?.to_str().ok()?;
        let path = path.split('?').next()?;
        let scheme = if self.is_https { "https" } else { "http" };
        let url = match location {
            _ if location.starts_with("http:") || location.starts_with("https:") => location.to_owned(),
            _ if location.starts_with("//") => format!("{scheme}:{location}"),
            _ if location.starts_with('/') => format!("{scheme}://{}{location}", self.host),
            _ if location.starts_with('?') => format!("{scheme}://{}{path}{location}", self.host),
            _ => format!("{scheme}://{}{}/{}", self.host, path.rsplit_once('/')?.0, location.trim_start_matches("./")),
        };
        let url: Uri = url.parse().ok()?;
        // A proxy in front of a route without TLS may serve HTTPS.
        let is_own = url.host()?.eq_ignore_ascii_case(&self.host)
            && matches!(url.port_u16(), None | Some(80 | 443))
            && (self.is_https || url.scheme_str() == Some("http"));
        let is_below = |top: &str| url.path().strip_prefix(top).is_some_and(|it| it.is_empty() || it.starts_with('/'));
        let is_in_route = is_below(prefix) && !others.iter().any(|it| is_below(it)) && !url.path().contains("..");
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        (is_own && is_in_route).then(|| format!("{}{query}", url.path()))
    }

    /// Tells a wrong protocol from a server that only dislikes the GET, which has had this result.
    async fn check_protocol(
        &self,
        task: &UpstreamTask,
        result: Result<u16, ProbeFailure>,
    ) -> Result<u16, ProbeFailure> {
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
        status_of(&self.exchange(task, request).await)
    }

    async fn exchange(&self, task: &UpstreamTask, request: Builder) -> Result<Parts, ProbeFailure> {
        let head = self.head(request).ok_or(ProbeFailure::Broken)?;
        let task = Arc::new(ServedTask::new(task, self.task_has_tls));
        let exchange = async { task.lease(false).await?.send(&head, UploadReader::default()).await };
        match tokio::time::timeout(self.limit, exchange).await {
            Ok(Ok(reply)) => Ok(reply.response.into_parts().0),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_follows_only_redirects_within_its_route() {
        for (is_https, location, expected) in [
            (true, "/app/login?next=1", Some("/app/login?next=1")),
            (true, "https://A.test/app", Some("/app")),
            (true, "http://a.test/app/", Some("/app/")),
            (true, "./login#top", Some("/app/login")),
            (true, "?lang=en", Some("/app/home?lang=en")),
            (true, "/apple", None),
            (true, "/app/auth/login", None),
            (true, "//b.test/app", None),
            (true, "https://a.test:8443/app", None),
            (false, "https://a.test/app", None),
        ] {
            let limit = Duration::ZERO;
            let probe = TaskProbe { host: "a.test".into(), path: "/app".into(), is_https, task_has_tls: false, limit };
            let response = http::Response::builder().status(302).header(LOCATION, location).body(()).unwrap();
            assert_eq!(
                probe.redirect(&response.into_parts().0, "/app/home?a", "/app", &["/app/auth".into()]).as_deref(),
                expected,
                "{location}"
            );
        }
    }
}
