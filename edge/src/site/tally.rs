//! Counts the failed requests of one route, and knows those that hang.
//!
//! A busy route of the same service must not hide these failures. A long poll must not look like a hang, so the
//! tally learns which paths are slow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::request_path::path_pattern;

use crate::{NotedRecord, RouteCounts};

/// A request hangs if a task is silent for this time, unless its path is slow.
pub(super) const HANG_TIME: Duration = Duration::from_secs(2);

/// A path is slow until so many quick answers have followed its last slow one, and for at least this time.
const QUICK_ANSWERS_MIN: u8 = 10;
const SLOW_TIME_MIN: Duration = Duration::from_secs(60);

/// The path with the oldest slow answer makes room for a further one.
const SLOW_PATHS_MAX: usize = 64;

/// A response that begins later counts as slow.
pub(super) const SLOW: Duration = Duration::from_secs(1);

/// Beyond so many requests, one quick answer in [`SAMPLE`] stands for the others, because a pattern costs time.
const COUNTED_MAX: u64 = 1_024;
const SAMPLE: u64 = 16;

/// The habits of further paths are not known.
const HABITS_MAX: usize = 256;

/// Further requests that hang are not listed.
const HANGING_MAX: usize = 100;

/// The counters of one route.
#[derive(Default)]
pub(super) struct RouteTally(Mutex<TallyState>);

#[derive(Default)]
struct TallyState {
    counts: RouteCounts,
    /// The patterns of the slow paths, each with the time of its last slow answer, and the quick ones since.
    slow_paths: BTreeMap<String, (Duration, u8)>,
    /// The numbers of quick and of slow answers of each pattern.
    habits: BTreeMap<String, [u64; 2]>,
    hanging: BTreeMap<u64, NotedRecord>,
    last_key: u64,
}

/// Keeps a request in the list of those that hang.
pub(super) struct HangingRequest(Arc<RouteTally>, u64);

impl RouteTally {
    pub(super) fn add(&self, requests: u64, has_failed: bool) {
        let counts = &mut self.0.lock().counts;
        counts.requests += requests;
        counts.server_errors += u64::from(has_failed);
    }

    pub(super) fn counts(&self) -> RouteCounts {
        self.0.lock().counts
    }

    /// Learns from the time that a task has needed for its answer.
    pub(super) fn note_answer(&self, path: &str, took: Duration, now: impl FnOnce() -> Duration) {
        let paths = &mut self.0.lock().slow_paths;
        if took < HANG_TIME && paths.is_empty() {
            return;
        }
        let pattern = path_pattern(path);
        if took >= HANG_TIME {
            paths.insert(pattern, (now(), 0));
            let oldest = paths.values().map(|(at, _)| *at).min().filter(|_| paths.len() > SLOW_PATHS_MAX);
            paths.retain(|_, (at, _)| Some(*at) != oldest);
        } else if let Some((at, quick_answers)) = paths.get_mut(&pattern) {
            *quick_answers = quick_answers.saturating_add(1);
            if *quick_answers >= QUICK_ANSWERS_MIN && now() >= *at + SLOW_TIME_MIN {
                paths.remove(&pattern);
            }
        }
    }

    /// Learns how long a path takes. Returns whether this answer is slow, as most of its path have been.
    pub(super) fn is_usual_wait(&self, path: &str, latency: Duration) -> bool {
        let (state, is_slow) = (&mut *self.0.lock(), latency > SLOW);
        let weight = if is_slow || state.counts.requests <= COUNTED_MAX { 1 } else { SAMPLE };
        if !state.counts.requests.is_multiple_of(weight) {
            return false;
        }
        let pattern = path_pattern(path);
        if state.habits.len() >= HABITS_MAX && !state.habits.contains_key(&pattern) {
            let rarest = state.habits.iter().filter(|_| is_slow).min_by_key(|(_, it)| it[0] + it[1]);
            let Some(rarest) = rarest.map(|(key, _)| key.clone()) else { return false };
            state.habits.remove(&rarest);
        }
        let counts = state.habits.entry(pattern).or_default();
        counts[usize::from(is_slow)] += weight;
        is_slow && counts[1] > counts[0].max(2)
    }

    /// Returns whether a request hangs whose task has been silent for this time.
    pub(super) fn hangs(&self, path: &str, silence: Duration) -> bool {
        silence >= HANG_TIME && !self.0.lock().slow_paths.contains_key(&path_pattern(path))
    }

    /// Lists a request until the result is dropped.
    pub(super) fn list_hanging(self: &Arc<Self>, record: NotedRecord) -> HangingRequest {
        let state = &mut *self.0.lock();
        state.last_key += 1;
        if state.hanging.len() < HANGING_MAX {
            state.hanging.insert(state.last_key, record);
        }
        HangingRequest(Arc::clone(self), state.last_key)
    }

    pub(super) fn hanging(&self) -> Vec<NotedRecord> {
        self.0.lock().hanging.values().cloned().collect()
    }
}

impl Drop for HangingRequest {
    fn drop(&mut self) {
        self.0.0.lock().hanging.remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_usual_only_on_a_path_that_was_not_quick() {
        let tally = RouteTally::default();
        (0..100).for_each(|_| assert!(!tally.is_usual_wait("/cart", SLOW / 2)));
        let usual = |path| (0..50).filter(|_| tally.is_usual_wait(path, 3 * SLOW)).count();
        assert_eq!([usual("/poll/1"), usual("/poll/2"), usual("/cart")], [48, 50, 0]);
    }

    #[test]
    fn request_hangs_only_on_a_path_that_is_usually_quick() {
        let tally = RouteTally::default();
        tally.note_answer("/poll/1", 10 * HANG_TIME, || Duration::ZERO);
        assert_eq!(["/poll/2", "/cart"].map(|path| tally.hangs(path, HANG_TIME)), [false, true]);
        assert!(!tally.hangs("/cart", HANG_TIME / 2));
        for (now, hangs) in [(SLOW_TIME_MIN / 2, false), (SLOW_TIME_MIN, true)] {
            (0..QUICK_ANSWERS_MIN).for_each(|_| tally.note_answer("/poll/3", Duration::ZERO, || now));
            assert_eq!(tally.hangs("/poll/2", HANG_TIME), hangs);
        }
    }
}
