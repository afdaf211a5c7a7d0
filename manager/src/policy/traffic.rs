//! The requests of each service in the last hour. The leader derives them from the counters of the edges,
//! and keeps them in memory.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, NodeId, Service};
use skep_proto::pb;

use crate::store::State;

/// Time between two points of a history.
const STEP_MS: u64 = 10_000;

/// Older points are dropped.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// A route keeps failing if one in so many requests of this period has failed, and at least so many.
const FAILING_PERIOD: Duration = Duration::from_secs(300);
const FAILING_ONE_IN: u64 = 5;
const FAILURES_MIN: u64 = 5;

fn route_name(key: &str) -> String {
    format!("route {key}")
}

/// The history of each service by its name, and of each route by its [`route_name`]. A step without requests has no point.
#[derive(Debug, Default)]
pub(crate) struct TrafficHistory {
    /// The last counters of each node.
    counters: BTreeMap<NodeId, BTreeMap<String, pb::ServiceTraffic>>,
    services: BTreeMap<String, VecDeque<pb::TrafficPoint>>,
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

    fn points(&self, service: &str, after: Moment) -> impl Iterator<Item = &pb::TrafficPoint> {
        self.services.get(service).into_iter().flatten().filter(move |point| point.at > after.0)
    }

    /// Returns the last hour of a service.
    pub(crate) fn series(&self, service: &str) -> pb::TrafficSeries {
        pb::TrafficSeries { step_ms: STEP_MS, points: self.points(service, Moment(0)).copied().collect() }
    }

    /// Returns the number of requests after a time, and the number of those that have failed.
    pub(crate) fn totals(&self, service: &str, after: Moment) -> (u64, u64) {
        self.points(service, after).fold((0, 0), |(requests, failures): (u64, u64), point| {
            (requests.saturating_add(point.requests), failures.saturating_add(point.server_errors))
        })
    }

    /// Says how many requests of a route have failed, if they keep failing. The last change in the service's stack
    /// may have been the cure, so earlier requests do not count.
    pub(crate) fn failures(&self, state: &State, service: &Service, key: &str, now: Moment) -> Option<String> {
        let name = &route_name(key);
        self.services.get(name)?.back().filter(|last| last.server_errors > 0)?;
        let changed_at = |service: &Service| {
            let completed_at = service.update_status.as_ref().and_then(|status| status.completed_at);
            completed_at.max(service.history.changed_at).unwrap_or(service.meta.created_at)
        };
        let mut last_change = changed_at(service);
        for other in stack_of(&service.spec.labels).into_iter().flat_map(|stack| state.services_of_stack(stack)) {
            last_change = last_change.max(changed_at(other));
        }
        let (requests, failures) =
            self.failing(name, (last_change + Duration::from_millis(STEP_MS)).max(now - FAILING_PERIOD))?;
        Some(format!("{failures} of the last {requests} requests for {key} have failed"))
    }

    /// Returns the totals if too many requests have failed, in more than one step and in the last one.
    fn failing(&self, service: &str, after: Moment) -> Option<(u64, u64)> {
        let (requests, failures) = self.totals(service, after);
        let goes_on = self.points(service, after).last()?.server_errors > 0
            && self.points(service, after).filter(|point| point.server_errors > 0).count() > 1;
        (goes_on && failures >= FAILURES_MIN.max(requests.div_ceil(FAILING_ONE_IN))).then_some((requests, failures))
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
        assert_eq!(history.totals("web", Moment(0)), (34, 3));
    }

    #[test]
    fn only_requests_that_keep_failing_are_a_problem() {
        for (case, counters, expected) in [
            ("a fifth", [(10, 2), (20, 4), (30, 6)], Some((30, 6))),
            ("less than a fifth", [(10, 2), (20, 4), (31, 6)], None),
            ("too few", [(1, 1), (2, 2), (4, 4)], None),
            ("one burst", [(1, 0), (1, 0), (30, 29)], None),
            ("recovered", [(10, 10), (20, 20), (21, 20)], None),
        ] {
            let counters: Vec<_> = [(0, 0)].into_iter().chain(counters).map(Some).collect();
            assert_eq!(history("web", Moment(0), &counters).failing("web", Moment(0)), expected, "{case}");
        }
    }

    #[test]
    fn problem_ends_with_a_change_of_the_service() {
        let mut world = World::new(1);
        world.create_cluster(5);
        let id = world.create(replicated(1));
        let history =
            history(&route_name("a"), world.now + Duration::from_secs(20), &[(0, 0), (5, 5), (9, 9)].map(Some));
        world.wait(Duration::from_secs(50));
        let problem = |world: &World| history.failures(&world.state, world.service(id), "a", world.now);
        assert_eq!(problem(&world), Some("9 of the last 9 requests for a have failed".to_owned()));
        world.update(id, |spec| spec.task.force_update += 1);
        assert_eq!(problem(&world), None);
    }
}
