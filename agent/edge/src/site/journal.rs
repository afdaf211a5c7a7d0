//! The counters and the access log of each service.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use http::HeaderValue;
use parking_lot::Mutex;
use skep_common::terminal::escape_line;

use super::habits::{HANG_TIME, MethodAndPath, SLOW};
use super::tally::RouteTally;
use crate::refusal::EdgeRefusal;
use crate::tls::{canonical_host, wildcard_of};
use crate::upstream::{DeliveryTrace, Visit};
use crate::{AccessQuery, AccessRecord, LATENCY_BOUNDS, NotedRecord, ServiceCounters};

/// The services share this number of records, within the bounds below. Older records are dropped.
const RECORDS_IN_ALL: usize = 20_000;
const RECORDS_MIN: usize = 10;
const RECORDS_MAX: usize = 1000;

/// A longer method, host or path is cut.
const TEXT_BYTES_MAX: usize = 256;

/// The status of a request whose client did not wait for the response, as in nginx.
const CLIENT_LEFT: u16 = 499;

/// A response that breaks later is a stream, which ends in this way with its task.
const STREAM_TIME: Duration = Duration::from_secs(10);

/// A crawler has one of these words in its user agent.
const CRAWLER_WORDS: [&str; 3] = ["bot", "crawl", "spider"];

/// So many server errors of a service wait for the daemon, and so many other requests. Further ones are only counted.
const FAILED_MAX: usize = 600;

#[derive(Default)]
pub(super) struct ServiceJournal(Mutex<JournalState>);

#[derive(Default)]
struct JournalState {
    counters: ServiceCounters,
    /// Each request has the time of its end, and its duration.
    records: VecDeque<(SystemTime, Duration, RequestFacts)>,
    capacity: usize,
    open_requests: usize,
    /// The failed and slow requests, which successes must not displace, and the number of further ones.
    failed: (VecDeque<(SystemTime, Duration, RequestFacts)>, u64),
    /// Number of the server errors among them.
    server_errors: usize,
}

#[derive(Clone)]
pub(crate) struct RequestFacts {
    client: IpAddr,
    /// Method, host and path, separated by spaces.
    line: String,
    status: Option<u16>,
    pub(super) task: Option<Arc<str>>,
    pub(crate) bytes: u64,
    pub(crate) refusal: Option<EdgeRefusal>,
    version: u64,
    repeat: Option<[u16; 2]>,
    has_failed: bool,
}

impl RequestFacts {
    fn method_and_path(&self) -> MethodAndPath<'_> {
        let mut texts = self.line.splitn(3, ' ');
        (texts.next().unwrap_or_default(), texts.nth(1).unwrap_or_default())
    }

    fn record(&self, service: &str, time: SystemTime, duration: Duration) -> NotedRecord {
        let mut texts = self.line.splitn(3, ' ').map(escape_line);
        let record = AccessRecord {
            time,
            service: service.to_owned(),
            client: self.client,
            method: texts.next().unwrap_or_default(),
            host: texts.next().unwrap_or_default(),
            path: texts.next().unwrap_or_default(),
            status: self.status.unwrap_or(CLIENT_LEFT),
            bytes: self.bytes,
            duration,
            task: self.task.as_deref().map(str::to_owned),
            error: self.refusal.map(|refusal| refusal.to_string()),
        };
        NotedRecord { record, version: self.version, repeat: self.repeat, has_failed: self.has_failed }
    }
}

impl ServiceJournal {
    pub(super) fn share_memory_with(&self, services: usize) {
        self.0.lock().capacity = (RECORDS_IN_ALL / services).clamp(RECORDS_MIN, RECORDS_MAX);
    }

    pub(super) fn counters(&self) -> ServiceCounters {
        self.0.lock().counters.clone()
    }

    /// Removes the failed and slow requests, and returns them with the number of those that had no room.
    pub(super) fn take_failed(&self, service: &str) -> (Vec<NotedRecord>, u64) {
        let (records, lost) = {
            let mut state = self.0.lock();
            state.server_errors = 0;
            std::mem::take(&mut state.failed)
        };
        (records.into_iter().map(|(time, duration, facts)| facts.record(service, time, duration)).collect(), lost)
    }

    /// Returns the selected records before the time `end`, the newest first.
    pub(super) fn records(&self, service: &str, query: &AccessQuery, end: SystemTime) -> Vec<NotedRecord> {
        let in_range = |time: SystemTime| Some(time) > query.after && time < end;
        let copies: Vec<_> = self.0.lock().records.iter().filter(|it| in_range(it.0)).cloned().collect();
        let records = copies.into_iter().rev().map(|(time, duration, facts)| facts.record(service, time, duration));
        let host = query.host.as_deref().map(canonical_host);
        let has_host = |own: &String| host.as_ref().is_none_or(|host| host == own) || host == wildcard_of(own);
        let records = records.filter(|it| has_host(&it.record.host));
        records.take(query.tail.unwrap_or(usize::MAX)).collect()
    }
}

/// What a request needs to count for its route.
pub(super) struct TalliedRequest {
    pub(super) tally: Arc<RouteTally>,
    /// Only for a GET or HEAD, because a crawler sends nothing else.
    pub(super) user_agent: Option<HeaderValue>,
    /// A task may be silent while it gets a long body.
    pub(super) may_hang: bool,
}

impl TalliedRequest {
    fn is_from_crawler(&self) -> bool {
        let agent = self.user_agent.as_ref().and_then(|it| it.to_str().ok()).unwrap_or_default().to_ascii_lowercase();
        CRAWLER_WORDS.iter().any(|word| agent.contains(word))
    }
}

/// An open request. It is logged when it is dropped, so also if the client leaves.
pub(crate) struct JournalEntry {
    journal: Arc<ServiceJournal>,
    start: Instant,
    is_failed_or_slow: bool,
    /// Number of the service's requests that were open at the start.
    pub(super) open_before: usize,
    pub(crate) facts: RequestFacts,
    /// Set once the request has passed the rules of its route.
    pub(crate) visit: Option<Visit>,
    /// Set if the request has a route that is not paused.
    pub(super) tallied: Option<TalliedRequest>,
    pub(super) trace: Mutex<DeliveryTrace>,
}

impl JournalEntry {
    /// `texts` are the method, the host and the path.
    pub(super) fn new(journal: &Arc<ServiceJournal>, client: IpAddr, texts: [&str; 3]) -> Self {
        let texts = texts.map(|text| (0..=text.len().min(TEXT_BYTES_MAX)).rev().find_map(|end| text.get(..end)));
        let line = texts.map(Option::unwrap_or_default).join(" ");
        let facts = RequestFacts {
            client,
            line,
            status: None,
            task: None,
            bytes: 0,
            refusal: None,
            version: 0,
            repeat: None,
            has_failed: false,
        };
        let mut state = journal.0.lock();
        state.open_requests += 1;
        Self {
            journal: Arc::clone(journal),
            start: Instant::now(),
            is_failed_or_slow: false,
            open_before: state.open_requests - 1,
            facts,
            visit: None,
            tallied: None,
            trace: Mutex::default(),
        }
    }

    /// Runs the delivery, and lists the request while it hangs.
    pub(super) async fn watch<T>(&self, delivery: impl Future<Output = T>) -> T {
        let mut delivery = pin!(delivery);
        let mut _listed = None;
        loop {
            if let Ok(result) = tokio::time::timeout(HANG_TIME + HANG_TIME / 20, &mut delivery).await {
                return result;
            }
            let trace = self.trace.lock().clone();
            _listed = self.tallied.as_ref().filter(|it| self.hangs() && !it.is_from_crawler()).map(|it| {
                let facts = RequestFacts {
                    status: Some(0),
                    task: trace.task.clone(),
                    version: trace.version,
                    ..self.facts.clone()
                };
                let sent_at = SystemTime::now() - trace.silence();
                it.tally.list_hanging(facts.record("", sent_at, Duration::ZERO))
            });
        }
    }

    fn hangs(&self) -> bool {
        let silence = self.trace.lock().silence();
        self.tallied.as_ref().is_some_and(|it| it.may_hang && it.tally.hangs(self.facts.method_and_path(), silence))
    }

    /// Adds so many requests to the tally of the route, and this one's failure.
    fn tally(&mut self, requests: u64, has_failed: bool) {
        let Some(tallied) = &self.tallied else { return };
        self.facts.has_failed = has_failed && !tallied.is_from_crawler();
        tallied.tally.add(requests, self.facts.has_failed);
    }

    /// Counts the head of the response.
    pub(super) fn count(&mut self, status: u16) {
        let hangs = status == CLIENT_LEFT && self.hangs();
        self.facts.status = Some(status);
        self.tally(1, hangs || status >= 500);
        let trace = self.trace.get_mut();
        if let Some(tallied) = self.tallied.as_ref().filter(|_| self.facts.task.is_some() && status < 500) {
            // The time without a task, as during a release, makes no path slow.
            tallied.tally.note_answer(self.facts.method_and_path(), trace.took);
        }
        (self.facts.version, self.facts.repeat) = (trace.version, trace.repeat);
        self.facts.task = self.facts.task.take().or(trace.task.take());
        // A pause is no failure of the service, and must raise no alert.
        if self.facts.refusal == Some(EdgeRefusal::Paused) {
            return;
        }
        let latency = self.start.elapsed();
        let answered = self.tallied.as_ref().filter(|_| self.facts.task.is_some() && status < CLIENT_LEFT);
        let is_usual = answered.is_some_and(|it| it.tally.is_usual_wait(self.facts.method_and_path(), latency));
        self.is_failed_or_slow = status >= CLIENT_LEFT || (latency > SLOW && !is_usual);
        let bucket = LATENCY_BOUNDS.partition_point(|bound| *bound < latency.as_secs_f64());
        let counters = &mut self.journal.0.lock().counters;
        counters.responses[usize::from(status / 100).clamp(1, 5) - 1] += 1;
        counters.failures += u64::from(status >= 500 && self.facts.refusal.is_some());
        counters.latency_buckets[bucket] += 1;
        counters.usual_waits[bucket] += u64::from(is_usual);
        counters.latency_sum += latency;
    }
}

impl Drop for JournalEntry {
    fn drop(&mut self) {
        if self.facts.status.is_none() {
            self.count(CLIENT_LEFT);
        }
        let is_broken = matches!(self.facts.refusal, Some(EdgeRefusal::BrokenResponse | EdgeRefusal::SilentTask));
        if is_broken && self.facts.status < Some(500) && self.start.elapsed() < STREAM_TIME {
            self.tally(0, true);
        }
        let facts =
            RequestFacts { line: std::mem::take(&mut self.facts.line), task: self.facts.task.take(), ..self.facts };
        let mut state = self.journal.0.lock();
        state.open_requests -= 1;
        let is_server_error = facts.status >= Some(500);
        let alike = if is_server_error { state.server_errors } else { state.failed.0.len() - state.server_errors };
        if self.is_failed_or_slow && alike < FAILED_MAX.min(state.capacity) {
            state.server_errors += usize::from(is_server_error);
            state.failed.0.push_back((SystemTime::now(), self.start.elapsed(), facts.clone()));
        } else {
            state.failed.1 += u64::from(self.is_failed_or_slow);
        }
        // The time is read under the lock, so that a reader that follows the log misses no record.
        state.records.push_back((SystemTime::now(), self.start.elapsed(), facts));
        while state.records.len() > state.capacity {
            state.records.pop_front();
        }
    }
}
