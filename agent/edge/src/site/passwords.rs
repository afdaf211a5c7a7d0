//! Basic auth. bcrypt is slow by design, so correct passwords are cached, and checks are limited.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::HeaderValue;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::watch;

use crate::refusal::EdgeRefusal;

/// The most different passwords that wait for one list, and of these, from one address. Further ones
/// get the status 429.
const WAITING_MAX: usize = 32;
const WAITING_PER_CLIENT_MAX: usize = 4;

/// A cache with so many passwords starts again.
const CACHED_MAX: usize = 4096;

/// All checks together use one processor.
static PROCESSOR: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(super) struct PasswordList {
    /// Names with their hashes. There is at least one.
    users: Vec<(String, String)>,
    checks: Mutex<PasswordChecks>,
    /// Only one check of each list waits for the processor, so a flood delays other sites little.
    turn: tokio::sync::Mutex<()>,
}

/// The keys are digests of the credentials.
#[derive(Default)]
struct PasswordChecks {
    correct: HashSet<Vec<u8>>,
    waiting: HashMap<Vec<u8>, (IpAddr, watch::Receiver<bool>)>,
}

impl PasswordList {
    /// Splits the lines of the configuration. The daemon has read them from the user's secret with the
    /// parser of the managers, which also limits the cost.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        let users: Vec<_> = lines
            .filter_map(|line| line.split_once(':'))
            .filter(|(_, hash)| hash.parse::<bcrypt::HashParts>().is_ok())
            .map(|(user, hash)| (user.to_owned(), hash.to_owned()))
            .collect();
        if users.is_empty() {
            return Err("its secret for basic auth has no bcrypt hash; create one with `htpasswd -nB USER`".to_owned());
        }
        Ok(Self { users, checks: Mutex::default(), turn: tokio::sync::Mutex::default() })
    }

    /// Checks an `Authorization` header. Requests with the same credentials share one check.
    pub(super) async fn check(
        self: &Arc<Self>,
        header: Option<&HeaderValue>,
        client: IpAddr,
    ) -> Result<(), EdgeRefusal> {
        let credentials = header.and_then(credentials).ok_or(EdgeRefusal::NoPassword)?;
        let key = digest(&SHA256, &credentials).as_ref().to_vec();
        let mut verdict = {
            let mut checks = self.checks.lock();
            if checks.correct.contains(&key) {
                return Ok(());
            }
            if !checks.waiting.contains_key(&key) {
                let own = checks.waiting.values().filter(|(other, _)| *other == client).count();
                if checks.waiting.len() == WAITING_MAX || own == WAITING_PER_CLIENT_MAX {
                    return Err(EdgeRefusal::TooManyPasswords);
                }
                let verdict = watch::Sender::new(false);
                checks.waiting.insert(key.clone(), (client, verdict.subscribe()));
                tokio::spawn(Arc::clone(self).run_check(credentials, key.clone(), verdict));
            }
            checks.waiting[&key].1.clone()
        };
        verdict.wait_for(|is_correct| *is_correct).await.map(drop).map_err(|_| EdgeRefusal::NoPassword)
    }

    async fn run_check(self: Arc<Self>, credentials: Vec<u8>, key: Vec<u8>, verdict: watch::Sender<bool>) {
        let _turn = self.turn.lock().await;
        let _processor = PROCESSOR.lock().await;
        let list = Arc::clone(&self);
        let is_correct = tokio::task::spawn_blocking(move || list.verify(&credentials)).await.unwrap_or(false);
        let mut checks = self.checks.lock();
        checks.waiting.remove(&key);
        if is_correct {
            if checks.correct.len() == CACHED_MAX {
                checks.correct.clear();
            }
            checks.correct.insert(key);
            verdict.send_replace(true);
        }
    }

    fn verify(&self, credentials: &[u8]) -> bool {
        let Some(colon) = credentials.iter().position(|byte| *byte == b':') else { return false };
        let user = self.users.iter().find(|(name, _)| name.as_bytes() == &credentials[..colon]);
        // An unknown user takes the same time, so that the answer does not reveal the names.
        let (_, hash) = user.unwrap_or(&self.users[0]);
        bcrypt::verify(&credentials[colon + 1..], hash).unwrap_or(false) && user.is_some()
    }
}

fn credentials(header: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))
}
