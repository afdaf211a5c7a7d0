//! Per-caller rate limiting.
//!
//! The limiter is a leaky bucket. Each operation has a price, given as a duration, which is added
//! to the caller's debt. The debt decreases in real time. A caller is not limited until its debt
//! exceeds [`ALLOWANCE`], so short bursts are allowed.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::Moment;

use crate::limits::ALLOWANCE;

/// A rate limiter that tracks the debt of each caller. `K` identifies a caller.
#[derive(Debug)]
pub struct RateLimit<K> {
    /// For each caller, the time at which its debt will reach zero.
    clear_at: BTreeMap<K, Moment>,
    /// When the map grows beyond this size, callers without debt are removed. Each cleanup sets the
    /// threshold to twice the remaining size, so the amortized cost per call is small.
    cleanup_above: usize,
}

impl<K> Default for RateLimit<K> {
    fn default() -> Self {
        Self { clear_at: BTreeMap::new(), cleanup_above: 0 }
    }
}

impl<K: Ord> RateLimit<K> {
    /// Adds `price` to the debt of the caller and returns `true`. If the debt would exceed the
    /// allowance, adds nothing and returns `false`.
    pub fn admit(&mut self, caller: K, now: Moment, price: Duration) -> bool {
        // Cap the debt. Otherwise a backward clock jump would block the caller for a long time.
        let debt = self.debt(&caller, now).min(ALLOWANCE);
        let is_admitted = debt + price <= ALLOWANCE;
        self.set_debt(caller, now, if is_admitted { debt + price } else { debt });
        is_admitted
    }

    /// Adds `price` to the caller's debt for work that is already done. The debt is capped, so that
    /// [`Self::delay`] never exceeds `delay_max`.
    pub fn charge(&mut self, caller: K, now: Moment, price: Duration, delay_max: Duration) {
        let debt = (self.debt(&caller, now) + price).min(ALLOWANCE + delay_max);
        self.set_debt(caller, now, debt);
    }

    /// Returns how long the caller must wait until its debt is within the allowance.
    #[must_use]
    pub fn delay(&self, caller: &K, now: Moment) -> Duration {
        self.debt(caller, now).saturating_sub(ALLOWANCE)
    }

    /// Sets the debt of the caller to zero.
    pub fn clear(&mut self, caller: &K) {
        self.clear_at.remove(caller);
    }

    fn debt(&self, caller: &K, now: Moment) -> Duration {
        self.clear_at.get(caller).map_or(Duration::ZERO, |clear_at| clear_at.since(now))
    }

    fn set_debt(&mut self, caller: K, now: Moment, debt: Duration) {
        self.clear_at.insert(caller, now + debt);
        if self.clear_at.len() > self.cleanup_above {
            self.clear_at.retain(|_, clear_at| *clear_at > now);
            self.cleanup_above = 2 * self.clear_at.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRICE: Duration = Duration::from_millis(20);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn rate_limit_refuses_only_the_flooding_caller() {
        let mut limit = RateLimit::default();
        let mut admitted = |caller, ms| (0..1_000).filter(|_| limit.admit(caller, Moment(ms), PRICE)).count();
        assert_eq!(admitted("flooder", 50_000), 500);
        assert_eq!(admitted("other", 50_000), 500);
        assert_eq!(admitted("flooder", 51_000), 50);
        assert_eq!((admitted("flooder", 0), admitted("flooder", 1_000)), (0, 50), "the clock has jumped back");
    }

    #[test]
    fn delay_imposed_by_the_rate_limiter_has_a_maximum() {
        let (mut limit, now) = (RateLimit::default(), Moment(5_000));
        let mut delay_after = |count| {
            (0..count).for_each(|_| limit.charge("flooder", now, PRICE, SECOND));
            limit.delay(&"flooder", now)
        };
        assert_eq!([delay_after(500), delay_after(1), delay_after(1_000)], [Duration::ZERO, PRICE, SECOND]);
        assert_eq!([limit.delay(&"other", now), limit.delay(&"flooder", now + SECOND)], [Duration::ZERO; 2]);
        limit.clear(&"flooder");
        assert_eq!(limit.delay(&"flooder", now), Duration::ZERO);
    }

    #[test]
    fn rate_limiter_forgets_idle_callers() {
        let mut limit = RateLimit::default();
        (0..10_000).for_each(|caller| limit.charge(caller, Moment(caller), PRICE, SECOND));
        assert!(limit.clear_at.len() <= 41, "{} callers", limit.clear_at.len());
    }
}
