//! The counters and the access log of each service.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use http::StatusCode;
use parking_lot::Mutex;
use skep_common::terminal::escape_line;

use crate::refusal::EdgeRefusal;
use crate::tls::{canonical_host, wildcard_of};
use crate::upstream::Visit;
use crate::{AccessQuery, AccessRecord, LATENCY_BOUNDS, RouteCounts, ServiceCounters};

/// The services share this number of records, within the bounds below. Older records are dropped.
const RECORDS_IN_ALL: usize = 20_000;
const RECORDS_MIN: usize = 10;
const RECORDS_MAX: usize = 1000;

/// A longer method, host or path is cut.
const TEXT_BYTES_MAX: usize = 256;

/// The status of a request whose client did not wait for the response, as in nginx.
const CLIENT_LEFT: u16 = 499;

#[derive(Default)]
pub(super) struct ServiceJournal(Mutex<JournalState>);

#[derive(Default)]
struct JournalState {
    counters: ServiceCounters,
    /// Each request has the time of its end, and its duration.
    records: VecDeque<(SystemTime, Duration, RequestFacts)>,
    capacity: usize,
    open_requests: usize,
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
}

impl ServiceJournal {
    pub(super) fn share_memory_with(&self, services: usize) {
        self.0.lock().capacity = (RECORDS_IN_ALL / services).clamp(RECORDS_MIN, RECORDS_MAX);
    }

    pub(super) fn counters(&self) -> ServiceCounters {
        self.0.lock().counters.clone()
    }

    /// Returns the selected records before the time `end`, the newest first.
    pub(super) fn records(&self, service: &str, query: &AccessQuery, end: SystemTime) -> Vec<AccessRecord> {
        let in_range = |time: SystemTime| Some(time) > query.after && time < end;
        let copies: Vec<_> = self.0.lock().records.iter().filter(|it| in_range(it.0)).cloned().collect();
        let records = copies.into_iter().rev().map(|(time, duration, facts)| {
            let mut texts = facts.line.splitn(3, ' ').map(escape_line);
            AccessRecord {
                time,
                service: service.to_owned(),
                client: facts.client,
                method: texts.next().unwrap_or_default(),
                host: texts.next().unwrap_or_default(),
                path: texts.next().unwrap_or_default(),
                status: facts.status.unwrap_or(CLIENT_LEFT),
                bytes: facts.bytes,
                duration,
                task: facts.task.as_deref().map(str::to_owned),
                error: facts.refusal.map(|refusal| refusal.to_string()),
            }
        });
        let host = query.host.as_deref().map(canonical_host);
        let records =
            records.filter(|it| host.as_ref().is_none_or(|host| *host == it.host) || host == wildcard_of(&it.host));
        records.take(query.tail.unwrap_or(usize::MAX)).collect()
    }
}

/// The counters of one route. A busy route of the same service must not hide its failures.
#[derive(Default)]
pub(super) struct RouteTally(Mutex<RouteCounts>);

impl RouteTally {
    pub(super) fn count(&self, status: StatusCode) {
        let mut counts = self.0.lock();
        counts.requests += 1;
        counts.server_errors += u64::from(status.is_server_error());
    }

    pub(super) fn counts(&self) -> RouteCounts {
        *self.0.lock()
    }
}

/// An open request. It is logged when it is dropped, so also if the client leaves.
pub(crate) struct JournalEntry {
    journal: Arc<ServiceJournal>,
    start: Instant,
    /// Number of the service's requests that were open at the start.
    pub(super) open_before: usize,
    pub(crate) facts: RequestFacts,
    /// Set once the request has passed the rules of its route.
    pub(crate) visit: Option<Visit>,
}

impl JournalEntry {
    /// `texts` are the method, the host and the path.
    pub(super) fn new(journal: &Arc<ServiceJournal>, client: IpAddr, texts: [&str; 3]) -> Self {
        let texts = texts.map(|text| (0..=text.len().min(TEXT_BYTES_MAX)).rev().find_map(|end| text.get(..end)));
        let line = texts.map(Option::unwrap_or_default).join(" ");
        let facts = RequestFacts { client, line, status: None, task: None, bytes: 0, refusal: None };
        let mut state = journal.0.lock();
        state.open_requests += 1;
        Self {
            journal: Arc::clone(journal),
            start: Instant::now(),
            open_before: state.open_requests - 1,
            facts,
            visit: None,
        }
    }

    /// Counts the head of the response.
    pub(super) fn count(&mut self, status: u16) {
        self.facts.status = Some(status);
        // A pause is no failure of the service, and must raise no alert.
        if self.facts.refusal == Some(EdgeRefusal::Paused) {
            return;
        }
        let latency = self.start.elapsed();
        let seconds = latency.as_secs_f64();
        let counters = &mut self.journal.0.lock().counters;
        counters.responses[usize::from(status / 100).clamp(1, 5) - 1] += 1;
        counters.failures += u64::from(status >= 500 && self.facts.refusal.is_some());
        counters.latency_buckets[LATENCY_BOUNDS.partition_point(|bound| *bound < seconds)] += 1;
        counters.latency_sum += latency;
    }
}

impl Drop for JournalEntry {
    fn drop(&mut self) {
        if self.facts.status.is_none() {
            self.count(CLIENT_LEFT);
        }
        let facts =
            RequestFacts { line: std::mem::take(&mut self.facts.line), task: self.facts.task.take(), ..self.facts };
        let mut state = self.journal.0.lock();
        state.open_requests -= 1;
        // The time is read under the lock, so that a reader that follows the log misses no record.
        state.records.push_back((SystemTime::now(), self.start.elapsed(), facts));
        while state.records.len() > state.capacity {
            state.records.pop_front();
        }
    }
}
