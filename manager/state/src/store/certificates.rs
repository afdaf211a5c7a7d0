//! The stored certificates of routes, and what nodes and users see of them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use skep_proto::model::route::{is_public_wildcard, wildcard_of};
use skep_proto::model::{Moment, Protocol, PublishMode};
use skep_proto::pb::{
    AcmeChallenge, CertificateIssuers, CertificateSource, CertificateState, CertificateStatus, CertificateUpdate,
    CertificateWithKey, ChallengeZone, HostRecord, StoredCertificate,
};

use super::{Change, State};

/// The value of the ACME directory with which the leader orders and renews nothing.
pub const ACME_OFF: &str = "off";

/// A change of the certificates. `Debug` omits the keys.
#[derive(Clone, PartialEq)]
pub struct CertificateChange(pub Box<CertificateUpdate>);

impl fmt::Debug for CertificateChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.hosts.iter().map(|record| &record.host)).entries(&self.0.removed).finish()
    }
}

impl Change {
    /// Returns the change that stores this update.
    pub fn certificates(update: CertificateUpdate) -> Self {
        Self::SetCertificates(CertificateChange(Box::new(update)))
    }
}

/// The accounts, the internal CA, and a record for each host. `Debug` omits the keys.
#[derive(Clone, Default)]
pub struct CertificateTable {
    /// The CAs and their accounts.
    pub issuers: CertificateIssuers,
    /// The certificates and orders of each host.
    pub hosts: BTreeMap<String, Arc<HostRecord>>,
}

impl fmt::Debug for CertificateTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.hosts.keys()).finish()
    }
}

impl CertificateTable {
    pub(super) fn add(&mut self, issuers: Option<CertificateIssuers>, hosts: Vec<HostRecord>) {
        if let Some(issuers) = issuers {
            self.issuers = issuers;
        }
        self.hosts.extend(hosts.into_iter().map(|record| (record.host.clone(), Arc::new(record))));
    }

    /// Returns the record of the wildcard that stands for a host.
    pub fn wildcard_above(&self, host: &str) -> Option<&HostRecord> {
        self.hosts.get(&wildcard_of(host)?).map(AsRef::as_ref)
    }

    /// Returns the certificate for clients. A host that waits for its own one gets the best other.
    fn served<'a>(&'a self, record: &'a HostRecord) -> Option<&'a StoredCertificate> {
        let wildcard = self.wildcard_above(&record.host);
        let ordered = wildcard.and_then(|it| it.acme.as_ref());
        let brought = wildcard.and_then(|it| it.secret.as_ref());
        let trusted = match record.source() {
            CertificateSource::Unspecified => return None,
            CertificateSource::Internal => None,
            CertificateSource::Acme if record.shares_wildcard => ordered.or(record.secret.as_ref()).or(brought),
            CertificateSource::Acme => record.acme.as_ref().or(record.secret.as_ref()).or(brought).or(ordered),
            CertificateSource::Secret => record.secret.as_ref().or(record.acme.as_ref()),
        };
        trusted.or(record.internal.as_ref())
    }

    /// Returns whether a certificate is from a former CA, such as a staging server that no client trusts.
    fn is_foreign(&self, certificate: &StoredCertificate) -> bool {
        let chosen = self.issuers.acme.as_ref().map_or(ACME_OFF, |acme| acme.directory.as_str());
        chosen != ACME_OFF && certificate.origin.split(' ').next() != Some(chosen)
    }

    /// Returns a status with only the reason why ACME gives no certificate, and its times.
    fn acme_failure(&self, record: &HostRecord, now: Moment) -> CertificateStatus {
        // A failed order does not count while its fallback is under way.
        let attempts = record.attempts.clone().filter(|attempts| attempts.failures > 0).unwrap_or_default();
        let is_due = record.acme.as_ref().is_none_or(|it| it.renew_at <= now.0 || self.is_foreign(it));
        if self.issuers.acme.as_ref().is_some_and(|acme| acme.directory == ACME_OFF) {
            let error = if is_due { "ACME is off; choose a CA with `skep swarm update --acme-directory`" } else { "" };
            return CertificateStatus { error: error.to_owned(), ..Default::default() };
        }
        let is_blocked = is_due && now.0 < self.issuers.blocked_until;
        let of_order = if is_blocked { &self.issuers.blocked_reason } else { &attempts.error };
        let mut reasons = vec![attempts.check_error.as_str(), of_order];
        reasons.retain(|reason| !reason.is_empty());
        let next_try_at = attempts.next_try_at.max(attempts.blocked_until).max(self.issuers.blocked_until);
        CertificateStatus {
            error: reasons.join("; "),
            failing_since: attempts.failing_since,
            // An order that only waits for its self-check starts as soon as that passes.
            next_try_at: if of_order.is_empty() { 0 } else { next_try_at },
            ..Default::default()
        }
    }

    pub(crate) fn status(&self, record: &HostRecord, now: Moment) -> CertificateStatus {
        let record = self.wildcard_above(&record.host).filter(|_| record.shares_wildcard).unwrap_or(record);
        let (certificate, mut status) = match record.source() {
            CertificateSource::Unspecified => (None, CertificateStatus::default()),
            CertificateSource::Internal => (record.internal.as_ref(), CertificateStatus::default()),
            CertificateSource::Acme => (record.acme.as_ref(), self.acme_failure(record, now)),
            CertificateSource::Secret => (record.secret.as_ref(), secret_failure(record, now)),
        };
        status.set_state(match (certificate, status.error.is_empty()) {
            (Some(certificate), _) if certificate.not_after <= now.0 => CertificateState::Expired,
            (Some(old), true) if record.source() == CertificateSource::Acme && self.is_foreign(old) => {
                CertificateState::Pending
            }
            (Some(_), true) => CertificateState::Valid,
            (Some(_), false) => CertificateState::Late,
            (None, true) => CertificateState::Pending,
            (None, false) => CertificateState::Missing,
        });
        if status.state() == CertificateState::Expired && status.error.is_empty() {
            "its renewal is under way".clone_into(&mut status.error);
        }
        if let Some(certificate) = certificate {
            status.issuer.clone_from(&certificate.issuer);
            status.serial.clone_from(&certificate.serial);
            status.not_before = certificate.not_before;
            status.not_after = certificate.not_after;
            status.renew_at = certificate.renew_at;
        }
        CertificateStatus { host: record.host.clone(), source: record.source, ..status }
    }
}

fn secret_failure(record: &HostRecord, now: Moment) -> CertificateStatus {
    match &record.secret {
        Some(old) if record.secret_error.is_empty() && old.renew_at <= now.0 => CertificateStatus {
            error: format!("Skep cannot renew it; put a new certificate into the secret {}", old.origin),
            failing_since: old.renew_at,
            ..Default::default()
        },
        _ => CertificateStatus { error: record.secret_error.clone(), ..Default::default() },
    }
}

impl State {
    /// Returns the certificate that the edges must use for each host and wildcard.
    pub fn served_certificates(&self) -> impl Iterator<Item = (&str, &CertificateWithKey)> {
        let table = &*self.certificates;
        table.hosts.values().filter_map(|record| Some((record.host.as_str(), table.served(record)?.pem.as_ref()?)))
    }

    /// Returns the challenge by which the leader recognizes the edges of its swarm.
    #[must_use]
    pub fn own_challenge(&self) -> AcmeChallenge {
        let id = self.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default();
        AcmeChallenge { token: "skep-self-check".to_owned(), key_authorization: id, ..Default::default() }
    }

    /// Returns all challenges that the edges must answer over HTTP or TLS.
    #[must_use]
    pub fn acme_challenges(&self) -> Vec<AcmeChallenge> {
        let open = self.certificates.hosts.values().filter_map(|record| record.order.as_ref()?.challenge.clone());
        open.filter(|it| !is_public_wildcard(&it.host)).chain([self.own_challenge()]).collect()
    }

    /// Returns the zone of each wildcard that needs the CA. Its first value is that of the self-check.
    pub fn challenge_zones(&self) -> impl Iterator<Item = ChallengeZone> {
        let is_off = self.certificates.issuers.acme.as_ref().is_some_and(|acme| acme.directory == ACME_OFF);
        let is_open = !is_off && !self.publishes_dns_port();
        let ordered =
            self.certificates.hosts.values().filter(move |it| is_open && it.source() == CertificateSource::Acme);
        ordered.filter(|record| is_public_wildcard(&record.host)).map(|record| {
            let open = record.order.as_ref().and_then(|order| order.challenge.clone());
            let values = [self.own_challenge()].into_iter().chain(open).map(|it| it.key_authorization).collect();
            ChallengeZone { values, ..ChallengeZone::of(&record.host) }
        })
    }

    /// Returns whether a service has port 53. A node could take it while the service's task restarts.
    pub fn publishes_dns_port(&self) -> bool {
        let is_taken = |protocol| self.port_conflicts(protocol, 53, PublishMode::Ingress).next().is_some();
        is_taken(Protocol::Udp) || is_taken(Protocol::Tcp)
    }

    /// Returns the status of the certificate for the host of a route with TLS.
    #[must_use]
    pub fn certificate_status(&self, host: &str, now: Moment) -> CertificateStatus {
        match self.certificates.hosts.get(host) {
            Some(record) => self.certificates.status(record, now),
            None => CertificateStatus { host: host.to_owned(), ..Default::default() },
        }
    }

    /// Switches ACME off in a restored state, before a manager starts with it.
    pub(crate) fn switch_acme_off(&mut self) {
        let issuers = &mut Arc::make_mut(&mut self.certificates).issuers;
        ACME_OFF.clone_into(&mut issuers.acme.get_or_insert_default().directory);
    }
}
