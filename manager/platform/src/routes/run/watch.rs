//! The leader's loops that watch the routes between releases, for the list of problems.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use skep_proto::model::{NodeId, Service, ServiceId};
use skep_proto::pb;
use tokio::time::sleep;

use crate::releases::{TrafficHistory, path_key};
use crate::routes::EdgeAccess;
use crate::routes::probes::{NEWEST_LIMIT, ProbedRoute, explain, is_answer};
use crate::routes::versions::route_for;
use skep_manager_state::store::{Change, Release, ReleaseFact, State, Store, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::updates::is_unfinished;

/// The time between two probes of a broken route.
const PROBE_PAUSE: Duration = Duration::from_secs(5);

/// A sample of the logs has so many records from each of so many nodes, within this time.
const RECORDS_MAX: u32 = 500;
const NODES_MAX: usize = 8;
const RECENT: Duration = Duration::from_secs(30);

/// A route without failures gets a sample in each of so many steps. It shows which paths work.
const SAMPLE_STEPS: u64 = 3;

/// Reads the counters of the edges, and samples of their logs.
pub(super) async fn count_requests(store: &Store) {
    *store.edges().traffic.lock() = TrafficHistory::default();
    for step in (0..SAMPLE_STEPS).cycle() {
        let answers = store.ask_edges(|_| pb::EdgeQuestion::default()).await;
        let busy = answers.iter().filter(|(_, reply)| reply.as_ref().is_some_and(|it| !it.traffic.is_empty()));
        let nodes = Vec::from_iter(busy.map(|(node, _)| *node).take(NODES_MAX));
        store.edges().traffic.lock().record(answers, sys::now());
        let (failing, others): (Vec<_>, Vec<_>) = {
            let (state, traffic) = (store.read(), store.edges().traffic.lock());
            let all = state
                .routes()
                .map(|(it, route)| (it.spec.name.to_string(), traffic.needs_logs(&route.key(), sys::now())));
            all.partition(|(_, fails)| *fails)
        };
        let mut records = Vec::new();
        // A busy service without failures must not displace the records of the others.
        for group in [Some(failing), (step == 0).then_some(others)].into_iter().flatten() {
            let services = Vec::from_iter(group.into_iter().map(|(name, _)| name));
            let after_ns = (sys::now() - RECENT).0.saturating_mul(1_000_000);
            let question = pb::EdgeQuestion { tail: RECORDS_MAX, after_ns, services, ..Default::default() };
            let asked = nodes.iter().filter(|_| !question.services.is_empty());
            let replies = join_all(asked.map(|node| store.ask_edge(*node, question.clone()))).await;
            records.extend(replies.into_iter().flatten().flat_map(|it| it.records));
        }
        note_paths(store, records);
        sleep(TrafficHistory::until_next_step(sys::now())).await;
    }
}

/// Notes which paths work, and finds the worst path of each route.
fn note_paths(store: &Store, mut records: Vec<pb::RequestRecord>) {
    let (state, mut traffic) = (store.read(), store.edges().traffic.lock());
    let mut counts = BTreeMap::<(String, String), usize>::new();
    records.sort_by_key(|record| record.time_ns);
    for record in records {
        let place = pb::HttpRoute { host: record.host.clone(), path: record.path.clone(), ..Default::default() };
        let Some(route) = state.service_by_name(&record.service).and_then(|it| route_for(&it.spec, &place)) else {
            continue;
        };
        let path = path_key(route, &record);
        if record.has_failed() {
            let result = if record.status == 499 { "hangs".to_owned() } else { format!("gets {}", record.status) };
            *counts.entry((route.key(), format!("{path}, which {result}"))).or_default() += 1;
        }
        traffic.paths.add(&route.key(), path, &record);
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| *count);
    traffic.set_worst_paths(counts.into_iter().map(|(route_and_path, _)| route_and_path).collect(), sys::now());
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
