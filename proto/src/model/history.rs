//! The rules of history that nodes, managers and clients share.

use std::collections::VecDeque;

use jiff::Timestamp;

use super::route::wildcard_of;
use super::{NodeId, TaskId};
use crate::pb;

/// One minute in milliseconds.
pub const MINUTE_MS: u64 = 60_000;
/// One day in milliseconds.
pub const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// One millisecond in nanoseconds.
pub const MS_NS: u64 = 1_000_000;

/// The upper bounds of all latency counts but the last one.
pub const LATENCY_BOUNDS_MS: [u64; 7] = [25, 100, 250, 500, 1_000, 2_500, 5_000];

/// The largest `tail` of a query, and the most requests in an answer.
pub const TAIL_MAX: u32 = 10_000;
/// The most lines of context on each side of a match.
pub const CONTEXT_MAX: u32 = 1_000;

/// A page is sent when it has reached this size.
pub const PAGE_BYTES: usize = 128 << 10;

/// A tail loses its oldest lines above this size.
const TAIL_BYTES_MAX: usize = 16 << 20;

/// Returns a time for a sentence, in a form that `--since` accepts.
#[must_use]
pub fn time_text(ms: u64) -> String {
    Timestamp::from_second((ms / 1_000).cast_signed()).unwrap_or_default().to_string()
}

/// Returns whether a condition is empty or has this name.
fn is_name(wanted: &str, name: &str) -> bool {
    wanted.is_empty() || wanted.eq_ignore_ascii_case(name)
}

impl pb::HistoryUsage {
    /// Returns the hours for which the room lasts at the present rate, if they are fewer than the days to keep.
    #[must_use]
    pub fn hours_that_fit(&self) -> Option<u64> {
        let hours = self.bytes_max.saturating_mul(24).checked_div(self.daily_bytes.values().sum())?;
        Some(hours.max(1)).filter(|hours| *hours < u64::from(self.days) * 24)
    }
}

impl pb::HistoryQuery {
    /// Returns the first digits of each selected status.
    fn statuses(&self) -> impl Iterator<Item = &str> {
        self.status.split([',', ' ']).filter(|word| !word.is_empty()).map(|word| word.trim_end_matches(['x', 'X']))
    }

    /// Returns whether the text that selects statuses is valid.
    #[must_use]
    pub fn has_valid_status(&self) -> bool {
        self.statuses().all(|start| start.len() <= 3 && start.bytes().all(|it| it.is_ascii_digit()))
    }

    /// Returns whether a selected status is no failure, so that only slow requests have it.
    #[must_use]
    pub fn selects_answered_requests(&self) -> bool {
        self.statuses().any(|start| !start.is_empty() && !start.starts_with('5'))
    }

    /// Returns whether a request has a selected status, and the selected path. That may follow a method and a host.
    #[must_use]
    pub fn admits(&self, record: &pb::RequestRecord) -> bool {
        let status = record.status.to_string();
        let wanted = self.path.strip_prefix(&format!("{} ", record.method)).unwrap_or(&self.path);
        let wanted = wanted.split_once("://").map_or(wanted, |(_, rest)| rest);
        let wanted = wanted.strip_prefix(&record.host).unwrap_or(wanted).trim_matches('/');
        let is_below = |path: &str| {
            path.trim_start_matches('/')
                .strip_prefix(wanted)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        (self.status.is_empty() || self.statuses().any(|start| status.starts_with(start)))
            && (wanted.is_empty()
                || is_below(&record.path)
                || is_below(&skep_common::request_path::path_pattern(&record.path)))
    }

    /// Returns the selected times in nanoseconds.
    #[must_use]
    pub fn range_ns(&self) -> std::ops::RangeInclusive<u64> {
        let end = if self.until == 0 { u64::MAX } else { self.until.saturating_add(1).saturating_mul(MS_NS) - 1 };
        self.since.saturating_mul(MS_NS)..=end
    }
}

impl pb::HistorySelector {
    /// Returns whether some data of a service can match.
    #[must_use]
    pub fn has_service(&self, stack: &str, service: &str) -> bool {
        is_name(&self.stack, stack) && is_name(&self.service, service)
    }

    /// Returns whether the lines of a task match.
    #[must_use]
    pub fn has_source(&self, source: &pb::LineSource) -> bool {
        self.has_service(&source.stack, &source.service)
            && [0, source.slot].contains(&self.slot)
            && is_name(&self.service_id, &source.service_id)
            && source.task.starts_with(&self.task_prefix)
    }

    /// Returns whether a request matches.
    #[must_use]
    pub fn has_request(&self, stack: &str, record: &pb::RequestRecord) -> bool {
        let has_host = is_name(&self.host, &record.host) || wildcard_of(&record.host).as_ref() == Some(&self.host);
        let rest = record.path.strip_prefix(&self.path).filter(|rest| rest.is_empty() || rest.starts_with('/'));
        self.has_service(stack, &record.service) && has_host && (self.path.is_empty() || rest.is_some())
    }
}

impl From<pb::LineSource> for pb::LogSource {
    fn from(source: pb::LineSource) -> Self {
        Self {
            task: source.task.parse().map(TaskId::to_bytes).unwrap_or_default(),
            service_name: source.service,
            slot: source.slot,
            node: source.node_id.parse().map(NodeId::to_bytes).unwrap_or_default(),
            node_name: source.node,
        }
    }
}

impl pb::HistoryQuestion {
    /// Returns whether the caller may see the data that was stored under this stack.
    #[must_use]
    pub fn permits(&self, stack: &str) -> bool {
        self.stacks.is_empty() || self.stacks.iter().any(|own| own.eq_ignore_ascii_case(stack))
    }

    /// Returns whether data of this stack is permitted, and matches a selector.
    pub fn selects(&self, stack: &str, matches: impl Fn(&pb::HistorySelector) -> bool) -> bool {
        self.permits(stack) && (self.selectors.is_empty() || self.selectors.iter().any(matches))
    }
}

impl pb::SamplePoint {
    /// Returns the number of requests.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.slower_than(0)
    }

    /// Returns the number of requests that have waited longer than one of [`LATENCY_BOUNDS_MS`].
    #[must_use]
    pub fn slower_than(&self, ms: u64) -> u64 {
        let faster = LATENCY_BOUNDS_MS.partition_point(|bound| *bound <= ms);
        self.latencies.iter().skip(faster).fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns whether more than 5% of the requests have failed, as in `deploy/prometheus/alerts.yml`.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.server_errors.saturating_mul(20) > self.requests()
    }

    /// Returns whether more than a tenth of the requests have waited so long.
    #[must_use]
    pub fn has_tenth_above(&self, ms: u64) -> bool {
        self.slower_than(ms).saturating_mul(10) > self.requests()
    }

    /// Returns whether the requests would raise one of the alerts.
    #[must_use]
    pub fn is_bad(&self) -> bool {
        self.is_failing() || self.has_tenth_above(2_500)
    }

    /// Adds the requests of another point.
    pub fn add_requests(&mut self, other: &Self) {
        self.server_errors = self.server_errors.saturating_add(other.server_errors);
        let length = self.latencies.len().max(other.latencies.len());
        self.latencies.resize(length.min(LATENCY_BOUNDS_MS.len() + 1), 0);
        self.latencies.iter_mut().zip(&other.latencies).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
    }

    /// Adds a point of the same time from another node or service.
    pub fn add_beside(&mut self, other: &Self) {
        // Tasks without a limit leave the sum without one. A node that has only passed requests has no tasks.
        let runs = [self.peak_memory_bytes > 0, other.peak_memory_bytes > 0];
        let limit = |own: u64, added: u64| {
            if (runs[0] && own == 0) || (runs[1] && added == 0) { 0 } else { own.saturating_add(added) }
        };
        self.limit_nano_cpus = limit(self.limit_nano_cpus, other.limit_nano_cpus);
        self.limit_memory_bytes = limit(self.limit_memory_bytes, other.limit_memory_bytes);
        self.at = other.at;
        self.minutes = self.minutes.max(other.minutes);
        self.mean_nano_cpus = self.mean_nano_cpus.saturating_add(other.mean_nano_cpus);
        self.peak_nano_cpus = self.peak_nano_cpus.saturating_add(other.peak_nano_cpus);
        self.peak_memory_bytes = self.peak_memory_bytes.saturating_add(other.peak_memory_bytes);
        self.disk_used_bytes = self.disk_used_bytes.saturating_add(other.disk_used_bytes);
        self.disk_total_bytes = self.disk_total_bytes.saturating_add(other.disk_total_bytes);
        self.add_requests(other);
    }
}

impl pb::TimelineEvent {
    /// Returns the event for people, without its times.
    #[must_use]
    pub fn sentence(&self) -> String {
        let Self { stack, service, node, revision, text, count, .. } = self;
        match self.kind() {
            pb::TimelineKind::Release if *revision != 0 => format!("{stack}, revision {revision}: {text}"),
            pb::TimelineKind::Release if service.is_empty() => format!("{stack}: {text}"),
            pb::TimelineKind::Release | pb::TimelineKind::Requests => format!("{service}: {text}"),
            pb::TimelineKind::Task => {
                let revision = if *revision == 0 { String::new() } else { format!(", revision {revision}") };
                let count = if *count > 1 { format!(", {count} times") } else { String::new() };
                format!("{text} (on {}{revision}{count})", if node.is_empty() { "no node" } else { node })
            }
            _ => text.clone(),
        }
    }
}

/// The newest lines of a stream.
#[derive(Debug, Default)]
pub struct NewestLines {
    /// The lines, oldest first.
    pub lines: VecDeque<pb::PastLine>,
    /// Whether lines were dropped because of their size.
    pub is_cut: bool,
    bytes: usize,
}

impl NewestLines {
    /// The warning for [`Self::is_cut`].
    pub const CUT: &str =
        "the newest lines have more than 16 MiB, so some are left out; use --since in place of --tail";

    /// Adds a line, and keeps at most `count`.
    pub fn push(&mut self, line: pb::PastLine, count: usize) {
        self.bytes += line.data.len();
        self.lines.push_back(line);
        while self.lines.len() > count || self.bytes > TAIL_BYTES_MAX {
            self.is_cut |= self.lines.len() <= count;
            self.bytes -= self.lines.pop_front().map_or(0, |oldest| oldest.data.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minute_is_bad_above_the_thresholds_of_the_alerts() {
        for (server_errors, [fast, waiting, slow], is_bad) in [
            (0, [0, 0, 0], false),
            (5, [100, 0, 0], false),
            (6, [100, 0, 0], true),
            (0, [0, 100, 0], false),
            (0, [90, 0, 10], false),
            (0, [89, 0, 11], true),
        ] {
            let latencies = vec![fast, 0, 0, 0, 0, waiting, slow, 0];
            let point = pb::SamplePoint { server_errors, latencies, ..Default::default() };
            assert_eq!(point.is_bad(), is_bad, "{point:?}");
        }
    }

    #[test]
    fn sum_has_a_limit_only_if_all_tasks_have_one() {
        for (parts, limit) in
            [([(1, 5), (1, 5)], 10), ([(1, 5), (1, 0)], 0), ([(1, 0), (1, 5)], 0), ([(0, 0), (1, 5)], 5)]
        {
            let mut sum = pb::SamplePoint::default();
            for (peak_memory_bytes, limit_memory_bytes) in parts {
                sum.add_beside(&pb::SamplePoint { peak_memory_bytes, limit_memory_bytes, ..Default::default() });
            }
            assert_eq!(sum.limit_memory_bytes, limit, "{parts:?}");
        }
    }

    #[test]
    fn request_matches_its_host_and_whole_segments_of_its_path() {
        let record = pb::RequestRecord { host: "a.test".into(), path: "/api/x".into(), ..Default::default() };
        for (host, path, matches) in [
            ("", "", true),
            ("*.test", "", true),
            ("b.test", "", false),
            ("a.test", "/api", true),
            ("a.test", "/ap", false),
        ] {
            let selector = pb::HistorySelector { host: host.into(), path: path.into(), ..Default::default() };
            assert_eq!(selector.has_request("", &record), matches, "{host}{path}");
        }
    }

    #[test]
    fn filter_of_requests_takes_what_their_table_prints() {
        let (method, host, path) = ("GET".to_owned(), "shop.test".to_owned(), "/cart/7".to_owned());
        let record = pb::RequestRecord { method, host, path, status: 503, ..Default::default() };
        for (status, path, is_admitted) in [
            ("500,503", "cart", true),
            ("404, 5xx", "shop.test/cart", true),
            ("", "GET shop.test/cart/7", true),
            ("", "https://shop.test/cart/", true),
            ("", "shop.test", true),
            ("500,502", "", false),
            ("", "other.test/cart", false),
            ("", "car", false),
        ] {
            let query = pb::HistoryQuery { status: status.into(), path: path.into(), ..Default::default() };
            assert_eq!((query.has_valid_status(), query.admits(&record)), (true, is_admitted), "{status} {path}");
        }
        assert!(!pb::HistoryQuery { status: "abc".into(), ..Default::default() }.has_valid_status());
    }
}
