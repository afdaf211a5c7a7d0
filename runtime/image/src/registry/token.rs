//! Tokens for registries. Creates the requests for tokens, decides whether a token service may
//! receive the credentials, and stores tokens until they expire.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use skep_wire::registry::Credentials;

use super::url::{is_encrypted, same_host, same_server};
use crate::Digest;

/// Lifetime of a token if the token service does not specify one. *Source*: "Token Authentication
/// Specification" of the distribution project.
const LIFETIME_DEFAULT: Duration = Duration::from_secs(60);

/// Safety margin that is subtracted from a token's lifetime, to allow for clock skew and request
/// latency.
const MARGIN: Duration = Duration::from_secs(10);

/// Maximum number of cached tokens. Each token has a few kilobytes. A full cache evicts the token
/// that expires first.
const TOKENS_MAX: usize = 256;

/// Characters that must be encoded in the query of a URL.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A request to a token service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TokenRequest {
    pub(super) url: String,
    /// Value of the header `Authorization`.
    pub(super) authorization: Option<String>,
    /// Body of a POST request, or `None` for a GET request.
    pub(super) form: Option<String>,
}

/// Returns whether the token service at the URL `service` may receive a registry's credentials.
/// `registry` is the URL of the registry that named this token service.
///
/// If the registry uses TLS, the token service must use TLS, too. If the registry is unencrypted,
/// the token service must be on the same host. The host is restricted because an
/// attacker can modify an unencrypted response. The attacker could then send the client to a
/// malicious token service and steal the password (CVE-2026-33540).
pub(super) fn may_get_credentials(registry: &Uri, service: &Uri) -> bool {
    let is_trusted = is_encrypted(registry) && is_encrypted(service);
    is_trusted || (same_host(registry, service) && !is_encrypted(registry))
}

/// Returns whether the credentials for the token service at `from` may follow its redirect to
/// `target`. They may stay on the same server, or move from HTTP to HTTPS on the same host.
pub(super) fn may_follow_with_credentials(from: &Uri, target: &Uri) -> bool {
    same_server(from, target) || (same_host(from, target) && !is_encrypted(from) && is_encrypted(target))
}

/// Returns the scopes for a token. `wanted` are the scopes of the session, and `demanded` is the
/// scope of a challenge. A gateway can map the repository to another name, which only the challenge
/// shows. `is_registry` is `false` after a redirect to another server, which may not know `wanted`.
pub(super) fn scopes(wanted: &[String], demanded: &str, is_registry: bool) -> Vec<String> {
    let resource = |scope: &str| scope.rsplit_once(':').map(|(resource, _)| resource.to_owned());
    let mut scopes = if is_registry || demanded.is_empty() { wanted.to_vec() } else { Vec::new() };
    for scope in demanded.split_whitespace() {
        // A login needs no permissions.
        if !wanted.is_empty() && scopes.iter().all(|known| resource(known) != resource(scope)) {
            scopes.push(scope.to_owned());
        }
    }
    scopes
}

/// Builds the request for a token with the permissions in `scopes`. If `scopes` is empty, the
/// request checks the credentials and asks for an identity token.
pub(super) fn request(
    realm: &str,
    service: &str,
    scopes: &[String],
    credentials: Option<&Credentials>,
) -> TokenRequest {
    let all_scopes = scopes.join(" ");
    let mut fields = vec![("service", service)];
    fields.retain(|(_, value)| !value.is_empty());
    if let Some(Credentials::IdentityToken(token)) = credentials {
        fields.extend(Some(("scope", all_scopes.as_str())).filter(|(_, value)| !value.is_empty()));
        fields.extend([("client_id", "skep"), ("grant_type", "refresh_token"), ("refresh_token", token)]);
        return TokenRequest { url: realm.to_owned(), authorization: None, form: Some(query(&fields)) };
    }
    fields.extend(scopes.iter().map(|scope| ("scope", scope.as_str())));
    if let Some(Credentials::Password { username, .. }) = credentials {
        fields.push(("account", username));
        if scopes.is_empty() {
            fields.extend([("client_id", "skep"), ("offline_token", "true")]);
        }
    }
    let separator = if realm.contains('?') { '&' } else { '?' };
    let url = format!("{realm}{separator}{}", query(&fields));
    TokenRequest { url, authorization: credentials.and_then(Credentials::basic), form: None }
}

fn query(fields: &[(&str, &str)]) -> String {
    let pairs = fields.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, QUERY)));
    pairs.collect::<Vec<_>>().join("&")
}

/// The response of a token service.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct TokenReply {
    token: Option<String>,
    access_token: Option<String>,
    refresh_token: Option<String>,
    /// Seconds, as a number or as text.
    expires_in: Value,
}

impl TokenReply {
    /// Returns the value of the header `Authorization` and its lifetime, or `None` if the answer
    /// has no token.
    pub(super) fn authorization(self) -> Option<(String, Duration)> {
        let token = [self.token, self.access_token].into_iter().flatten().find(|token| !token.is_empty())?;
        let seconds = self.expires_in.as_u64().or_else(|| self.expires_in.as_str()?.parse().ok());
        Some((format!("Bearer {token}"), seconds.map_or(LIFETIME_DEFAULT, Duration::from_secs)))
    }

    /// Returns the token that the client can store in place of the password.
    pub(super) fn identity_token(&self) -> Option<String> {
        self.refresh_token.clone().filter(|token| !token.is_empty())
    }
}

/// The cache key of a token. It includes the credentials, so callers with different credentials
/// never share a token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TokenKey {
    /// HOST or HOST:PORT of the registry. A token that the client got by a redirect from another
    /// registry is anonymous, and must not be used for this one.
    pub(super) registry: String,
    /// Scheme, host and port of the server that gets the token.
    pub(super) server: String,
    /// The token's permission scopes, separated by spaces.
    pub(super) scopes: String,
    /// The fingerprint of the credentials, if there are any.
    pub(super) credentials: Option<Digest>,
}

/// Stores tokens until they expire. Times are durations since the start of the process.
#[derive(Debug, Default)]
pub(super) struct TokenCache {
    tokens: BTreeMap<TokenKey, (String, Duration)>,
}

impl TokenCache {
    /// Returns the value of the header `Authorization` if a valid token is stored.
    pub(super) fn get(&self, key: &TokenKey, now: Duration) -> Option<String> {
        self.tokens.get(key).filter(|(_, until)| now < *until).map(|(token, _)| token.clone())
    }

    /// Adds a token, and drops expired tokens.
    pub(super) fn insert(&mut self, key: TokenKey, authorization: String, lifetime: Duration, now: Duration) {
        self.tokens.retain(|_, (_, until)| now < *until);
        if self.tokens.len() >= TOKENS_MAX {
            let first = self.tokens.iter().min_by_key(|(_, (_, until))| *until).map(|(key, _)| key.clone());
            first.iter().for_each(|key| drop(self.tokens.remove(key)));
        }
        self.tokens.insert(key, (authorization, now.saturating_add(lifetime).saturating_sub(MARGIN)));
    }

    /// Removes a token that the registry has refused.
    pub(super) fn remove(&mut self, key: &TokenKey) {
        self.tokens.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password() -> Credentials {
        Credentials::Password { username: "me & you".into(), password: "x".into() }
    }

    fn key(scopes: &str, credentials: Option<&Credentials>) -> TokenKey {
        let credentials = credentials.map(crate::registry::credentials::fingerprint);
        TokenKey { registry: "reg.io".into(), server: "https://reg.io:443".into(), scopes: scopes.into(), credentials }
    }

    #[test]
    fn credentials_are_not_sent_to_untrusted_token_services() {
        let table = [
            ("https://reg.io/v2/", "https://auth.io/token", true),
            ("https://reg.io/v2/", "http://auth.io/token", false),
            ("https://reg.io/v2/", "http://reg.io/token", false),
            ("http://localhost:5000/v2/", "https://evil.io/token", false),
            ("http://localhost:5000/v2/", "http://localhost:5001/token", true),
            ("http://reg.io:5000/v2/", "https://reg.io/token", true),
        ];
        for (registry, service, allowed) in table {
            assert_eq!(
                may_get_credentials(&registry.parse().unwrap(), &service.parse().unwrap()),
                allowed,
                "{service}"
            );
        }
    }

    #[test]
    fn token_request_follows_the_registry_specification() {
        let scopes = ["repository:a/b:pull,push", "repository:c:pull"].map(str::to_owned);
        let asked = request("https://a.io/token", "reg.io", &scopes, Some(&password()));
        let query =
            "service=reg.io&scope=repository%3Aa%2Fb%3Apull%2Cpush&scope=repository%3Ac%3Apull&account=me%20%26%20you";
        assert_eq!(asked.url, format!("https://a.io/token?{query}"));
        assert!(asked.authorization.is_some() && asked.form.is_none());
        assert_eq!(request("https://a.io/?x=1", "s", &[], None).url, "https://a.io/?x=1&service=s");
        let token = Credentials::IdentityToken("a+b".into());
        let asked = request("https://a.io/token", "s", &scopes, Some(&token));
        let scope = "scope=repository%3Aa%2Fb%3Apull%2Cpush%20repository%3Ac%3Apull";
        let form = format!("service=s&{scope}&client_id=skep&grant_type=refresh_token&refresh_token=a%2Bb");
        assert_eq!(asked.form.unwrap(), form);
        assert_eq!((asked.url.as_str(), asked.authorization), ("https://a.io/token", None));
    }

    #[test]
    fn both_json_field_names_for_the_token_are_accepted() {
        let read = |text: &str| serde_json::from_str::<TokenReply>(text).unwrap().authorization();
        assert_eq!(read(r#"{"token":"a","expires_in":300}"#), Some(("Bearer a".into(), Duration::from_secs(300))));
        assert_eq!(read(r#"{"access_token":"b"}"#), Some(("Bearer b".into(), LIFETIME_DEFAULT)));
        assert_eq!(read("{}"), None);
    }

    #[test]
    fn null_and_odd_fields_do_not_hide_a_good_token() {
        for (text, seconds) in [
            (r#"{"token":"a","access_token":null,"expires_in":null,"refresh_token":null}"#, 60),
            (r#"{"token":null,"access_token":"a","expires_in":"300"}"#, 300),
            (r#"{"token":"","access_token":"a","expires_in":-1}"#, 60),
        ] {
            let found = serde_json::from_str::<TokenReply>(text).unwrap().authorization();
            assert_eq!(found, Some(("Bearer a".into(), Duration::from_secs(seconds))), "{text}");
        }
    }

    #[test]
    fn credentials_follow_a_redirect_only_on_the_same_server() {
        for (from, target, allowed) in [
            ("https://auth.io/token", "https://auth.io/new", true),
            ("http://auth.io/token", "https://auth.io/token", true),
            ("https://auth.io/token", "http://auth.io/token", false),
            ("https://auth.io/token", "https://auth.io:8443/token", false),
            ("https://auth.io/token", "https://eu.auth.io/token", false),
            ("http://auth.io/token", "https://other.io/token", false),
        ] {
            assert_eq!(
                may_follow_with_credentials(&from.parse().unwrap(), &target.parse().unwrap()),
                allowed,
                "{target}"
            );
        }
    }

    #[test]
    fn token_covers_the_repository_that_the_challenge_names() {
        let (own, other) = ("repository:a:pull,push", "repository:team/a:pull");
        let wanted = [own.to_owned()];
        assert_eq!(scopes(&wanted, "repository:a:pull", true), [own]);
        assert_eq!(scopes(&wanted, other, true), [own, other]);
        assert_eq!(scopes(&wanted, other, false), [other]);
        assert_eq!(scopes(&wanted, "", false), [own]);
        assert!(scopes(&[], other, true).is_empty());
    }

    #[test]
    fn cache_does_not_return_expired_or_unrelated_tokens() {
        let (mut cache, second) = (TokenCache::default(), Duration::from_secs(1));
        cache.insert(key("a", Some(&password())), "Bearer a".into(), second * 60, second);
        assert_eq!(cache.get(&key("a", Some(&password())), second * 50).as_deref(), Some("Bearer a"));
        assert_eq!(cache.get(&key("a", Some(&password())), second * 51), None);
        for other in
            [key("a", None), key("b", Some(&password())), key("a", Some(&Credentials::IdentityToken("".into())))]
        {
            assert_eq!(cache.get(&other, second), None, "{other:?}");
        }
    }

    #[test]
    fn number_of_cached_tokens_is_limited() {
        let mut cache = TokenCache::default();
        for number in 0..1_000 {
            let lifetime = Duration::from_secs(1_000 + number);
            cache.insert(key(&number.to_string(), None), String::new(), lifetime, Duration::ZERO);
        }
        assert_eq!(cache.tokens.len(), TOKENS_MAX);
        assert!(cache.get(&key("999", None), Duration::ZERO).is_some());
        cache.insert(key("x", None), String::new(), Duration::MAX, Duration::from_secs(10_000));
        assert_eq!(cache.tokens.len(), 1, "expired tokens are dropped");
    }
}
