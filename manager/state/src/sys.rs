//! Provides the clock, random numbers and access to the Raft group. Only the files that do I/O use
//! this module. All other files get times and random numbers as arguments.
#![expect(clippy::disallowed_methods, reason = "driver: owns the clock")]

use std::cell::RefCell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use rustix::time::{ClockId, clock_gettime};
use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, Seed, SteadyTime};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::group::{ChangeError, Group, MemberChange};

/// Number of ids that [`random_id`] gets from one system call.
const IDS_PER_CALL: usize = 64;

/// Returns the wall-clock time. This time is suitable for users and for comparisons with other
/// machines, but it can jump.
#[must_use]
pub fn now() -> Moment {
    Moment(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis))
}

/// Returns 128 random bits from the operating system. They are safe for ids and secrets.
///
/// # Panics
/// If the operating system provides no random numbers. The manager cannot work without them.
#[must_use]
pub fn random_bits() -> u128 {
    let mut bytes = [0u8; 16];
    let drawn = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes);
    drawn.expect("the operating system gives random bytes");
    u128::from_be_bytes(bytes)
}

/// Returns 128 random bits for an object id. This is faster than [`random_bits`], because each
/// thread fetches random bytes in batches. Do not use it for secrets, because the batch is buffered
/// in memory.
///
/// # Panics
/// In the same case as [`random_bits`].
#[must_use]
pub fn random_id() -> u128 {
    thread_local! {
        static UNUSED: RefCell<Vec<[u8; 16]>> = const { RefCell::new(Vec::new()) };
    }
    UNUSED.with_borrow_mut(|unused| {
        if unused.is_empty() {
            unused.resize(IDS_PER_CALL, [0; 16]);
            let drawn = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), unused.as_flattened_mut());
            drawn.expect("the operating system gives random bytes");
        }
        u128::from_be_bytes(unused.pop().expect("the list was just filled"))
    })
}

/// Returns 256 random bits from the operating system.
///
/// # Panics
/// In the same case as [`random_bits`].
#[must_use]
pub fn random_key() -> [u8; 32] {
    let mut bytes = [0u8; 32];
    let drawn = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes);
    drawn.expect("the operating system gives random bytes");
    bytes
}

/// Returns the CPU time that this thread has used. A loop that throttles itself must use this
/// clock, because wall-clock time includes the time when other programs run. Do not compare two
/// values across an `await`, because the async task may move to another thread.
#[must_use]
pub fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Measures the CPU time of consecutive steps. There must be no `await` between the steps. For a
/// short step, the timer uses the wall-clock duration as an estimate, because calling
/// [`thread_time`] would take as long as the step itself.
#[derive(Debug)]
pub struct StepTimer {
    step_began: Instant,
    /// Estimated CPU time of the thread: the last value from [`thread_time`], plus the duration of
    /// the short steps since then.
    used: Duration,
}

impl StepTimer {
    /// For a step shorter than this, wall-clock time is a good estimate of CPU time.
    const SHORT: Duration = Duration::from_micros(100);

    /// Begins the first step.
    #[must_use]
    pub fn start() -> Self {
        Self { used: thread_time(), step_began: Instant::now() }
    }

    /// Returns the CPU time of the current step, and begins the next step.
    pub fn lap(&mut self) -> Duration {
        let (now, before) = (Instant::now(), self.used);
        let elapsed = now - std::mem::replace(&mut self.step_began, now);
        self.used = if elapsed < Self::SHORT { before + elapsed } else { thread_time() };
        self.used.saturating_sub(before)
    }
}

/// Returns a random seed for one planning step.
#[must_use]
pub fn seed() -> Seed {
    Seed::new(uuid::Uuid::new_v4().as_u128())
}

/// The clock of a planning loop. It follows the wall clock in both directions, because the loops
/// compare it with timestamps from that clock. In tests, it also advances with tokio's simulated
/// time.
#[derive(Debug)]
pub struct PlanningClock {
    started: Instant,
    time: SteadyTime,
    /// The same clock without simulated time. It shows whether the wall clock was set back.
    real: (std::time::Instant, SteadyTime),
}

impl PlanningClock {
    /// The clock ignores smaller backward steps of the wall clock. They can be measurement errors.
    const STEP_MIN: Duration = Duration::from_millis(50);

    /// Starts a clock at the current time of the wall clock.
    #[must_use]
    pub fn start() -> Self {
        let time = SteadyTime::new(Duration::ZERO, now());
        Self { started: Instant::now(), time, real: (std::time::Instant::now(), time) }
    }

    /// Returns the current time.
    pub fn now(&mut self) -> Moment {
        self.time_at(now)
    }

    fn time_at(&mut self, read_wall: impl FnOnce() -> Moment) -> Moment {
        // The thread can pause between two readings. This must not look like a step of the clock.
        let count_before = self.real.0.elapsed();
        let wall = read_wall();
        let (real_count, count) = (self.real.0.elapsed(), self.started.elapsed());
        let pause = real_count - count_before;
        if self.real.1.now(real_count, wall) > wall + pause + Self::STEP_MIN {
            (self.real.1, self.time) = (SteadyTime::new(real_count, wall), SteadyTime::new(count, wall));
        }
        self.time.now(count, wall)
    }
}

/// A monotonic clock for deadlines. It starts at the wall-clock time, but ignores later jumps of
/// the wall clock. Otherwise, a forward jump of an hour would look as if no node had sent a
/// heartbeat for an hour.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Instant,
    at: Moment,
}

impl Clock {
    /// Starts a clock at the current time of the wall clock.
    #[must_use]
    pub fn start() -> Self {
        Self { started: Instant::now(), at: now() }
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.at + self.started.elapsed()
    }

    /// Converts a time of this clock to an `Instant`, so that an async task can sleep until then.
    #[must_use]
    pub fn instant(&self, at: Moment) -> Instant {
        self.started + at.since(self.at)
    }
}

/// The operations on the Raft group of managers.
#[async_trait]
pub trait Consensus: Send + Sync + std::fmt::Debug {
    /// Returns the Raft id of this member.
    fn own_id(&self) -> u64;

    /// Returns a receiver for the state of the group, as this member sees it. The progress of the
    /// other members is updated with every Raft tick.
    fn group(&self) -> watch::Receiver<Group>;

    /// Changes the membership of the Raft group, and waits until the change is in effect.
    ///
    /// # Errors
    /// If this member is not the leader, or if another change is in progress.
    async fn change(&self, change: MemberChange) -> Result<(), ChangeError>;

    /// Asks Raft to transfer leadership to the given member, or to the most suitable member if `to`
    /// is `None`. Does not wait. The caller can see the result through [`Consensus::group`].
    async fn transfer(&self, to: Option<u64>);

    /// Adds an address at which a member can be reached.
    fn add_address(&self, id: u64, address: &str);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_ids_are_unique_across_batches() {
        let ids: std::collections::BTreeSet<u128> = (0..3 * IDS_PER_CALL).map(|_| random_id()).collect();
        assert_eq!(ids.len(), 3 * IDS_PER_CALL);
    }

    #[test]
    fn planning_clock_follows_a_wall_clock_that_is_set_back() {
        let (mut clock, earlier) = (PlanningClock::start(), now() - Duration::from_secs(3600));
        assert_eq!(clock.time_at(|| earlier), earlier);
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_the_thread_does_not_set_the_planning_clock_back() {
        let mut clock = PlanningClock::start();
        tokio::time::advance(Duration::from_secs(3600)).await;
        let earlier = clock.now();
        let later = clock.time_at(|| {
            let wall = now();
            std::thread::sleep(PlanningClock::STEP_MIN * 2);
            wall
        });
        assert!(later >= earlier);
    }
}
