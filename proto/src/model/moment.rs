//! Timestamps and random seeds as plain values. Only I/O code reads a clock or a random generator,
//! and it passes the values to the decision logic.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

/// A time in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(pub u64);

impl Moment {
    /// Returns the time since `earlier`, or zero if `earlier` is in fact later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(millis(span)))
    }
}

impl Sub<Duration> for Moment {
    type Output = Self;

    fn sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(millis(span)))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0)
    }
}

/// Returns a duration in whole milliseconds. Saturates at `u64::MAX`.
#[must_use]
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// A random 128-bit seed for one planning step. The step derives its ids and random choices from
/// the seed, so the same seed gives the same plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(u128);

impl Seed {
    /// Creates a seed from random bits.
    #[must_use]
    pub const fn new(bits: u128) -> Self {
        Self(bits)
    }

    /// Returns the next 128 pseudorandom bits. They are not cryptographically secure, but good
    /// enough for ids. The algorithm applies two rounds of the SplitMix64 finalizer to each half of
    /// a Weyl sequence.
    ///
    /// *Source*: Steele, Lea, Flood, "Fast splittable pseudorandom number generators", OOPSLA 2014,
    /// section 4.
    pub fn draw(&mut self) -> u128 {
        const STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        self.0 = self.0.wrapping_add(STEP);
        let high = mix(lower_half(self.0 >> 64) ^ mix(lower_half(self.0)));
        let low = mix(lower_half(self.0).wrapping_add(high));
        (u128::from(high) << 64) | u128::from(low)
    }
}

fn lower_half(bits: u128) -> u64 {
    u64::try_from(bits & u128::from(u64::MAX)).expect("masked to 64 bits")
}

fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn equal_seeds_give_the_same_random_numbers() {
        let (mut a, mut b) = (Seed::new(7), Seed::new(7));
        let drawn: BTreeSet<u128> = (0..10_000).map(|_| a.draw()).collect();
        assert_eq!(drawn.len(), 10_000);
        assert!((0..10_000).all(|_| drawn.contains(&b.draw())));
    }

    #[test]
    fn time_arithmetic_does_not_overflow() {
        assert_eq!(Moment(5).since(Moment(9)), Duration::ZERO);
        assert_eq!(Moment(5) - Duration::from_secs(1), Moment(0));
        assert_eq!(Moment(u64::MAX) + Duration::from_secs(1), Moment(u64::MAX));
    }
}
