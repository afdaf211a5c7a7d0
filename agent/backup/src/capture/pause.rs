//! Freezes the writers for a bounded time.

use std::time::{Duration, Instant};

use skep_common::duration::go_duration;

use super::Pause;
use super::tracking::Setback;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::job::Job;

pub(super) struct PauseLimit<'a> {
    job: &'a Job,
    start: Instant,
    length: Duration,
}

impl PauseLimit<'_> {
    pub(super) fn check(&self) -> Result<()> {
        if self.start.elapsed() < self.length {
            return self.job.check();
        }
        Err(self.overrun())
    }

    /// Describes a pause that has reached its limit.
    fn overrun(&self) -> RepoError {
        let message = format!("the changed files could not be read in a pause of {}", go_duration(self.length));
        RepoError::new(RepoErrorKind::PauseTooLong(self.length), message)
    }
}

pub(super) struct Pauser<'a> {
    pub(super) pause: &'a dyn Pause,
    pub(super) job: &'a Job,
    pub(super) longest: Duration,
    /// Whether a pause has reached the longest allowed length.
    pub(super) has_overrun: bool,
}

impl Pauser<'_> {
    /// Runs `work` while the writers are frozen, for at most `length`. A cancellation cannot skip the thaw.
    pub(super) fn during(
        &mut self,
        length: Duration,
        work: impl FnOnce(&PauseLimit<'_>) -> Result<(), Setback>,
    ) -> Result<(), Setback> {
        let job = self.job;
        job.wait(async {
            self.pause.take_turn().await;
            Ok(())
        })?;
        let limit = PauseLimit { job, start: Instant::now(), length };
        let frozen = job.runtime.block_on(self.pause.freeze(length));
        let result = frozen.map_err(Setback::Failed).and_then(|()| work(&limit));
        let thawed = job.runtime.block_on(self.pause.thaw());
        let elapsed = limit.start.elapsed();
        self.longest = self.longest.max(elapsed.min(length));
        let is_late = |kind| matches!(kind, RepoErrorKind::PauseExpired | RepoErrorKind::PauseTooLong(_));
        match result.and_then(|()| Ok(thawed?)) {
            // The writers resume at the limit, which the work can notice before it looks at the time.
            Err(Setback::Failed(error)) if is_late(error.kind()) && elapsed >= length => {
                self.has_overrun |= length >= self.pause.limit();
                Err(limit.overrun().into())
            }
            result => result,
        }
    }
}
