//! Reads the clocks of the machine and creates random seeds.
#![expect(clippy::disallowed_methods, reason = "driver: owns the clock")]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};
use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, Seed, SteadyTime};
use tokio::time::Instant;
use uuid::Uuid;

/// The agent's monotonic clock. See [`SteadyTime`].
#[derive(Debug)]
pub(crate) struct AgentClock {
    zero: Instant,
    time: SteadyTime,
}

impl AgentClock {
    /// Starts the clock with the machine's wall-clock time.
    pub(crate) fn new() -> Self {
        Self { zero: Instant::now(), time: SteadyTime::new(Duration::ZERO, wall()) }
    }

    /// Returns the current time.
    pub(crate) fn now(&mut self) -> Moment {
        self.time.now(self.zero.elapsed(), wall())
    }
}

/// Returns the machine's wall-clock time, which can be wrong.
pub(crate) fn wall() -> Moment {
    Moment(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis))
}

/// Returns a random seed for one state machine.
pub(crate) fn seed() -> Seed {
    Seed::new(Uuid::new_v4().as_u128())
}

/// Returns the time since boot. This clock keeps running while the machine is suspended, and cannot
/// be set.
///
/// # Panics
/// Never: Linux has this clock since version 2.6.39.
pub(crate) fn uptime() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has a clock of the time since boot");
    Duration::from(time)
}
