//! Reads the access logs of some nodes, and sorts their requests into those of the old and of the new version.
//!
//! A request says which version has got it only while the edge knows two. Otherwise, the tasks that run tell.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, ServiceId};
use skep_proto::pb;

use super::scope::{ReleaseScope, Side};
use super::starts::{START_TIME_MAX, TaskStarts};
use super::statistic::{Answer, PATIENCE, RouteRequests};
use crate::releases::{path_key, release_version};

/// An edge may send requests to a new task so long before the leader learns that the task is ready.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(2);

/// The time from one reading to the next.
const READ_PAUSE: Duration = Duration::from_millis(500);

/// A reading of the access logs that must be done.
pub(super) struct LogOrder {
    pub(super) services: Vec<String>,
    /// The time of the last known record of each node. `None` for the first reading.
    pub(super) positions: Option<BTreeMap<NodeId, u64>>,
}

/// The requests of visitors during one release.
#[derive(Default)]
pub(super) struct VisitLog {
    /// The time at which the last complete reading began. The first one has the requests before the change.
    pub(super) read_at: Option<Moment>,
    reading_since: Option<Moment>,
    pub(super) next_at: Moment,
    positions: BTreeMap<NodeId, u64>,
    /// The end of the first reading.
    baseline_at: Moment,
    /// The last reading before the first one that met the new version.
    new_since: Option<Moment>,
    pub(super) starts: TaskStarts,
    /// By the key of the route.
    pub(super) routes: BTreeMap<String, RouteRequests>,
}

/// Returns how a task has answered a request at first, or `None` if that says nothing about the code.
fn answer_of(record: &pb::RequestRecord) -> Option<Answer> {
    if record.first_status != 0 {
        return Some(Answer { status: record.first_status, has_failed: record.first_status >= 500 });
    }
    let has_failed = record.has_failed();
    (has_failed || (!record.task.is_empty() && (1..499).contains(&record.status)))
        .then_some(Answer { status: record.status, has_failed })
}

/// Returns the nodes of these replies. The node with the newest request is the first.
pub(super) fn by_last_visit(replies: Vec<(NodeId, Option<pb::EdgeReply>)>) -> Vec<NodeId> {
    let mut replies = Vec::from_iter(replies.into_iter().filter_map(|(node, reply)| Some((node, reply?))));
    replies.sort_by_key(|(_, reply)| Reverse(reply.records.last().map(|record| record.time_ns)));
    replies.into_iter().map(|(node, _)| node).collect()
}

impl VisitLog {
    /// Returns the next reading, if it is due.
    pub(super) fn order(&mut self, scope: &ReleaseScope<'_>, now: Moment) -> Option<LogOrder> {
        if self.reading_since.is_some() || now < self.next_at {
            return None;
        }
        let services = Vec::from_iter(scope.routed_services().map(|service| service.spec.name.to_string()));
        if services.is_empty() {
            self.read_at = Some(now);
            return None;
        }
        self.reading_since = Some(now);
        self.next_at = now + READ_PAUSE;
        Some(LogOrder { services, positions: self.read_at.map(|_| self.positions.clone()) })
    }

    /// Takes the replies of the nodes that have answered. No old task has run since `settled_at`.
    pub(super) fn receive(
        &mut self,
        (scope, deaf): (&ReleaseScope<'_>, &BTreeSet<ServiceId>),
        replies: &[(NodeId, pb::EdgeReply)],
        settled_at: Option<Moment>,
        now: Moment,
    ) {
        for (node, reply) in replies {
            let position = self.positions.entry(*node).or_default();
            *position = reply.records.last().map_or(*position, |last| last.time_ns);
        }
        let mut records = Vec::from_iter(replies.iter().flat_map(|(_, reply)| &reply.records));
        records.sort_by_key(|record| record.time_ns);
        records.extend(replies.iter().flat_map(|(_, reply)| &reply.waiting));
        let Some(earlier) = std::mem::replace(&mut self.read_at, self.reading_since.take()) else {
            self.baseline_at = now;
            return self.add_baseline(scope, records);
        };
        let side = if settled_at.is_some() { Some(Side::New) } else { scope.side(deaf, None) };
        if side == Some(Side::New) {
            self.new_since.get_or_insert(earlier);
        }
        let new_time = self.new_since.map(|since| now.since(since));
        let is_early = new_time.is_none_or(|time| time < START_TIME_MAX);
        self.routes.values_mut().for_each(RouteRequests::forget_waiting);
        for record in records {
            let Some((service, route)) = scope.route_of(record) else { continue };
            let (key, duration) = (path_key(route, record), Duration::from_micros(record.duration_us));
            let is_open = record.status == 0;
            let is_beside_old = || scope.side(deaf, Some(service.id)) == Some(Side::Old);
            let (side, warm_up) = match record.spec_version {
                0 if is_open && new_time.is_some_and(|time| duration > time + REPORT_DELAY_MAX) => {
                    // It is no evidence. But a proxy may hold it since the old task has stopped, and with it a visitor.
                    if duration < now.since(self.baseline_at) {
                        self.routes.entry(route.key()).or_default().add_waiting(&key, Duration::ZERO, now);
                    }
                    continue;
                }
                0 => (side, settled_at.filter(|at| *at <= earlier).map(|_| PATIENCE)),
                number if number == release_version(service) => (Some(Side::New), Some(Duration::ZERO)),
                _ => (is_beside_old().then_some(Side::Old), None),
            };
            let requests = self.routes.entry(route.key()).or_default();
            let is_unserved = record.status == 503 && record.task.is_empty() && !scope.has_paused_route(service);
            requests.unserved += u64::from(is_unserved && side != Some(Side::New));
            match side {
                None => continue,
                Some(Side::Old) => {
                    add_old(requests, &key, record);
                    continue;
                }
                Some(Side::New) => self.starts.note_request(record, now),
            }
            // The time for which the program has been able to answer.
            let uptime = match self.starts.of(record, scope.new_tasks(service)) {
                Some(started_at) => Some(now.since(started_at)),
                None if is_early => None,
                None => Some(Duration::MAX),
            };
            if is_open {
                requests.add_waiting(&key, duration.min(uptime.unwrap_or_default()), now);
            } else if let Some(answer) = answer_of(record)
                && uptime.is_some()
            {
                if record.repeat_status >= 500 && is_beside_old() {
                    requests.add_old(&key, Answer { status: record.repeat_status, has_failed: true });
                }
                if !answer.has_failed {
                    requests.add_duration(&key, duration);
                }
                requests.add_new(&key, answer, warm_up, now);
            } else {
                requests.unserved += u64::from(is_unserved);
            }
        }
    }

    fn add_baseline(&mut self, scope: &ReleaseScope<'_>, records: Vec<&pb::RequestRecord>) {
        let other_times = scope.other_times();
        for record in records {
            // The time of an open request is its beginning.
            let before_us = if record.status == 0 { 0 } else { record.duration_us };
            let began = Moment((record.time_ns / 1_000).saturating_sub(before_us) / 1_000);
            let Some((_, route)) = scope.route_of(record) else { continue };
            let (requests, key) = (self.routes.entry(route.key()).or_default(), path_key(route, record));
            if record.spec_version == 0 && !other_times.iter().any(|time| time.contains(&began)) {
                add_old(requests, &key, record);
            } else if answer_of(record).is_some_and(|answer| !answer.has_failed && answer.status < 400) {
                requests.add_earlier_page(&key);
            }
        }
    }
}

/// Adds a request that the old version has got. It may still be open.
fn add_old(requests: &mut RouteRequests, key: &str, record: &pb::RequestRecord) {
    let answer = answer_of(record);
    if record.status == 0 || answer.is_some_and(|it| !it.has_failed) {
        requests.add_duration(key, Duration::from_micros(record.duration_us));
    }
    if let Some(answer) = answer {
        requests.add_old(key, answer);
    }
}
