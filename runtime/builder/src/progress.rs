//! The events that tell the user how far a build is.

use skep_common::mask::{SecretMask, SecretValues};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::error::{BuildError, Result};

/// The time between two reports of a transfer, and the time for which a cancelled build waits for a
/// client that does not read.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The number of a step in the events of one build, from 1.
pub type StepNumber = u32;

/// Stands for the step in a [`BuildEvent::Note`] that is a warning about the whole build.
pub const WHOLE_BUILD: StepNumber = 0;

/// An event of a build. Each step begins with `Started` and ends with `Finished`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BuildEvent {
    /// A step has begun.
    Started {
        /// The step.
        step: StepNumber,
        /// A title such as `[build 2/5] RUN make` or `[internal] load build context`.
        name: String,
    },
    /// A step has printed something.
    Output {
        /// The step.
        step: StepNumber,
        /// Whether the bytes are from standard error.
        is_stderr: bool,
        /// The bytes, which may end within a line.
        data: Bytes,
    },
    /// The builder explains something, such as the reason why a step runs again.
    Note {
        /// The step.
        step: StepNumber,
        /// One line without its end.
        text: String,
    },
    /// A step has transferred more bytes.
    Transfer {
        /// The step.
        step: StepNumber,
        /// The name of the transfer, such as `transferring context`.
        name: String,
        /// The bytes so far.
        bytes: u64,
        /// All bytes, or 0 if the number is unknown.
        total_bytes: u64,
        /// Whether the transfer has ended.
        is_done: bool,
    },
    /// A step has ended.
    Finished {
        /// The step.
        step: StepNumber,
        /// Its result.
        outcome: StepOutcome,
    },
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The step has run.
    Done,
    /// The cache had the result.
    Cached,
    /// The step has failed for this reason.
    Failed(String),
    /// The build ended before the step.
    Cancelled,
}

/// Sends the events of one build.
pub(crate) struct BuildReporter {
    last_step: AtomicU32,
    model: StepReporter,
}

/// Sends the events of one step.
#[derive(Clone)]
pub(crate) struct StepReporter {
    step: StepNumber,
    events: mpsc::Sender<BuildEvent>,
    cancel: CancellationToken,
    /// The name and the error of a step can contain the values of arguments.
    mask: SecretMask,
}

impl BuildReporter {
    pub(crate) fn new(events: mpsc::Sender<BuildEvent>, cancel: CancellationToken, secrets: &SecretValues) -> Self {
        let mask = SecretMask::new(secrets);
        Self { last_step: AtomicU32::new(0), model: StepReporter { step: WHOLE_BUILD, events, cancel, mask } }
    }

    /// Removes the secrets from the error of the build.
    pub(crate) fn hide(&self, error: BuildError) -> BuildError {
        let mask = &self.model.mask;
        BuildError { message: mask.hide(&error.message), command: error.command.map(|it| mask.hide(&it)), ..error }
    }

    /// Sends a warning about the whole build.
    pub(crate) async fn warn(&self, text: String) {
        self.model.note(text).await;
    }

    pub(crate) async fn start(&self, name: &str) -> StepReporter {
        let step = self.last_step.fetch_add(1, Ordering::Relaxed) + 1;
        self.model.send(BuildEvent::Started { step, name: self.model.mask.hide(name) }).await;
        StepReporter { step, ..self.model.clone() }
    }
}

impl StepReporter {
    async fn send(&self, event: BuildEvent) {
        let give_up = async {
            self.cancel.cancelled().await;
            tokio::time::sleep(REPORT_INTERVAL).await;
        };
        tokio::select! {
            _ = self.events.send(event) => {}
            () = give_up => {}
        }
    }

    pub(crate) async fn output(&self, is_stderr: bool, data: Vec<u8>) {
        if !data.is_empty() {
            self.send(BuildEvent::Output { step: self.step, is_stderr, data: data.into() }).await;
        }
    }

    pub(crate) async fn note(&self, text: String) {
        self.send(BuildEvent::Note { step: self.step, text: self.mask.hide(&text) }).await;
    }

    pub(crate) fn meter(&self, name: String) -> ByteMeter {
        ByteMeter { reporter: self.clone(), name, bytes: 0, total_bytes: 0, reported: Instant::now() }
    }

    pub(crate) async fn succeed(&self, is_cached: bool) {
        let outcome = if is_cached { StepOutcome::Cached } else { StepOutcome::Done };
        self.send(BuildEvent::Finished { step: self.step, outcome }).await;
    }

    /// Ends the step with its result.
    pub(crate) async fn finish<T>(&self, result: Result<T>, is_cached: bool) -> Result<T> {
        match result.as_ref().err().map(|error| error.message.clone()) {
            None => self.succeed(is_cached).await,
            Some(reason) => {
                let outcome = if self.cancel.is_cancelled() {
                    StepOutcome::Cancelled
                } else {
                    StepOutcome::Failed(self.mask.hide(&reason))
                };
                self.send(BuildEvent::Finished { step: self.step, outcome }).await;
            }
        }
        result
    }

    /// Runs `work` as the whole step, and drops it if the build is cancelled.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.finish(crate::cancel::unless_cancelled(&self.cancel, work).await.flatten(), false).await
    }
}

/// Reports a transfer until it is dropped. A slow client misses reports.
pub(crate) struct ByteMeter {
    reporter: StepReporter,
    name: String,
    bytes: u64,
    total_bytes: u64,
    reported: Instant,
}

impl ByteMeter {
    pub(crate) fn add(&mut self, bytes: u64) {
        self.set(self.bytes + bytes, self.total_bytes);
    }

    pub(crate) fn set(&mut self, bytes: u64, total_bytes: u64) {
        (self.bytes, self.total_bytes) = (bytes, total_bytes);
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.report(false);
        }
    }

    fn report(&mut self, is_done: bool) {
        self.reported = Instant::now();
        let (step, name, bytes, total_bytes) = (self.reporter.step, self.name.clone(), self.bytes, self.total_bytes);
        let _ = self.reporter.events.try_send(BuildEvent::Transfer { step, name, bytes, total_bytes, is_done });
    }
}

impl Drop for ByteMeter {
    fn drop(&mut self) {
        self.report(true);
    }
}
