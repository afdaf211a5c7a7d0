//! Authenticates requests to a registry, with a password or with a token from its token service.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;

use super::body::Payload;
use super::session::{RegistrySession, detail};
use crate::printable;
use crate::registry::challenge::{self, Challenge};
use crate::registry::credentials::Credentials;
use crate::registry::error::RegistryError;
use crate::registry::token::{self, TokenCache, TokenKey, TokenReply};
use crate::registry::url::resolve;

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
    fn token_key(&self) -> TokenKey {
        TokenKey {
            server: self.endpoint.server.clone(),
            scopes: self.scopes.join(" "),
            credentials: self.credentials.as_ref().map(Credentials::fingerprint),
        }
    }

    /// Returns the cached `Authorization` header, which the registry accepted in an earlier
    /// request.
    pub(super) fn cached_authorization(&self) -> Option<String> {
        self.tokens.cache.lock().get(&self.token_key(), self.tokens.start.elapsed())
    }

    /// Forgets a token that the registry has refused.
    pub(super) fn forget_authorization(&self) {
        self.tokens.cache.lock().remove(&self.token_key());
    }

    /// Builds the `Authorization` header, and caches it for later requests. The argument `refused`
    /// is the registry's response with the authentication challenge.
    pub(super) async fn authorize(&self, url: &Uri, refused: Response<Incoming>) -> Result<String, RegistryError> {
        let headers = refused.headers().get_all(WWW_AUTHENTICATE);
        let challenges = challenge::parse(headers.iter().filter_map(|header| header.to_str().ok()));
        for challenge in challenges {
            let (authorization, lifetime) = match challenge {
                Challenge::Bearer { realm, service } => self.request_token(url, &realm, &service).await?,
                Challenge::Basic => match self.credentials.as_ref().and_then(Credentials::basic) {
                    Some(basic) => (basic, BASIC_LIFETIME),
                    None => continue,
                },
            };
            let now = self.tokens.start.elapsed();
            self.tokens.cache.lock().insert(self.token_key(), authorization.clone(), lifetime, now);
            return Ok(authorization);
        }
        Err(self.refusal(refused).await)
    }

    async fn request_token(
        &self,
        registry: &Uri,
        realm: &str,
        service: &str,
    ) -> Result<(String, Duration), RegistryError> {
        let realm = resolve(registry, realm).ok_or_else(|| self.malformed("its token service has an invalid URL"))?;
        if self.credentials.is_some() && !token::may_get_credentials(registry, &realm) {
            let (server, service) = (self.endpoint.server.clone(), printable(realm.to_string().as_bytes()));
            return Err(RegistryError::UntrustedTokenService { server, service });
        }
        let asked = token::request(&realm.to_string(), service, &self.scopes, self.credentials.as_ref());
        let request = match asked.form {
            None => Request::get(asked.url).body(Payload::Empty.body().0),
            Some(form) => Request::post(asked.url)
                .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(Payload::Bytes(form.into()).body().0),
        };
        let request = request.map_err(|_| self.malformed("its token service has an invalid URL"))?;
        let response = self.exchange(request, asked.authorization.as_deref(), None).await?;
        if matches!(response.status().as_u16(), 400 | 401 | 403) && self.credentials.is_some() {
            let (server, detail) = (self.endpoint.server.clone(), detail(response).await);
            return Err(RegistryError::BadCredentials { server, detail });
        }
        let body = self.read(self.check(response).await?, TOKEN_REPLY_BYTES_MAX).await?;
        let reply = serde_json::from_slice::<TokenReply>(&body).ok().and_then(TokenReply::authorization);
        reply.ok_or_else(|| self.malformed("its token service sent no token"))
    }
}
