//! The delay between attempts, which doubles up to a limit.

use std::time::Duration;

/// A series of delays. It has no state and no clock, so the simulator can use it.
#[derive(Clone, Copy, Debug)]
pub struct DoublingDelay {
    /// The first delay.
    pub first: Duration,
    /// The limit of all delays.
    pub max: Duration,
}

impl DoublingDelay {
    /// Returns the delay at a position of the series, counted from 0.
    #[must_use]
    pub fn nth(self, position: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(position)).min(self.max)
    }

    /// Returns the delay that follows `previous`.
    #[must_use]
    pub fn after(self, previous: Duration) -> Duration {
        Self { first: previous, ..self }.nth(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_its_limit() {
        let delay = DoublingDelay { first: Duration::from_secs(3), max: Duration::from_secs(20) };
        for (position, seconds, next) in [(0, 3, 6), (1, 6, 12), (2, 12, 20), (3, 20, 20), (u32::MAX, 20, 20)] {
            assert_eq!(delay.nth(position).as_secs(), seconds);
            assert_eq!(delay.after(delay.nth(position)).as_secs(), next);
        }
    }
}
