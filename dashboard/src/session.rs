//! Logins, and the checks that a request comes from the dashboard's own pages.
//!
//! A browser sends a cookie to every port of a host, so also to the services that a node publishes.
//! So the cookie contains no token, and permits only to read pages. Changes and WebSockets also need
//! the session's key. The browser keeps it in storage that only this origin can read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use parking_lot::Mutex;
use skep_proto::model::id::to_text;
use subtle::ConstantTimeEq;
use tokio_util::sync::CancellationToken;
use tonic::metadata::AsciiMetadataValue;

/// A session ends after this time without a request.
const IDLE_TIME_MAX: Duration = Duration::from_secs(12 * 3_600);

/// Maximum number of sessions of one token. A further login ends the oldest of them.
const SESSIONS_MAX: usize = 100;

/// The login of one browser.
pub(crate) struct BrowserSession {
    pub cookie: String,
    pub key: String,
    pub authorization: Option<AsciiMetadataValue>,
    /// Closes the WebSockets of the session.
    pub ended: CancellationToken,
    used_at: Mutex<Instant>,
}

impl BrowserSession {
    pub(crate) fn has_key_in(&self, headers: &HeaderMap) -> bool {
        let protocols = header(headers, "sec-websocket-protocol").split(',');
        protocols.chain([header(headers, "dashboard-key")]).any(|key| is_same(key.trim(), &self.key))
    }

    fn is_open(&self) -> bool {
        !self.ended.is_cancelled() && self.used_at.lock().elapsed() < IDLE_TIME_MAX
    }
}

/// All sessions, oldest first.
#[derive(Default)]
pub(crate) struct BrowserSessions(Mutex<Vec<Arc<BrowserSession>>>);

impl BrowserSessions {
    pub(crate) fn open(&self, authorization: Option<AsciiMetadataValue>) -> Arc<BrowserSession> {
        let mut all = self.0.lock();
        all.retain(|session| session.is_open());
        if let Some(oldest) = all.iter().filter(|other| other.authorization == authorization).nth_back(SESSIONS_MAX - 1)
        {
            oldest.ended.cancel();
        }
        let (ended, used_at) = (CancellationToken::new(), Mutex::new(Instant::now()));
        let session =
            Arc::new(BrowserSession { cookie: new_secret(), key: new_secret(), authorization, ended, used_at });
        all.push(Arc::clone(&session));
        session
    }

    /// Returns the session whose cookie is in the request.
    pub(crate) fn find(&self, name: &str, headers: &HeaderMap) -> Option<Arc<BrowserSession>> {
        // The cookies of other programs on this host can contain any bytes.
        let cookies = headers.get_all("cookie").iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let mut cookies = cookies.filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='));
        let (_, value) = cookies.find(|(found, _)| *found == name)?;
        let session =
            self.0.lock().iter().find(|session| is_same(value, &session.cookie) && session.is_open()).cloned()?;
        *session.used_at.lock() = Instant::now();
        Some(session)
    }
}

pub(crate) fn new_secret() -> String {
    let random = ring::rand::generate(&ring::rand::SystemRandom::new()).expect("the kernel has random numbers");
    to_text(u128::from_be_bytes(random.expose()))
}

pub(crate) fn is_same(given: &str, secret: &str) -> bool {
    given.as_bytes().ct_eq(secret.as_bytes()).into()
}

/// Returns a header, or an empty text.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns whether a page of this server has sent the request. A foreign page cannot set these headers.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    match (header(headers, "sec-fetch-site"), header(headers, "origin").split_once("://")) {
        ("", Some((_, origin))) => {
            ["host", "x-forwarded-host"].iter().any(|name| headers.get(*name).is_some_and(|host| host == origin))
        }
        (site, _) => site == "same-origin",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.split('|').filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (name.parse().unwrap(), value.as_bytes().try_into().unwrap())).collect()
    }

    #[test]
    fn only_the_own_origin_is_accepted_also_behind_a_proxy() {
        for (lines, expected) in [
            ("origin: https://m1:2376", true),
            ("origin: https://ops.test|x-forwarded-host: ops.test", true),
            ("origin: https://ops.test|sec-fetch-site: same-origin", true),
            ("origin: https://m1:8443", false),
            ("origin: http://m1:2376|sec-fetch-site: same-site", false),
            ("origin: null", false),
            ("", false),
        ] {
            assert_eq!(is_same_origin(&headers(&format!("host: m1:2376|{lines}"))), expected, "{lines}");
        }
    }

    #[test]
    fn many_logins_end_only_sessions_of_the_same_token() {
        let sessions = BrowserSessions::default();
        let other = sessions.open("other".parse().ok());
        let own: Vec<_> = (0..=SESSIONS_MAX).map(|_| sessions.open("own".parse().ok())).collect();
        let is_found = |cookie| sessions.find("skep", &headers(&format!("cookie: a=\u{e4}; skep={cookie}"))).is_some();
        assert_eq!(
            [&other.cookie, &own[0].cookie, &own[1].cookie, &other.key].map(is_found),
            [true, false, true, false]
        );
    }
}
