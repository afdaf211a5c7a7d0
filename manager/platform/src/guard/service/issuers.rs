//! Makes the requests to issuers, at a bounded rate, and keeps their keys.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::request::Builder;
use parking_lot::Mutex;
use serde_json::Value;
use skep_common::web::WebOptions;
use skep_proto::pb;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::WebAccess;
use crate::guard::login::{Identity, IssuerKeys, LoginError, SignedToken, discovery_url, encode};
use skep_manager_state::store::StoreView;

/// A request fails if it has no whole answer after this time.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// Keys are fetched again after this time, so that a withdrawn key stops working.
const KEYS_AGE_MAX: Duration = Duration::from_secs(600);
/// Minimum time between two requests for the keys of an issuer. Logins with an unknown key share the next one.
const KEYS_PAUSE: Duration = Duration::from_secs(2);
/// The logins that wait for the keys fail after so many requests, each after this delay.
const KEYS_TRIES_MAX: u32 = 3;
const KEYS_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of codes that fail within [`CODES_PERIOD`], of one address and in all. Further ones are not sent.
const PEER_CODES_MAX: usize = 20;
const CODES_MAX: usize = 300;
const CODES_PERIOD: Duration = Duration::from_secs(60);

/// The way to the issuers of all rules.
#[derive(Debug)]
pub(super) struct Issuers {
    store: StoreView,
    /// By URL and private CA.
    keys: Mutex<BTreeMap<(String, String), Arc<KeySource>>>,
    /// The times and addresses of the codes that have failed, or are being sent.
    codes: Mutex<VecDeque<(Instant, String)>>,
}

type FetchedKeys = Result<Arc<IssuerKeys>, LoginError>;

#[derive(Debug, Default)]
struct KeySource {
    known: Mutex<Option<(Instant, Arc<IssuerKeys>)>>,
    /// The start of the last request, and its result unless its caller has left. The lock is held during a request.
    last: tokio::sync::Mutex<Option<(Instant, Option<FetchedKeys>)>>,
}

impl Issuers {
    pub(super) fn new(store: StoreView) -> Self {
        Self { store, keys: Mutex::default(), codes: Mutex::default() }
    }

    /// Returns the JSON of a successful answer.
    async fn ask(&self, rule: &pb::LoginRule, url: &str, request: Builder, body: String) -> Result<Value, LoginError> {
        let failed = |why: String| LoginError::Issuer { url: url.to_owned(), why };
        let request = request.uri(url).header(ACCEPT, "application/json").body(body.into());
        let request = request.map_err(|error| failed(error.to_string()))?;
        let options = WebOptions { extra_roots: rule.issuer_ca.clone(), ..WebOptions::default() };
        let answer = timeout(ANSWER_TIME_MAX, async { self.store.web().await.send(request, &options).await }).await;
        let answer = answer.map_err(|_| failed(format!("it did not answer within {ANSWER_TIME_MAX:?}")))?;
        // The client's advice for a private CA names a file, which the next leader would lack.
        let answer = answer.map_err(|error| match error.to_string().split_once("; add its root certificate") {
            Some((why, _)) => failed(format!("{why}; create the rule with --issuer-ca FILE")),
            None => failed(error.to_string()),
        })?;
        let json: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
        match (json["error"].as_str(), answer.status()) {
            (Some(error), _) => {
                let detail = json["error_description"].as_str().map(|it| format!(" ({it:.300})")).unwrap_or_default();
                let advice = "; create the rule again with the right --client-id and --client-secret-file";
                Err(failed(format!(
                    "it answered {error:.100}{detail}{}",
                    if ["invalid_client", "unauthorized_client"].contains(&error) { advice } else { "" }
                )))
            }
            (_, status) if !status.is_success() => Err(failed(format!("it answered {status}"))),
            _ if !json.is_object() => Err(failed("its answer is no JSON".to_owned())),
            _ => Ok(json),
        }
    }

    /// Returns the keys of an issuer. A lapse of its server does not fail a pipeline, unless it takes all the time.
    async fn ask_for_keys(&self, rule: &pb::LoginRule, url: &str) -> Result<Value, LoginError> {
        let (began, mut tries) = (Instant::now(), 1);
        loop {
            match self.ask(rule, url, Request::builder(), String::new()).await {
                Err(_) if tries < KEYS_TRIES_MAX && began.elapsed() < ANSWER_TIME_MAX => tries += 1,
                result => return result,
            }
            sleep(KEYS_RETRY_DELAY).await;
        }
    }

    /// Returns the discovery document of a rule's issuer.
    pub(super) async fn discover(&self, rule: &pb::LoginRule) -> Result<Value, LoginError> {
        self.ask(rule, &discovery_url(&rule.issuer), Request::builder(), String::new()).await
    }

    /// Returns the content of an identity token that the issuer of the rule has signed.
    pub(super) async fn verify(
        &self,
        rule: &pb::LoginRule,
        keys_url: &str,
        text: &str,
    ) -> Result<Identity, LoginError> {
        let token = SignedToken::parse(text, &rule.issuer)?;
        let asked_at = Instant::now();
        let source = Arc::clone(self.keys.lock().entry((keys_url.to_owned(), rule.issuer_ca.clone())).or_default());
        let known = source.known.lock().clone().filter(|(at, _)| at.elapsed() < KEYS_AGE_MAX);
        if let Some(identity) = known.and_then(|(_, keys)| token.verify(&keys)) {
            return Ok(identity);
        }
        let mut last = source.last.lock().await;
        let keys = match last.clone() {
            Some((at, Some(result))) if at > asked_at => result,
            earlier => {
                sleep_until(earlier.map_or(asked_at, |(at, _)| at + KEYS_PAUSE)).await;
                let at = Instant::now();
                *last = Some((at, None));
                let set = self.ask_for_keys(rule, keys_url).await;
                let result = set.map(|set| Arc::new(IssuerKeys::of(&set)));
                if let Ok(keys) = &result {
                    *source.known.lock() = Some((at, Arc::clone(keys)));
                }
                *last = Some((at, Some(result.clone())));
                result
            }
        };
        drop(last);
        token.verify(&*keys?).ok_or(LoginError::UnknownKey)
    }

    /// Sends the code of a browser from the address `peer`. Returns the identity token and the access token.
    pub(super) async fn redeem(
        &self,
        rule: &pb::LoginRule,
        stored: &pb::StoredLoginRule,
        code: &pb::LoginCode,
        peer: &str,
    ) -> Result<[String; 2], LoginError> {
        let attempt = (Instant::now(), peer.to_owned());
        {
            let mut codes = self.codes.lock();
            codes.retain(|(at, _)| at.elapsed() < CODES_PERIOD);
            if codes.len() >= CODES_MAX || codes.iter().filter(|(_, other)| other == peer).count() >= PEER_CODES_MAX {
                return Err(LoginError::Busy);
            }
            codes.push_back(attempt.clone());
        }
        let post = || Request::builder().method("POST").header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let form = format!(
            "grant_type=authorization_code&code={}&code_verifier={}&redirect_uri={}",
            encode(&code.code),
            encode(&code.verifier),
            encode(&code.redirect_uri)
        );
        let (client, secret) = (encode(&rule.client_id), encode(&stored.client_secret));
        let answer = if stored.client_secret.is_empty() {
            self.ask(rule, &stored.token_url, post(), format!("{form}&client_id={client}")).await?
        } else {
            // Some issuers want the secret in the form, or do not decode it in the header. Nothing tells which.
            let in_form = format!("{form}&client_id={client}&client_secret={secret}");
            let basic = format!("Basic {}", STANDARD.encode(format!("{client}:{secret}")));
            match self.ask(rule, &stored.token_url, post().header(AUTHORIZATION, basic), form).await {
                Ok(answer) => answer,
                Err(first) => self.ask(rule, &stored.token_url, post(), in_form).await.map_err(|_| first)?,
            }
        };
        self.codes.lock().retain(|other| *other != attempt);
        Ok(["id_token", "access_token"].map(|name| answer[name].as_str().unwrap_or_default().to_owned()))
    }

    /// Returns the further claims of the user who has this access token.
    pub(super) async fn user_info(&self, rule: &pb::LoginRule, url: &str, access: &str) -> Result<Value, LoginError> {
        self.ask(rule, url, Request::builder().header(AUTHORIZATION, format!("Bearer {access}")), String::new()).await
    }
}
