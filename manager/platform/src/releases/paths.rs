//! Finds a path that has worked, and now fails each time. Its share of the requests may be tiny.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::Moment;
use skep_proto::model::history::MS_NS;
use skep_proto::pb;

/// A path is broken after so many failures in a row, which have lasted this long.
const FAILURES_MIN: u64 = 5;
const FAILING_TIME_MIN: Duration = Duration::from_secs(20);

/// A path counts as broken for this time after its last failure, and is forgotten after this time without a request.
const BROKEN_TIME: Duration = Duration::from_secs(300);
const KEPT_FOR: Duration = Duration::from_secs(24 * 3_600);

/// Further paths of a route are not watched.
const PATHS_MAX: usize = 1_000;

/// A path that has had an answer.
#[derive(Clone, Copy, Debug)]
struct WatchedPath {
    /// The end of its newest known request.
    seen_ns: u64,
    /// The first of its failures since the last answer, their number, and the last status.
    failing: Option<(Moment, u64, u32)>,
}

impl WatchedPath {
    fn seen_at(&self) -> Moment {
        Moment(self.seen_ns / MS_NS)
    }
}

/// The paths in the samples of the access logs, by the key of their route.
#[derive(Debug, Default)]
pub(crate) struct PathWatch(BTreeMap<String, BTreeMap<String, WatchedPath>>);

impl PathWatch {
    /// Takes a request. Those of one path must come in the order of their times.
    pub(crate) fn add(&mut self, route: &str, path: String, record: &pb::RequestRecord) {
        let paths = self.0.entry(route.to_owned()).or_default();
        let (known, seen_ns) = (paths.get(&path).copied(), record.time_ns);
        let failing = match known {
            Some(known) if known.seen_ns >= seen_ns => return,
            Some(known) if record.has_failed() => {
                let (since, count, _) = known.failing.unwrap_or((Moment(seen_ns / MS_NS), 0, 0));
                Some((since, count + 1, record.status))
            }
            Some(_) if record.status < 400 => None,
            None if record.status < 400 && !record.has_failed() && paths.len() < PATHS_MAX => None,
            _ => return,
        };
        paths.insert(path, WatchedPath { seen_ns, failing });
    }

    pub(super) fn forget_old(&mut self, now: Moment) {
        self.0.values_mut().for_each(|paths| paths.retain(|_, path| now < path.seen_at() + KEPT_FOR));
        self.0.retain(|_, paths| !paths.is_empty());
    }

    /// Describes the broken path of a route with the most failures, and returns their beginning. It must have failed
    /// since `after`.
    pub(super) fn broken(&self, route: &str, after: Moment, now: Moment) -> Option<(String, Moment)> {
        let failing = self.0.get(route)?.iter().filter_map(|(key, path)| Some((key, path.seen_at(), path.failing?)));
        let is_broken = |(_, last, (since, count, _)): &(_, Moment, (Moment, u64, u32))| {
            *count >= FAILURES_MIN && *last >= *since + FAILING_TIME_MIN && *last > after && now < *last + BROKEN_TIME
        };
        let (key, _, (since, _, status)) = failing.filter(is_broken).max_by_key(|(.., (_, count, _))| *count)?;
        let result = if status == 499 { "hangs".to_owned() } else { format!("gets {status}") };
        Some((format!("{key} has worked before, and now {result} every time"), since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_broken_only_if_it_has_worked_and_keeps_failing() {
        // One request each ten seconds, or each second: an answer, a failure, or the failure of a crawler.
        for (story, step_ms, expected) in [
            ("afffff", 10_000, Some(20_000)),
            ("affff", 10_000, None),
            ("ffffff", 10_000, None),
            ("afffff", 1_000, None),
            ("afffffa", 10_000, None),
            ("afffafff", 10_000, None),
            ("accccc", 10_000, None),
        ] {
            let (mut watch, mut now) = (PathWatch::default(), Moment(0));
            for letter in story.chars() {
                now = Moment(now.0 + step_ms);
                let (status, has_failed) = (if letter == 'a' { 200 } else { 500 }, Some(letter == 'f'));
                let record = pb::RequestRecord { time_ns: now.0 * MS_NS, status, has_failed, ..Default::default() };
                (0..2).for_each(|_| watch.add("a", "POST /cart".to_owned(), &record));
            }
            assert_eq!(watch.broken("a", Moment(0), now).map(|it| it.1.0), expected, "{story}");
            assert_eq!(watch.broken("a", now, now), None, "a change may have been the cure");
        }
    }
}
