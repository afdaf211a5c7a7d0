//! The exchanges with an ACME server. *Source*: RFC 8555, section 7.

use std::ops::Range;
use std::time::Duration;

use instant_acme::{
    Account, CertificateIdentifier, Challenge, ChallengeStatus, ChallengeType, Error, ExternalAccountKey, Identifier,
    NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_common::tls::generate_key;
use skep_proto::model::Moment;
use skep_proto::model::route::is_public_wildcard;
use skep_proto::pb::{AcmeAccount, AcmeChallenge, AcmeOrder, AcmeSettings, NameReach, StoredCertificate};
use tokio::time::{sleep, timeout};

use super::errand::HostErrand;
use super::transport::{AcmeTransport, problem_text};
use super::wait_for_edges;
use crate::certificates::error::OrderFailure;
use crate::client::WebAccess;
use crate::site_certificate;

/// The polls of an order. They follow the CA's `Retry-After`.
const POLLS: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(120));

/// An edge whose daemon is away lacks a new challenge. The order waits so long for it.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(60);
const ANSWER_PERIOD: Duration = Duration::from_secs(1);

impl HostErrand {
    /// Takes the stored order, or a new one, to its certificate. `is_here` says whether the leader
    /// can reach the edges by the name.
    pub(super) async fn order(&self, is_here: bool) -> Result<StoredCertificate, OrderFailure> {
        let account = self.account().await?;
        let (mut order, key) = match self.record().order.clone() {
            Some(stored) => match account.order(stored.url).await.map_err(OrderFailure::from) {
                Err(OrderFailure::Rejected(reason)) => return Err(OrderFailure::Lost(reason)),
                resumed => (resumed?, stored.key),
            },
            None => self.new_order(&account).await?,
        };
        if order.state().status == OrderStatus::Pending {
            self.answer_challenge(&mut order, is_here).await?;
            check_challenges(&mut order).await?;
            if let Err(error) = order.poll_ready(&POLLS).await
                && order.state().status != OrderStatus::Invalid
            {
                check_challenges(&mut order).await?;
                return Err(error.into());
            }
        }
        if order.state().status == OrderStatus::Invalid {
            check_challenges(&mut order).await?;
            return Err(match &order.state().error {
                Some(problem) => OrderFailure::Rejected(problem_text(problem)),
                None => OrderFailure::Lost("the CA has ended the order without a reason".to_owned()),
            });
        }
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&signing_request(&self.host, &key)?).await?;
        }
        let chain = order.poll_certificate(&POLLS).await?;
        match site_certificate::read((chain + &key).as_bytes(), &self.host, self.now()) {
            Ok(read) => Ok(StoredCertificate { origin: self.choice.origin.clone(), ..read }),
            Err(error) => Err(OrderFailure::Rejected(format!("the answer of the CA is not usable: {error}"))),
        }
    }

    /// Returns the window in which the CA wants the renewal, and the time until the next question.
    pub(super) async fn advice(&self) -> Result<(Range<Moment>, Duration), OrderFailure> {
        let id = self.certificate_id().ok_or(Error::Str("the id of the certificate"))?;
        let account = self.account().await?;
        let (advice, delay) = account.renewal_info(&id).await?;
        let moment = |seconds: i64| Moment(u64::try_from(seconds).unwrap_or_default() * 1000);
        let window = advice.suggested_window;
        Ok((moment(window.start.unix_timestamp())..moment(window.end.unix_timestamp()), delay))
    }

    /// Opens the stored account, or creates one.
    async fn account(&self) -> Result<Account, OrderFailure> {
        let AcmeSettings { directory, email, external_account, root, .. } = self.choice.settings.clone();
        let builder = Account::builder_with_http(Box::new(AcmeTransport { web: self.store.web().await, root }));
        let address = format!("mailto:{email}");
        let contact = if email.is_empty() { Vec::new() } else { vec![address.as_str()] };
        let stored = self.choice.account(&self.store.read().certificates.issuers).cloned();
        let (account, key) = if let Some(stored) = stored {
            let account = builder.from_parts(stored.url, stored.key.clone().into(), directory.clone()).await?;
            if stored.email == email {
                return Ok(account);
            }
            // An address that the CA refuses must not stop the renewals.
            if let Err(error) = account.update_contacts(&contact).await {
                tracing::warn!(error = error.to_string(), "the CA has not accepted --acme-email");
                return Ok(account);
            }
            (account, stored.key)
        } else {
            let binding = ExternalAccountKey::new(external_account.clone(), &self.choice.external_key);
            let binding = (!external_account.is_empty()).then_some(&binding);
            let request = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
            let (account, credentials) = builder.create(&request, directory.clone(), binding).await?;
            (account, credentials.private_key().secret_pkcs8_der().to_vec())
        };
        let entry = AcmeAccount { directory, url: account.id().to_owned(), key, email, external_account };
        self.edit(|_, issuers| {
            issuers.accounts.retain(|other| other.directory != entry.directory);
            issuers.accounts.push(entry.clone());
        })
        .await;
        Ok(account)
    }

    /// Returns the id of the current certificate, if it is from the chosen CA.
    fn certificate_id(&self) -> Option<CertificateIdentifier<'static>> {
        let record = self.record();
        let current = record.acme.as_ref().filter(|it| self.choice.has_directory_of(&it.origin))?;
        let leaf = CertificateDer::from_pem_slice(current.pem.as_ref()?.chain.as_bytes()).ok()?;
        CertificateIdentifier::try_from(&leaf).ok()
    }

    /// Creates and stores an order. Returns it with the key of its certificate.
    async fn new_order(&self, account: &Account) -> Result<(Order, String), OrderFailure> {
        let names = [Identifier::Dns(self.host.clone())];
        let request = || match self.choice.settings.profile.as_str() {
            "" => NewOrder::new(&names),
            profile => NewOrder::new(&names).profile(profile),
        };
        let replacing = match self.certificate_id() {
            Some(id) => Some(account.new_order(&request().replaces(id)).await.map_err(OrderFailure::from)),
            None => None,
        };
        let order = match replacing {
            Some(Ok(order)) => order,
            Some(Err(limit @ OrderFailure::Limited { .. })) => return Err(limit),
            // After a restore or a lost answer, the CA knows another successor of the certificate.
            Some(Err(_)) | None => account.new_order(&request()).await?,
        };
        let stored = AcmeOrder {
            url: order.url().to_owned(),
            key: generate_key()?.serialize_pem(),
            origin: self.choice.origin.clone(),
            challenge: None,
            started_at: self.now().0,
        };
        self.edit(|record, _| record.order = Some(stored.clone())).await;
        Ok((order, stored.key))
    }

    /// Gives the challenge to all edges, and then tells the CA, unless an earlier leader has.
    async fn answer_challenge(&self, order: &mut Order, is_here: bool) -> Result<(), OrderFailure> {
        let mut authorizations = order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
        if authorization.challenges.iter().any(|challenge| challenge.status != ChallengeStatus::Pending) {
            return Ok(());
        }
        let uses_tls = self.record().attempts.as_ref().is_some_and(|attempts| attempts.uses_tls);
        let uses_dns = is_public_wildcard(&self.host);
        let (kind, way) = match (uses_dns, uses_tls) {
            (true, _) => (ChallengeType::Dns01, "DNS"),
            (false, true) => (ChallengeType::TlsAlpn01, "HTTP"),
            (false, false) => (ChallengeType::Http01, "HTTP"),
        };
        let Some(mut challenge) = authorization.challenge(kind) else {
            return Err(OrderFailure::Unproven(format!("the CA offers no challenge over {way}")));
        };
        let proof = challenge.key_authorization();
        let answer = AcmeChallenge {
            host: self.host.clone(),
            token: challenge.token.clone(),
            key_authorization: if uses_dns { proof.dns_value() } else { proof.as_str().to_owned() },
            uses_tls,
        };
        self.edit(|record, _| record.order.get_or_insert_default().challenge = Some(answer.clone())).await;
        wait_for_edges(&self.store, &self.host).await;
        if is_here && !uses_tls {
            let _ = timeout(ANSWER_TIME_MAX, self.wait_for_answer(&answer)).await;
        }
        match challenge.set_ready().await.map_err(OrderFailure::from) {
            // Some CAs validate within this call. The challenge then has the verdict.
            Err(OrderFailure::Rejected(_)) => Ok(()),
            result => result,
        }
    }

    async fn wait_for_answer(&self, answer: &AcmeChallenge) {
        while self.look_for(answer).await.reach != NameReach::Here {
            sleep(ANSWER_PERIOD).await;
        }
    }
}

/// Asks the CA whether a validation has failed. The order may not show that: step-ca leaves it pending.
async fn check_challenges(order: &mut Order) -> Result<(), OrderFailure> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    failed_validation(&authorization.refresh().await?.challenges).map_or(Ok(()), |it| Err(OrderFailure::Unproven(it)))
}

/// Returns the reason why the CA has not accepted a name, or `None` if it has or still may.
fn failed_validation(challenges: &[Challenge]) -> Option<String> {
    if challenges.iter().any(|challenge| challenge.status == ChallengeStatus::Valid) {
        return None;
    }
    let is_invalid = challenges.iter().any(|challenge| challenge.status == ChallengeStatus::Invalid);
    let mut problems = challenges.iter().filter_map(|challenge| challenge.error.as_ref());
    match problems.find(|it| it.r#type.is_some() || (is_invalid && it.detail.is_some())) {
        Some(problem) => Some(problem_text(problem)),
        None => is_invalid.then(|| "the CA has not accepted the answer to its challenge".to_owned()),
    }
}

fn signing_request(host: &str, key: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(key)?)?.der().to_vec())
}

impl From<rcgen::Error> for OrderFailure {
    fn from(error: rcgen::Error) -> Self {
        Self::Rejected(format!("the signing request cannot be created: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn validation_has_failed_if_a_challenge_is_invalid_or_has_a_typed_error() {
        let typed = json!({ "type": "urn:ietf:params:acme:error:connection" });
        let table = [
            ("pending", Value::Null, None),
            ("processing", json!({}), None),
            ("pending", typed.clone(), Some("the CA says: connection")),
            ("invalid", typed.clone(), Some("the CA says: connection")),
            ("invalid", json!({ "detail": "wrong answer" }), Some("the CA says: wrong answer")),
            ("invalid", Value::Null, Some("the CA has not accepted the answer to its challenge")),
            ("valid", typed, None),
        ];
        for (status, error, expected) in table {
            let challenge = json!({ "type": "http-01", "url": "", "status": status, "error": error });
            let found = failed_validation(&[serde_json::from_value(challenge).unwrap()]);
            assert_eq!(found.as_deref(), expected, "{status} {error}");
        }
    }
}
