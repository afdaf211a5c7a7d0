//! Decides which hosts need a call to the CA or a self-check, and when.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use skep_proto::model::Moment;
use skep_proto::pb::{CertificateSource, HostRecord, NameReach, StoredCertificate};

use super::settings::AcmeChoice;
use skep_manager_state::store::certificates::CertificateTable;

/// Interval between the self-checks of a name that does not lead here.
const CHECK_PERIOD: Duration = Duration::from_secs(15);

/// The longest sleep of the loop. It then notices expiries, and jumps of the clock.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// The latest time after its issue at which the CA is first asked about a certificate.
const FIRST_ADVICE_MAX: Duration = Duration::from_secs(6 * 3600);

/// A piece of work for one host. Each kind has its own limit, so dead names delay no other kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Errand {
    FirstOrder,
    Renewal,
    /// An order for a name that may be dead.
    Retry,
    /// The question when to renew.
    Advice,
    SelfCheck,
}

impl Errand {
    /// Returns how many errands of this kind may run at once. The others wait, the oldest first.
    fn limit(self) -> usize {
        if self == Self::SelfCheck { 32 } else { 4 }
    }
}

/// Returns the next call to the CA for a host, and its time.
pub(super) fn next_call(
    table: &CertificateTable,
    choice: &AcmeChoice,
    record: &HostRecord,
) -> Option<(Moment, Errand)> {
    if choice.is_off() || record.source() != CertificateSource::Acme || record.shares_wildcard {
        return None;
    }
    let current = record.acme.as_ref().filter(|certificate| certificate.origin == choice.origin);
    let due = current.map_or(0, |certificate| certificate.renew_at);
    let (at, errand) = match &record.attempts {
        _ if record.advice_at < due => (record.advice_at, Errand::Advice),
        Some(attempts) => {
            let is_alive = current.is_some() && attempts.refused_at.is_empty();
            let errand = if is_alive { Errand::Renewal } else { Errand::Retry };
            (due.max(attempts.next_try_at).max(attempts.blocked_until), errand)
        }
        None if current.is_some() => (due, Errand::Renewal),
        None => (due, Errand::FirstOrder),
    };
    Some((Moment(at.max(table.issuers.blocked_until)), errand))
}

/// The errands of one leader.
#[derive(Default)]
pub(super) struct Errands {
    running: BTreeMap<String, Errand>,
    /// The end of the last errand of each host. Each order includes a self-check.
    ended_at: BTreeMap<String, Moment>,
}

impl Errands {
    /// Returns the errands that must start now, and the time to ask again.
    pub(super) fn start(&mut self, table: &CertificateTable, now: Moment) -> (Vec<(String, Errand)>, Moment) {
        let choice = AcmeChoice::of(&table.issuers);
        self.ended_at.retain(|host, at| *at <= now && table.hosts.contains_key(host));
        let mut wake = now + SLEEP_MAX;
        let mut due = Vec::new();
        for record in table.hosts.values().filter(|record| !self.running.contains_key(&record.host)) {
            let Some(mut next) = next_call(table, &choice, record) else { continue };
            if now < next.0
                && record.attempts.as_ref().is_some_and(|it| it.failures > 0 && it.reach() < NameReach::Here)
            {
                let last = self.ended_at.get(&record.host).copied().unwrap_or_default();
                next = next.min((last + CHECK_PERIOD, Errand::SelfCheck));
            }
            if next.0 <= now {
                due.push((next, &record.host));
            } else {
                wake = wake.min(next.0);
            }
        }
        due.sort();
        let has_account = choice.account(&table.issuers).is_some();
        let mut started = Vec::new();
        for ((_, errand), host) in due {
            // The first call creates the account, so it must run alone.
            let has_room = if has_account || errand == Errand::SelfCheck {
                self.running.values().filter(|other| **other == errand).count() < errand.limit()
            } else {
                self.running.values().all(|other| *other == Errand::SelfCheck)
            };
            if has_room {
                self.running.insert(host.clone(), errand);
                started.push((host.clone(), errand));
            }
        }
        (started, wake)
    }

    pub(super) fn end(&mut self, host: String, now: Moment) {
        self.running.remove(&host);
        self.ended_at.insert(host, now);
    }
}

/// Ends an order with its certificate.
pub(super) fn accept(record: &mut HostRecord, certificate: StoredCertificate, now: Moment) {
    // The pause bounds the orders if a CA always advises to renew at once.
    record.advice_at = (now + FIRST_ADVICE_MAX.min(Moment(certificate.not_after).since(now) / 6)).0;
    record.acme = Some(certificate);
    record.order = None;
    record.attempts = None;
}

/// Moves the renewal into the window that the CA advises, but leaves a sixth of the life for
/// failures. The same window always gives the same time. *Source*: RFC 9773, section 4.2.
pub(super) fn follow_advice(certificate: &mut StoredCertificate, window: &Range<Moment>) {
    let share = crc32fast::hash(certificate.serial.as_bytes()) % 1000;
    let chosen = window.start + window.end.since(window.start) / 1000 * share;
    let reserve = certificate.not_after.saturating_sub(certificate.not_before) / 6;
    certificate.renew_at = chosen.0.min(certificate.not_after - reserve);
}
