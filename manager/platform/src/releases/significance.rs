//! Says whether chance can explain the difference between two shares of failed requests.

use std::f64::consts::TAU;
use std::ops::Add;

/// Some requests, and the failed ones among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestCounts {
    pub(crate) requests: u64,
    pub(crate) failures: u64,
}

impl RequestCounts {
    pub(crate) fn new(requests: u64, failures: u64) -> Self {
        Self { requests, failures }
    }

    /// Returns the share of the failures, from 0 to 1.
    pub(crate) fn share(self) -> f64 {
        self.failures as f64 / self.requests.max(1) as f64
    }
}

impl Add for RequestCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { requests: self.requests + other.requests, failures: self.failures + other.failures }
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
pub(crate) fn fisher(sample: RequestCounts, rest: RequestCounts) -> f64 {
    let all = sample + rest;
    let ways = ln_choose(all.requests, all.failures);
    let term = |own| (ln_choose(sample.requests, own) + ln_choose(rest.requests, all.failures - own) - ways).exp();
    (sample.failures..=all.failures.min(sample.requests)).map(term).take_while(|term| *term > 1e-12).sum()
}

#[cfg(test)]
mod tests {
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
}
