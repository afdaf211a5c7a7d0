//! The leader's loop for certificates. It updates the records, and starts the errands that are due.

mod errand;
mod order;
mod resolver;
mod self_check;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use crate::routes::EdgeAccess;
use parking_lot::Mutex;
use skep_common::tls::generate_key;
use skep_proto::chain::chain;
use skep_proto::model::Moment;
use skep_proto::pb::CertificateUpdate;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::errand::HostErrand;
use super::records::RecordPlanner;
use super::schedule::Errands;
use super::settings::{self, AcmeChoice};
use skep_manager_state::store::certificates::{ACME_OFF, CertificateTable};
use skep_manager_state::store::{Change, ProposeError, Store, StoreView, Topics, Transaction};
use skep_manager_state::sys::PlanningClock;

const TOPICS: Topics = Topics { services: true, cluster: true, objects: true, ..Topics::NONE };

/// Minimum delay after each round. It limits the work in a cluster whose tasks change all the time.
const ROUND_DELAY: Duration = Duration::from_millis(20);

/// Delay after a change that was not stored.
const WRITE_DELAY: Duration = Duration::from_millis(500);

/// An order goes on after this time, because one stuck node must not let a certificate expire.
const EDGES_TIME_MAX: Duration = Duration::from_secs(15);

/// Returns the directory of a swarm that has not chosen one. A variable with a wrong value must not
/// lead to a public CA.
pub(super) fn default_directory() -> String {
    let text = std::env::var("SKEP_ACME_DIRECTORY").unwrap_or_else(|_| "letsencrypt".to_owned());
    settings::directory(&text).unwrap_or_else(|| ACME_OFF.to_owned())
}

/// Runs the loop until `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    run_with(store, Arc::new(Mutex::new(PlanningClock::start())), stop).await;
}

/// Like [`run`], with the given clock.
pub(super) async fn run_with(store: Store, clock: Arc<Mutex<PlanningClock>>, stop: CancellationToken) {
    let mut tasks = JoinSet::new();
    stop.run_until_cancelled(keep_certificates(&store, &clock, &mut tasks)).await;
    tasks.shutdown().await;
}

async fn keep_certificates(store: &Store, clock: &Arc<Mutex<PlanningClock>>, tasks: &mut JoinSet<String>) {
    let now = || clock.lock().now();
    let default_directory = default_directory();
    let mut subscription = store.subscribe_to(TOPICS);
    let mut errands = Errands::default();
    let mut choice = AcmeChoice::default();
    loop {
        let begun = Instant::now();
        subscription.take();
        if update_records(store, &default_directory, now()).await {
            continue;
        }
        let chosen = AcmeChoice::of(&store.read().certificates.issuers);
        if chosen != choice {
            tasks.shutdown().await;
            errands = Errands::default();
            choice = chosen;
            continue;
        }
        let (started, wake) = errands.start(&store.read().certificates, now());
        for (host, kind) in started {
            tasks.spawn(
                HostErrand { store: store.clone(), clock: Arc::clone(clock), choice: choice.clone(), host }.run(kind),
            );
        }
        // With very many hosts, the rounds take at most a tenth of a processor.
        sleep((begun.elapsed() * 9).clamp(ROUND_DELAY, WRITE_DELAY)).await;
        let mut ended = tokio::select! {
            _ = subscription.changed() => None,
            () = sleep(wake.since(now())) => None,
            Some(ended) = tasks.join_next() => Some(ended),
        };
        while let Some(host) = ended.take().or_else(|| tasks.try_join_next()) {
            errands.end(host.expect("an errand does not panic"), now());
        }
    }
}

/// Proposes the next change of the records. Returns whether there was one.
async fn update_records(store: &Store, default_directory: &str, now: Moment) -> bool {
    let planner = RecordPlanner::new(&store.read(), now, generate_key);
    let planned = planner.plan(default_directory);
    let update =
        planned.inspect_err(|error| tracing::error!(%error, "the internal CA cannot sign")).unwrap_or_default();
    if update == CertificateUpdate::default() {
        return false;
    }
    if let Err(error) = store.propose(Transaction { changes: vec![Change::certificates(update)], at: now }).await {
        tracing::debug!(error = %chain(&error), "a change of certificates was not accepted");
        sleep(WRITE_DELAY).await;
    }
    true
}

/// Waits until the edges serve what is stored for a host.
pub(super) async fn wait_for_edges(store: &StoreView, host: &str) {
    let version = store.read().certificates.hosts.get(host).map_or(0, |record| record.version);
    let _ = tokio::time::timeout(EDGES_TIME_MAX, store.until_edges_have(version)).await;
}

/// Stores the change that `plan` computes, unless it is empty. Plans again if it was overtaken.
pub(super) async fn write<E: From<ProposeError>>(
    store: &Store,
    plan: impl Fn(&CertificateTable) -> Result<CertificateUpdate, E>,
) -> Result<(), E> {
    let changes =
        |update| if update == CertificateUpdate::default() { Vec::new() } else { vec![Change::certificates(update)] };
    store.write(|state| Ok((changes(plan(&state.certificates)?), ()))).await
}
