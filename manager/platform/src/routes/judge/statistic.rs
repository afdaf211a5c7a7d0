//! Decides whether the new version of a route fails clearly more requests than the old one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Add;
use std::time::Duration;

use skep_proto::model::Moment;

use crate::releases::{RequestCounts, fisher};

/// Fewer failures fail no release.
const FAILURES_MIN: u64 = 3;

/// The share of failures may exceed the usual one by as much again, within these bounds.
const MARGIN_MIN: f64 = 0.02;
const MARGIN_MAX: f64 = 0.25;

/// The probability of such counts, if both versions were equally good, must be below this one.
const SIGNIFICANCE: f64 = 0.001;

/// Failures within this time are one burst, which fails no release.
const BURST_TIME: Duration = Duration::from_secs(5);

/// A program may need this time to warm up.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// A doubt ends after so many answers in a row, or after this time.
const ANSWERS_WANTED: u64 = 50;
pub(super) const DOUBT_TIME_MAX: Duration = Duration::from_secs(60);

/// A visitor who has waited needs this time for the next request, and an edge for reporting that it hangs.
const NEXT_REQUEST_TIME: Duration = Duration::from_secs(4);

/// A doubt without any answer ends after this time without a request.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A quiet site has this time for [`RARE_FAILURES`] requests. Then the release passes with a warning.
const BREAKDOWN_TIME_MAX: Duration = Duration::from_secs(300);

/// A request that has taken longer, such as a download, gives the other requests of its path no further time.
const LONGEST_MAX: Duration = Duration::from_secs(45);

/// A proxy may keep its connections to an old task until that ends. So many requests are wanted afterwards.
const CERTAIN_WANTED: u64 = 5;

/// An outage of the old version is over, and forgotten, if its share predicts so many failures that have not come.
const RECOVERY_FAILURES: u64 = 7;

/// Further paths are counted together.
const PATHS_MAX: usize = 1_000;

/// So many failures in a row prove a breakdown of a path that is too rare in the baseline for the test.
const RARE_FAILURES: u64 = 10;

/// A message names so many paths.
const PATHS_SHOWN: usize = 5;

/// How one request has ended. A request that has hung has the status 499.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    pub(super) status: u32,
    pub(super) has_failed: bool,
}

/// The requests with one method and pattern.
#[derive(Default)]
struct PathRequests {
    old: RequestCounts,
    /// One bit for each of the last requests of the old version, which is set for a failure. The last one is bit 0.
    old_failures: u32,
    old_status: u32,
    old_answers_in_a_row: u64,
    /// Whether it had a page around an earlier release, when other code may have answered.
    had_earlier_page: bool,
    new: RequestCounts,
    /// The part of `new` that is certain to have met the new version, and the part of this that no warm-up explains.
    certain: RequestCounts,
    evidence: RequestCounts,
    /// Whether `certain` has an answer below 400. A refusal may come before the broken code runs.
    has_succeeded: bool,
    /// The longest time of a request that has not failed. A path with mostly quick answers may also serve long polls.
    longest: Duration,
    /// Number of open requests that the new version has left without a response for [`PATIENCE`] beyond `longest`.
    hanging: u64,
    /// Number of its last answers in a row with 4xx.
    refusals: u64,
    /// The status of its last failure or refusal.
    new_status: u32,
    /// The times of the first and of the last failure of the new version.
    failed: Option<(Moment, Moment)>,
}

impl PathRequests {
    /// Returns whether the old version has failed the last request, or two of the last 20 while the new one answers some.
    fn fails_in_both(&self) -> bool {
        let is_flaky = (self.old_failures & 0xf_ffff).count_ones() > 1 && self.new.failures < self.new.requests;
        is_flaky || (self.old_failures & 1 == 1 && self.new.requests + self.hanging > 0)
    }

    /// Returns whether the last request before the release has got a page.
    fn had_page(&self) -> bool {
        if self.old.requests == 0 { self.had_earlier_page } else { (1..400).contains(&self.old_status) }
    }

    fn has_worked(&self) -> bool {
        self.old.requests > self.old.failures || self.had_page()
    }

    /// Returns whether the old version has failed nothing, or nothing lately. At any share of random failures,
    /// three answers and then [`RARE_FAILURES`] failures have a probability below [`SIGNIFICANCE`].
    fn was_sound(&self) -> bool {
        self.old.failures == 0 || self.old_answers_in_a_row >= 3
    }

    /// Returns whether the path had answers, and the new version has failed it and given none.
    fn has_breakdown(&self) -> bool {
        let RequestCounts { requests, failures } = self.with_hanging(self.certain);
        self.has_worked() && !self.fails_in_both() && !self.has_succeeded && 2 * failures > requests
    }

    /// Returns the number of the requests that the new version has failed for certain.
    fn new_failures(&self) -> u64 {
        self.certain.failures + self.hanging
    }

    /// Returns whether neither a burst, a warm-up nor chance explains a breakdown.
    fn is_broken(&self) -> bool {
        let lasts = self.hanging > 0 || self.failed.is_some_and(|(first, last)| last >= first + BURST_TIME);
        let evidence = self.with_hanging(self.evidence);
        let has_enough = self.was_sound() && self.new_failures() >= RARE_FAILURES;
        self.has_breakdown()
            && lasts
            && evidence.failures >= FAILURES_MIN
            && (has_enough || fisher(evidence, self.old) < SIGNIFICANCE)
    }

    /// Returns whether further requests may soon prove or end a breakdown, in a stage that began at `since`.
    fn is_in_doubt(&self, since: Moment, now: Moment) -> bool {
        let (first, last) = self.failed.unwrap_or((since, since));
        let time_max = if self.was_sound() { BREAKDOWN_TIME_MAX } else { DOUBT_TIME_MAX };
        let goes_on = self.hanging > 0 || now < last + SILENCE_MAX;
        self.has_breakdown() && goes_on && now < first.max(since) + time_max
    }

    fn with_hanging(&self, counts: RequestCounts) -> RequestCounts {
        counts + RequestCounts::new(self.hanging, self.hanging)
    }
}

/// The requests that judge one route.
#[derive(Default)]
pub(super) struct RouteRequests {
    paths: BTreeMap<String, PathRequests>,
    /// The times of the first and of the last failure of the new version.
    failed: Option<(Moment, Moment)>,
    answers_in_a_row: u64,
    /// The last time at which a request was open that the old version would probably have answered.
    slow_request_at: Option<Moment>,
    /// Number of the requests that the edge itself has answered with an error, because no task took them. They are no
    /// evidence against the new version.
    pub(super) unserved: u64,
}

impl RouteRequests {
    fn path(&mut self, key: &str) -> &mut PathRequests {
        let key = if self.paths.len() < PATHS_MAX || self.paths.contains_key(key) { key } else { "other paths" };
        self.paths.entry(key.to_owned()).or_default()
    }

    pub(super) fn add_old(&mut self, key: &str, Answer { status, has_failed }: Answer) {
        let path = self.path(key);
        path.old = path.old + RequestCounts::new(1, has_failed.into());
        path.old_answers_in_a_row = if has_failed { 0 } else { path.old_answers_in_a_row + 1 };
        if path.old_answers_in_a_row * path.old.failures >= RECOVERY_FAILURES * path.old.requests {
            path.old = RequestCounts::new(path.old_answers_in_a_row, 0);
        }
        (path.old_failures, path.old_status) = (path.old_failures << 1 | u32::from(has_failed), status);
    }

    /// Notes a page from the time of an earlier release. On a quiet site, nothing else may show that its path works.
    /// It is not counted, because the failures of that time are not.
    pub(super) fn add_earlier_page(&mut self, key: &str) {
        self.path(key).had_earlier_page = true;
    }

    /// Adds a request of the new version. It is evidence once `warm_up` has passed since the first failure.
    /// Without such a time, an old task may still have got it.
    pub(super) fn add_new(&mut self, key: &str, answer: Answer, warm_up: Option<Duration>, now: Moment) {
        let first = self.failed.map_or(now, |(first, _)| first);
        let is_evidence = warm_up.is_some_and(|time| now >= first + time);
        let one = RequestCounts::new(1, answer.has_failed.into());
        let path = self.path(key);
        if answer.has_failed || (answer.status >= 400 && path.refusals + 1 >= FAILURES_MIN) {
            path.new_status = answer.status;
        }
        path.failed = if answer.has_failed { Some((path.failed.map_or(now, |it| it.0), now)) } else { path.failed };
        path.new = path.new + one;
        path.has_succeeded |= warm_up.is_some() && answer.status < 400 && !answer.has_failed;
        path.certain = if warm_up.is_some() { path.certain + one } else { path.certain };
        path.evidence = if is_evidence { path.evidence + one } else { path.evidence };
        path.refusals = if !answer.has_failed && answer.status >= 400 { path.refusals + 1 } else { 0 };
        match answer.has_failed {
            _ if path.fails_in_both() => {}
            true => {
                self.answers_in_a_row = 0;
                self.failed = Some((first, now));
            }
            false => self.answers_in_a_row += 1,
        }
    }

    /// Notes how long a request has taken without a failure, in either version.
    pub(super) fn add_duration(&mut self, key: &str, duration: Duration) {
        let path = self.path(key);
        path.longest = path.longest.max(duration.min(LONGEST_MAX));
    }

    /// Adds an open request that the new version has left without a response for this time.
    pub(super) fn add_waiting(&mut self, key: &str, silence: Duration, now: Moment) {
        let Some(path) = self.paths.get_mut(key).filter(|it| it.old_failures & 1 == 0) else { return };
        path.hanging += u64::from(silence >= path.longest + PATIENCE);
        if path.has_worked() && (silence > path.longest || !path.has_succeeded) {
            self.slow_request_at = Some(now);
        }
    }

    /// Returns whether a slow request is open, or has just ended. It may have held up the only visitor.
    pub(super) fn has_slow_request(&self, now: Moment) -> bool {
        self.slow_request_at.is_some_and(|at| now < at + NEXT_REQUEST_TIME)
    }

    pub(super) fn forget_waiting(&mut self) {
        self.paths.values_mut().for_each(|path| path.hanging = 0);
    }

    /// Lets the warm-up begin again, because the failures so far have another cause.
    pub(super) fn excuse(&mut self, now: Moment) {
        self.failed = self.failed.map(|(_, last)| (now, last));
        self.paths.values_mut().for_each(|path| (path.evidence, path.hanging) = Default::default());
    }

    fn sum(&self, part: impl Fn(&PathRequests) -> RequestCounts) -> RequestCounts {
        self.paths.values().filter(|path| !path.fails_in_both()).map(part).fold(RequestCounts::default(), Add::add)
    }

    /// Returns the counts of the new and of the old version, if the new one looks worse.
    fn suspicion(&self, part: impl Fn(&PathRequests) -> RequestCounts) -> Option<(RequestCounts, RequestCounts)> {
        let (new, old) = (self.sum(|path| path.with_hanging(part(path))), self.sum(|path| path.old));
        (new.share() > old.share() + old.share().clamp(MARGIN_MIN, MARGIN_MAX)).then_some((new, old))
    }

    /// Says why the release fails, if it does.
    pub(super) fn proof(&self) -> Option<String> {
        self.proof_by_share().or_else(|| {
            let paths = self.describe(|path| if path.is_broken() { path.new_failures() } else { 0 });
            (!paths.is_empty())
                .then(|| format!("the new version fails each request for a path that has worked: {paths}"))
        })
    }

    fn proof_by_share(&self) -> Option<String> {
        let (evidence, old) = self.suspicion(|path| path.evidence)?;
        let lasts = self.failed.is_some_and(|(first, last)| last >= first + BURST_TIME)
            || self.paths.values().any(|path| path.hanging > 0);
        let RequestCounts { requests, failures } = self.sum(|path| path.with_hanging(path.certain));
        (lasts && evidence.failures >= FAILURES_MIN && fisher(evidence, old) < SIGNIFICANCE).then(|| {
            let (usual, paths) = (format!("{} of {}", old.failures, old.requests), self.failures(false));
            format!("the new version failed {failures} of {requests} requests, and the earlier one {usual}: {paths}")
        })
    }

    /// Returns whether a stage that began at `since` should wait for more requests. It never does so without a failure.
    pub(super) fn is_in_doubt(&self, since: Moment, now: Moment) -> bool {
        // A busy site has so many paths that stray failures would hold its release one after the other.
        let is_quiet = self.sum(|path| path.certain).requests < ANSWERS_WANTED;
        let mut telling = self.paths.values().filter(|path| is_quiet || path.new_failures() > 1);
        if telling.any(|path| path.is_in_doubt(since, now)) && now < since + BREAKDOWN_TIME_MAX + DOUBT_TIME_MAX {
            return true;
        }
        let suspicion = self.suspicion(|path| path.new).or_else(|| self.suspicion(|path| path.certain));
        let Some(((first, last), (_, old))) = self.failed.zip(suspicion) else { return false };
        let silence_max = if self.answers_in_a_row == 0 { SILENCE_MAX } else { PATIENCE };
        let goes_on = self.answers_in_a_row < ANSWERS_WANTED && now < last + silence_max;
        goes_on && old.requests > 1 && now < first.max(since) + DOUBT_TIME_MAX
    }

    /// Returns whether the route has visitors, of which too few are certain to have met the new version.
    pub(super) fn lacks_requests(&self) -> bool {
        self.paths.values().any(|path| path.new != path.certain)
            && self.paths.values().map(|path| path.certain.requests).sum::<u64>() < CERTAIN_WANTED
    }

    /// Names the paths that `count` selects, the most frequent first.
    fn describe(&self, count: impl Fn(&PathRequests) -> u64) -> String {
        let mut paths = Vec::from_iter(self.paths.iter().filter(|(_, path)| count(path) > 0));
        paths.sort_by_key(|(_, path)| Reverse(count(path)));
        let describe = |(key, path): (&String, &PathRequests)| {
            let has_hung = path.hanging > 0 || path.new_status == 499;
            let result = if has_hung { "hung".to_owned() } else { format!("got {}", path.new_status) };
            let times = if count(path) == 1 { "once".to_owned() } else { format!("{} times", count(path)) };
            format!("{key} {result} ({times})")
        };
        Vec::from_iter(paths.into_iter().take(PATHS_SHOWN).map(describe)).join(", ")
    }

    /// Names the failures of the new version that the old one has too, or the others.
    pub(super) fn failures(&self, in_both: bool) -> String {
        self.describe(|path| if path.fails_in_both() == in_both { path.new_failures() } else { 0 })
    }

    /// Says how the requests of the new version have ended, if it has had any.
    pub(super) fn summary(&self) -> Option<String> {
        let all = self.paths.values().map(|path| path.with_hanging(path.certain)).reduce(Add::add);
        let RequestCounts { requests, failures } = all.unwrap_or_default();
        let requests = Some(requests + self.unserved).filter(|count| *count > 0)?;
        let result = match (failures, self.failures(false)) {
            (failures, _) if self.unserved > 0 => {
                format!("{} failed, {} of them because no task was ready", failures + self.unserved, self.unserved)
            }
            (0, _) if self.refusals().is_some() => "none with 5xx".to_owned(),
            (0, _) => "none failed".to_owned(),
            (_, own) if own.is_empty() => format!("{failures} failed as before: {}", self.failures(true)),
            (_, own) => format!("{failures} failed: {own}"),
        };
        Some(format!("{requests} request{}, {result}", if requests == 1 { "" } else { "s" }))
    }

    /// Names the paths that had an answer, and get only 4xx.
    pub(super) fn refusals(&self) -> Option<String> {
        // Each release drops some files with a hash in their names.
        let is_file = |key: &str| key.rsplit('/').next().is_some_and(|name| name.contains('.'));
        let is_refused = |path: &PathRequests| path.had_page() && path.refusals >= FAILURES_MIN;
        let has_page = self.paths.iter().any(|(key, path)| is_refused(path) && !is_file(key));
        has_page.then(|| self.describe(|path| if is_refused(path) { path.refusals } else { 0 }))
    }

    /// Returns a warning if a release that passes still seems to fail.
    pub(super) fn warning(&self) -> Option<String> {
        let goes_on = self.suspicion(|path| path.certain).is_some_and(|(new, _)| new.failures >= self.answers_in_a_row);
        let goes_on = goes_on || self.paths.values().any(|path| path.has_breakdown() && path.new_failures() > 1);
        goes_on.then(|| format!("the new version fails, but too few requests prove it: {}", self.failures(false)))
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Seed;

    use super::*;

    fn answer(has_failed: bool) -> Answer {
        Answer { status: if has_failed { 500 } else { 200 }, has_failed }
    }

    /// The shares of the requests that fail.
    #[derive(Clone, Copy, Default)]
    struct SimulatedSite {
        /// At random, in both versions.
        noise: f64,
        /// Always, in both versions, on a path of its own or on one that visitors share.
        crawler: f64,
        shares_path: bool,
        /// Only in the new version.
        bug: f64,
        /// Whether everything fails for three seconds of the release.
        has_outage: bool,
    }

    impl SimulatedSite {
        /// Plays a release with the default monitor time, in steps of 50 ms.
        fn is_rolled_back(self, per_second: f64, is_beside: bool, seed: &mut Seed) -> bool {
            let mut chance = |share: f64| ((seed.draw() >> 96) as f64) < share * 2_f64.powi(32);
            let mut route = RouteRequests::default();
            let warm_up = Some(if is_beside { Duration::ZERO } else { PATIENCE });
            for step in -200..=1_400_i64 {
                let now = Moment(step.unsigned_abs() * 50);
                if step < 0 || chance(per_second / 20.0) {
                    let is_crawler = chance(self.crawler);
                    let path = if is_crawler && !self.shares_path {
                        "c"
                    } else if chance(0.5) {
                        "a"
                    } else {
                        "b"
                    };
                    let fails = is_crawler || (self.has_outage && (20..80).contains(&step)) || chance(self.noise);
                    match step < 0 || (is_beside && chance(0.5)) {
                        true => route.add_old(path, answer(fails)),
                        false => route.add_new(path, answer(fails || chance(self.bug)), warm_up, now),
                    }
                }
                let has_passed = || step >= 100 && !route.is_in_doubt(Moment(0), now);
                if step > 0 && step % 10 == 0 && (route.proof().is_some() || has_passed()) {
                    break;
                }
            }
            route.proof().is_some()
        }
    }

    #[test]
    fn outage_that_has_ended_hides_no_later_failure() {
        let mut route = RouteRequests::default();
        (0..45).for_each(|second| route.add_old("pay", answer(second < 25)));
        for (second, path) in (0..20).zip(["orders", "home"].into_iter().cycle()) {
            route.add_new(path, answer(path == "orders"), Some(Duration::ZERO), Moment(second * 1_000));
        }
        assert!(route.proof().is_some_and(|why| why.contains("the earlier one 0 of 20")));
    }

    #[test]
    fn quiet_site_waits_for_ten_failures_in_a_row() {
        // Each row has the statuses before the release, the seconds between two requests, the number of requests
        // that fail before the first answer, and the number of requests that prove the fault.
        let rows: [(&[u32], u64, u64, Option<u64>); 7] = [
            (&[200, 200, 200], 2, 99, Some(10)),
            (&[200], 2, 99, Some(10)),
            (&[200, 200, 200], 25, 99, Some(10)),
            (&[500, 500, 500, 200, 200, 200], 2, 99, Some(10)),
            (&[500, 500, 500, 200], 2, 99, None),
            (&[200, 200, 200], 2, 9, None),
            (&[], 2, 99, None),
        ];
        for (old, pause, failures, expected) in rows {
            for warm_up in [Duration::ZERO, PATIENCE] {
                let mut route = RouteRequests::default();
                old.iter().for_each(|status| route.add_old("orders", answer(*status == 500)));
                let mut proven_by = None;
                for number in 1..=20 {
                    let at = |number: u64| Moment(number * pause * 1_000);
                    route.add_new("orders", answer(number <= failures), Some(warm_up), at(number - 1));
                    proven_by = route.proof().map(|_| number);
                    if proven_by.is_some() || !route.is_in_doubt(Moment(0), at(number)) {
                        break;
                    }
                }
                assert_eq!(proven_by, expected, "{old:?}, {pause} s, {failures} failures, {warm_up:?}");
            }
        }
    }

    #[test]
    fn requests_roll_back_bad_releases_and_keep_good_ones() {
        let good = SimulatedSite::default();
        let noisy = SimulatedSite { noise: 0.005, crawler: 0.1, ..good };
        // The rollbacks in 100 releases, at 1 and 20 requests a second.
        let table = [
            ("random errors and a crawler", noisy, [0..=1, 0..=1]),
            ("the same on the visitors' paths", SimulatedSite { shares_path: true, ..noisy }, [0..=1, 0..=1]),
            ("database away", SimulatedSite { has_outage: true, ..good }, [0..=1, 0..=1]),
            ("everything fails", SimulatedSite { bug: 1.0, ..good }, [80..=100, 100..=100]),
            ("a fifth fails", SimulatedSite { bug: 0.2, ..good }, [10..=100, 95..=100]),
            ("the same beside a crawler", SimulatedSite { bug: 0.2, crawler: 0.2, ..good }, [1..=100, 95..=100]),
        ];
        let mut seed = Seed::new(1);
        for (name, site, expected) in table {
            for is_beside in [true, false] {
                let found =
                    [1.0, 20.0].map(|it| (0..100).filter(|_| site.is_rolled_back(it, is_beside, &mut seed)).count());
                println!("{name}, beside {is_beside}: {found:?}");
                assert!(expected.iter().zip(&found).all(|(range, it)| range.contains(it)), "{name}: {found:?}");
            }
        }
    }
}
