//! The requests of each service in the last hour. The leader derives them from the counters of the edges,
//! and keeps them in memory.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::releases::Symptoms;
use skep_common::request_path::path_pattern;
use skep_proto::model::stack::stack_of;
use skep_proto::model::text::shorten;
use skep_proto::model::{Moment, NodeId, Service, ServiceId};
use skep_proto::pb;

use super::RequestCounts;
use super::paths::PathWatch;
use skep_manager_state::store::State;

/// Time between two points of a history.
const STEP_MS: u64 = 10_000;

/// Older points are dropped.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// A route keeps failing if one in so many requests has failed since some step of this period.
const FAILING_PERIOD: Duration = Duration::from_secs(300);
const FAILING_ONE_IN: u64 = 8;

/// This needs so many failures, in so many steps.
const FAILURES_MIN: u64 = 5;
const FAILING_STEPS_MIN: usize = 3;

/// A route has recovered after so many requests, of which fewer than one in so many has failed.
const RECOVERY_REQUESTS: u64 = 40;

/// A note of the judge on a broken route counts for this time.
const NOTE_LIFE: Duration = Duration::from_secs(60);

/// A longer path is cut.
const PATH_BYTES_MAX: usize = 120;

/// Returns the name of the requests that the same code answers, such as `POST shop.example.com/orders/*`.
pub fn path_key(route: &pb::HttpRoute, record: &pb::RequestRecord) -> String {
    let key = format!("{} {}{}", record.method, route.host, path_pattern(&record.path));
    shorten(&key, PATH_BYTES_MAX).replace(char::is_control, " ")
}

/// The problem of a route.
pub(crate) struct RouteTrouble {
    pub(crate) text: String,
    pub(crate) is_mostly_failing: bool,
    /// As in [`pb::RouteEntry::undo`].
    pub(crate) undo: String,
}

fn route_name(key: &str) -> String {
    format!("route {key}")
}

/// The history of each service by its name, and of each route by its [`route_name`]. A step without requests has no point.
#[derive(Debug, Default)]
pub struct TrafficHistory {
    /// The last counters of each node.
    counters: BTreeMap<NodeId, BTreeMap<String, pb::ServiceTraffic>>,
    services: BTreeMap<String, VecDeque<pb::TrafficPoint>>,
    /// The path with the most failures of each route that keeps failing.
    worst_paths: BTreeMap<String, String>,
    /// The services with routes, each with a revision of its stack that cannot affect them, and its time.
    pub(crate) spared: BTreeMap<(ServiceId, u64), Moment>,
    pub(crate) paths: PathWatch,
    /// The routes that the judge has found broken, each with the time and the evidence.
    notes: BTreeMap<String, (Moment, String)>,
}

impl TrafficHistory {
    /// Returns the time until the counters must be read again.
    pub(crate) fn until_next_step(now: Moment) -> Duration {
        Duration::from_millis(STEP_MS - now.0 % STEP_MS)
    }

    /// Adds the requests since the last answer of each node. The first answer of a node adds nothing.
    pub(crate) fn record(&mut self, answers: Vec<(NodeId, Option<pb::EdgeReply>)>, now: Moment) {
        let at = now.0.saturating_add(STEP_MS / 2) / STEP_MS * STEP_MS;
        let mut earlier = std::mem::take(&mut self.counters);
        for (node, reply) in answers {
            let before = earlier.remove(&node);
            let Some(pb::EdgeReply { traffic: mut counters, route_traffic, .. }) = reply else {
                self.counters.extend(before.map(|before| (node, before)));
                continue;
            };
            counters.extend(route_traffic.into_iter().map(|(key, counter)| (route_name(&key), counter)));
            counters.retain(|name, counter| counter.requests > 0 && !name.is_empty());
            if let Some(before) = before {
                for (name, counter) in &counters {
                    // The counters start at zero with each new process of an edge.
                    let known = before.get(name).filter(|known| known.requests <= counter.requests);
                    self.add(name, at, counter, &known.copied().unwrap_or_default());
                }
            }
            self.counters.insert(node, counters);
        }
        // A point lies in the future if the clock was set back.
        let kept = (now - KEPT_FOR).0..=at;
        self.services.values_mut().for_each(|points| points.retain(|point| kept.contains(&point.at)));
        self.services.retain(|_, points| !points.is_empty());
        self.paths.forget_old(now);
        self.spared.retain(|_, at| now < *at + 2 * KEPT_FOR);
        self.notes.retain(|_, (at, _)| now < *at + NOTE_LIFE);
    }

    fn add(&mut self, service: &str, at: u64, now: &pb::ServiceTraffic, before: &pb::ServiceTraffic) {
        if now.requests == before.requests {
            return;
        }
        let points = self.services.entry(service.to_owned()).or_default();
        let same = if points.back().is_some_and(|last| last.at == at) { points.pop_back() } else { None };
        let mut point = same.unwrap_or(pb::TrafficPoint { at, ..Default::default() });
        point.requests = point.requests.saturating_add(now.requests - before.requests);
        point.server_errors =
            point.server_errors.saturating_add(now.server_errors.saturating_sub(before.server_errors));
        point.latency_sum_us =
            point.latency_sum_us.saturating_add(now.latency_sum_us.saturating_sub(before.latency_sum_us));
        points.push_back(point);
    }

    fn points(&self, service: &str, after: Moment) -> impl DoubleEndedIterator<Item = &pb::TrafficPoint> {
        self.services.get(service).into_iter().flatten().filter(move |point| point.at > after.0)
    }

    /// Returns the last hour of a service.
    pub(crate) fn series(&self, service: &str) -> pb::TrafficSeries {
        pb::TrafficSeries { step_ms: STEP_MS, points: self.points(service, Moment(0)).copied().collect() }
    }

    /// Replaces the worst paths of some routes, and forgets those of the routes that have recovered.
    pub(crate) fn set_worst_paths(&mut self, newest: BTreeMap<String, String>, now: Moment) {
        let all = std::mem::take(&mut self.worst_paths).into_iter().chain(newest);
        self.worst_paths = all.filter(|(key, _)| self.is_failing(key, now)).collect();
    }

    /// Keeps the evidence that a route is broken, or forgets it.
    pub(crate) fn note(&mut self, key: &str, evidence: Option<String>, now: Moment) {
        drop(match evidence {
            Some(text) => self.notes.insert(key.to_owned(), (now, text)),
            None => self.notes.remove(key),
        });
    }

    /// Returns whether the requests of a route keep failing, whatever has changed since.
    pub(crate) fn is_failing(&self, key: &str, now: Moment) -> bool {
        self.failing(&route_name(key), now - FAILING_PERIOD).is_some()
    }

    /// Returns whether the requests of a route must be read now, and not only for a sample.
    pub(crate) fn needs_logs(&self, key: &str, now: Moment) -> bool {
        self.points(&route_name(key), now - FAILING_PERIOD).any(|point| point.server_errors > 0)
    }

    /// Gives a route that is ready its problem.
    pub fn add_trouble(&self, state: &State, entry: &mut pb::RouteEntry, now: Moment) {
        let is_served = entry.state() == pb::RouteState::Ready && entry.pause.is_none();
        let served = state.service_by_name(&entry.service).zip(entry.route.as_ref()).filter(|_| is_served);
        if let Some(trouble) = served.and_then(|(service, route)| self.trouble(state, service, route, now)) {
            RouteTrouble { text: entry.failures, is_mostly_failing: entry.is_mostly_failing, undo: entry.undo } =
                trouble;
        }
    }

    /// Returns the problem of a route. The last change in the service's stack may have been the cure, so earlier
    /// evidence does not count.
    pub(crate) fn trouble(
        &self,
        state: &State,
        service: &Service,
        route: &pb::HttpRoute,
        now: Moment,
    ) -> Option<RouteTrouble> {
        let key = route.key();
        let note = self.notes.get(&key).filter(|(at, _)| now < *at + NOTE_LIFE);
        if note.is_none() && !self.is_failing(&key, now) && self.paths.broken(&key, Moment(0), now).is_none() {
            return None;
        }
        let others = stack_of(&service.spec.labels).into_iter().flat_map(|stack| state.services_of_stack(stack));
        let services = Vec::from_iter(others.map(|it| &**it).chain([service]));
        let changed_at = services.iter().map(|it| it.history.changed_at.unwrap_or(it.meta.created_at)).max()?;
        let settled_at =
            services.iter().filter_map(|it| it.update_status.as_ref()?.completed_at).fold(changed_at, Moment::max);
        let name = route_name(&key);
        let can_affect = |it: &pb::StackRevision| !self.spared.contains_key(&(service.id, it.number));
        let after = settled_at + Duration::from_millis(STEP_MS);
        let Some(failing) = self.failing(&name, after.max(now - FAILING_PERIOD)) else {
            let of_path = |(text, since)| (text, state.undo_advice(service, since, can_affect).unwrap_or_default());
            let noted = || note.filter(|(at, _)| *at >= changed_at).map(|(_, text)| (text.clone(), String::new()));
            let (text, undo) = self.paths.broken(&key, after, now).map(of_path).or_else(noted)?;
            return Some(RouteTrouble { text, is_mostly_failing: false, undo });
        };
        let RequestCounts { requests, failures } = failing;
        let worst = self.worst_paths.get(&key).map(|path| format!(", most of all {path}")).unwrap_or_default();
        Some(RouteTrouble {
            text: format!("{failures} of the last {requests} requests for {key} have failed{worst}"),
            is_mostly_failing: 2 * failures >= requests,
            undo: state.undo_advice(service, self.failing_since(&name), can_affect).unwrap_or_default(),
        })
    }

    /// Returns the requests from the earliest step since which too many have failed, unless the route has recovered.
    fn failing(&self, name: &str, after: Moment) -> Option<RequestCounts> {
        let mut good = 0;
        let is_unrecovered = |point: &&pb::TrafficPoint| {
            let is_good = point.server_errors < point.requests.div_ceil(RECOVERY_REQUESTS);
            good = if is_good { point.requests.saturating_add(good) } else { 0 };
            good < RECOVERY_REQUESTS
        };
        let recent = Vec::from_iter(self.points(name, after).rev().take_while(is_unrecovered));
        let sum = |points: &[&pb::TrafficPoint]| RequestCounts {
            requests: points.iter().fold(0, |sum, point| point.requests.saturating_add(sum)),
            failures: points.iter().fold(0, |sum, point| point.server_errors.saturating_add(sum)),
        };
        let is_many = |points: &[&pb::TrafficPoint]| {
            let RequestCounts { requests, failures } = sum(points);
            failures >= FAILURES_MIN.max(requests.div_ceil(FAILING_ONE_IN))
                && points.iter().filter(|point| point.server_errors > 0).count() >= FAILING_STEPS_MIN
        };
        // Any run of steps counts, so a share near the limit does not end the problem again and again.
        let mut starts = (0..recent.len()).rev().filter(|start| recent[*start].server_errors > 0);
        starts.find(|start| (0..*start).any(|end| is_many(&recent[end..=*start]))).map(|start| sum(&recent[..=start]))
    }

    /// Returns the end of the first step of the last series with many failures.
    fn failing_since(&self, name: &str) -> Moment {
        let is_bad = |point: &&pb::TrafficPoint| point.server_errors >= point.requests.div_ceil(FAILING_ONE_IN);
        let times = Vec::from_iter(self.points(name, Moment(0)).filter(is_bad).map(|point| Moment(point.at)));
        let series = times.chunk_by(|one, next| next.since(*one) < FAILING_PERIOD / 5).next_back();
        series.map_or(Moment(0), |times| times[0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, replicated};

    /// Records the counters of one node, with one step between them. `None` is a silent node.
    fn history(name: &str, start: Moment, counters: &[Option<(u64, u64)>]) -> TrafficHistory {
        let mut history = TrafficHistory::default();
        for (counter, step) in counters.iter().zip(0..) {
            let reply = counter.map(|(requests, server_errors)| pb::EdgeReply {
                traffic: [(name.to_owned(), pb::ServiceTraffic { requests, server_errors, ..Default::default() })]
                    .into(),
                ..Default::default()
            });
            history.record(vec![(NodeId::new(1), reply)], Moment(start.0 + step * STEP_MS));
        }
        history
    }

    #[test]
    fn each_request_counts_once_despite_a_new_leader_a_silent_node_and_a_new_edge() {
        let history =
            history("web", Moment(0), &[Some((500, 50)), Some((510, 51)), None, Some((530, 51)), Some((4, 2))]);
        let points = history.series("web").points;
        assert_eq!(Vec::from_iter(points.iter().map(|it| (it.requests, it.server_errors))), [(10, 1), (20, 0), (4, 2)]);
    }

    #[test]
    fn only_requests_that_keep_failing_are_a_problem() {
        for (case, counters, expected) in [
            ("a sixth", [(12, 2), (24, 4), (36, 6), (48, 8)], Some((48, 8))),
            ("after many answers", [(1_000, 1), (1_012, 3), (1_024, 5), (1_036, 7)], Some((36, 6))),
            ("a tenth", [(20, 2), (40, 4), (60, 6), (80, 8)], None),
            ("near the limit", [(12, 2), (24, 4), (36, 6), (66, 7)], Some((66, 7))),
            ("too few", [(1, 1), (2, 2), (3, 3), (4, 4)], None),
            ("one burst", [(1, 0), (1, 0), (30, 29), (60, 59)], None),
            ("one answer", [(10, 10), (20, 20), (30, 30), (31, 30)], Some((31, 30))),
            ("recovered", [(10, 10), (20, 20), (30, 30), (70, 30)], None),
        ] {
            let counters: Vec<_> = [(0, 0)].into_iter().chain(counters).map(Some).collect();
            let found = history("web", Moment(0), &counters).failing("web", Moment(0));
            assert_eq!(found.map(|it| (it.requests, it.failures)), expected, "{case}");
        }
    }

    #[test]
    fn problem_ends_with_a_change_of_the_service() {
        let mut world = World::new(1);
        world.create_cluster(5);
        let id = world.create(replicated(1));
        let history =
            history(&route_name("a"), world.now + Duration::from_secs(20), &[(0, 0), (5, 5), (7, 7), (9, 9)].map(Some));
        world.wait(Duration::from_secs(50));
        let route = "a".parse().unwrap();
        let problem = |world: &World| Some(history.trouble(&world.state, world.service(id), &route, world.now)?.text);
        assert_eq!(problem(&world), Some("9 of the last 9 requests for a have failed".to_owned()));
        world.update(id, |spec| spec.task.force_update += 1);
        assert_eq!(problem(&world), None);
    }
}
