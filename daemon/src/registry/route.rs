//! Reads the paths and the logins of the distribution API, and builds its responses.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use skep_image::{Digest, parse_reference};
use skep_proto::pb;
use tonic::body::Body;

use super::ClusterRegistry;
use super::error::DistributionError;
use super::push::PushHost;

pub(super) type RegistryReply = Result<Response<Body>, DistributionError>;

pub(super) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

const SEARCH_PATH: &str = "/v1/search";

/// How a request names a manifest.
#[derive(Debug)]
pub(super) enum ManifestName<'a> {
    Tag(&'a str),
    Digest(Digest),
}

impl<'a> ManifestName<'a> {
    fn parse(text: &'a str) -> Result<Self, DistributionError> {
        if text.contains(':') {
            return Ok(Self::Digest(Digest::parse(text)?));
        }
        let is_tag = parse_reference(&format!("image:{text}")).is_ok_and(|name| name.tag() == text);
        is_tag.then_some(Self::Tag(text)).ok_or(DistributionError::Name)
    }

    pub(super) fn selector(&self, repository: &str) -> pb::ImageSelector {
        let (tag, digest) = match self {
            Self::Tag(tag) => ((*tag).to_owned(), String::new()),
            Self::Digest(digest) => (String::new(), digest.to_string()),
        };
        pb::ImageSelector { repository: repository.to_owned(), tag, digest, ..Default::default() }
    }
}

/// Returns whether the registry answers this path.
pub(crate) fn is_registry_path(path: &str) -> bool {
    path == "/v2" || path.starts_with("/v2/") || path == "/v1/_ping" || path == SEARCH_PATH
}

/// Turns the password of a Basic login into a bearer token. The user name has no meaning.
pub(crate) fn use_password_as_token(headers: &mut HeaderMap) -> Result<(), DistributionError> {
    let given = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let (scheme, encoded) = given.ok_or(DistributionError::NoLogin)?;
    if scheme.eq_ignore_ascii_case("basic") {
        let login = STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let password =
            login.as_ref().and_then(|it| it.split_once(':')).map(|(_, it)| it.trim()).filter(|it| !it.is_empty());
        let bearer = password.and_then(|it| HeaderValue::try_from(format!("Bearer {it}")).ok());
        headers.insert(AUTHORIZATION, bearer.ok_or(DistributionError::NoLogin)?);
    }
    Ok(())
}

impl ClusterRegistry {
    /// Answers a request of an authenticated client, which has arrived at `port`.
    pub(crate) async fn answer(&self, request: Request<Body>, port: u16) -> RegistryReply {
        let (head, body) = request.into_parts();
        let (method, path) = (head.method.as_str(), percent_decode_str(head.uri.path()).decode_utf8_lossy());
        if (method, &*path) == ("GET", SEARCH_PATH) {
            return self.search(&head).await;
        }
        let words: Vec<&str> = path.trim_end_matches('/').split('/').skip(2).collect();
        match (method, &words[..]) {
            ("GET" | "HEAD", []) => Ok(json_reply(&json!({}), Vec::new())),
            ("GET", ["_catalog"]) => self.catalogue(&head).await,
            ("GET", [name @ .., "tags", "list"]) => self.tags(&repository(name)?, &head).await,
            ("GET" | "HEAD", [name @ .., "referrers", digest]) => {
                self.referrers(&repository(name)?, &Digest::parse(digest)?, &head).await
            }
            ("POST", [name @ .., "blobs", "uploads"]) => self.begin_upload(&repository(name)?, &head, body).await,
            (_, [name @ .., "blobs", "uploads", id]) => self.continue_upload(&repository(name)?, id, &head, body).await,
            ("GET" | "HEAD", [name @ .., "blobs", digest]) => {
                self.blob(&repository(name)?, &Digest::parse(digest)?, &head).await
            }
            (_, [.., "blobs", _]) => Err(DistributionError::Method),
            (_, [name @ .., "manifests", wanted]) => {
                let (name, wanted) = (repository(name)?, ManifestName::parse(wanted)?);
                match method {
                    "GET" | "HEAD" => self.manifest(&name, &wanted, &head).await,
                    "PUT" => self.put_manifest(&name, &wanted, PushHost::of(&head, port), body).await,
                    "DELETE" => {
                        self.client().remove_cluster_image(wanted.selector(&name)).await?;
                        Ok(respond(StatusCode::ACCEPTED, Vec::new(), Body::empty()))
                    }
                    _ => Err(DistributionError::Method),
                }
            }
            _ => Err(DistributionError::Path),
        }
    }
}

fn repository(words: &[&str]) -> Result<String, DistributionError> {
    let name = words.join("/");
    let is_valid = parse_reference(&format!("localhost/{name}")).is_ok_and(|parsed| parsed.path() == name);
    is_valid.then_some(name).ok_or(DistributionError::Name)
}

/// Returns the value of a query parameter, unless it is empty.
pub(super) fn parameter(head: &Parts, name: &str) -> Option<String> {
    let (_, value) =
        head.uri.query()?.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name)?;
    Some(percent_decode_str(value).decode_utf8_lossy().into_owned()).filter(|value| !value.is_empty())
}

pub(super) fn full(content: impl Into<Bytes>) -> Body {
    Body::new(Full::new(content.into()))
}

pub(super) fn json_reply(value: &Value, mut headers: Vec<(HeaderName, String)>) -> Response<Body> {
    headers.push((CONTENT_TYPE, "application/json".to_owned()));
    respond(StatusCode::OK, headers, full(value.to_string()))
}

pub(super) fn respond(status: StatusCode, headers: Vec<(HeaderName, String)>, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let all = response.headers_mut();
    all.extend(headers.into_iter().filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?))));
    all.insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    // The dashboard has the same origin, so a browser must never show a blob as a page.
    all.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Runs a call of the blob store on the blocking thread pool.
pub(super) async fn on_disk<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, skep_image::ImageError> + Send + 'static,
) -> Result<T, DistributionError> {
    Ok(tokio::task::spawn_blocking(call).await.map_err(std::io::Error::other)??)
}
