//! Records failed orders and self-checks, and chooses the time of the next try.
//!
//! A try is an order with HTTP-01 and, if the CA cannot validate it, one with TLS-ALPN-01.
//! For a wildcard, it is one order with DNS-01.

use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_common::duration::human_duration;
use skep_proto::model::Moment;
use skep_proto::model::route::{is_public_wildcard, wildcard_of};
use skep_proto::pb::{AcmeAttempts, CertificateIssuers, CertificateSource, HostRecord, NameReach};

use super::error::{CertificateCallError, OrderFailure};
use super::settings::AcmeChoice;
use skep_manager_state::store::certificates::CertificateTable;

const HOUR: Duration = Duration::from_secs(3600);

/// The delays after temporary failures.
const SOON: DoublingDelay = DoublingDelay { first: Duration::from_secs(2), max: Duration::from_secs(900) };

/// The delays after other failures. Two tries fit into the first hour, so one validation is left
/// for the moment at which the name is corrected.
const LATER: DoublingDelay = DoublingDelay { first: Duration::from_secs(1800), max: Duration::from_secs(24 * 3600) };

/// The first delay if only the CA misses the name. It may have asked a name server that lags.
const DNS_DELAY: Duration = Duration::from_secs(300);

/// Let's Encrypt permits so many failed validations of a name in an hour. At the limit, each
/// further one must wait for its share of an hour.
const REFUSALS_MAX: u8 = 5;

/// After so many failed validations of all names in an hour, a new name must pass its self-check.
/// Otherwise, dead names would use up the orders of the account.
const ALL_REFUSALS_MAX: usize = 30;

/// The result of a self-check.
pub(super) struct NameCheck {
    pub(super) reach: NameReach,
    /// Empty if all addresses lead here.
    pub(super) error: String,
}

/// Returns whether a name that has failed its self-check may be ordered all the same.
pub(super) fn may_order_unchecked(table: &CertificateTable, record: &HostRecord, now: Moment) -> bool {
    let refusals = table.hosts.values().filter_map(|it| it.attempts.as_ref()).flat_map(|it| &it.refused_at);
    record.acme.is_some()
        || record.order.is_some()
        || record.attempts.as_ref().is_some_and(|attempts| attempts.is_forced)
        || (refusals.filter(|at| now.since(Moment(**at)) < HOUR).count() < ALL_REFUSALS_MAX
            && (!is_public_wildcard(&record.host) || record.attempts.as_ref().is_some_and(|it| is_in_doubt(it, now))))
}

/// Returns whether the zone of a wildcard has been silent for long. The fault may be that of the leader's
/// resolver, so only the CA can tell. A missing delegation leaves no such doubt.
fn is_in_doubt(attempts: &AcmeAttempts, now: Moment) -> bool {
    attempts.reach() == NameReach::Elsewhere && now.since(Moment(attempts.failing_since)) >= LATER.first
}

/// Records a self-check. A name that has come closer is tried at once.
pub(super) fn after_check(attempts: &mut AcmeAttempts, check: &NameCheck, now: Moment) {
    if check.reach > attempts.reach() {
        attempts.next_try_at = now.0;
        attempts.failures = attempts.failures.min(1);
        attempts.failing_since = now.0;
    } else if let Some(last) = attempts.refused_at.last().filter(|_| check.error != attempts.check_error) {
        // Behind NAT, a correction shows only as another address. A CDN changes its addresses all
        // the time, so this pause must grow, too.
        let pause = LATER.first.max(now.since(Moment(attempts.failing_since)) / 8);
        attempts.next_try_at = attempts.next_try_at.min((Moment(*last) + pause).0);
    }
    attempts.set_reach(check.reach);
    attempts.check_error.clone_from(&check.error);
}

/// Records a failed order, and the self-check before it.
pub(super) fn after_failure(
    record: &mut HostRecord,
    choice: &AcmeChoice,
    check: &NameCheck,
    failure: &OrderFailure,
    now: Moment,
) {
    let attempts = record.attempts.get_or_insert_default();
    attempts.origin.clone_from(&choice.fingerprint);
    after_check(attempts, check, now);
    if attempts.failures == 0 {
        attempts.failing_since = now.0;
    }
    let is_unproven = matches!(failure, OrderFailure::Unproven(_));
    // The failure of HTTP-01 says more than that of its fallback.
    if !(is_unproven && attempts.uses_tls) {
        attempts.error = failure.to_string();
    }
    let can_continue = matches!(failure, OrderFailure::Temporary(_) | OrderFailure::Limited { .. });
    record.order.take_if(|order| !can_continue || now.since(Moment(order.started_at)) > LATER.max);
    attempts.refused_at.retain(|at| now.since(Moment(*at)) < HOUR);
    if is_unproven {
        count_refusal(attempts, now);
        attempts.uses_tls = !attempts.uses_tls && !is_public_wildcard(&record.host);
        if attempts.uses_tls && attempts.blocked_until <= now.0 {
            return;
        }
    }
    let mut delay = match failure {
        OrderFailure::Unproven(_) | OrderFailure::Rejected(_) | OrderFailure::Held => {
            let first = if is_unproven && check.reach == NameReach::Here { DNS_DELAY } else { LATER.first };
            LATER.after(now.since(Moment(attempts.failing_since))).max(first)
        }
        _ => SOON.nth(attempts.failures),
    };
    if let OrderFailure::Limited { wait, .. } = failure {
        attempts.blocked_until = (now + *wait).0;
    }
    // A certificate with a short life needs several tries before its end.
    if let Some(old) = record.acme.as_ref().filter(|old| now.0 < old.not_after) {
        delay = delay.min(SOON.first.max(Moment(old.not_after).since(now) / 4));
    }
    attempts.next_try_at = (now + delay).0;
    attempts.failures = attempts.failures.saturating_add(1);
    attempts.is_forced = false;
}

/// Records the part of a failure that concerns all names.
pub(super) fn share_failure(
    issuers: &mut CertificateIssuers,
    choice: &AcmeChoice,
    failure: &OrderFailure,
    now: Moment,
) {
    match failure {
        OrderFailure::NoAccount => issuers.accounts.retain(|account| account.directory != choice.settings.directory),
        OrderFailure::Limited { reason, wait, is_for_all } if *is_for_all || choice.account(issuers).is_none() => {
            issuers.blocked_until = (now + *wait).0;
            issuers.blocked_reason.clone_from(reason);
        }
        _ => {}
    }
}

fn count_refusal(attempts: &mut AcmeAttempts, now: Moment) {
    attempts.refused_at.push(now.0);
    if attempts.refused_at.len() >= usize::from(REFUSALS_MAX) {
        attempts.blocked_until = (now + HOUR / u32::from(REFUSALS_MAX)).0;
    }
}

/// Returns the record of a host without its waiting times, because a user asks for a try.
pub(super) fn force(table: &CertificateTable, host: &str, now: Moment) -> Result<HostRecord, CertificateCallError> {
    let record = table.hosts.get(host).filter(|record| record.source() != CertificateSource::Unspecified);
    let record = record.ok_or_else(|| CertificateCallError::NoHost(host.to_owned()))?;
    let blocked_until = record.attempts.as_ref().map_or(0, |it| it.blocked_until).max(table.issuers.blocked_until);
    let reason = if record.source() == CertificateSource::Secret {
        "its certificate comes from a secret; update the secret instead".to_owned()
    } else if AcmeChoice::of(&table.issuers).is_off() {
        "ACME is off; choose a CA with `skep swarm update --acme-directory`".to_owned()
    } else if record.source() == CertificateSource::Internal {
        "its certificate comes from the internal CA; `skep route root` prints the root".to_owned()
    } else if let Some(wildcard) = wildcard_of(host).filter(|_| record.shares_wildcard) {
        format!("it shares the certificate of a wildcard; run `skep route retry '{wildcard}'`")
    } else if now.0 < blocked_until {
        let wait = human_duration(Moment(blocked_until).since(now)).to_lowercase();
        format!("the limits of the CA permit the next try in {wait}; `skep route ls` shows the last error")
    } else {
        let attempts = record.attempts.clone().map(|old| AcmeAttempts { next_try_at: 0, is_forced: true, ..old });
        let advice_at = if attempts.as_ref().is_some_and(|it| it.failures > 0) { record.advice_at } else { 0 };
        return Ok(HostRecord { attempts, advice_at, ..HostRecord::clone(record) });
    };
    Err(CertificateCallError::NotNow { host: host.to_owned(), reason })
}
