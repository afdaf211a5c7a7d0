//! Compares what happened during each fault with its promise, and writes the table of results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, Instant};

use crate::census::Sightings;
use crate::clients::{Request, RequestKind};
use crate::faults::Promise;
use crate::machine::hostname;
use crate::protocols::Database;

/// What happened from the start of a fault until the stack had recovered.
#[derive(Debug, Default)]
pub(crate) struct Period {
    pub(crate) victims: Vec<usize>,
    pub(crate) requests: Vec<Request>,
    pub(crate) containers: Sightings,
    /// The content of each database after the last of the requests.
    pub(crate) stored: BTreeMap<Database, BTreeSet<u64>>,
}

/// The figures of all runs of one fault.
#[derive(Debug, Default)]
struct FaultRow {
    runs: usize,
    failed_there: usize,
    failed_elsewhere: usize,
    slowest_request: Duration,
    longest_gap: Duration,
    replaced: usize,
    lost: usize,
}

/// The acknowledged writes of one database.
#[derive(Debug, Default)]
struct Ledger {
    /// The writes that were never missing.
    ids: BTreeSet<u64>,
    last: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    rows: BTreeMap<String, FaultRow>,
    ledgers: BTreeMap<Database, Ledger>,
    requests: usize,
    failed: usize,
    writes: usize,
}

impl Report {
    /// Adds a run of the fault `name`. Returns a sentence for each broken promise.
    pub(crate) fn add(&mut self, name: &str, promise: Promise, period: &Period) -> Vec<String> {
        let row = self.rows.entry(name.to_owned()).or_default();
        row.runs += 1;
        for request in &period.requests {
            self.requests += 1;
            if request.failure.is_some() {
                self.failed += 1;
                let is_there = period.victims.contains(&request.node);
                *(if is_there { &mut row.failed_there } else { &mut row.failed_elsewhere }) += 1;
                continue;
            }
            row.slowest_request = row.slowest_request.max(request.ended - request.begun);
            if let RequestKind::Write(database) = request.kind {
                self.writes += 1;
                let ledger = self.ledgers.entry(database).or_default();
                ledger.ids.insert(request.id);
                // The client beside a database can write even if no other node reaches it.
                if period.victims != [request.node] {
                    let previous = ledger.last.replace(request.ended).unwrap_or(request.ended);
                    row.longest_gap = row.longest_gap.max(request.ended - previous);
                }
            }
        }
        let mut problems = Vec::new();
        for (database, stored) in &period.stored {
            let ids = &mut self.ledgers.entry(*database).or_default().ids;
            let before = ids.len();
            ids.retain(|id| stored.contains(id));
            let lost = before - ids.len();
            if lost > 0 {
                row.lost += lost;
                problems.push(format!("{} has lost {lost} of {before} acknowledged writes", database.name()));
            }
            let twice = period.containers.together.iter().filter(|(one, _)| one.service == database.name());
            problems.extend(twice.map(|(one, other)| format!("two writers: {one} and {other}")));
        }
        let Sightings { first, last, all, .. } = &period.containers;
        row.replaced += first.difference(last).count();
        if promise >= Promise::TasksStay {
            problems.extend(first.difference(last).map(|container| format!("{container} has ended")));
            problems.extend(all.difference(first).map(|container| format!("{container} was started")));
        }
        if promise >= Promise::Unnoticed {
            problems.extend(failures(&period.requests));
        }
        problems
    }

    /// Returns a Markdown table with the rows in this order, and a line with the totals.
    pub(crate) fn table<'a>(&self, names: impl Iterator<Item = &'a str>) -> String {
        let mut text = String::from(
            "| fault | runs | failed at that node | failed elsewhere | slowest answer | longest gap of writes \
             | replaced tasks | lost writes |\n|---|---|---|---|---|---|---|---|\n",
        );
        for (name, row) in names.filter_map(|name| self.rows.get_key_value(name)) {
            let FaultRow { runs, failed_there, failed_elsewhere, replaced, lost, .. } = row;
            let (slowest, gap) = (row.slowest_request.as_secs_f64(), row.longest_gap.as_secs_f64());
            let failed = format!("{failed_there} | {failed_elsewhere}");
            writeln!(text, "| {name} | {runs} | {failed} | {slowest:.1} s | {gap:.1} s | {replaced} | {lost} |")
                .unwrap();
        }
        let Self { requests, failed, writes, .. } = self;
        let lost: usize = self.rows.values().map(|row| row.lost).sum();
        text + &format!("\n{requests} requests, {failed} failed. {writes} acknowledged writes, {lost} lost.")
    }
}

/// Returns a line for each client with failed requests.
pub(crate) fn failures(requests: &[Request]) -> Vec<String> {
    let mut clients: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for request in requests {
        if let Some(failure) = &request.failure {
            clients.entry((request.node, request.kind)).or_default().push(failure);
        }
    }
    let line = |((node, kind), all): (&(usize, RequestKind), &Vec<&str>)| {
        format!("{kind:?} at {}: {} failed, the first at {}", hostname(*node), all.len(), all[0])
    };
    clients.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::census::RunningContainer;

    fn write(id: u64, failure: Option<&str>) -> Request {
        let (kind, now) = (RequestKind::Write(Database::Redis), Instant::now());
        Request { id, kind, node: 0, begun: now, ended: now, failure: failure.map(str::to_owned) }
    }

    fn period(requests: Vec<Request>, stored: &[u64]) -> Period {
        Period { requests, stored: [(Database::Redis, stored.iter().copied().collect())].into(), ..Period::default() }
    }

    #[test]
    fn a_lost_write_counts_once_and_only_if_it_was_acknowledged() {
        let mut report = Report::default();
        let mut add = |period| report.add("fault", Promise::DataStays, &period);
        assert!(add(period(vec![write(1, None), write(2, Some("noon"))], &[1])).is_empty());
        assert_eq!(add(period(vec![write(3, None)], &[3])), ["redis has lost 1 of 2 acknowledged writes"]);
        assert!(add(period(Vec::new(), &[3])).is_empty());
    }

    #[test]
    fn each_promise_includes_the_earlier_ones() {
        let [old, new] = [0, 1].map(|node| RunningContainer { service: "redis".to_owned(), node, pid: 7 });
        let mut period = period(vec![write(1, Some("noon"))], &[]);
        period.containers = Sightings {
            first: [old.clone()].into(),
            last: [new.clone()].into(),
            all: [old.clone(), new.clone()].into(),
            together: [(old, new)].into(),
        };
        let all = [
            "two writers: redis on n1 (pid 7) and redis on n2 (pid 7)",
            "redis on n1 (pid 7) has ended",
            "redis on n2 (pid 7) was started",
            "Write(Redis) at n1: 1 failed, the first at noon",
        ];
        for (promise, count) in [(Promise::DataStays, 1), (Promise::TasksStay, 3), (Promise::Unnoticed, 4)] {
            assert_eq!(Report::default().add("fault", promise, &period), all[..count]);
        }
    }
}
