//! Reads the access logs of some nodes, and sorts their requests into those of the old and of the new version.
//!
//! A request says which version has got it only while the edge knows two. Otherwise, the tasks that run tell.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, ServiceId};
use skep_proto::pb;

use super::scope::{ReleaseScope, Side};
use super::statistic::{Answer, PATIENCE, RouteRequests};
use crate::policy::{path_key, release_version};

/// Until this time, silence and the statuses 502 and 503 can mean that the program still starts.
pub(super) const START_TIME_MAX: Duration = Duration::from_secs(60);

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
    /// The last reading before the first one that met the new version.
    new_since: Option<Moment>,
    /// The tasks that have given the new version's first answer. `None` stands for an unknown one.
    pub(super) started: BTreeSet<Option<String>>,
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
        let Some(earlier) = std::mem::replace(&mut self.read_at, self.reading_since.take()) else {
            return self.add_baseline(scope, records);
        };
        let side = if settled_at.is_some() { Some(Side::New) } else { scope.side(deaf, None) };
        if side == Some(Side::New) {
            self.new_since.get_or_insert(earlier);
        }
        let new_time = self.new_since.map(|since| now.since(since));
        self.routes.values_mut().for_each(RouteRequests::forget_waiting);
        for record in records.into_iter().chain(replies.iter().flat_map(|(_, reply)| &reply.waiting)) {
            let Some((service, route)) = scope.route_of(record) else { continue };
            let (key, duration) = (path_key(route, record), Duration::from_micros(record.duration_us));
            let is_beside_old = || scope.side(deaf, Some(service.id)) == Some(Side::Old);
            let (side, warm_up) = match record.spec_version {
                0 if record.status == 0 && Some(duration) > new_time => continue,
                0 => (side, settled_at.filter(|at| *at <= earlier).map(|_| PATIENCE)),
                number if number == release_version(service) => (Some(Side::New), Some(Duration::ZERO)),
                _ => (is_beside_old().then_some(Side::Old), None),
            };
            let is_early = new_time.is_none_or(|time| time < START_TIME_MAX);
            if side == Some(Side::New) && !self.has_started(record) && is_early {
                continue;
            }
            let requests = self.routes.entry(route.key()).or_default();
            match (side, answer_of(record)) {
                (Some(Side::New), _) if record.status == 0 => requests.add_waiting(&key, duration),
                (Some(Side::New), Some(answer)) => {
                    if record.repeat_status >= 500 && is_beside_old() {
                        requests.add_old(&key, Answer { status: record.repeat_status, has_failed: true });
                    }
                    requests.add_new(&key, answer, warm_up, now);
                }
                (Some(Side::Old), Some(answer)) => requests.add_old(&key, answer),
                _ => {}
            }
        }
    }

    /// Notes an answer of the new version. Returns `false` if its task has given only 502, 503 or silence so far.
    fn has_started(&mut self, record: &pb::RequestRecord) -> bool {
        // A repeat names the task of the other version, and a proxy may hide the new task.
        let task = (record.spec_version != 0 && record.first_status == 0).then(|| record.task.clone());
        let status = if record.first_status == 0 { record.status } else { record.first_status };
        if !record.task.is_empty() && !matches!(status, 0 | 499 | 502 | 503) {
            self.started.insert(task.clone());
        }
        self.started.contains(&task)
    }

    fn add_baseline(&mut self, scope: &ReleaseScope<'_>, records: Vec<&pb::RequestRecord>) {
        let other_times = scope.other_times();
        for record in records.into_iter().filter(|record| record.spec_version == 0) {
            let began = Moment((record.time_ns / 1_000).saturating_sub(record.duration_us) / 1_000);
            let Some(((_, route), answer)) = scope.route_of(record).zip(answer_of(record)) else { continue };
            if !other_times.iter().any(|time| time.contains(&began)) {
                self.routes.entry(route.key()).or_default().add_old(&path_key(route, record), answer);
            }
        }
    }
}
