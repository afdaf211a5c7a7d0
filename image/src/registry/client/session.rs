//! Sends requests to one server for one repository.

use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, LOCATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde::Deserialize;
use tokio::time::timeout;

use super::authorization::SharedTokens;
use super::body::{FileProgress, Payload, RegistryBody};
use crate::printable;
use crate::registry::connection::{Connector, RegistryConnectError};
use crate::registry::credentials::Credentials;
use crate::registry::error::RegistryError;
use crate::registry::retry::{Backoff, retry_after};
use crate::registry::settings::{RegistryEndpoint, RegistrySettings};
use crate::registry::url::{resolve, same_server};

/// Maximum number of redirects for one request. Registries usually redirect only once, to a content
/// delivery network.
const REDIRECTS_MAX: usize = 5;

/// Maximum size of an error response body in bytes.
const ERROR_BYTES_MAX: usize = 16 << 10;

/// Maximum time to read the body of an HTTP error response. After this time, the error is returned
/// without the message of the registry.
const DETAIL_TIME_MAX: Duration = Duration::from_secs(5);

/// The HTTP client for all servers of one pull. The client reuses connections, so the download of
/// the next layer needs no new handshake.
#[derive(Clone, Debug)]
pub(in crate::registry) struct HttpClient {
    client: Client<Connector, RegistryBody>,
    /// Maximum time to wait for the next data from a server.
    pub(super) read_timeout: Duration,
    /// Size in bytes of one upload part. A file is split into parts if the registry refuses large
    /// requests.
    pub(super) part_bytes: u64,
}

impl HttpClient {
    pub(in crate::registry) fn new(settings: &Arc<RegistrySettings>) -> Self {
        let builder = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).clone();
        let client = builder.build(Connector::new(Arc::clone(settings)));
        Self { client, read_timeout: settings.read_timeout, part_bytes: settings.part_bytes }
    }
}

/// Sends requests to one server for one repository.
#[derive(Debug)]
pub(in crate::registry) struct RegistrySession {
    pub(in crate::registry) endpoint: RegistryEndpoint,
    /// Path of the repository. Empty for a login.
    pub(in crate::registry) repository: String,
    pub(in crate::registry) credentials: Option<Credentials>,
    pub(super) http: HttpClient,
    pub(super) tokens: SharedTokens,
    /// The permission scopes to request from the token service.
    pub(super) scopes: Vec<String>,
    /// The scheme that works for this server: `https` or `http`. It is empty before the first
    /// successful request.
    scheme: OnceLock<&'static str>,
}

/// A request.
#[derive(Clone, Debug)]
pub(super) struct RegistryRequest {
    pub(super) method: Method,
    pub(super) headers: HeaderMap,
    pub(super) payload: Payload,
}

impl RegistryRequest {
    /// Returns a request without headers and without content.
    pub(super) fn new(method: Method) -> Self {
        Self { method, headers: HeaderMap::new(), payload: Payload::Empty }
    }
}

/// A successful response.
#[derive(Debug)]
pub(super) struct RegistryAnswer {
    /// The final URL, after all redirects.
    pub(super) url: Uri,
    pub(super) response: Response<Incoming>,
}

/// The body of a registry's error response.
#[derive(Deserialize)]
struct ErrorReply {
    errors: Vec<RegistryErrorDetail>,
}

#[derive(Deserialize)]
struct RegistryErrorDetail {
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: String,
}

impl RegistrySession {
    /// Creates a session without connecting. Ignores the credentials if the server is a mirror.
    pub(in crate::registry) fn new(
        http: &HttpClient,
        tokens: &SharedTokens,
        endpoint: RegistryEndpoint,
        repository: &str,
        credentials: Option<&Credentials>,
    ) -> Self {
        let credentials = credentials.filter(|_| endpoint.is_registry).cloned();
        let scopes = if repository.is_empty() { Vec::new() } else { vec![format!("repository:{repository}:pull")] };
        Self {
            endpoint,
            repository: repository.to_owned(),
            credentials,
            http: http.clone(),
            tokens: tokens.clone(),
            scopes,
            scheme: OnceLock::new(),
        }
    }

    /// Returns a session with write access to the repository, and with read access to the
    /// repositories in `sources`.
    pub(in crate::registry) fn for_push(mut self, sources: impl Iterator<Item = String>) -> Self {
        self.scopes = vec![format!("repository:{}:pull,push", self.repository)];
        self.scopes.extend(sources.map(|source| format!("repository:{source}:pull")));
        self
    }

    /// Checks whether the registry accepts the credentials.
    ///
    /// # Errors
    /// If the registry refuses the credentials or cannot be reached.
    pub(in crate::registry) async fn log_in(&self) -> Result<(), RegistryError> {
        let headers = HeaderMap::new();
        match self.retried(|| self.get("/v2/", &headers)).await {
            Ok(_) => Ok(()),
            Err(RegistryError::Denied { server, detail, .. }) => Err(RegistryError::BadCredentials { server, detail }),
            Err(error) => Err(error),
        }
    }

    /// Runs `call`, and retries it after temporary failures.
    pub(super) async fn retried<T, F>(&self, call: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let mut backoff = Backoff::default();
        loop {
            let error = match call().await {
                Err(error) if error.is_temporary() => error,
                other => return other,
            };
            let Some(delay) = backoff.next(error.retry_after(), chance()) else { return Err(error) };
            tracing::debug!(%error, ?delay, "a registry failed; trying again");
            tokio::time::sleep(delay).await;
        }
    }

    /// Sends a GET request for `path` with [`Self::call`].
    pub(super) async fn get(&self, path: &str, headers: &HeaderMap) -> Result<Response<Incoming>, RegistryError> {
        let call = RegistryRequest { headers: headers.clone(), ..RegistryRequest::new(Method::GET) };
        Ok(self.call(path, &call).await?.response)
    }

    /// Sends a request for `path`. Authenticates if the server requires it, and follows redirects.
    /// An HTTP error status is returned as an error.
    pub(super) async fn call(&self, path: &str, call: &RegistryRequest) -> Result<RegistryAnswer, RegistryError> {
        let (url, response) = self.first_answer(path, call).await?;
        self.complete(url, call, response).await
    }

    /// Like [`Self::call`], but for a URL that the registry returned earlier. Sends no credentials
    /// if the URL belongs to another server.
    pub(super) async fn call_url(&self, url: &Uri, call: &RegistryRequest) -> Result<RegistryAnswer, RegistryError> {
        let registry = self.url(self.scheme.get().copied().unwrap_or("https"), "/v2/")?;
        let is_registry = same_server(&registry, url);
        let authorization = self.cached_authorization().filter(|_| is_registry);
        let response = self.send(url, call, authorization.as_deref()).await?;
        if is_registry {
            return self.complete(url.clone(), call, response).await;
        }
        Ok(RegistryAnswer { url: url.clone(), response: self.check(response).await? })
    }

    async fn complete(
        &self,
        url: Uri,
        call: &RegistryRequest,
        response: Response<Incoming>,
    ) -> Result<RegistryAnswer, RegistryError> {
        let response = if response.status() == StatusCode::UNAUTHORIZED {
            self.forget_authorization();
            let authorization = self.authorize(&url, response).await?;
            self.send(&url, call, Some(&authorization)).await?
        } else {
            response
        };
        self.follow(url, call, response).await
    }

    /// Sends the request with HTTPS, and falls back to HTTP. The connector allows the fallback only
    /// for insecure registries.
    async fn first_answer(
        &self,
        path: &str,
        call: &RegistryRequest,
    ) -> Result<(Uri, Response<Incoming>), RegistryError> {
        let authorization = self.cached_authorization();
        if let Some(scheme) = self.scheme.get() {
            let url = self.url(scheme, path)?;
            let response = self.send(&url, call, authorization.as_deref()).await?;
            return Ok((url, response));
        }
        let mut first_error = None;
        for scheme in ["https", "http"] {
            let url = self.url(scheme, path)?;
            match self.send(&url, call, authorization.as_deref()).await {
                Ok(response) => {
                    // Ignore an error: a parallel request has already stored the scheme.
                    let _ = self.scheme.set(scheme);
                    return Ok((url, response));
                }
                Err(error @ RegistryError::Unreachable { .. }) => first_error = first_error.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        Err(first_error.expect("each scheme failed"))
    }

    fn url(&self, scheme: &str, path: &str) -> Result<Uri, RegistryError> {
        let RegistryEndpoint { server, prefix, .. } = &self.endpoint;
        format!("{scheme}://{server}{prefix}{path}").parse().map_err(|_| self.malformed("the name is not a valid URL"))
    }

    /// Follows redirects. Sends the authorization to the registry itself, but not to other servers.
    async fn follow(
        &self,
        registry: Uri,
        call: &RegistryRequest,
        mut response: Response<Incoming>,
    ) -> Result<RegistryAnswer, RegistryError> {
        let mut url = registry.clone();
        for _ in 0..=REDIRECTS_MAX {
            if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
                return Ok(RegistryAnswer { url, response: self.check(response).await? });
            }
            url = location(&url, &response).ok_or_else(|| self.malformed("it redirects to an invalid URL"))?;
            let authorization = self.cached_authorization().filter(|_| same_server(&registry, &url));
            response = self.send(&url, call, authorization.as_deref()).await?;
        }
        Err(self.malformed("it redirects too often"))
    }

    async fn send(
        &self,
        url: &Uri,
        call: &RegistryRequest,
        authorization: Option<&str>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let (body, sent) = call.payload.body();
        let request = Request::builder().method(call.method.clone()).uri(url).body(body);
        let mut request = request.map_err(|_| self.malformed("the URL is invalid"))?;
        request.headers_mut().extend(call.headers.clone());
        if call.method != Method::GET && call.method != Method::HEAD {
            request.headers_mut().insert(CONTENT_LENGTH, call.payload.length().into());
        }
        self.exchange(request, authorization, sent).await
    }

    /// Sends a request and waits for the response. If the body is a file, the argument `sent`
    /// tracks the upload progress.
    pub(super) async fn exchange(
        &self,
        mut request: Request<RegistryBody>,
        authorization: Option<&str>,
        sent: Option<FileProgress>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let server = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(concat!("skep/", env!("CARGO_PKG_VERSION"))));
        if let Some(authorization) = authorization {
            let mut value = HeaderValue::from_str(authorization)
                .map_err(|_| self.malformed("its token has characters that no header can contain"))?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        let answer = self.http.client.request(request);
        let answered = match sent {
            None => timeout(self.http.read_timeout, answer).await.ok(),
            Some(sent) => sent.wait(answer, self.http.read_timeout).await,
        };
        match answered {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) => Err(transport_error(server, &error)),
            None => Err(RegistryError::Interrupted { server, reason: "it does not answer".to_owned() }),
        }
    }

    /// Reads the whole response body.
    pub(super) async fn read(&self, response: Response<Incoming>, bytes_max: usize) -> Result<Bytes, RegistryError> {
        let server = || self.endpoint.server.clone();
        let collected = timeout(self.http.read_timeout, Limited::new(response.into_body(), bytes_max).collect()).await;
        match collected {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
                Err(self.malformed("a document is too large"))
            }
            Ok(Err(error)) => Err(RegistryError::Interrupted { server: server(), reason: innermost(&*error) }),
            Err(_) => Err(RegistryError::Interrupted { server: server(), reason: "no more data arrives".to_owned() }),
        }
    }

    /// Returns a successful response unchanged. Converts any other response into an error.
    pub(super) async fn check(&self, response: Response<Incoming>) -> Result<Response<Incoming>, RegistryError> {
        if response.status().is_success() { Ok(response) } else { Err(self.refusal(response).await) }
    }

    pub(super) async fn refusal(&self, response: Response<Incoming>) -> RegistryError {
        let (server, repository) = (self.endpoint.server.clone(), self.repository.clone());
        let status = response.status().as_u16();
        let delay = response.headers().get(RETRY_AFTER).and_then(|header| retry_after(header.to_str().ok()?));
        let detail = detail(response).await;
        match status {
            401 | 403 => RegistryError::Denied { server, repository, detail },
            404 => RegistryError::NotFound { server, what: repository, detail },
            429 => RegistryError::TooManyRequests { server, retry_after: delay },
            status => RegistryError::Status { server, status, detail },
        }
    }

    pub(super) fn malformed(&self, reason: &'static str) -> RegistryError {
        RegistryError::Malformed { server: self.endpoint.server.clone(), reason }
    }
}

/// Returns the URL in the header `Location`.
pub(super) fn location(url: &Uri, response: &Response<Incoming>) -> Option<Uri> {
    resolve(url, response.headers().get(LOCATION)?.to_str().ok()?)
}

/// Returns the error message of the registry in parentheses, or an empty text.
pub(super) async fn detail(response: Response<Incoming>) -> String {
    let body = timeout(DETAIL_TIME_MAX, Limited::new(response.into_body(), ERROR_BYTES_MAX).collect()).await;
    let Ok(Ok(body)) = body else { return String::new() };
    let reply = serde_json::from_slice::<ErrorReply>(&body.to_bytes()).ok();
    let Some(first) = reply.and_then(|reply| reply.errors.into_iter().next()) else { return String::new() };
    let text = if first.message.is_empty() { first.code } else { first.message };
    if text.is_empty() { text } else { format!(" ({})", printable(text.as_bytes())) }
}

/// Converts an error of the HTTP client. Uses the message of the underlying cause, because the HTTP
/// client's own messages do not explain the problem.
fn transport_error(server: String, error: &(dyn Error + 'static)) -> RegistryError {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if error.is::<RegistryConnectError>() {
            let causes = std::iter::successors(Some(error), |error| (*error).source());
            let reason = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
            return RegistryError::Unreachable { server, reason };
        }
        cause = error.source();
    }
    RegistryError::Interrupted { server, reason: innermost(error) }
}

pub(super) fn innermost(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

/// Returns a random number for the retry jitter.
pub(super) fn chance() -> u8 {
    let mut byte = [0];
    // Ignore an error. Without random numbers, the retry delay only loses its jitter.
    let _ = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut byte);
    byte[0]
}
