//! The leader's loops that watch the routes between releases, for the list of problems.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use skep_proto::model::{NodeId, Service, ServiceId};
use skep_proto::pb;
use tokio::time::sleep;

use crate::policy::{TrafficHistory, is_unfinished, path_key};
use crate::routes::probes::{NEWEST_LIMIT, ProbedRoute, explain, is_answer};
use crate::routes::versions::route_for;
use crate::store::{Change, Release, ReleaseFact, State, Store, Transaction};
use crate::sys;

/// The time between two probes of a broken route.
const PROBE_PAUSE: Duration = Duration::from_secs(5);

/// The worst path is that of so many records from each node, within this time.
const RECORDS_MAX: u32 = 200;
const RECENT: Duration = Duration::from_secs(30);

/// Reads the counters of the edges, and finds the worst path of each route that keeps failing.
pub(super) async fn count_requests(store: &Store) {
    *store.edges().traffic.lock() = TrafficHistory::default();
    loop {
        let answers = store.ask_edges(|_| pb::EdgeQuestion::default()).await;
        store.edges().traffic.lock().record(answers, sys::now());
        let services: Vec<String> = {
            let (state, traffic) = (store.read(), store.edges().traffic.lock());
            let failing = state.routes().filter(|(_, route)| traffic.is_failing(&route.key(), sys::now()));
            failing.map(|(service, _)| service.spec.name.to_string()).collect()
        };
        let after_ns = (sys::now() - RECENT).0.saturating_mul(1_000_000);
        let question = pb::EdgeQuestion { tail: RECORDS_MAX, after_ns, services, ..Default::default() };
        let logs = if question.services.is_empty() { Vec::new() } else { store.ask_edges(|_| question.clone()).await };
        let worst = worst_paths(store, logs.into_iter().filter_map(|(_, it)| it).flat_map(|it| it.records));
        store.edges().traffic.lock().set_worst_paths(worst, sys::now());
        sleep(TrafficHistory::until_next_step(sys::now())).await;
    }
}

fn worst_paths(store: &Store, records: impl Iterator<Item = pb::RequestRecord>) -> BTreeMap<String, String> {
    let state = store.read();
    let mut counts = BTreeMap::<(String, String), usize>::new();
    for record in records.filter(pb::RequestRecord::has_failed) {
        let place = pb::HttpRoute { host: record.host.clone(), path: record.path.clone(), ..Default::default() };
        let Some(route) = state.service_by_name(&record.service).and_then(|it| route_for(&it.spec, &place)) else {
            continue;
        };
        let result = if record.status == 499 { "hangs".to_owned() } else { format!("gets {}", record.status) };
        *counts.entry((route.key(), format!("{}, which {result}", path_key(route, &record)))).or_default() += 1;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| *count);
    counts.into_iter().map(|(route_and_path, _)| route_and_path).collect()
}

/// Returns the keys of the routes that have a problem.
pub(in crate::routes) fn known_broken(store: &Store, state: &State, services: &[&Service]) -> Vec<String> {
    let stored = services.iter().filter_map(|it| state.release_baseline(&Release::of_broken_routes(it.id)));
    let probed = stored.flat_map(|it| &it.probes).flat_map(|it| &it.route).map(pb::HttpRoute::key);
    let traffic = store.edges().traffic.lock();
    let all = services.iter().flat_map(|it| &it.spec.routes).map(pb::HttpRoute::key);
    all.filter(|key| traffic.is_failing(key, sys::now())).chain(probed).collect()
}

/// Returns the change that records a further route as broken.
pub(in crate::routes) fn record_broken(state: &State, broken: &[pb::BaselineProbe]) -> Option<Change> {
    broken.iter().find_map(|probe| {
        let release = Release::of_broken_routes(state.service(ServiceId::from_bytes(&probe.service_id).ok()?)?.id);
        let mut record = state.release_baseline(&release).cloned().unwrap_or_default();
        (!record.probes.contains(probe)).then(|| record.probes.push(probe.clone()))?;
        Some(release.store_baseline(record))
    })
}

/// Probes the routes that a release has broken, until they answer again.
pub(super) async fn probe_broken_routes(store: &Store) {
    loop {
        sleep(PROBE_PAUSE).await;
        let broken =
            store.read().release_baselines().filter_map(|(release, _)| release.broken_service()).collect::<Vec<_>>();
        join_all(broken.into_iter().map(|id| probe_service(store, id))).await;
    }
}

/// Returns the probes for the broken routes of a service, or `None` while it has no settled task.
fn broken_routes(store: &Store, id: ServiceId) -> Option<Vec<(pb::HttpRoute, (NodeId, pb::TaskProbe))>> {
    let state = store.read();
    let service = state.service(id).filter(|it| !is_unfinished(it))?;
    let broken = &state.release_baseline(&Release::of_broken_routes(id))?.probes;
    let routes = ProbedRoute::all(&state, (service, &service.spec), &|_| true, NEWEST_LIMIT);
    let is_broken =
        |it: &&ProbedRoute<'_>| broken.iter().flat_map(|it| &it.route).any(|own| own.key() == it.route.key());
    let probes = routes.iter().filter(is_broken).filter(|it| !it.route.is_unjudged);
    (!routes.is_empty() || service.spec.routes.is_empty())
        .then(|| probes.map(|it| (it.route.clone(), it.probe(0))).collect())
}

async fn probe_service(store: &Store, id: ServiceId) {
    let Some(routes) = broken_routes(store, id) else { return };
    let mut is_cured = true;
    for (route, (node, probe)) in routes {
        let reply = store.ask_edge(node, pb::EdgeQuestion { probe: Some(probe), ..Default::default() }).await;
        let Some((result, end)) = reply.and_then(|it| Some((it.probe?, it.probe_path))) else { return };
        let evidence = (!is_answer(result)).then(|| format!("since a release, {}", explain(&route, result, &end)));
        is_cured &= evidence.is_none();
        store.edges().traffic.lock().note(&route.key(), evidence, sys::now());
    }
    let changes = vec![Release::of_broken_routes(id).forget(ReleaseFact::Baseline)];
    if is_cured && let Err(error) = store.propose(Transaction { changes, at: sys::now() }).await {
        tracing::debug!(%error, "a route that answers again is still recorded as broken");
    }
}
