//! A model of `shop.py`, its visitors and their edge, which writes an access log for the judge.
//!
//! The visitors and the rule for hangs are the real ones. The model repeats only what an edge writes into a record.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::Moment;
use skep_proto::pb;

use super::habits::{PathHabits, habit_key};
use super::verdict_table::{Visitor, VisitorRound};

/// The versions, by the numbers of their specs.
pub(super) const OLD: u64 = 1;
pub(super) const NEW: u64 = 2;

/// How the requests reach the application.
#[derive(Clone, Copy, Debug)]
pub(super) struct SiteShape {
    /// A proxy has the route. It keeps its connections, so the old task answers until it ends.
    pub(super) has_proxy: bool,
    /// The tasks run on another node than the one that the visitors enter.
    pub(super) is_remote: bool,
    /// While no task is ready, the proxy needs this time to connect. Without one, it answers 502.
    pub(super) stall: Option<Duration>,
}

/// The tasks at one time.
#[derive(Clone, Default)]
pub(super) struct SiteTasks {
    /// The ids of the tasks that have not ended, by their versions.
    pub(super) running: BTreeMap<u64, String>,
    /// The versions that get new requests from the edge.
    pub(super) ready: Vec<u64>,
    /// Whether the edge knows of a release.
    pub(super) has_versions: bool,
}

/// A request at a task.
struct ModelAttempt {
    version: u64,
    /// As in [`pb::RequestRecord::spec_version`].
    logged_version: u64,
    sent_at: Moment,
    arrives_at: Moment,
}

struct ModelRequest {
    line: String,
    began: Moment,
    pause: Duration,
    /// `None` while no task can take it.
    attempt: Option<ModelAttempt>,
}

impl ModelRequest {
    fn method_and_path(&self) -> (&str, &str) {
        let without_query = self.line.split('?').next().unwrap();
        without_query.split_once(' ').unwrap()
    }

    fn silence(&self, now: Moment) -> Duration {
        self.attempt.as_ref().map_or(Duration::ZERO, |it| now.since(it.sent_at))
    }
}

#[derive(Default)]
struct ModelClient {
    /// Number of the rounds that it has begun.
    rounds: usize,
    first_new: Option<usize>,
    next_at: Moment,
    awaits_new_task: bool,
    open: Option<ModelRequest>,
}

pub(super) struct ModelSite {
    shape: SiteShape,
    bug: &'static str,
    visitor: Visitor,
    clients: Vec<ModelClient>,
    pub(super) tasks: SiteTasks,
    habits: PathHabits,
    /// Number of the requests for each path while both versions are ready.
    turns: BTreeMap<String, usize>,
    log: Vec<pb::RequestRecord>,
}

/// Returns the status with which `shop.py` answers, and the time that it takes. `None` stands for a hang.
fn shop_answer(bug: &str, line: &str) -> Option<(u32, Duration)> {
    let wait = line.split_once("?wait=").map_or(0, |(_, seconds)| seconds.parse().unwrap());
    let status = match bug {
        "none" if line.ends_with("?page=abc") => 500,
        "none" => return Some((200, Duration::from_secs(wait))),
        "insecure" => 302,
        "forbidden" => 403,
        "unauthorized" => 401,
        "all" => 500,
        "login" if line == "GET /" => 302,
        _ if line == "GET /" => 200,
        "missing" => 404,
        "hang" => return None,
        "drop" => 502,
        _ => 500,
    };
    Some((status, Duration::ZERO))
}

impl ModelSite {
    pub(super) fn new(shape: SiteShape, bug: &'static str, visitor: Visitor) -> Self {
        let clients = (0..visitor.clients()).map(|_| ModelClient::default()).collect();
        let tasks = SiteTasks { has_versions: visitor.follows_release(), ..SiteTasks::default() };
        let (habits, turns, log) = Default::default();
        Self { shape, bug, visitor, clients, tasks, habits, turns, log }
    }

    /// Returns whether the visitors have made their requests before the release.
    pub(super) fn awaits_release(&self) -> bool {
        self.clients.iter().all(|client| client.rounds > self.visitor.round_of_release())
    }

    fn bug_of(&self, version: u64) -> &'static str {
        if version == NEW { self.bug } else { "none" }
    }

    /// Lets each client act, until it has to wait.
    pub(super) fn advance(&mut self, now: Moment) {
        let mut clients = std::mem::take(&mut self.clients);
        for client in &mut clients {
            client.awaits_new_task &= !self.tasks.ready.contains(&NEW);
            if client.open.is_none() && now >= client.next_at && !client.awaits_new_task {
                match self.visitor.round(client.rounds, client.first_new) {
                    VisitorRound::Ask(line, pause) => {
                        client.open = Some(ModelRequest { line, began: now, pause, attempt: None });
                    }
                    VisitorRound::AwaitNewTask => client.awaits_new_task = true,
                    VisitorRound::Leave => {}
                }
                client.rounds += 1;
            }
            let Some(request) = &mut client.open else { continue };
            let Some(record) = self.deliver(request, now) else { continue };
            if record.status == 200 && request.attempt.as_ref().is_some_and(|it| it.version == NEW) {
                client.first_new.get_or_insert(client.rounds - 1);
            }
            client.next_at = now + request.pause;
            client.open = None;
            self.log.push(record);
        }
        self.clients = clients;
    }

    /// Sends a request to a task, if one takes it.
    fn attempt(&mut self, request: &ModelRequest, now: Moment) -> Option<ModelAttempt> {
        let has_old = self.tasks.running.contains_key(&OLD);
        let version = match self.tasks.ready[..] {
            [] if let Some(stall) = self.shape.stall => {
                return Some(ModelAttempt { version: NEW, logged_version: 0, sent_at: now, arrives_at: now + stall });
            }
            _ if self.shape.has_proxy && has_old => OLD,
            [] => return None,
            [only] => only,
            _ => {
                let turn = self.turns.entry(habit_key(request.method_and_path())).or_default();
                *turn += 1;
                if turn.is_multiple_of(2) { NEW } else { OLD }
            }
        };
        let has_versions = self.tasks.has_versions && has_old && !self.shape.has_proxy;
        let logged_version = if has_versions { version } else { 0 };
        Some(ModelAttempt { version, logged_version, sent_at: now, arrives_at: now })
    }

    /// Returns the record of a request that ends at this time.
    fn deliver(&mut self, request: &mut ModelRequest, now: Moment) -> Option<pb::RequestRecord> {
        if request.attempt.is_none() {
            request.attempt = self.attempt(request, now);
        }
        let version = request.attempt.as_ref().map(|it| it.version).filter(|it| self.tasks.running.contains_key(it));
        let answer = match version {
            _ if request.attempt.as_ref().is_some_and(|it| now < it.arrives_at) => None,
            Some(version) => shop_answer(self.bug_of(version), &request.line),
            None if self.shape.has_proxy => return Some(self.record(request, 502, now)),
            None => {
                // The edge holds the request for the next task.
                request.attempt = None;
                None
            }
        };
        let Some((status, took)) = answer.filter(|(_, took)| request.silence(now) >= *took) else {
            return (now >= request.began + self.visitor.patience()).then(|| self.record(request, 499, now));
        };
        if status < 499 {
            self.habits.add(request.method_and_path(), took, 1);
        }
        let record = self.record(request, status, now);
        let is_miss = |status| status == 404 || status >= 500;
        let has_both = record.spec_version != 0 && self.tasks.ready.len() == 2;
        if !has_both || !is_miss(status) || record.method != "GET" {
            return Some(record);
        }
        let other = OLD + NEW - record.spec_version;
        let repeat_status = shop_answer(self.bug_of(other), &request.line).map_or(504, |(status, _)| status);
        let repeated = pb::RequestRecord { first_status: status, repeat_status, ..record };
        if is_miss(repeat_status) {
            return Some(repeated);
        }
        let task = self.tasks.running[&other].clone();
        Some(pb::RequestRecord { status: repeat_status, has_failed: Some(false), task, ..repeated })
    }

    /// Returns the record of a request. The status 0 stands for an open one.
    fn record(&self, request: &ModelRequest, status: u32, now: Moment) -> pb::RequestRecord {
        let (method, path) = request.method_and_path();
        let attempt = request.attempt.as_ref();
        let task = match attempt.and_then(|it| self.tasks.running.get(&it.version)) {
            _ if self.shape.is_remote && matches!(status, 0 | 499) => String::new(),
            _ if self.shape.has_proxy => "proxy".to_owned(),
            task => task.cloned().unwrap_or_default(),
        };
        let has_hung = status == 499 && self.habits.hangs((method, path), request.silence(now));
        let (time, duration) = match attempt {
            Some(attempt) if status == 0 => (attempt.sent_at, request.silence(now)),
            _ => (now, now.since(request.began)),
        };
        pb::RequestRecord {
            time_ns: time.0 * 1_000_000,
            duration_us: duration.as_micros().try_into().unwrap(),
            method: method.to_owned(),
            host: "a.test".to_owned(),
            path: path.to_owned(),
            status,
            task,
            spec_version: attempt.map_or(0, |it| it.logged_version),
            has_failed: Some(has_hung || status >= 500),
            ..Default::default()
        }
    }

    /// Returns the records after a time, and the requests that hang.
    pub(super) fn read_log(&self, after_ns: u64, now: Moment) -> pb::EdgeReply {
        let open = self.clients.iter().filter_map(|client| client.open.as_ref());
        let hanging = open.filter(|request| self.habits.hangs(request.method_and_path(), request.silence(now)));
        pb::EdgeReply {
            records: self.log.iter().filter(|record| record.time_ns > after_ns).cloned().collect(),
            waiting: hanging.map(|request| self.record(request, 0, now)).collect(),
            ..Default::default()
        }
    }

    /// Returns the reply to a probe, which follows redirects.
    pub(super) fn probe(&self, probe: &pb::TaskProbe) -> pb::EdgeReply {
        let old = self.tasks.running.get(&OLD);
        let meets_old = old.is_some_and(|task| self.shape.has_proxy || *task == probe.task);
        let (status, end) = match self.bug_of(if meets_old { OLD } else { NEW }) {
            "insecure" => (508, ""),
            "login" => (500, "/login"),
            bug => (shop_answer(bug, "GET /").unwrap().0, ""),
        };
        let probe = Some(pb::ProbeResult { status, failure: 0 });
        pb::EdgeReply { probe, probe_path: end.to_owned(), ..Default::default() }
    }
}
