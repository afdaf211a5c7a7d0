//! Runs one errand for one host, and stores its result.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use skep_proto::chain::chain;
use skep_proto::model::Moment;
use skep_proto::model::route::is_public_wildcard;
use skep_proto::pb::{AcmeChallenge, CertificateIssuers, CertificateUpdate, HostRecord, NameReach};
use tokio::time::{sleep, timeout};

use super::resolver::check_zone;
use super::self_check::check_name;
use super::{WRITE_DELAY, wait_for_edges, write};
use crate::certificates::attempts::{self, NameCheck};
use crate::certificates::error::OrderFailure;
use crate::certificates::schedule::{self, Errand};
use crate::certificates::settings::AcmeChoice;
use crate::client::WebAccess;
use skep_manager_state::store::certificates::CertificateTable;
use skep_manager_state::store::{ProposeError, Store};
use skep_manager_state::sys::PlanningClock;

/// After this time, an exchange with the CA counts as failed. The next try continues its order.
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(300);

/// The bounds of the time between two questions about a certificate, and the time after a failure.
const ADVICE_DELAY_MIN: Duration = Duration::from_secs(60);
const ADVICE_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);
const ADVICE_DELAY: Duration = Duration::from_secs(6 * 3600);

/// The context of one errand.
pub(super) struct HostErrand {
    pub(super) store: Store,
    pub(super) clock: Arc<Mutex<PlanningClock>>,
    pub(super) choice: AcmeChoice,
    pub(super) host: String,
}

impl HostErrand {
    /// Runs the errand, and returns its host.
    pub(super) async fn run(self, kind: Errand) -> String {
        match kind {
            Errand::FirstOrder | Errand::Renewal | Errand::Retry => self.try_order().await,
            Errand::Advice => self.ask_for_advice().await,
            Errand::SelfCheck => {
                let check = self.check().await;
                let now = self.now();
                self.edit(|record, _| attempts::after_check(record.attempts.get_or_insert_default(), &check, now))
                    .await;
            }
        }
        self.host
    }

    pub(super) fn now(&self) -> Moment {
        self.clock.lock().now()
    }

    pub(super) fn record(&self) -> Arc<HostRecord> {
        self.store.read().certificates.hosts.get(&self.host).cloned().unwrap_or_default()
    }

    /// Changes the stored state. Retries until the term ends, because a lost result would repeat
    /// calls to the CA.
    pub(super) async fn edit(&self, edit: impl Fn(&mut HostRecord, &mut CertificateIssuers)) {
        let plan = |table: &CertificateTable| -> Result<CertificateUpdate, ProposeError> {
            let Some(stored) = table.hosts.get(&self.host) else { return Ok(CertificateUpdate::default()) };
            let mut record = HostRecord::clone(stored);
            let mut issuers = table.issuers.clone();
            edit(&mut record, &mut issuers);
            let hosts = if record == **stored { Vec::new() } else { vec![record] };
            Ok(CertificateUpdate { hosts, issuers: (issuers != table.issuers).then_some(issuers), removed: Vec::new() })
        };
        while let Err(error) = write(&self.store, plan).await {
            tracing::debug!(error = %chain(&error), "a step of an order was not stored");
            sleep(WRITE_DELAY).await;
        }
    }

    async fn check(&self) -> NameCheck {
        let challenge = self.store.read().own_challenge();
        self.look_for(&challenge).await
    }

    /// Returns how far the CA's way for this host leads to nodes that know `challenge`.
    pub(super) async fn look_for(&self, challenge: &AcmeChallenge) -> NameCheck {
        if is_public_wildcard(&self.host) {
            check_zone(&self.store, &self.host, &challenge.key_authorization).await
        } else {
            check_name(&self.store.web().await, &self.host, challenge).await
        }
    }

    async fn try_order(&self) {
        // The first route starts the edges.
        if self.record().acme.is_none() {
            wait_for_edges(&self.store, &self.host).await;
        }
        let check = self.check().await;
        let record = self.record();
        let is_here = check.reach == NameReach::Here;
        let may_order = is_here || attempts::may_order_unchecked(&self.store.read().certificates, &record, self.now());
        let result = if may_order {
            bounded(self.order(is_here)).await
        } else if is_public_wildcard(&self.host) {
            Err(OrderFailure::Held)
        } else {
            Err(OrderFailure::Rejected("the CA was not asked, because many other names have failed".to_owned()))
        };
        let now = self.now();
        match result {
            Ok(certificate) => {
                self.edit(|record, _| schedule::accept(record, certificate.clone(), now)).await;
                tracing::info!(host = self.host, serial = certificate.serial, "a certificate has arrived");
            }
            Err(failure) => {
                let error =
                    if matches!(failure, OrderFailure::Held) { check.error.clone() } else { failure.to_string() };
                tracing::warn!(host = self.host, error, "an order of a certificate has failed");
                self.edit(|record, issuers| {
                    attempts::after_failure(record, &self.choice, &check, &failure, now);
                    attempts::share_failure(issuers, &self.choice, &failure, now);
                })
                .await;
            }
        }
    }

    async fn ask_for_advice(&self) {
        let (window, delay) = match bounded(self.advice()).await {
            Ok((window, delay)) => (Some(window), delay),
            Err(OrderFailure::Limited { wait, .. }) => (None, wait),
            Err(_) => (None, ADVICE_DELAY),
        };
        let next = self.now() + delay.clamp(ADVICE_DELAY_MIN, ADVICE_DELAY_MAX);
        self.edit(|record, _| {
            record.advice_at = next.0;
            if let (Some(certificate), Some(window)) = (&mut record.acme, &window) {
                schedule::follow_advice(certificate, window);
            }
        })
        .await;
    }
}

/// Limits the time of an exchange. Also catches the panic of `instant_acme` at an invalid URL in a
/// directory, which would restart all loops of the leader again and again.
async fn bounded<T>(exchange: impl Future<Output = Result<T, OrderFailure>>) -> Result<T, OrderFailure> {
    match timeout(EXCHANGE_TIME_MAX, AssertUnwindSafe(exchange).catch_unwind()).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(OrderFailure::Rejected("the directory of the CA is not valid".to_owned())),
        Err(_) => Err(OrderFailure::Temporary("the CA has not finished the order in time".to_owned())),
    }
}
