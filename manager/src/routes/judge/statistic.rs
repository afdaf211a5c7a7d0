//! Decides whether the newest version fails clearly more requests than the earlier one.

use std::f64::consts::TAU;
use std::ops::Add;

/// Fewer failures fail no release.
const FAILURES_MIN: u64 = 3;

/// The share of failures may exceed the usual one by this much.
const MARGIN: f64 = 0.02;

/// The probability of such counts, if both versions were equally good, must be below this one.
const SIGNIFICANCE: f64 = 0.001;

/// A version with a failure needs so many requests. A site with fewer in ten minutes would not get them.
const REQUESTS_WANTED: u64 = 100;

/// Some requests, and the failed ones among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestCounts {
    pub(super) requests: u64,
    pub(super) failures: u64,
}

impl RequestCounts {
    /// Limits the numbers of a node, so that no sum overflows.
    pub(super) fn new(requests: u64, failures: u64) -> Self {
        let requests = requests.min(u32::MAX.into());
        Self { requests, failures: failures.min(requests) }
    }

    fn share(self) -> f64 {
        self.failures as f64 / self.requests.max(1) as f64
    }
}

impl Add for RequestCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { requests: self.requests + other.requests, failures: self.failures + other.failures }
    }
}

/// The requests that judge a release.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct VersionComparison {
    /// The ten minutes before the release.
    pub(super) history: RequestCounts,
    /// The earlier version since both serve.
    pub(super) earlier: RequestCounts,
    pub(super) newest: RequestCounts,
    /// The same requests, but a failure counts only if the other version has answered its repeat. So a URL that
    /// is broken in both versions hides nothing.
    pub(super) only_earlier: RequestCounts,
    pub(super) only_newest: RequestCounts,
}

impl VersionComparison {
    /// Returns the counts of the earlier version with its history.
    fn usual(&self) -> RequestCounts {
        self.history + self.earlier
    }

    /// Returns the counts in which the newest version looks worse, each with those of the earlier one.
    fn suspicions(&self) -> impl Iterator<Item = (RequestCounts, RequestCounts)> {
        // An outage of a database lets both versions fail, so the earlier one must be much better right now.
        let all = (self.earlier.share() < self.newest.share() / 2.0).then_some((self.newest, self.usual()));
        let pairs = all.into_iter().chain([(self.only_newest, self.only_earlier)]);
        pairs.filter(|(newest, earlier)| newest.share() > earlier.share() + MARGIN)
    }

    /// Returns the counts of the newest and of the earlier version that fail the release, if there are any.
    pub(super) fn proof(&self) -> Option<(RequestCounts, RequestCounts)> {
        self.suspicions()
            .find(|(newest, earlier)| newest.failures >= FAILURES_MIN && fisher(*newest, *earlier) < SIGNIFICANCE)
    }

    /// Returns whether the release should wait for more requests. It never does so without a failure.
    pub(super) fn is_in_doubt(&self) -> bool {
        let has_visitors = self.usual().requests >= REQUESTS_WANTED;
        let lacks_requests = has_visitors && self.newest.requests < REQUESTS_WANTED;
        self.suspicions().any(|(newest, _)| lacks_requests || newest.failures >= FAILURES_MIN)
    }
}

/// *Source:* Stirling's series. Its error is below 0.003 for 1, and falls with the cube of `n`.
fn ln_factorial(n: u64) -> f64 {
    let real = n as f64;
    if n == 0 { 0.0 } else { real * real.ln() - real + (TAU * real).ln() / 2.0 + 1.0 / (12.0 * real) }
}

fn ln_choose(n: u64, k: u64) -> f64 {
    ln_factorial(n) - ln_factorial(k) - ln_factorial(n - k)
}

/// Returns the probability that `sample` gets at least its failures, if all failures fall at random.
/// Its share must be above that of `rest`. *Source:* Fisher's exact test, one-sided.
fn fisher(sample: RequestCounts, rest: RequestCounts) -> f64 {
    let all = sample + rest;
    let ways = ln_choose(all.requests, all.failures);
    let term = |own| (ln_choose(sample.requests, own) + ln_choose(rest.requests, all.failures - own) - ways).exp();
    (sample.failures..=all.failures.min(sample.requests)).map(term).take_while(|term| *term > 1e-12).sum()
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Seed;

    use super::*;

    #[test]
    fn fisher_gives_the_exact_probabilities() {
        // The first row is Fisher's tea tasting.
        for (sample, rest, exact) in
            [((4, 4), (4, 0), 1.0 / 70.0), ((4, 3), (4, 1), 17.0 / 70.0), ((3, 3), (17, 0), 1.0 / 1140.0)]
        {
            let found = fisher(RequestCounts::new(sample.0, sample.1), RequestCounts::new(rest.0, rest.1));
            assert!((found / exact - 1.0).abs() < 0.01, "{sample:?} {rest:?}: {found}");
        }
    }

    #[test]
    fn one_stray_failure_rolls_nothing_back() {
        let (history, newest) = (RequestCounts::new(1_000_000, 0), RequestCounts::new(1, 1));
        assert_eq!(VersionComparison { history, newest, ..VersionComparison::default() }.proof(), None);
    }

    /// The shares of the requests that fail.
    #[derive(Clone, Copy, Default)]
    struct SimulatedSite {
        /// At random, in both versions.
        noise: f64,
        /// Always, in both versions.
        crawler: f64,
        /// Only in the newest version.
        bug: f64,
        /// Whether everything fails for three seconds of the release.
        has_outage: bool,
    }

    impl SimulatedSite {
        /// Plays a release with the default monitor time, in steps of 25 ms. 85% of the requests are GETs.
        fn is_rolled_back(self, per_second: f64, seed: &mut Seed) -> bool {
            let mut chance = |share: f64| ((seed.draw() >> 96) as f64) < share * 2_f64.powi(32);
            // The history is a sample of at most 600 requests, each of which stands for several.
            let weight = if per_second > 1.0 { 10 } else { 1 };
            let mut counts = VersionComparison::default();
            for _ in (0..600).take_while(|request| f64::from(*request) < per_second * 600.0) {
                let failures = weight * u64::from(chance(self.noise + self.crawler));
                counts.history = counts.history + RequestCounts::new(weight, failures);
            }
            for step in 1..=1_200 {
                if chance(per_second / 40.0) {
                    let (is_newest, is_crawler) = (chance(0.5), chance(self.crawler));
                    let is_get = is_crawler || chance(0.85);
                    let is_common = is_crawler || (self.has_outage && (40..160).contains(&step));
                    let earlier_fails = is_common || chance(self.noise);
                    let newest_fails = is_common || chance(self.noise) || chance(self.bug);
                    if !is_newest {
                        counts.earlier = counts.earlier + RequestCounts::new(1, earlier_fails.into());
                        let is_sole = is_get && earlier_fails && !newest_fails;
                        counts.only_earlier = counts.only_earlier + RequestCounts::new(1, is_sole.into());
                    } else if !(is_get && newest_fails && earlier_fails) {
                        counts.newest = counts.newest + RequestCounts::new(1, newest_fails.into());
                        counts.only_newest =
                            counts.only_newest + RequestCounts::new(1, (is_get && newest_fails).into());
                    }
                }
                if step % 20 == 0 && (counts.proof().is_some() || (step >= 200 && !counts.is_in_doubt())) {
                    break;
                }
            }
            counts.proof().is_some()
        }

        fn rollbacks_in(self, releases: usize, per_second: f64) -> usize {
            let mut seed = Seed::new(1);
            (0..releases).filter(|_| self.is_rolled_back(per_second, &mut seed)).count()
        }
    }

    #[test]
    fn requests_roll_back_bad_releases_and_keep_good_ones() {
        let good = SimulatedSite::default();
        // The rollbacks in 200 releases, at 0.2, 1 and 20 requests a second.
        let table = [
            ("random errors", SimulatedSite { noise: 0.005, ..good }, [0..=0, 0..=0, 0..=2]),
            ("a crawler", SimulatedSite { crawler: 0.2, ..good }, [0..=0, 0..=0, 0..=0]),
            ("database away", SimulatedSite { has_outage: true, ..good }, [0..=0, 0..=1, 0..=2]),
            ("everything fails", SimulatedSite { bug: 1.0, ..good }, [30..=200, 170..=200, 200..=200]),
            ("a fifth fails", SimulatedSite { bug: 0.2, ..good }, [0..=20, 30..=200, 198..=200]),
            (
                "the same beside a crawler",
                SimulatedSite { bug: 0.2, crawler: 0.2, ..good },
                [0..=20, 0..=200, 190..=200],
            ),
        ];
        for (name, site, expected) in table {
            let found = [0.2, 1.0, 20.0].map(|per_second| site.rollbacks_in(200, per_second));
            println!("{name}: {found:?}");
            assert!(expected.iter().zip(&found).all(|(range, found)| range.contains(found)), "{name}: {found:?}");
        }
    }

    #[test]
    fn at_most_one_of_100_good_releases_is_rolled_back_despite_random_errors_and_a_crawler() {
        let site = SimulatedSite { noise: 0.005, crawler: 0.1, ..SimulatedSite::default() };
        for per_second in [0.2, 1.0, 5.0, 20.0] {
            assert!(site.rollbacks_in(100, per_second) <= 1, "{per_second}");
        }
    }
}
