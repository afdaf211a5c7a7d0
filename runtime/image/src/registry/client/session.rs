//! Sends requests to one server for one repository.

use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, LOCATION, PROXY_AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde::Deserialize;
use skep_wire::registry::Credentials;
use tokio::time::timeout;

use super::authorization::SharedTokens;
use super::body::{FileProgress, Payload, RegistryBody};
use crate::printable;
use crate::registry::connection::{Connector, RegistryConnectError, refuses_client_certificate};
use crate::registry::error::{RegistryError, causes, innermost, with_causes};
use crate::registry::retry::{Backoff, retry_after};
use crate::registry::settings::{RegistryEndpoint, RegistrySettings};
use crate::registry::url::{resolve, same_server};

/// Maximum number of redirects for one request. Registries usually redirect only once, to a content
/// delivery network.
pub(super) const REDIRECTS_MAX: usize = 10;

/// Maximum size of an error response body in bytes.
const ERROR_BYTES_MAX: usize = 16 << 10;

/// Maximum time to read the body of an HTTP error response. After this time, the error is returned
/// without the message of the registry.
const DETAIL_TIME_MAX: Duration = Duration::from_secs(5);

/// The client waits this many read timeouts for a slow server. A cache may first fetch the whole
/// layer from another registry, and a registry may first verify and copy an uploaded layer.
const SLOW_ANSWER: u32 = 10;

/// The HTTP client for one registry or mirror, its token service and its blob store. The client
/// reuses connections, so the download of the next layer needs no new handshake.
#[derive(Clone, Debug)]
pub(super) struct HttpClient {
    client: Client<Connector, RegistryBody>,
    connector: Connector,
    /// Maximum pause in a running transfer. After this time, the client opens a new connection.
    pub(super) read_timeout: Duration,
    /// Maximum time to wait for a slow server.
    pub(super) answer_timeout: Duration,
    /// Size in bytes of one upload part. A file is split into parts if the registry refuses large
    /// requests.
    pub(super) part_bytes: u64,
}

impl HttpClient {
    fn new(settings: &Arc<RegistrySettings>, registry: &str) -> Self {
        let builder = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).clone();
        let connector = Connector::new(Arc::clone(settings), registry);
        let (client, read_timeout) = (builder.build(connector.clone()), settings.read_timeout);
        Self {
            client,
            connector,
            read_timeout,
            answer_timeout: read_timeout * SLOW_ANSWER,
            part_bytes: settings.part_bytes,
        }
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
    is_push: bool,
    /// The scheme that works for this server: `https` or `http`. It is empty before the first
    /// successful request.
    scheme: OnceLock<&'static str>,
    /// The identity token that the token service has sent.
    pub(super) identity_token: OnceLock<String>,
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
        settings: &Arc<RegistrySettings>,
        tokens: &SharedTokens,
        endpoint: RegistryEndpoint,
        repository: &str,
        credentials: Option<&Credentials>,
    ) -> Self {
        let credentials = credentials.filter(|_| endpoint.is_registry).cloned();
        let scopes = if repository.is_empty() { Vec::new() } else { vec![format!("repository:{repository}:pull")] };
        Self {
            http: HttpClient::new(settings, &endpoint.server),
            endpoint,
            repository: repository.to_owned(),
            credentials,
            tokens: tokens.clone(),
            scopes,
            is_push: false,
            scheme: OnceLock::new(),
            identity_token: OnceLock::new(),
        }
    }

    /// Returns a session with write access to the repository, and with read access to the
    /// repositories in `sources`.
    pub(in crate::registry) fn for_push(mut self, sources: impl Iterator<Item = String>) -> Self {
        self.is_push = true;
        self.scopes = vec![format!("repository:{}:pull,push", self.repository)];
        self.scopes.extend(sources.map(|source| format!("repository:{source}:pull")));
        self
    }

    /// Checks whether the registry accepts the credentials. Returns the identity token that its
    /// token service offers in place of the password, if any.
    ///
    /// # Errors
    /// If the registry refuses the credentials or cannot be reached.
    pub(in crate::registry) async fn log_in(&self) -> Result<Option<String>, RegistryError> {
        let headers = HeaderMap::new();
        match self.retried(|| self.get("/v2/", &headers)).await {
            Ok(_) => Ok(self.identity_token.get().cloned()),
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
        let response = self.send(url, call, self.cached_authorization(url).as_deref()).await?;
        self.complete(url.clone(), call, response).await
    }

    /// Answers login challenges and follows redirects. Each server gets only the authorization that
    /// it has asked for itself.
    async fn complete(
        &self,
        mut url: Uri,
        call: &RegistryRequest,
        mut response: Response<Incoming>,
    ) -> Result<RegistryAnswer, RegistryError> {
        for _ in 0..=REDIRECTS_MAX {
            if response.status() == StatusCode::UNAUTHORIZED {
                self.forget_authorization(&url);
                let authorization = self.authorize(&url, response).await?;
                response = self.send(&url, call, Some(&authorization)).await?;
            }
            if !is_redirect(&response) {
                return Ok(RegistryAnswer { url, response: self.check(response).await? });
            }
            url = location(&url, &response).ok_or_else(|| self.malformed("it redirects to an invalid URL"))?;
            response = self.send(&url, call, self.cached_authorization(&url).as_deref()).await?;
        }
        Err(self.malformed("it redirects too often"))
    }

    /// Sends the request with HTTPS. Falls back to HTTP if the registry is insecure.
    async fn first_answer(
        &self,
        path: &str,
        call: &RegistryRequest,
    ) -> Result<(Uri, Response<Incoming>), RegistryError> {
        if let Some(scheme) = self.scheme.get() {
            return self.send_with_scheme(scheme, path, call).await;
        }
        let first_error = match self.send_with_scheme("https", path, call).await {
            Err(error @ RegistryError::Unreachable { .. }) => error,
            other => return other,
        };
        if !self.http.connector.allows_unencrypted(&self.url("http", path)?, &self.url("https", path)?) {
            return Err(first_error);
        }
        match self.send_with_scheme("http", path, call).await {
            Err(RegistryError::Unreachable { .. }) => Err(first_error),
            other => other,
        }
    }

    async fn send_with_scheme(
        &self,
        scheme: &'static str,
        path: &str,
        call: &RegistryRequest,
    ) -> Result<(Uri, Response<Incoming>), RegistryError> {
        let url = self.url(scheme, path)?;
        let response = self.send(&url, call, self.cached_authorization(&url).as_deref()).await?;
        // Ignore an error: an earlier request has already stored the scheme.
        let _ = self.scheme.set(scheme);
        Ok((url, response))
    }

    /// Returns whether `url` belongs to the server of this session. Returns `false` until this
    /// server has answered.
    pub(super) fn is_own(&self, url: &Uri) -> bool {
        let own = self.scheme.get().and_then(|scheme| self.url(scheme, "/v2/").ok());
        own.is_some_and(|own| same_server(&own, url))
    }

    fn url(&self, scheme: &str, path: &str) -> Result<Uri, RegistryError> {
        let RegistryEndpoint { server, prefix, .. } = &self.endpoint;
        format!("{scheme}://{server}{prefix}{path}").parse().map_err(|_| self.malformed("the name is not a valid URL"))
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
        if call.method != Method::GET
            && call.method != Method::HEAD
            && let Some(length) = call.payload.length()
        {
            request.headers_mut().insert(CONTENT_LENGTH, length.into());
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
        if let Some(value) = self.http.connector.proxy_authorization(request.uri()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
        let (answer, is_upload) = (self.http.client.request(request), sent.is_some());
        let answered = match sent {
            None => timeout(self.http.answer_timeout, answer).await.ok(),
            Some(sent) => sent.wait(answer, self.http.read_timeout, self.http.answer_timeout).await,
        };
        match answered {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) => Err(match transport_error(server, &error) {
                // The registry has answered before, so it may only be restarting. A pull does not
                // wait here, because it can ask a mirror or another node.
                RegistryError::Unreachable { server, reason } if self.is_push && self.scheme.get().is_some() => {
                    RegistryError::Interrupted { server, reason }
                }
                error => error,
            }),
            None if is_upload => Err(RegistryError::Interrupted { server, reason: "it does not answer".to_owned() }),
            // This error is not retried, because the client has waited for minutes.
            None => Err(RegistryError::Unreachable { server, reason: "it does not answer".to_owned() }),
        }
    }

    /// Reads the whole response body.
    pub(super) async fn read(&self, response: Response<Incoming>, bytes_max: usize) -> Result<Bytes, RegistryError> {
        let server = || self.endpoint.server.clone();
        let collected =
            timeout(self.http.answer_timeout, Limited::new(response.into_body(), bytes_max).collect()).await;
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
    resolve(url, response.headers().get(LOCATION)?.as_bytes())
}

/// Returns whether the client must repeat its request at the URL in the header `Location`.
pub(super) fn is_redirect(response: &Response<Incoming>) -> bool {
    matches!(response.status().as_u16(), 301..=303 | 307 | 308)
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
    if refuses_client_certificate(error) {
        return RegistryError::ClientCertificate { server };
    }
    match causes(error).find(|cause| cause.is::<RegistryConnectError>()) {
        Some(cause) => RegistryError::Unreachable { server, reason: with_causes(cause) },
        None => RegistryError::Interrupted { server, reason: innermost(error) },
    }
}

/// Returns a random number for the retry jitter.
pub(super) fn chance() -> u8 {
    let mut byte = [0];
    // Ignore an error. Without random numbers, the retry delay only loses its jitter.
    let _ = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut byte);
    byte[0]
}
