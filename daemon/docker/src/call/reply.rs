//! HTTP responses to API calls.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, TryStreamExt};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use serde::Serialize;

use super::client::ClientConnection;
use super::stream::Interrupted;
use crate::error::HttpError;

/// Content type of JSON responses, and of streams with one JSON object per line.
pub(crate) const JSON: &str = "application/json";
const PLAIN: &str = "text/plain; charset=utf-8";

/// The response to an API call.
pub(crate) struct Reply {
    status: StatusCode,
    pub(crate) headers: HeaderMap,
    content: Content,
}

enum Content {
    Whole(Bytes),
    Stream(ReplyBody),
    Hijack(Hijack),
}

/// The response head and the handler for a hijacked connection.
pub(crate) struct Hijack {
    /// The head of the HTTP response, which the server sends first.
    pub(crate) head: String,
    /// The function that uses the connection after the head was sent. The connection closes when
    /// this function ends.
    pub(crate) run: Box<dyn FnOnce(ClientConnection) -> BoxFuture<'static, ()> + Send>,
}

impl Reply {
    /// Returns a response without a body.
    pub(crate) fn status(status: StatusCode) -> Self {
        Self { status, headers: HeaderMap::new(), content: Content::Whole(Bytes::new()) }
    }

    /// Returns a JSON response with status 200.
    pub(crate) fn json(value: &impl Serialize) -> Self {
        Self::json_with(StatusCode::OK, value)
    }

    /// Returns a JSON response.
    pub(crate) fn json_with(status: StatusCode, value: &impl Serialize) -> Self {
        let mut text = serde_json::to_vec(value).expect("the models have only text keys");
        text.push(b'\n');
        Self::content(status, JSON, text)
    }

    /// Returns a plain-text response with status 200.
    pub(crate) fn text(text: &'static str) -> Self {
        Self::content(StatusCode::OK, PLAIN, text)
    }

    /// Returns the error response for a failed call.
    pub(crate) fn error(error: &HttpError) -> Self {
        if error.is_plain {
            return Self::content(error.status, PLAIN, format!("{}\n", error.message));
        }
        Self::json_with(error.status, &serde_json::json!({ "message": error.message }))
    }

    fn content(status: StatusCode, kind: &'static str, content: impl Into<Bytes>) -> Self {
        let reply = Self { status, headers: HeaderMap::new(), content: Content::Whole(content.into()) };
        reply.with_header("content-type", kind)
    }

    pub(super) fn stream(
        kind: &'static str,
        data: impl Stream<Item = Result<Bytes, Interrupted>> + Send + 'static,
    ) -> Self {
        let body = StreamBody::new(data.map_ok(Frame::data)).boxed_unsync();
        let reply = Self { status: StatusCode::OK, headers: HeaderMap::new(), content: Content::Stream(body) };
        reply.with_header("content-type", kind)
    }

    /// Returns the name or the short id of the object that this reply reports as created.
    pub(crate) fn created_name(&self) -> Option<String> {
        let (StatusCode::CREATED, Content::Whole(text)) = (self.status, &self.content) else { return None };
        let body: serde_json::Value = serde_json::from_slice(text).ok()?;
        body["Name"].as_str().or_else(|| body["Id"].as_str()?.get(..12)).map(str::to_owned)
    }

    /// Adds a header. Characters that a header cannot contain are left out.
    pub(crate) fn with_header(mut self, name: &'static str, value: &str) -> Self {
        let clean: String = value.chars().filter(|letter| (' '..='~').contains(letter)).collect();
        let value = HeaderValue::from_str(&clean).expect("only visible characters are left");
        self.headers.insert(name, value);
        self
    }

    /// Returns a response that hijacks the connection. The server sends `head`, which must end with
    /// an empty line. Then it passes the connection to `run`, and closes the connection when `run`
    /// ends.
    pub(crate) fn take_over<F, Run>(head: String, run: F) -> Self
    where
        F: FnOnce(ClientConnection) -> Run + Send + 'static,
        Run: Future<Output = ()> + Send + 'static,
    {
        let takeover = Hijack { head, run: Box::new(move |connection| Box::pin(run(connection))) };
        Self { status: StatusCode::OK, headers: HeaderMap::new(), content: Content::Hijack(takeover) }
    }

    /// Converts the reply to a hyper response. Returns `Err` with the [`Hijack`] if the call takes
    /// over the connection instead.
    pub(crate) fn into_response(self) -> Result<Response<ReplyBody>, Hijack> {
        let body = match self.content {
            Content::Whole(content) => Full::new(content).map_err(|never| match never {}).boxed_unsync(),
            Content::Stream(body) => body,
            Content::Hijack(takeover) => return Err(takeover),
        };
        let mut response = Response::new(body);
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        Ok(response)
    }
}

/// The response body that is passed to hyper.
pub(crate) type ReplyBody = UnsyncBoxBody<Bytes, Interrupted>;
