//! The pause of the writers, which also reads the tree that a snapshot must equal.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fastrand::Rng;
use parking_lot::Mutex;
use skep_backup::{Pause, RepoError, RepoErrorKind};

use crate::bed::Outcome;
use crate::tree::{Tree, read_bytes};
use crate::writers::{Writers, dawdle};

pub(crate) struct WriterPause(pub(crate) Mutex<PauseState>);

pub(crate) struct PauseState {
    pub(crate) volume: PathBuf,
    pub(crate) writers: Writers,
    pub(crate) random: Rng,
    pub(crate) round: RoundState,
}

#[derive(Default)]
pub(crate) struct RoundState {
    pub(crate) number: u64,
    /// Whether the writers work during the capture.
    pub(crate) is_busy: bool,
    /// The number of the freeze that ends too early, if the capture gets so far.
    pub(crate) expiring: Option<u64>,
    pub(crate) freezes: u64,
    /// The tree in the last complete pause, or else at the start of the capture.
    pub(crate) reference: Tree,
    /// The bytes that the pauses have read for the reference.
    pub(crate) reference_bytes: u64,
}

impl WriterPause {
    /// Starts the writers.
    pub(crate) fn start(volume: &Path, seed: u64) -> Arc<Self> {
        let (writers, random) = (Writers::start(volume), Rng::with_seed(!seed));
        Arc::new(Self(Mutex::new(PauseState { volume: volume.into(), writers, random, round: RoundState::default() })))
    }

    /// Makes the changes before a capture, and orders those beside it.
    pub(crate) fn prepare(&self, number: u64) {
        let state = &mut *self.0.lock();
        // In a calm round, a single change or none decides whether the capture must freeze.
        let is_busy = number % 10 < 6;
        let expiring = (is_busy && state.random.u8(..8) == 0).then_some(1);
        state.writers.order(&format!("before round {number}"), || usize::from(state.random.u8(..6) == 0));
        state.writers.wait();
        let reference = Tree::read(&state.volume);
        state.round = RoundState { number, is_busy, expiring, reference, ..RoundState::default() };
        state.stir("at the start", 3);
    }
}

impl PauseState {
    /// Orders up to `most` changes from each writer, if the round is busy.
    pub(crate) fn stir(&mut self, time: &str, most: usize) {
        if self.round.is_busy {
            self.writers.order(&format!("{time} in round {}", self.round.number), || self.random.usize(..=most));
        }
    }

    fn expires(&self) -> bool {
        self.round.expiring == Some(self.round.freezes)
    }
}

#[async_trait]
impl Pause for WriterPause {
    fn limit(&self) -> Duration {
        Duration::from_secs(600)
    }

    async fn freeze(&self, _: Duration) -> Outcome<()> {
        let state = &mut *self.0.lock();
        state.round.freezes += 1;
        state.stir("before a freeze", 1);
        dawdle(&mut state.random);
        if !state.expires() {
            state.writers.stop();
        }
        Ok(())
    }

    async fn thaw(&self) -> Outcome<()> {
        let state = &mut *self.0.lock();
        if state.expires() {
            return Err(RepoError::new(RepoErrorKind::PauseExpired, "the writers were not frozen"));
        }
        let start = read_bytes();
        state.round.reference = Tree::read(&state.volume);
        state.round.reference_bytes += read_bytes() - start;
        state.writers.resume();
        state.stir("after a thaw", 1);
        Ok(())
    }
}
