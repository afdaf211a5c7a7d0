//! Authenticates requests to a registry, with a password or with a token from its token service.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;
use skep_wire::registry::Credentials;

use super::body::Payload;
use super::session::{REDIRECTS_MAX, RegistrySession, detail, is_redirect, location};
use crate::printable;
use crate::registry::challenge::{self, Challenge};
use crate::registry::credentials;
use crate::registry::error::RegistryError;
use crate::registry::token::{self, TokenCache, TokenKey, TokenReply, TokenRequest};
use crate::registry::url::{origin, resolve};

/// Maximum size of a token service response in bytes. Tokens have a few kilobytes.
const TOKEN_REPLY_BYTES_MAX: usize = 256 << 10;

/// How long the client remembers that a registry uses Basic authentication. During this time, the
/// client sends the password with every request. Afterwards, the client sends the password only
/// when the registry asks for it again.
const BASIC_LIFETIME: Duration = Duration::from_secs(300);

/// The token cache that all pulls share.
#[derive(Clone, Debug)]
pub(in crate::registry) struct SharedTokens {
    cache: Arc<Mutex<TokenCache>>,
    start: Instant,
}

impl Default for SharedTokens {
    fn default() -> Self {
        Self { cache: Arc::default(), start: Instant::now() }
    }
}

impl RegistrySession {
    /// Returns the credentials for the server of `url`. After a redirect, another server gets none.
    fn credentials_for(&self, url: &Uri) -> Option<&Credentials> {
        self.credentials.as_ref().filter(|_| self.is_own(url))
    }

    fn token_key(&self, url: &Uri) -> TokenKey {
        TokenKey {
            registry: self.endpoint.server.clone(),
            server: origin(url),
            scopes: self.scopes.join(" "),
            credentials: self.credentials.as_ref().map(credentials::fingerprint),
        }
    }

    /// Returns the cached `Authorization` header, which the server of `url` accepted in an earlier
    /// request.
    pub(super) fn cached_authorization(&self, url: &Uri) -> Option<String> {
        self.tokens.cache.lock().get(&self.token_key(url), self.tokens.start.elapsed())
    }

    /// Forgets a token that the server of `url` has refused.
    pub(super) fn forget_authorization(&self, url: &Uri) {
        self.tokens.cache.lock().remove(&self.token_key(url));
    }

    /// Builds the `Authorization` header for the server of `url`, and caches it for later requests.
    /// The argument `refused` is this server's response with the authentication challenge.
    pub(super) async fn authorize(&self, url: &Uri, refused: Response<Incoming>) -> Result<String, RegistryError> {
        let headers = refused.headers().get_all(WWW_AUTHENTICATE);
        let challenges = challenge::parse(headers.iter().filter_map(|header| header.to_str().ok()));
        let credentials = self.credentials_for(url);
        for challenge in challenges {
            let (authorization, lifetime) = match (credentials.and_then(Credentials::bearer), challenge) {
                (Some(bearer), _) => (bearer, BASIC_LIFETIME),
                (None, Challenge::Bearer { realm, service, scope }) => {
                    let scopes = token::scopes(&self.scopes, &scope, self.is_own(url));
                    self.request_token(url, &realm, &service, &scopes).await?
                }
                (None, Challenge::Basic) => match credentials.and_then(Credentials::basic) {
                    Some(basic) => (basic, BASIC_LIFETIME),
                    None => continue,
                },
            };
            let now = self.tokens.start.elapsed();
            self.tokens.cache.lock().insert(self.token_key(url), authorization.clone(), lifetime, now);
            return Ok(authorization);
        }
        Err(self.refusal(refused).await)
    }

    async fn request_token(
        &self,
        registry: &Uri,
        realm: &str,
        service: &str,
        scopes: &[String],
    ) -> Result<(String, Duration), RegistryError> {
        let invalid = || self.malformed("its token service has an invalid URL");
        let realm = resolve(registry, realm.as_bytes()).ok_or_else(invalid)?;
        let mut credentials = self.credentials_for(registry);
        if credentials.is_some() && !token::may_get_credentials(registry, &realm) {
            let (server, service) = (self.endpoint.server.clone(), printable(realm.to_string().as_bytes()));
            return Err(RegistryError::UntrustedTokenService { server, service });
        }
        let mut asked = token::request(&realm.to_string(), service, scopes, credentials);
        for _ in 0..=REDIRECTS_MAX {
            let url: Uri = asked.url.parse().map_err(|_| invalid())?;
            let response = self.send_token_request(&asked).await?;
            if !is_redirect(&response) {
                return self.read_token(response, credentials.is_some()).await;
            }
            let target = location(&url, &response).ok_or_else(invalid)?;
            if token::may_follow_with_credentials(&url, &target) || self.is_own(&target) {
                asked.url = target.to_string();
                // Only these two redirects repeat a POST. The others ask for a GET.
                let is_repeated =
                    matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
                asked.form = asked.form.filter(|_| is_repeated);
            } else {
                credentials = None;
                asked = match asked.form {
                    // The scopes were in the form, together with the secret.
                    Some(_) => token::request(&target.to_string(), service, scopes, None),
                    None => TokenRequest { url: target.to_string(), authorization: None, form: None },
                };
            }
        }
        Err(self.malformed("its token service redirects too often"))
    }

    async fn send_token_request(&self, asked: &TokenRequest) -> Result<Response<Incoming>, RegistryError> {
        let request = match &asked.form {
            None => Request::get(&asked.url).body(Payload::Empty.body().0),
            Some(form) => Request::post(&asked.url)
                .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(Payload::Bytes(form.clone().into()).body().0),
        };
        let request = request.map_err(|_| self.malformed("its token service has an invalid URL"))?;
        self.exchange(request, asked.authorization.as_deref(), None).await
    }

    async fn read_token(
        &self,
        response: Response<Incoming>,
        has_credentials: bool,
    ) -> Result<(String, Duration), RegistryError> {
        if matches!(response.status().as_u16(), 400 | 401 | 403) && has_credentials {
            let (server, detail) = (self.endpoint.server.clone(), detail(response).await);
            return Err(RegistryError::BadCredentials { server, detail });
        }
        let body = self.read(self.check(response).await?, TOKEN_REPLY_BYTES_MAX).await?;
        let reply = serde_json::from_slice::<TokenReply>(&body).unwrap_or_default();
        if let Some(token) = reply.identity_token().filter(|_| has_credentials) {
            // Ignore an error, because the first token is as good as a later one.
            let _ = self.identity_token.set(token);
        }
        reply.authorization().ok_or_else(|| self.malformed("its token service sent no token"))
    }
}
