//! Collects the steps for a standby, and sends them in numbered calls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::random;
use crate::job::Job;
use crate::standby::wire::{CallId, StandbyStep, append, pack, unpack};

/// The steps are sent when they have this size.
const CALL_BYTES: usize = 4 << 20;
/// A pause uses no network. It is given up when it has collected this much.
const PAUSED_BYTES_MAX: usize = 64 << 20;

/// The way to [`crate::StandbyFolder::answer`].
#[async_trait]
pub trait StandbyLink: Send + Sync {
    /// Returns the answer to a request. It must repeat the request while the standby is unreachable or full.
    async fn call(&self, request: Bytes) -> Result<Bytes>;
}

pub(super) struct Outbox {
    link: Arc<dyn StandbyLink>,
    /// The job of the present round.
    pub(super) job: Job,
    /// The call that the next step joins.
    pub(super) call: CallId,
    message: Vec<u8>,
    /// The limit of the present pause.
    pub(super) pause: Option<Duration>,
    /// The time for all calls, which a pause does not need.
    pub(super) waited: Duration,
    /// The size of the steps that were sent since the last commit.
    pub(super) batch_bytes: u64,
    pub(super) has_failed: bool,
}

impl Outbox {
    /// Begins a session.
    pub(super) fn begin(link: Arc<dyn StandbyLink>, job: Job, is_doubtful: bool) -> Result<Self> {
        let call = CallId { session: u64::from_le_bytes(random()), number: 0 };
        let mut outbox = Self {
            link,
            job,
            call,
            message: Vec::new(),
            pause: None,
            waited: Duration::ZERO,
            batch_bytes: 0,
            has_failed: false,
        };
        outbox.push(&StandbyStep::Begin { is_doubtful });
        outbox.send().map(|_| outbox)
    }

    pub(super) fn push(&mut self, step: &StandbyStep<'_>) {
        if self.message.is_empty() {
            append(&mut self.message, &self.call);
        }
        append(&mut self.message, step);
    }

    /// Prepares for a few further steps.
    pub(super) fn make_room(&mut self) -> Result<()> {
        match self.pause {
            Some(limit) if self.message.len() > PAUSED_BYTES_MAX => {
                Err(RepoError::new(RepoErrorKind::PauseTooLong(limit), "too much has changed for one pause"))
            }
            None if self.message.len() > CALL_BYTES => self.send().map(drop),
            _ => Ok(()),
        }
    }

    /// Sends the steps, and returns the answer.
    pub(super) fn send(&mut self) -> Result<Vec<u8>> {
        let (start, failed) = (Instant::now(), |error| RepoError::local("exchange changes with the standby", error));
        self.has_failed = true;
        self.batch_bytes += self.message.len() as u64;
        let request = pack(&std::mem::take(&mut self.message)).map_err(failed)?;
        self.job.count_sent(request.len() as u64);
        let answer = unpack(&self.job.wait(self.link.call(request.into()))?).map_err(failed)?;
        self.call.number += 1;
        self.waited += start.elapsed();
        self.has_failed = false;
        Ok(answer)
    }
}
