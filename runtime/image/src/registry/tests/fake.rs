//! A fake registry on a loopback port. It can send wrong content, break connections and refuse
//! requests.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, PROXY_AUTHORIZATION, RANGE};
use http::{HeaderMap, HeaderName, Method, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::Digest;

mod uploads;

/// Size of one response body frame in bytes.
const FRAME_BYTES: usize = 10_000;

/// A fault to inject into one response.
#[derive(Clone, Debug)]
pub(super) enum RegistryFault {
    /// Answers with this status and these headers.
    Status(u16, Vec<(&'static str, String)>),
    /// Breaks the connection after this number of bytes.
    Break(usize),
    /// Stops sending after this number of bytes, but keeps the connection open.
    Stall(usize),
    /// Sends this content instead of the correct content.
    Replace(Vec<u8>),
    /// Sends the whole content, although the client has requested only a part of it.
    IgnoreRange,
    /// Waits this long before the headers, and again before the content.
    Delay(Duration),
}

/// A request that has arrived.
#[derive(Clone, Debug)]
pub(super) struct SeenRequest {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) authorization: Option<String>,
    pub(super) proxy_authorization: Option<String>,
    pub(super) range: Option<String>,
}

/// The content and the behaviour of a fake registry.
#[derive(Debug, Default)]
pub(super) struct FakeState {
    /// Content by path.
    pub(super) content: BTreeMap<String, Vec<u8>>,
    /// Faults to inject, each with the path suffix to which it applies. Each fault is used once,
    /// oldest first. A HEAD request for a manifest uses none.
    pub(super) faults: Vec<(String, RegistryFault)>,
    /// The required `Authorization` header value, and the challenge to send when a request lacks
    /// it.
    pub(super) guard: Option<(String, String)>,
    /// Redirects every request whose path begins with the first text. The second text replaces it.
    pub(super) moved: Option<(&'static str, String)>,
    /// Whether the registry refuses HEAD requests for manifests.
    pub(super) lacks_head: bool,
    /// Whether the next upload must have no length. All others must have one.
    pub(super) expects_stream: bool,
    /// The status for each request whose URL contains this text.
    pub(super) refused: Option<(&'static str, u16)>,
    /// The status for each part of an upload.
    pub(super) part_status: Option<u16>,
    pub(super) seen: Vec<SeenRequest>,
    /// Uploads in progress, by upload id.
    pub(super) uploads: BTreeMap<usize, Vec<u8>>,
}

/// A running registry.
#[derive(Clone, Debug)]
pub(super) struct FakeRegistry {
    pub(super) address: SocketAddr,
    pub(super) state: Arc<Mutex<FakeState>>,
}

type Body = UnsyncBoxBody<Bytes, io::Error>;

impl FakeRegistry {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let served = registry.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let registry = served.clone();
                let service = service_fn(move |request| {
                    let registry = registry.clone();
                    async move { registry.serve(request).await }
                });
                // Ignore errors, because some tests break connections.
                tokio::spawn(async move {
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        registry
    }

    /// Adds content under a path below `/v2/`.
    pub(super) fn add(&self, path: &str, bytes: Vec<u8>) {
        self.state.lock().content.insert(format!("/v2/{path}"), bytes);
    }

    /// Adds an image for this machine with a tag. Returns the digests of its compressed layers.
    pub(super) fn add_image(&self, repository: &str, tag: &str, tars: &[Vec<u8>]) -> Vec<Digest> {
        let manifest = self.add_manifest(repository, tars);
        self.add(&format!("{repository}/manifests/{tag}"), manifest.to_string().into_bytes());
        let layers = manifest["layers"].as_array().unwrap();
        layers.iter().map(|layer| Digest::parse(layer["digest"].as_str().unwrap()).unwrap()).collect()
    }

    /// Adds the configuration, the layers and the manifest of an image, each under its digest.
    /// Returns the manifest.
    pub(super) fn add_manifest(&self, repository: &str, tars: &[Vec<u8>]) -> Value {
        let blob = |bytes: Vec<u8>| {
            let descriptor = json!({"digest": Digest::of(&bytes), "size": bytes.len()});
            self.add(&format!("{repository}/blobs/{}", Digest::of(&bytes)), bytes);
            descriptor
        };
        let diff_ids: Vec<Digest> = tars.iter().map(|tar| Digest::of(tar)).collect();
        let config =
            json!({"os": "linux", "config": {"Cmd": ["sh"]}, "rootfs": {"type": "layers", "diff_ids": diff_ids}});
        let config = blob(config.to_string().into_bytes());
        let layers: Vec<Value> = tars.iter().map(|tar| blob(super::gzip(tar))).collect();
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        let bytes = manifest.to_string().into_bytes();
        self.add(&format!("{repository}/manifests/{}", Digest::of(&bytes)), bytes);
        manifest
    }

    /// Adds a fault for the next request whose path ends with `path_end`.
    pub(super) fn fail(&self, path_end: impl ToString, fault: RegistryFault) {
        self.state.lock().faults.push((path_end.to_string(), fault));
    }

    /// Returns the received requests whose path contains `part`.
    pub(super) fn seen(&self, part: &str) -> Vec<SeenRequest> {
        self.state.lock().seen.iter().filter(|request| request.path.contains(part)).cloned().collect()
    }

    /// Returns the number of GET requests whose path contains `part`.
    pub(super) fn downloads(&self, part: &str) -> usize {
        self.seen(part).iter().filter(|request| request.method == Method::GET).count()
    }

    /// Answers a request. An error breaks the connection.
    async fn serve(&self, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let is_token = request.uri().path().ends_with("token");
        let is_read = request.method() == Method::GET || request.method() == Method::HEAD || is_token;
        let is_upload = request.uri().path().contains("/blobs/uploads/");
        match self.check(&request) {
            Err(refusal) => {
                // Read the whole request first. Otherwise, the kernel would reset the connection,
                // and the client could get a write error instead of the response.
                request.into_body().collect().await.map_err(io::Error::other)?;
                Ok(refusal)
            }
            Ok(Some(RegistryFault::Delay(delay))) => {
                tokio::time::sleep(delay).await;
                let late = |body: Body| {
                    let body = async move {
                        tokio::time::sleep(delay).await;
                        BodyStream::new(body)
                    };
                    StreamBody::new(futures_util::stream::once(body).flatten()).boxed_unsync()
                };
                Ok(self.answer(&request, None).map(late))
            }
            Ok(fault) if is_read && !is_upload => Ok(self.answer(&request, fault)),
            Ok(fault) => self.write(request, fault).await,
        }
    }

    /// Records a request. Returns the next fault to inject into this request, or an error response
    /// if the request is refused.
    fn check(&self, request: &Request<Incoming>) -> Result<Option<RegistryFault>, Response<Body>> {
        let mut state = self.state.lock();
        let text = |name| request.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let path = request.uri().path().to_owned();
        let seen = SeenRequest {
            method: request.method().clone(),
            path: request.uri().to_string(),
            authorization: text(AUTHORIZATION),
            proxy_authorization: text(PROXY_AUTHORIZATION),
            range: text(RANGE).or_else(|| text(CONTENT_RANGE)),
        };
        state.seen.push(seen.clone());
        let refused = state.refused.filter(|(text, _)| seen.path.contains(text)).map(|(_, status)| status);
        if let Some(status) = refused.or(state.part_status.filter(|_| text(CONTENT_RANGE).is_some())) {
            return Err(reply(status, &[], whole(Vec::new())));
        }
        if let Some((old, new)) = &state.moved
            && let Some(rest) = seen.path.strip_prefix(old)
        {
            return Err(reply(307, &[("location", format!("{new}{rest}"))], whole(Vec::new())));
        }
        if let Some((needed, challenge)) = &state.guard
            && path.starts_with("/v2/")
            && seen.authorization.as_ref() != Some(needed)
        {
            return Err(reply(401, &[("www-authenticate", challenge.clone())], whole(b"{}".to_vec())));
        }
        if seen.method == Method::HEAD && path.contains("/manifests/") {
            return if state.lacks_head { Err(reply(405, &[], whole(Vec::new()))) } else { Ok(None) };
        }
        let fault =
            state.faults.iter().position(|(end, _)| path.ends_with(end)).map(|index| state.faults.remove(index).1);
        if let Some(RegistryFault::Status(status, headers)) = &fault {
            let body = json!({"errors": [{"code": "FAKE", "message": "as ordered"}]});
            return Err(reply(*status, headers, whole(body.to_string().into_bytes())));
        }
        Ok(fault)
    }

    fn answer(&self, request: &Request<Incoming>, fault: Option<RegistryFault>) -> Response<Body> {
        let state = self.state.lock();
        let path = request.uri().path().to_owned();
        let range = request.headers().get(RANGE).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let found = if path == "/v2/" { Some(b"{}".to_vec()) } else { state.content.get(&path).cloned() };
        let Some(content) = found else { return reply(404, &[], whole(b"{}".to_vec())) };
        if path.contains("/manifests/") && !accepts_manifests(request.headers()) {
            return reply(406, &[], whole(Vec::new()));
        }
        let digest = path.contains("/manifests/").then(|| Digest::of(&content).to_string().parse().unwrap());
        let mut response = send(content, range.as_deref(), fault);
        response.headers_mut().extend(digest.map(|digest| (HeaderName::from_static("docker-content-digest"), digest)));
        response
    }
}

fn accepts_manifests(headers: &HeaderMap) -> bool {
    headers.get_all(ACCEPT).iter().any(|kind| kind == "application/vnd.oci.image.manifest.v1+json")
}

fn send(content: Vec<u8>, range: Option<&str>, fault: Option<RegistryFault>) -> Response<Body> {
    let start = range.and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse::<usize>().ok());
    let start = start.filter(|_| !matches!(fault, Some(RegistryFault::IgnoreRange)));
    let content = if let Some(RegistryFault::Replace(other)) = &fault { other.clone() } else { content };
    let total = content.len();
    let rest = content[start.unwrap_or(0).min(total)..].to_vec();
    let mut headers = vec![(CONTENT_LENGTH.as_str(), rest.len().to_string())];
    headers.extend(start.map(|start| (CONTENT_RANGE.as_str(), format!("bytes {start}-{}/{total}", total - 1))));
    let body = match fault {
        Some(RegistryFault::Break(count)) => frames(&rest[..count], End::Break),
        Some(RegistryFault::Stall(count)) => frames(&rest[..count], End::Stall),
        _ => whole(rest),
    };
    reply(if start.is_some() { 206 } else { 200 }, &headers, body)
}

fn reply(status: u16, headers: &[(&'static str, String)], body: Body) -> Response<Body> {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, value);
    }
    response.body(body).unwrap()
}

/// How a response ends after its last frame.
enum End {
    Normal,
    Break,
    Stall,
}

fn whole(bytes: Vec<u8>) -> Body {
    frames(&bytes, End::Normal)
}

fn frames(bytes: &[u8], end: End) -> Body {
    let pieces: Vec<_> = bytes.chunks(FRAME_BYTES).map(|part| Ok(Frame::data(Bytes::copy_from_slice(part)))).collect();
    let last = match end {
        End::Normal => futures_util::stream::empty().boxed(),
        // Yield once, so that the server sends the earlier frames before it sees the error.
        End::Break => futures_util::stream::once(async {
            tokio::task::yield_now().await;
            Err(io::Error::other("broken"))
        })
        .boxed(),
        End::Stall => futures_util::stream::pending().boxed(),
    };
    StreamBody::new(futures_util::stream::iter(pieces).chain(last)).boxed_unsync()
}
