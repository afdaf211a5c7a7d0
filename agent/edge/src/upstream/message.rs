//! Requests and responses without the details of one connection, and their translation between
//! HTTP/1.1 and HTTP/2.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::link::SharedTransfer;
use super::task::TaskLease;
use super::upload::UploadReader;
use crate::refusal::EdgeRefusal;

/// The header in which edges talk to each other. Clients and tasks neither see it nor set it.
pub(super) const HOP: HeaderName = HeaderName::from_static("skep-hop");

/// Asks the other edge to use a new connection from now on. A GOAWAY would leave it in doubt whether
/// its last request has arrived.
pub(crate) const HOP_RETIRED: HeaderName = HeaderName::from_static("skep-hop-retired");

/// A request without its body, and without the headers of its connection.
#[derive(Clone)]
pub(crate) struct RequestHead {
    pub(crate) method: Method,
    pub(crate) authority: Authority,
    pub(crate) target: PathAndQuery,
    /// Includes `Host`.
    pub(crate) headers: HeaderMap,
    /// The protocol to which the client wants to switch.
    pub(crate) upgrade: Option<HeaderValue>,
}

impl RequestHead {
    pub(crate) fn new(parts: http::request::Parts) -> Result<Self, EdgeRefusal> {
        let http::request::Parts { method, uri, version, mut headers, .. } = parts;
        if method == Method::CONNECT {
            return Err(EdgeRefusal::Connect);
        }
        let (authority, host) = authority(&uri, &headers).ok_or(EdgeRefusal::BadHost)?;
        let target = uri.into_parts().path_and_query.filter(|target| target.as_str().starts_with('/'));
        let mut head = Self {
            method,
            authority,
            target: target.ok_or(EdgeRefusal::BadPath)?,
            headers: HeaderMap::new(),
            upgrade: None,
        };
        if headers.keys().any(concerns_connection) {
            if headers.get_all(TRANSFER_ENCODING).iter().any(|it| !it.as_bytes().eq_ignore_ascii_case(b"chunked")) {
                return Err(EdgeRefusal::BadBody);
            }
            let lists = |name, word: &str| list_items(&headers, name).any(|item| item.eq_ignore_ascii_case(word));
            // After a switch to h2c, further requests would pass all rules unseen.
            if version == Version::HTTP_11 && lists(CONNECTION, "upgrade") && !lists(UPGRADE, "h2c") {
                head.upgrade = headers.get(UPGRADE).cloned();
            }
            let takes_trailers = lists(TE, "trailers");
            remove_connection_headers(&mut headers);
            if takes_trailers {
                headers.insert(TE, HeaderValue::from_static("trailers"));
            }
        }
        join_cookies(&mut headers);
        headers.insert(HOST, host);
        Ok(Self { headers, ..head })
    }

    /// Takes the path of the route away from the start of the request's path.
    pub(crate) fn strip_prefix(&mut self, prefix: &HeaderValue) -> Result<(), EdgeRefusal> {
        let rest = self.target.as_str().get(prefix.len()..).ok_or(EdgeRefusal::BadPath)?;
        self.target =
            ["/", rest.strip_prefix('/').unwrap_or(rest)].concat().parse().map_err(|_| EdgeRefusal::BadPath)?;
        self.headers.insert("x-forwarded-prefix", prefix.clone());
        Ok(())
    }

    pub(super) fn to_http1(&self, body: UploadReader) -> Request<UploadReader> {
        let mut request = self.to_request(self.target.clone().into(), body);
        if !request.body().is_end_stream() && !self.headers.contains_key(CONTENT_LENGTH) {
            request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        if let Some(protocol) = &self.upgrade {
            set_upgrade(request.headers_mut(), protocol.clone());
        }
        request
    }

    pub(super) fn to_http2(&self, body: UploadReader) -> Request<UploadReader> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        let uri = uri.path_and_query(self.target.clone()).build().expect("all parts are present and valid");
        let mut request = self.to_request(uri, body);
        request.headers_mut().remove(HOST);
        request
    }

    fn to_request(&self, uri: Uri, body: UploadReader) -> Request<UploadReader> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = self.headers.clone();
        request
    }
}

fn authority(uri: &Uri, headers: &HeaderMap) -> Option<(Authority, HeaderValue)> {
    let mut hosts = headers.get_all(HOST).iter();
    let (authority, host) = match (uri.authority(), hosts.next(), hosts.next()) {
        (Some(authority), _, None) => (authority.clone(), HeaderValue::from_str(authority.as_str()).ok()?),
        (None, Some(host), None) => (Authority::try_from(host.as_bytes()).ok()?, host.clone()),
        _ => return None,
    };
    let is_plain = host.as_bytes().iter().all(|it| it.is_ascii_alphanumeric() || b".-_:[]".contains(it));
    let has_valid_port = authority.host().len() == host.len() || authority.port().is_some();
    (is_plain && has_valid_port).then_some((authority, host))
}

/// Returns the comma-separated items of all headers with a name. An item that is not text is empty.
pub(crate) fn list_items(headers: &HeaderMap, name: HeaderName) -> impl DoubleEndedIterator<Item = &str> {
    let items = headers.get_all(name).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    items.map(|item| str::from_utf8(item.trim_ascii()).unwrap_or_default())
}

fn concerns_connection(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
            | "expect"
            | "skep-hop"
            | "skep-hop-retired"
    )
}

fn remove_connection_headers(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let listed = list_items(headers, CONNECTION).filter(|item| headers.contains_key(*item));
    for name in listed.filter_map(|item| item.parse().ok()).collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
    while let Some(name) = headers.keys().find(|name| concerns_connection(name)).cloned() {
        headers.remove(name);
    }
}

/// HTTP/2 may split the cookies, but HTTP/1.1 allows only one header (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let parts: Vec<_> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&parts.join(&b"; "[..])) {
            headers.insert(COOKIE, joined);
        }
    }
}

fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// A response with its origin.
pub(crate) struct TaskReply {
    pub(crate) response: Response<ReplyBody>,
    pub(crate) task: Arc<str>,
    /// The tag of the task's node, unless that is this node.
    pub(crate) node: Option<u64>,
}

/// Prepares the response of a task or of another edge for the next connection.
pub(super) fn pass_on(
    mut response: Response<Incoming>,
    lease: Option<TaskLease>,
    transfer: Option<SharedTransfer>,
) -> Response<ReplyBody> {
    let is_switch = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let protocol = if is_switch { response.headers().get(UPGRADE).cloned() } else { None };
    remove_connection_headers(response.headers_mut());
    if let Some(protocol) = protocol {
        set_upgrade(response.headers_mut(), protocol);
    }
    *response.version_mut() = Version::HTTP_11;
    response.map(|body| ReplyBody::Stream { body, _lease: lease, transfer })
}

/// The body of a response.
pub(crate) enum ReplyBody {
    /// A text of the edge.
    Text(Bytes),
    /// The lease keeps a local task from being stopped.
    Stream { body: Incoming, _lease: Option<TaskLease>, transfer: Option<SharedTransfer> },
}

impl Default for ReplyBody {
    fn default() -> Self {
        Self::Text(Bytes::new())
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = EdgeRefusal;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, EdgeRefusal>>> {
        match self.get_mut() {
            Self::Text(text) => Poll::Ready((!text.is_empty()).then(|| Ok(Frame::data(std::mem::take(text))))),
            Self::Stream { body, transfer, .. } => {
                let polled = Pin::new(body).poll_frame(cx);
                if let (Some(transfer), Poll::Ready(Some(Ok(frame)))) = (transfer, &polled) {
                    transfer.add(frame.data_ref().map_or(0, Bytes::len) as u64, 0);
                }
                polled.map_err(|_| EdgeRefusal::BrokenResponse)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Text(text) => text.is_empty(),
            Self::Stream { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => SizeHint::with_exact(text.len() as u64),
            Self::Stream { body, .. } => body.size_hint(),
        }
    }
}
