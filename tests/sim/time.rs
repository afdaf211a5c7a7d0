//! Simulated time: one true time for the whole simulation, and an inaccurate clock for each
//! machine.

use std::time::Duration;

use skep_proto::model::Moment;

/// A duration, or a time on the global clock of the simulation, in microseconds. The global clock
/// starts at 0. The clocks of the machines can differ from it.
pub(crate) type Micros = u64;

/// One millisecond.
pub(crate) const MS: Micros = 1_000;

/// One second.
pub(crate) const SECOND: Micros = 1_000_000;

/// Duration of a Raft tick. The heartbeat interval is five ticks. A simulated tick is twice as long
/// as a real tick, so that the simulation runs faster. The longer tick does not hide any bugs.
pub(crate) const TICK: Micros = 40 * MS;

/// The Unix time at the start of the simulation, in milliseconds.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// The wall clock of a machine. It can be wrong, and it can jump.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WallClock {
    /// Difference from the correct time.
    pub(crate) offset_ms: i64,
}

impl WallClock {
    pub(crate) fn wall(self, now: Micros) -> Moment {
        Moment((EPOCH_MS + now / MS).saturating_add_signed(self.offset_ms))
    }
}

/// Returns the time of a monotonic clock.
pub(crate) fn monotonic(now: Micros) -> Duration {
    Duration::from_micros(now)
}

/// Returns the simulation time at which a timer fires. `at` is the timer's deadline, and `here` is
/// the current time, both on the machine's own clock. A timer never fires early.
pub(crate) fn timer_time(now: Micros, here: Moment, at: Moment) -> Micros {
    now + micros(at.since(here)) + MS
}

/// Converts a duration to microseconds. A very long duration is capped, but is still longer than
/// any simulation run.
pub(crate) fn micros(span: Duration) -> Micros {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX >> 8).min(u64::MAX >> 8)
}

/// A clock that shows the time since the boot of the machine. It never jumps, but it can be
/// slightly too fast or too slow.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BootClock {
    /// Simulation time at which the machine booted.
    pub(crate) booted_at: Micros,
    /// Error of the clock's speed in parts per million. Positive if the clock is too fast.
    pub(crate) error_ppm: i64,
}

impl BootClock {
    pub(crate) fn uptime(self, now: Micros) -> Duration {
        let span = i128::from(now - self.booted_at);
        let shown = span * i128::from(1_000_000 + self.error_ppm) / 1_000_000;
        Duration::from_micros(u64::try_from(shown).unwrap_or(0))
    }

    /// Returns the simulation time at which a timer fires. The deadline is given as the machine's
    /// uptime. A timer never fires early.
    pub(crate) fn timer_time(self, now: Micros, at: Duration) -> Micros {
        let left = i128::from(micros(at.saturating_sub(self.uptime(now))));
        let real = left * 1_000_000 / i128::from(1_000_000 + self.error_ppm);
        now + u64::try_from(real).unwrap_or(0) + MS
    }
}
