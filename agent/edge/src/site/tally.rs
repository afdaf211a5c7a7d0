//! Counts the failed requests of one route, and knows those that hang.
//!
//! A busy route of the same service must not hide these failures. A long poll must not look like a hang, so the
//! tally learns which paths are slow (`habits.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::habits::{MethodAndPath, PathHabits, SLOW};
use crate::{NotedRecord, RouteCounts};

/// Beyond so many requests, one quick answer in [`SAMPLE`] stands for the others, because a pattern costs time.
const COUNTED_MAX: u64 = 1_024;
const SAMPLE: u64 = 16;

/// Further requests that hang are not listed.
const HANGING_MAX: usize = 100;

/// The counters of one route.
#[derive(Default)]
pub(super) struct RouteTally(Mutex<TallyState>);

#[derive(Default)]
struct TallyState {
    counts: RouteCounts,
    habits: PathHabits,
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
    pub(super) fn note_answer(&self, request: MethodAndPath<'_>, took: Duration) {
        let state = &mut *self.0.lock();
        let answers = if took > SLOW || state.counts.requests <= COUNTED_MAX { 1 } else { SAMPLE };
        if state.counts.requests.is_multiple_of(answers) {
            state.habits.add(request, took, answers);
        }
    }

    /// Returns whether a response is slow, as most of its path are.
    pub(super) fn is_usual_wait(&self, request: MethodAndPath<'_>, latency: Duration) -> bool {
        latency > SLOW && self.0.lock().habits.is_slow(request)
    }

    /// Returns whether a request hangs whose task has been silent for this time.
    pub(super) fn hangs(&self, request: MethodAndPath<'_>, silence: Duration) -> bool {
        self.0.lock().habits.hangs(request, silence)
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
    use crate::site::habits::HANG_TIME;

    fn answer(tally: &RouteTally, request: MethodAndPath<'_>, took: Duration, count: u64) {
        for _ in 0..count {
            tally.add(1, false);
            tally.note_answer(request, took);
        }
    }

    #[test]
    fn path_is_slow_if_most_of_its_answers_are() {
        for (case, quick, slow, is_slow) in [
            ("no answer yet", 0, 0, false),
            ("a cold cache", 0, 2, false),
            ("one export", 10, 1, false),
            ("an incident", 100, 50, false),
            ("as many of each", 5, 5, false),
            ("a long poll", 0, 3, true),
            ("a long poll with some news", 10, 11, true),
            ("sampled quick answers", 4 * COUNTED_MAX, 3 * COUNTED_MAX, false),
        ] {
            let tally = RouteTally::default();
            answer(&tally, ("GET", "/orders/1"), SLOW / 2, quick);
            answer(&tally, ("GET", "/orders/2"), 3 * SLOW, slow);
            let next = ("GET", "/orders/3");
            assert_eq!(tally.is_usual_wait(next, HANG_TIME), is_slow, "{case}");
            assert_eq!(tally.hangs(next, HANG_TIME), !is_slow, "{case}");
            assert!(!tally.is_usual_wait(next, SLOW) && !tally.hangs(next, HANG_TIME / 2), "{case}");
        }
    }

    #[test]
    fn long_poll_is_slow_beside_quick_posts_and_a_scanner() {
        let tally = RouteTally::default();
        answer(&tally, ("POST", "/socket"), Duration::ZERO, 100);
        for length in 1..500 {
            answer(&tally, ("GET", &"/scan".repeat(length)), Duration::ZERO, 1);
        }
        answer(&tally, ("GET", "/socket"), 10 * HANG_TIME, 3);
        let requests = [("GET", "/socket"), ("POST", "/socket"), ("GET", "/cart")];
        assert_eq!(requests.map(|request| tally.hangs(request, HANG_TIME)), [false, true, true]);
    }
}
